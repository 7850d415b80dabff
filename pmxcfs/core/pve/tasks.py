"""Says which tasks change a guest's disks in a way that no list of volumes shows.

Source: the calls of ``fork_worker`` in PVE::API2::Qemu and PVE::API2::LXC.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import Final

_TAKES_SNAPSHOT: Final = ("qmsnapshot", "vzsnapshot")
_DELETES_SNAPSHOT: Final = ("qmdelsnapshot", "vzdelsnapshot")
ROLLS_BACK: Final = frozenset({"qmrollback", "vzrollback"})
_CHANGES_DISK: Final = (*ROLLS_BACK, "resize")


def unlisted_changes(tasks: Sequence[str], *, has_snapshots: bool) -> list[str]:
    """Return the types of those tasks that outdate a file, which was saved before all of them.

    The log does not name snapshots. So taking and deleting only cancel out if the file has none,
    and each deletion follows its snapshot. Otherwise a program has taken one without a task.
    """
    steps = [each for each in tasks if each in (*_TAKES_SNAPSHOT, *_DELETES_SNAPSHOT)]
    counts = [0, *accumulate(1 if each in _TAKES_SNAPSHOT else -1 for each in steps)]
    found = [each for each in tasks if each in _CHANGES_DISK]
    if has_snapshots or counts[-1] or min(counts) < 0:
        found += steps
    return sorted({*found})
