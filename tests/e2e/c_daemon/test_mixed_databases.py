"""Databases of many shapes, written by one implementation, load identically in the other.

Each is left by a clean stop or by kill -9, with its write-ahead log beside it. The C daemon does
not read our spool, so the last changes are written to the database first.
"""

import os
import time

import pytest
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Service

from pmxcfs.daemon.storage.schedule import QUIET_S
from tests.e2e.nodes import PYTHON, REPOSITORY, end

pytestmark = pytest.mark.needs("reference")

STATE = "/var/lib/pve-cluster"
FILES = ("config.db", "config.db-wal")
NODE = "node1"


@pytest.fixture(scope="module")
def theirs(make_lab):
    lab = make_lab(1, binaries={NODE: os.environ["PMXCFS_REFERENCE"]}, local=True)
    yield lab
    lab.down()


@pytest.fixture(scope="module")
def ours(make_lab, theirs):
    makes_id = theirs.exec(NODE, "test", "-e", "/etc/pve/cluster-id").exit_status == 0
    lab = make_lab(1, local=True, options=Options(daemon=("--cluster-id",) if makes_id else ()))
    yield lab
    lab.down()


@pytest.fixture(params=["theirs", "ours"])
def maker(request):
    return request.getfixturevalue(request.param)


def serve(lab, files):
    """Start a lab's daemon on these files."""
    end(lab, NODE, [Service.PMXCFS])
    lab.exec(NODE, "sh", "-c", f"rm -f {STATE}/config.db*")
    for name, content in files.items():
        put = lab.exec(NODE, "sh", "-c", f"cat > {STATE}/{name}", stdin=content)
        assert put.exit_status == 0
    lab.start(NODE, [Service.PMXCFS])
    lab.wait()


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
def test_database_of_one_implementation_loads_identically_in_the_other(
    theirs, ours, maker, seed, *, is_killed
):
    reader = ours if maker is theirs else theirs
    serve(maker, {})
    module = (
        "env",
        "-C",
        str(REPOSITORY),
        PYTHON,
        "-m",
        "tests.e2e.c_daemon.random_tree",
        str(seed),
    )
    assert maker.exec(NODE, *module).exit_status == 0
    made = maker.trees()[NODE]
    if is_killed:
        time.sleep(1.5 * QUIET_S)
        maker.kill(NODE, [Service.PMXCFS])
    else:
        end(maker, NODE, [Service.PMXCFS])
    found = {name: maker.exec(NODE, "cat", f"{STATE}/{name}") for name in FILES}
    serve(reader, {name: done.stdout for name, done in found.items() if not done.exit_status})
    assert reader.trees()[NODE] == made
