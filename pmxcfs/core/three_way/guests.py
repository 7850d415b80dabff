"""Says what a guest's file allows a merge to do."""

from pmxcfs.core.pve.guests import guest_of, lock_of
from pmxcfs.core.pve.succession import Succession
from pmxcfs.core.three_way.files import File


def is_locked(file: File | None) -> bool:
    """Whether a file is a guest's configuration that a task, such as a backup, has locked."""
    return file is not None and file.guest is not None and bool(lock_of(file.content))


def is_one_guest(one: File | None, other: File | None) -> bool:
    """Whether two files are certainly the same guest's, rather than merely sharing a VMID."""
    if one is None or other is None or one.guest is None or other.guest is None:
        return False
    return one.key == other.key and _succession(one, other).is_certainly_same


def is_other_guest(one: File, other: File) -> bool:
    """Whether two files with one VMID certainly belong to different guests."""
    return _succession(one, other).is_reused


def is_node_independent(old: File, new: File) -> bool:
    """Whether a configuration change touches none of the guest's disks, devices or snapshots.

    Only such a change can be merged if the other side of the partition has migrated the guest.
    """
    return _ties_to_node(old) == _ties_to_node(new)


def _succession(one: File, other: File) -> Succession:
    """No history connects the two sides of a partition, so only the files can show a reuse."""
    return Succession(one.path, one.content, other.path, other.content, was_created=False)


def _ties_to_node(file: File) -> set[tuple[str, str, str]]:
    blocks = guest_of(file.content).blocks
    lines = ((x.name, line) for x in blocks for line in x.lines if line.is_disk or line.is_device)
    return {(name, x.key, x.value) for name, x in lines} | {(x.name, "", "") for x in blocks}
