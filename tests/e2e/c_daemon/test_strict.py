"""A strict node refuses what the C daemon refuses."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.services import OtherBinary
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.remote_access import inventory

pytestmark = [
    pytest.mark.lab_has(Capability.NAMESPACES),
    pytest.mark.pmxcfs(nodes=1, strict=True),
]

MATRIX = Path(__file__).with_name("call_matrix.py")

REFUSED = {
    ("chmod 644", "d/file"): "EPERM",
    ("chmod 755", "d/empty"): "EPERM",
    ("chmod 640", "priv/file"): "EPERM",
    ("fchmod, writable", "d/new"): "EPERM",
    ("chown (0, 0)", "priv/file"): "EPERM",
    ("utime", "."): "EACCES",
    ("listxattr", "d/file"): "ENOTSUP",
    ("rmdir with a deleted open file", "d/empty"): "ENOTEMPTY",
}
"""A call of each kind that succeeds by default, with the error recorded from the C daemon."""


def outcomes(lab, *calls):
    argv = (lab.interpreter, "-", *calls)
    matrix = json.loads(lab.run("node1", *argv, stdin=MATRIX.read_bytes(), timeout_s=240))
    return {(call, path): word for call, row in matrix.items() for path, word in row.items()}


def ansible_copy(lab, folder, arguments):
    (folder / "inventory.yml").write_text(inventory(lab))
    argv = [Path(sys.executable).with_name("ansible"), "-i", folder / "inventory.yml", "node1"]
    argv += ["-m", "copy", "-a", f"content=text {arguments}"]
    environment = os.environ | {"LC_ALL": "C.UTF-8", "ANSIBLE_REMOTE_TEMP": str(folder)}
    return subprocess.run(argv, env=environment, input="", capture_output=True, text=True).stdout


def test_a_strict_node_refuses_calls_that_succeed_by_default(pmxcfs_cluster, pmxcfs_clusters):
    calls = {call for call, _ in REFUSED}
    strict = outcomes(pmxcfs_cluster, *calls)
    lenient = outcomes(pmxcfs_clusters.make(1, local=True), *calls)
    assert {key: strict[key] for key in REFUSED} == REFUSED
    assert {lenient[key] for key in REFUSED} == {"ok"}
    assert strict["chmod 640", "d/file"] == "ok"


@pytest.mark.needs("reference")
def test_every_call_succeeds_or_fails_as_with_the_c_daemon(pmxcfs_cluster, pmxcfs_clusters):
    reference = pmxcfs_clusters.make(1, binaries={"node1": os.environ["PMXCFS_REFERENCE"]})
    ours, theirs = outcomes(pmxcfs_cluster), outcomes(reference)
    assert {key: theirs[key] for key in REFUSED} == REFUSED
    differing = {key: (ours[key], theirs[key]) for key in ours if ours[key] != theirs[key]}
    assert {key: pair for key, pair in differing.items() if pair[0] == "ok"} == {}
    # A directory cannot have the name of a guest's configuration, with or without --strict.
    # The C daemon allows a shared mapping of a descriptor that has created its file.
    assert {key for key in differing if theirs[key] == "ok"} == {
        ("rename to nodes/node1/qemu-server/100.conf", path) for path in ("d/empty", "priv/empty")
    } | {key for key in ours if key[0].startswith("mmap shared") and theirs[key] == "ok"}


@pytest.mark.tier("release")
@pytest.mark.needs("reference")
def test_ansible_cannot_copy_to_a_new_file_as_with_the_c_daemon(pmxcfs_cluster, tmp_path):
    lab = pmxcfs_cluster
    assert "Operation not permitted" in ansible_copy(lab, tmp_path, "dest=/etc/pve/ours")
    Active(lab).inject(OtherBinary("node1", os.environ["PMXCFS_REFERENCE"]))
    lab.wait()
    assert "Operation not permitted" in ansible_copy(lab, tmp_path, "dest=/etc/pve/theirs")


LOSES_STRICTNESS = """
import pytest
from pmxcfs_lab.faults.applying import Active

@pytest.mark.pmxcfs(nodes=1, local=True, strict=True)
def test_it(pmxcfs_cluster):
    lab = pmxcfs_cluster
    assert Active(lab).lapses() == []
    lab.stop("1")
    assert Active(lab).lapses() == []
    lab.start("1", ["pmxcfs"], program="pmxcfs", environment={"PMXCFS_STRICT": "0"})
    lab.wait()
    assert len(Active(lab).lapses()) == 1
"""


def test_a_test_does_not_pass_on_a_daemon_that_is_no_longer_strict(tmp_path):
    (tmp_path / "test_it.py").write_text(LOSES_STRICTNESS)
    argv = [sys.executable, "-m", "pytest", "-q"]
    said = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    assert "1 passed, 1 error" in said
    assert "NO LONGER IN FORCE: strict: node1" in said
