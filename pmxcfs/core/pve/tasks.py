"""Says which tasks change a guest's disks in a way that no list of volumes shows.

Source: the calls of ``fork_worker`` in PVE::API2::Qemu and PVE::API2::LXC.
"""

from collections.abc import Sequence
from typing import Final

_TAKES_SNAPSHOT: Final = ("qmsnapshot", "vzsnapshot")
_DELETES_SNAPSHOT: Final = ("qmdelsnapshot", "vzdelsnapshot")
_CHANGES_DISK: Final = ("qmrollback", "vzrollback", "resize")


def unlisted_changes(tasks: Sequence[str], *, has_snapshots: bool) -> list[str]:
    """Return the types of those tasks that outdate a file, which was saved before all of them.

    The log does not name snapshots. So taking and deleting only cancel out if the file has none.
    """
    taken = [each for each in tasks if each in _TAKES_SNAPSHOT]
    deleted = [each for each in tasks if each in _DELETES_SNAPSHOT]
    found = [each for each in tasks if each in _CHANGES_DISK]
    if has_snapshots or len(taken) != len(deleted):
        found += taken + deleted
    return sorted({*found})
