"""Says which units may be replaced although the operator has not named them.

The check only knows the harms that somebody has thought of. So an older version only replaces a
unit unasked if the test oracle generates that kind of unit, and has shown that this is safe. The
field ``reverts`` in the table of files lists them.
"""

from collections.abc import Collection
from typing import Final

from pmxcfs.core.pve import storages, users
from pmxcfs.core.pve.entries import entries_of, has_entries, meaning_of, with_entries
from pmxcfs.core.pve.files import REPLICATION, Role, Syntax, kind_of
from pmxcfs.core.pve.needs import DEFINED_IN
from pmxcfs.core.pve.sections import Section, changed_settings, sections_of
from pmxcfs.tools.settling.substitutes import is_cut_within_line
from pmxcfs.tools.timeline.recorded import ABSENT, Timeline

_OPTIONAL_LOCATION: Final = {"fs-name", "monhost", "namespace", "subdir"}


def is_understood(path: bytes) -> bool:
    """Whether a whole file may go back unasked."""
    return kind_of(path).reverts == "*"


def is_judged_by_entry(path: bytes) -> bool:
    """Whether some entries of a file may go back unasked, if only those that are missing."""
    kind = kind_of(path)
    is_plain = kind.syntax is Syntax.SECTIONS and kind.role is Role.SETTING and not kind.group
    is_sensitive = path in (REPLICATION, DEFINED_IN["realm"])
    return has_entries(path) and bool(kind.reverts or (is_plain and not is_sensitive))


def was_removed_alone(timeline: Timeline, path: bytes) -> bool:
    """Whether a file's last change has removed it, but neither renamed it nor taken its directory.

    An unknown file then only returns by name. The root loses ``priv`` when it is wiped.
    """
    last = next(reversed(timeline.paths.get(path, ())), None)
    if last is None or last.after is not ABSENT or last.revision.target:
        return False
    of_directory = timeline.paths.get(path.rpartition(b"/")[0] or b"priv", ())
    return not any(x.after is ABSENT and x.action == last.action for x in of_directory)


def gives_access(name: bytes, present: bytes | None, wanted: bytes) -> bool:
    """Whether an older entry of user.cfg may bring back a login or a permission."""
    record = users.record_of(name, present) if present else None
    return users.grants_more(users.record_of(name, wanted), record)


def with_understood_entries(path: bytes, present: bytes, older: bytes) -> bytes:
    """Return a file with those entries of an older version that may go back unasked."""
    kind = kind_of(path)
    if not is_judged_by_entry(path):
        return present
    entries = entries_of(path, present)

    def goes_back(name: bytes, wanted: bytes) -> bool:
        now = entries.get(name)
        if now and meaning_of(path, now) == meaning_of(path, wanted):
            return False
        if kind.syntax is Syntax.USERS:
            return not gives_access(name, now, wanted)
        return not (now and doubtful_keys(path, now, wanted))

    changes = {x: text for x, text in entries_of(path, older).items() if goes_back(x, text)}
    return with_entries(path, present, changes) if changes else present


def doubtful_keys(
    path: bytes,
    present: bytes,
    wanted: bytes,
    *,
    is_damaged: bool = False,
    rejected_lines: Collection[bytes] = (),
) -> list[str]:
    """Return the keys of an existing entry that may not go back unasked.

    Damage is no setting, and may be repaired. The other keys of a damaged entry are protected.

    Args:
        path: the entry's file.
        present: the entry's text.
        wanted: the text that would replace it.
        is_damaged: whether a part of the entry is unreadable, or cut off.
        rejected_lines: the lines that Proxmox's parser drops.
    """
    kind = kind_of(path)
    if is_understood(path) or kind.syntax is not Syntax.SECTIONS:
        return []
    now, then = sections_of(present)[0], sections_of(wanted)[0]
    understood = kind.reverts.split()
    if now.type == then.type and f"{now.type.decode()}:" in understood:
        return []
    rejected = {line.split()[0].decode(errors="replace") for line in rejected_lines if line.strip()}
    keys = [key for key in changed_settings(now, then) if key not in (*understood, *rejected)]
    if is_damaged or rejected or is_incomplete(now, then):
        return [key for key in keys if not _is_damage(key, now, then)]
    return keys if now.type == then.type else ["type", *keys]


def is_incomplete(now: Section, then: Section) -> bool:
    """Whether a section is cut off within a line, or lacks a key that says where a storage is."""
    keys = {*storages.LOCATION.get(then.type, "").split()} - _OPTIONAL_LOCATION
    is_missing = (then.values(key) and not now.values(key) for key in keys)
    return any(is_missing) or is_cut_within_line(now.text, then.text)


def _is_damage(key: str, now: Section, then: Section) -> bool:
    """Whether a key of a damaged entry is missing, cut off, or the misspelling of a missing one."""
    value = b"\n".join(now.values(key))
    if not now.values(key) or then.text.startswith(now.text):
        return True
    missing = (each for each in then.keys if not now.values(each))
    return not then.values(key) and any(b"\n".join(then.values(x)) == value for x in missing)
