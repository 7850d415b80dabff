"""Every command that writes through the mount keeps the executor's contract, on a real node.

The refusals that are a command's own are in tests/unit/tools, such as hosts/test_refusals.py.
"""

import itertools
import shlex
from typing import NamedTuple

import pytest

from tests.e2e.nodes import PYTHON, REPOSITORY
from tests.e2e.recipes import Cook
from tests.e2e.stock import NEEDS_C, lab_with

pytestmark = pytest.mark.lab_has("namespaces")

SCRIPTS = f"{PYTHON} -P {REPOSITORY}/tests/e2e/tools"
CTL = f"{PYTHON} -SP {REPOSITORY}/tests/e2e/tools/forked_ctl.py"
DATABASE, CONF = "/var/lib/pve-cluster/config.db", "/etc/pve/corosync.conf"
GUEST, STORAGES = "/etc/pve/nodes/node1/lxc/100.conf", "/etc/pve/storage.cfg"
CONTENT = "cd /etc/pve; grep -r . --exclude='.*' | sort"
IS_TIDY = "! find /etc/pve -name '*.tmp.*' -o -path '*/priv/lock/*' | grep ."
REMOVE = f"rm -f {GUEST} {STORAGES}"
WRITE = rf"echo 'rootfs: nas:1' >{GUEST}; printf 'nfs: nas\n\tnodes old,node1\n' >{STORAGES}"
# If the next round overwrote another entry, its file would be a remnant, which does not return.
EDIT = rf"printf 'nfs: nas\n\tnodes meddled\n' >{STORAGES}"
NEXT_VERSION = "awk '/config_version/ { $2 += 1 } 1'"


class Command(NamedTuple):
    """A command line, and scripts that give it work, see it done, and act as another writer."""

    line: str
    prepare: str
    is_done: str = f"grep nas:1 {GUEST} && grep old,node1 {STORAGES}"
    meddle: str = f"echo 'dir: meddled' >{STORAGES}"
    file: str = STORAGES
    lock: str = "/etc/pve/priv/lock/file-storage_cfg"


COMMANDS = {
    "undo": Command(
        f"undo --since @$(cat moment) {GUEST} {STORAGES}",
        f"{WRITE}; {CTL} 0 history >/dev/null; date +%s.%3N >moment; sleep 0.1; {REMOVE}",
        meddle=EDIT,
    ),
    "merge": Command(
        "merge", f"{REMOVE} {DATABASE}.lost-*; sync /etc/pve; {SCRIPTS}/lost_change.py"
    ),
    "restore": Command(
        "restore --whole-cluster old.db",
        f"{WRITE}; sync /etc/pve; [ -e old.db ] || pmxcfs-db snapshot {DATABASE} old.db; {REMOVE}",
        meddle=EDIT,
    ),
    "restore-named": Command(
        "restore old.db 100 storage.cfg",
        f"{WRITE}; sync /etc/pve; [ -e old.db ] || pmxcfs-db snapshot {DATABASE} old.db; {REMOVE}",
        meddle=EDIT,
    ),
    "move-node": Command(
        "move-node --dead old node1",
        f"rm -f /etc/pve/nodes/old/lxc/*; {WRITE.replace(',node1', '')}; "
        f"mv {GUEST} /etc/pve/nodes/old/lxc",
    ),
    "revert": Command(
        "restore --revert $(cat way)",
        f"{WRITE}; echo 'dir: first' >{STORAGES}; echo 'cores: 2' >>{GUEST}; rm -f first.db; "
        f"pmxcfs-db snapshot {DATABASE} first.db; {WRITE}; "
        f"{CTL} 0 restore --whole-cluster -y first.db | grep -o '/var.*way-back.*' >way",
        f"! grep cores {GUEST} && grep old,node1 {STORAGES}",
    ),
    "cluster-edit": Command(
        "cluster edit --file new.conf",  # it asks, since corosync ignores the new line
        f'date +x%N >word; sed "/meddled/d; /^totem/a $(cat word): 1" {CONF} >new.conf',
        f"grep -f word {CONF}",
        f"({NEXT_VERSION} {CONF}; echo '# meddled') >{CONF}.new; mv {CONF}.new {CONF}; "
        f"until cmp -s {CONF} /etc/corosync/corosync.conf; do sleep 0.1; done; "
        "corosync-cfgtool -R >/dev/null",
        CONF,
        "/etc/pve/priv/lock/file-corosync_conf",
    ),
}


@pytest.fixture(scope="module")
def cook(make_lab, request):
    cook = Cook(lab_with(request.param, make_lab, 1))
    cook.run("node1", "echo 10.97.0.1 old >>/etc/hosts")  # or move-node would refuse --yes
    cook.run("node1", f"exec </dev/null >server 2>&1; : | setsid {SCRIPTS}/forked_ctl.py |cat &")
    cook.until("node1", f"{CTL} 0 --version", every_s=0.5)
    return cook


@pytest.mark.parametrize(
    ("cook", "name"),
    [("ours", name) for name in COMMANDS if name not in ("revert", "restore-named")]
    + [pytest.param("ours", "restore-named", marks=pytest.mark.tier("release"))]
    + [pytest.param("stock", x, marks=NEEDS_C) for x in COMMANDS if x not in ("undo", "merge")],
    indirect=["cook"],
)
def test_a_command_keeps_the_contract(cook, name):
    command = COMMANDS[name]
    line = f"{CTL} 0 {command.line}"

    def run(script):
        return cook.run("node1", script).decode()

    def failure(script):
        ended = cook.shell("node1", script)
        assert (ended.exit_status, b"Traceback" in ended.stdout) == (1, False), ended.stdout
        return ended.stdout.decode()

    run("cd /etc/pve; mkdir -p priv/lock nodes/node1/lxc nodes/old/lxc")
    run(command.prepare)

    # Neither a dry run nor "no" changes anything.
    before, text = run(CONTENT), run(f"cat {command.file} || true")
    assert "[y/N]" not in run(f"{line} --dry-run --yes || [ {name} = merge ]")
    assert "[y/N] n" in failure(f"echo n | {line}")
    assert run(CONTENT) == before

    # Another program's lock is respected, and stays.
    assert "holds the lock" in failure(f"mkdir {command.lock}; {line} --yes")
    assert run(f"rmdir {command.lock}; cat {command.file} || true") == text

    # A change after the plan is not overwritten.
    await_prompt = "timeout 30 sh -c 'until grep -qF y/N screen; do sleep 0.1; done'"
    answer = f"{await_prompt}; {command.meddle}; sync /etc/pve; echo y"
    failure(f": >screen; ({answer}) | {line} >screen 2>&1")
    run("grep -E 'since the plan|in the meantime|nothing was reverted' screen")
    run(f"grep meddled {command.file}")

    # It syncs under the lock, and then reads the result back.
    run(command.prepare)
    at_fsync = shlex.quote(f"set -e; test -d {command.lock}; {command.meddle}")
    assert "has changed again" in failure(f"AT_FSYNC={at_fsync} {line} --yes")

    # After a kill at any step, the same command finishes the work.
    for step in itertools.count(1):
        run(command.prepare)
        ended = cook.shell("node1", f"{CTL} {step} {command.line} --yes")
        if ended.exit_status:
            assert ended.exit_status == 137, ended.stdout
            run(f"{line} --yes")
        run(f"{command.is_done} && {IS_TIDY}")
        if not ended.exit_status:
            break
    assert step > 2
