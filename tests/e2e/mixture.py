"""The layouts of mixed clusters: which nodes run the C daemon, and which nodes start first.

In `make mixed`, each scenario that uses the fixture `lab` runs once with each layout.
"""

import os
from dataclasses import dataclass
from functools import partial

from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Service

from tests.e2e.nodes import end

NAMES = ("node1", "node2", "node3")

FIRST_CONTENT = (
    "mkdir -p /etc/pve/first/deep && echo one > /etc/pve/first/deep/file && "
    "head -c 300000 /dev/urandom > /etc/pve/first/big"
)
"""The content that the first nodes create before the others join."""

WITHIN_S = 60.0


@dataclass(frozen=True, slots=True)
class Mixture:
    """The nodes of a three-node cluster that run the C daemon. The others run our daemon.

    Attributes:
        theirs: the names of these nodes, in order.
        theirs_first: whether they create the cluster and ours join, or the reverse. The first nodes
            have all content, so one of them leads the first synchronisation.
    """

    theirs: tuple[str, ...] = ()
    theirs_first: bool = False

    def __str__(self):
        """Return a name for a test report, for example ``theirs_12_first``; for `-k` too."""
        if not self.theirs:
            return "ours"
        numbers = "".join(name.removeprefix("node") for name in self.theirs)
        return f"theirs_{numbers}_{'first' if self.theirs_first else 'second'}"

    @property
    def ours(self):
        """The names of the nodes that run our daemon."""
        return tuple(name for name in NAMES if name not in self.theirs)

    @property
    def first(self):
        """The names of the nodes that create the cluster."""
        return self.theirs if self.theirs_first else self.ours

    def binaries(self):
        """Return the executables of the nodes that do not run ours."""
        return dict.fromkeys(self.theirs, os.environ["PMXCFS_REFERENCE"]) if self.theirs else {}

    def join_in_order(self, lab):
        """Rebuild the cluster: the first nodes create and fill it, and the others join empty."""
        for name in lab.plan.names:
            end(lab, name, [Service.PMXCFS])
            lab.exec(name, "sh", "-c", "rm -f /var/lib/pve-cluster/config.db*")
        for name in self.first:
            lab.start(name, [Service.PMXCFS])
        if not self.theirs_first:
            eventually(partial(self._found, lab), within_s=WITHIN_S)
        lab.wait(self.first, within_s=WITHIN_S)
        done = lab.exec(self.first[0], "sh", "-c", FIRST_CONTENT)
        assert done.exit_status == 0, done.stderr
        for name in lab.plan.names:
            lab.start(name, [Service.PMXCFS])
        lab.wait(within_s=WITHIN_S)
        lab.trees_are_equal()

    def _found(self, lab):
        """Bootstrap the cluster, because new nodes would otherwise wait for the absent ones."""
        done = lab.exec(self.first[0], "pmxcfs-ctl", "cluster", "create", "--anew")
        assert b"starts with the files" in done.stdout, done


OURS = Mixture()

MIXTURES = (
    Mixture(("node1",), theirs_first=True),
    Mixture(("node3",), theirs_first=False),
    Mixture(("node1", "node2"), theirs_first=True),
    Mixture(("node2", "node3"), theirs_first=False),
)
"""One or two C daemons; the lowest node, which starts synchronisations, runs either daemon."""
