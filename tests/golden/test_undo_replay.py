"""Undo restores the state before Proxmox's commands, as recorded by tests/pve/test_undo.py."""

import json
from pathlib import Path

import pytest

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.tree.operations import Create, Delete, Rename, Write
from tests.support.scenes.history import Node

COMMANDS = json.loads((Path(__file__).parent / "vectors/proxmox-commands.json").read_text())
AUTHORS = {
    "command": Author("qm", 0, None, "root", "0 1"),
    "task": Author("task", 0, "root@pam", "root", "task 1 1"),
    None: None,
}


@pytest.mark.parametrize("is_named", [True, False], ids=["ours", "by the C daemon"])
@pytest.mark.parametrize("command", COMMANDS)
def test_undo_restores_the_state_before_a_command(tmp_path, command, is_named):
    recorded, node = COMMANDS[command], Node(tmp_path / "history.db")
    try:
        node.author = None
        for path, text in recorded["before"].items():
            node.save(path.encode(), text.encode())
        node.pause()
        for who, call, *words in recorded["calls"]:
            node.author = AUTHORS[who if is_named else None]
            path, *rest = (word.encode("latin1") for word in words)
            if call == "write":
                node.do(Write(path, node.memdb.tree.find(path).size, *rest))
            else:
                node.do({"create": Create, "rename": Rename, "unlink": Delete}[call](path, *rest))
        paths = [path.encode() for path in recorded["paths"]]
        wanted = {path: recorded["before"][path.decode()].encode() for path in paths}
        assert node.undone(*paths, is_forced=True) == wanted
        changes_storage = command.startswith(("qm snapshot", "qm destroy", "pct destroy"))
        assert (node.undone(*paths) != wanted) == changes_storage
    finally:
        node.close()
