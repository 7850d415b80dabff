"""Completes what ``qm config`` and ``pct config`` print, which people keep as a guest's backup.

That output masks the cloud-init password, and has only the main section.
"""

import re
from typing import Final, NamedTuple

from pmxcfs.core.pve.guest_config import BLANK, Block, Line, text_of
from pmxcfs.core.pve.guests import guest_of, is_same_guest

_MASKS: Final = (b"*" * 10, b"<hidden>", b"<redacted>", b"HIDDEN-NEW", b"HIDDEN")
"""What Proxmox VE, ``pvereport`` and our diffs print in place of a secret."""

_MASKED_LINE: Final = re.compile(
    rb"(?m)^(?!#).*?[:= \t](?:%b)(?:[,:]|[ \t\r]*$)" % b"|".join(map(re.escape, _MASKS))
    + rb"|(?://|[?%])HIDDEN(?:-NEW)?(?![\w-])|#[ \t]?HIDDEN(?:-NEW)?\r?$"  # in a URL, or as a note
)

_PASSWORD: Final = "cipassword"


class Completed(NamedTuple):
    """A guest's file, and what the copy has left out and no other version has."""

    text: bytes
    missing: list[str]


def has_mask(text: bytes) -> bool:
    """Whether a text has a mask in place of a value or a note."""
    return any(mask in text for mask in _MASKS) and _MASKED_LINE.search(text) is not None


def is_printed(text: bytes) -> bool:
    """Whether a guest's file shows that it was printed. Without these signs, it lacks nothing."""
    if b"*****" not in text and b"parent:" not in text:
        return False
    guest = guest_of(text)
    has_only_main = len(guest.blocks) == 1
    return has_only_main and (_is_masked(guest.blocks[0]) or "parent" in guest.lines)


def completed(copy: bytes, newest: bytes) -> Completed:
    """Return a printed configuration with the password and the snapshots of ``newest``."""
    known = guest_of(b"" if is_same_guest(copy, newest) is False else newest)
    main = guest_of(copy).blocks[0]
    missing = []
    if _is_masked(main):
        password = (
            [] if _is_masked(known.blocks[0]) else known.blocks[0].settings.get(_PASSWORD, [])
        )
        main = main.with_setting(_PASSWORD, password)
        if not password:
            missing.append(_PASSWORD)
    parent = main.value("parent")
    sections = [each for each in known.blocks[1:] if not each.is_pending]
    if parent != known.parent:  # the result check objects if the guest has other snapshots
        sections = []
    if parent and parent not in known.snapshots:
        main = main.with_setting("parent", [])
        missing.append(f"snapshot {parent}")
    if sections and main.lines and main.lines[-1].key != BLANK:
        main = main._replace(lines=(*main.lines, Line(b"\n", BLANK)))
    return Completed(text_of([main, *sections]), missing)


def _is_masked(main: Block) -> bool:
    return any(has_mask(line.text) for line in main.lines if line.key == _PASSWORD)
