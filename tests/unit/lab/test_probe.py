"""What a probe reads: corosync's state, the status socket, and the tree below a mount."""

import hashlib
import json

import pytest
from pmxcfs_lab.node import probe


@pytest.mark.parametrize(("status", "answers"), [(0, True), (2, True), (1, False)])
def test_corosync_without_quorum_counts_as_responsive(tmp_path, monkeypatch, status, answers):
    tool = tmp_path / "corosync-quorumtool"
    tool.write_text(f"#!/bin/sh\nexit {status}\n")
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert probe.corosync_answers() is answers


def test_probe_lists_every_entry_except_virtual_files(tmp_path):
    (tmp_path / "nodes" / "node1").mkdir(parents=True)
    (tmp_path / "nodes" / "node1" / "local").write_bytes(b"a file of that name below the root")
    (tmp_path / "local").symlink_to("nodes/node1")
    (tmp_path / ".members").write_text("{}")
    (tmp_path / "a").write_bytes(b"text")

    seen = probe.tree_entries(tmp_path)

    assert seen.keys() == {"nodes", "nodes/node1", "nodes/node1/local", "a"}
    assert seen["a"]["sha256"] == hashlib.sha256(b"text").hexdigest()
    assert seen["a"]["size"] == 4
    assert "sha256" not in seen["nodes"]


def test_quorum_and_members_are_read_from_any_daemons_mount(tmp_path, monkeypatch):
    monkeypatch.setattr(probe, "MOUNT", tmp_path)
    (tmp_path / "local").symlink_to("nodes/node1")
    nodelist = {"node1": {"id": 1, "online": 1}}
    (tmp_path / ".members").write_text(json.dumps({"nodename": "node1", "nodelist": nodelist}))
    assert probe.mount_status() == {"quorate": True, "members": nodelist}
