"""A new corosync.conf is still validated if the host's file cannot be read."""

import os

from pmxcfs.daemon.node.conf_validator import ConfValidator


async def test_the_content_is_checked_while_reading_the_hosts_file_blocks(tmp_path, autojump_clock):
    host_file = tmp_path / "corosync.conf"
    os.mkfifo(host_file)
    writer = os.open(host_file, os.O_RDWR)
    try:
        validator = ConfValidator(host_file)
        for _ in range(5):  # more often than it may block a thread
            assert await validator.problems_of(b"totem {\n")
    finally:
        host_file.unlink()
        os.close(writer)
