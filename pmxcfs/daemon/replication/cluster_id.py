"""Makes the file ``cluster-id``, by which Proxmox VE tells clusters apart.

Source: docs/formats.md, "Cluster id".
"""

import re
from base64 import b32encode
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from typing import Final

from pmxcfs.core.ids import NodeId
from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.operations import Create, Operation, Write
from pmxcfs.core.tree.paths import CLUSTER_ID
from pmxcfs.core.tree.tree import Tree

log = get_logger("dcdb")

_LENGTH: Final = 20
_VALID: Final = re.compile(rb"[a-z2-7]{%d}\n?" % _LENGTH)


def cluster_id_of(tree: Tree) -> str | None:
    """Return a tree's cluster id; None if the file is missing or invalid."""
    entry = tree.find(CLUSTER_ID)
    return entry.data.decode().strip() if entry and _VALID.fullmatch(entry.data) else None


class ClusterId:
    """This node's part in making the cluster id.

    Attributes:
        random_bytes: the source of a new id; None if this node makes none.
        is_removable: whether programs may remove the id, as in forced local mode.
        configured: the nodes in corosync's configuration.
        is_sent: whether an attempt is under way. The timer clears this, in case it has failed.
    """

    def __init__(self) -> None:
        self.random_bytes: Callable[[int], bytes] | None = None
        self.is_removable = False
        self.configured: frozenset[NodeId] = frozenset()
        self.is_sent = False
        # All attempts write the same id, since an earlier one can still be delivered.
        self._pending = b""
        self._has_warned = False

    def has_majority(self, ring: AbstractSet[NodeId], in_sync: AbstractSet[NodeId]) -> bool:
        """Whether so many nodes are in sync that an existing id would be in this tree.

        Nodes are counted, not votes: with a QDevice or forced quorum, an outdated node can have
        quorum alone.
        """
        return ring <= in_sync and 2 * len(ring & self.configured) > len(self.configured)

    def writes(self, tree: Tree) -> list[Operation]:
        """Return the operations that give a tree an id, if it needs one."""
        entry = tree.find(CLUSTER_ID)
        if cluster_id_of(tree) is not None:
            self._pending = b""
        elif entry is not None and entry.is_directory:
            if not self._has_warned:
                log.warning("cannot generate a cluster ID: remove the directory cluster-id")
            self._has_warned = True
        elif self.random_bytes is not None and not self.is_sent:
            if not self._pending:
                self._pending = b32encode(self.random_bytes(_LENGTH))[:_LENGTH].lower()
                log.notice("generating cluster ID", id=self._pending.decode())
            self.is_sent = True
            write = Write(CLUSTER_ID, 0, self._pending + b"\n", True)
            return [Create(CLUSTER_ID), write] if entry is None else [write]
        return []
