"""Status values in which a daemon tells the others about its own condition.

A value is the daemon's process id, followed by words. The id lets the others ignore a value from
before a restart. The last value of an absent node still counts.
"""

import os
from collections.abc import Sequence
from syslog import LOG_WARNING

from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.replication.replica import Replica


def announce(status: StatusDriver, key: bytes, words: Sequence[str]) -> None:
    """Publish words under a key, or remove the key if there are none."""
    text = f"{os.getpid()} {' '.join(words)}\0" if words else ""
    status.publish(key, text.encode())


def announcements(replica: Replica, status: StatusDriver, key: bytes) -> dict[str, list[str]]:
    """Return the words that other nodes have published under a key, by node name."""
    cluster = status.node.status
    pid_of = {member.node_id: str(member.pid) for member in replica.members}
    words_of = {}
    for node in cluster.membership.nodes:
        table = cluster.values.get(node.node_id)
        value = None if table is None else table.values.get(key)
        if value is None or node.node_id == replica.node_id:
            continue
        pid, _, words = value.data.rstrip(b"\0").decode(errors="replace").partition(" ")
        if pid_of.get(node.node_id, pid) == pid:
            words_of[node.name] = words.split()
    return words_of


def warn_cluster(status: StatusDriver, text: bytes) -> None:
    """Add a warning to the cluster log, where it outlasts a reset of this node."""
    status.log(priority=LOG_WARNING, ident=b"root", tag=b"pmxcfs", text=text, pid=os.getpid())
