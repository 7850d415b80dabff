"""Saves of one message: other nodes read whole versions, and record each save with its author."""

import json
import subprocess
import time

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Capability

from pmxcfs.tools.timeline.recorded import PAUSE_MS
from tests.e2e.nodes import PYTHON

pytestmark = pytest.mark.lab_has(Capability.SHARED_FOLDERS)

SAVES = 1000
SAVE = """
import os, sys
path, first, last = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
for number in range(first, last + 1):
    with open(f"{path}.tmp.{os.getpid()}", "x") as file:
        file.write(f"{number:07}\\n" * (1 + number % 700))
    os.rename(file.name, path)
"""
READ = """
import sys
path, last, piece_bytes = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
number, seen = 0, set()
print("ready", flush=True)
while number < last:
    with open(path, "rb", buffering=0) as file:
        pieces = iter(lambda: file.read(piece_bytes), b"") if piece_bytes else [file.read(9999)]
        text = b"".join(pieces)
    assert int(text[:8]) >= number, text[:8]
    number = int(text[:8])
    assert text == text[:8] * (1 + number % 700), (len(text), set(text.split()))
    seen.add(number)
print(len(seen))
"""


def save(lab, node, path, first, last):
    lab.run(node, PYTHON, "-c", SAVE, path, str(first), str(last), timeout_s=200)


def ctl(lab, node, *arguments):
    return lab.run(node, "pmxcfs-ctl", *arguments)


def tree_version(lab, node):
    report = json.loads(lab.exec(node, "pmxcfs-ctl", "status", "--json").stdout)
    return report["status"]["tree"]["version"]


def test_readers_on_all_nodes_only_see_whole_saves(lab, nodes, mixture):
    writer, path = mixture.ours[0], "/etc/pve/saved"
    save(lab, writer, path, 0, 0)
    lab.trees_are_equal()
    before = tree_version(lab, writer)
    readers = []
    for node in nodes:
        # With the C daemon, an open file changes even when another node renames a file over it.
        words = [PYTHON, "-c", READ, path, str(SAVES), "1000" if node in mixture.ours else "0"]
        readers.append(subprocess.Popen(lab.attach_argv(node, words), stdout=subprocess.PIPE))
    try:
        assert [reader.stdout.readline() for reader in readers] == [b"ready\n"] * len(readers)
        save(lab, writer, path, 1, SAVES)
        for reader in readers:
            versions = reader.communicate(timeout=60)[0]
            assert reader.returncode == 0
            assert int(versions) > 1
    finally:
        for reader in readers:
            reader.kill()
            reader.communicate()
    # A save that is held up for long takes three messages.
    assert SAVES <= tree_version(lab, writer) - before < 1.5 * SAVES
    lab.trees_are_equal()


def test_another_node_records_each_save_and_can_undo_it(lab, nodes, mixture):
    writer, other, path = mixture.ours[0], mixture.ours[-1], "/etc/pve/recorded"
    save(lab, writer, path, 0, 0)
    save(lab, writer, path, 1, 3)

    def has_all_revisions():
        lines = ctl(lab, other, "history", "--json", path).splitlines()
        changes = [*map(json.loads, lines[-3:])]
        found = [(change["action"], change["size"]) for change in changes]
        assert found == [("write", 16), ("write", 24), ("write", 32)]
        assert all(change["node"] == writer and change["program"] for change in changes)

    eventually(has_all_revisions, within_s=30)
    time.sleep(PAUSE_MS / 1000 + 0.5)  # without this pause, undo takes all saves for one action
    save(lab, writer, path, 4, 4)
    lab.trees_are_equal()
    ctl(lab, other, "undo", "--yes", path)
    assert nodes[other].run(f"cat {path}").stdout == "0000003\n" * 4
