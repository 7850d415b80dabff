"""Handling of disk errors in the thread that writes to the database."""

import os
from errno import EIO

import trio

from pmxcfs.node.storage_lifecycle import open_storage
from pmxcfs.options import Options
from pmxcfs.tree.entry import ROOT_INODE, Change


def fail(*arguments):
    raise OSError(EIO, "Input/output error")


async def test_journal_write_failure_stops_changes_but_not_the_daemon(tmp_path, monkeypatch):
    failures = []
    with open_storage(Options("node1", state_dir=tmp_path)) as stored:
        root = stored.memdb.tree.get(ROOT_INODE)
        stored.storage.note([Change(root, root)])
        stored.storage.schedule_check()
        with monkeypatch.context() as broken, trio.fail_after(20):
            broken.setattr(os, "pwrite", fail)
            await stored.storage.run(lambda: None, failures.append)
    assert [str(error) for error in failures] == [
        f"cannot write {tmp_path}/config.db-redo: Input/output error"
    ]
