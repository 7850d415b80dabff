"""Says when the old text of a guest no longer fits the guest, which has more than its text."""

import re
from collections.abc import Sequence
from itertools import pairwise

from pmxcfs.history.timeline import Transition
from pmxcfs.tree.guest_text import DISK, UUID

_VOLUME = re.compile(
    rb"^" + DISK + rb" *(?!.*media=cdrom)"
    rb"(?:.*\b(?:file|volume)=)?([^,\n]+)|^(\[(?!PENDING|pve:|special:).*\])",
    re.MULTILINE,
)
"""A disk, or the heading of a snapshot."""


def misfit(old: bytes, latest: bytes, changes: Sequence[Transition]) -> str | None:
    """Return why an old text may harm a guest, given its latest text and the changes between."""
    uuids = UUID.findall(old)[:1], UUID.findall(latest)[:1]
    if uuids[0] != uuids[1] if all(uuids) else _was_made_anew(changes):
        return "is another guest with the same number"
    if set(_VOLUME.findall(old)) != set(_VOLUME.findall(latest)):
        return "has other disks or snapshots than in the old text, and undo changes no storage"
    return None


def _was_made_anew(changes: Sequence[Transition]) -> bool:
    """Whether one program has removed the file, and another one has made it."""
    return any(
        one.revision.action == "delete"
        and (one.action, one.revision.author) != (later.action, later.revision.author)
        for one, later in pairwise(changes)
    )
