"""Decides what a restore does with one file that is not a guest's configuration."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from pmxcfs.pve import guest_settings
from pmxcfs.pve.files import Role, Syntax, kind_of, pair_of
from pmxcfs.pve.guest_config import blocks_of, text_of
from pmxcfs.pve.kept_on_rollback import is_key_of, rolled_back
from pmxcfs.tools.output import printable
from pmxcfs.tools.plans.decisions import Decision, Entry, Kind, Reason
from pmxcfs.tools.plans.evidence import Version, Writer
from pmxcfs.tools.plans.plan import Files, Outcome, is_restorable
from pmxcfs.tools.plans.rollback_sections import Surroundings, is_truncated, restore_sections
from pmxcfs.tools.plans.rollback_users import restore_users
from pmxcfs.tools.plans.selection import Selection, guest_owning


@dataclass(frozen=True, slots=True)
class File:
    """A file that is to be restored. ``versions`` end with the present content."""

    path: bytes
    versions: Sequence[Version]
    in_backup: bytes | None
    exists: bool

    @property
    def current(self) -> bytes:
        """The present content; empty if there is no file."""
        return self.versions[-1].text

    @property
    def last_content(self) -> bytes:
        """The newest content that is not empty."""
        return next((each.text for each in reversed(self.versions) if each.text), b"")


def restore_file(
    file: File, present: Files, backup: Files, selection: Selection, around: Surroundings
) -> Outcome:
    """Return the content that a file gets, and the decisions about it."""
    path = file.path
    kind = kind_of(path)
    is_named = path in selection.named
    stays = Kind.IMPOSSIBLE if is_named else Kind.KEPT
    owner = guest_owning(path)
    if not is_restorable(path):
        return Outcome(None, [stays.of(path, Reason.WRITTEN_BY_SERVICE)] if is_named else [])
    if file.in_backup is None:
        return _newer_file(file, around)
    if owner is not None and owner not in around.same_guests:
        content = _newer_file(file, around).content
        return Outcome(content, [stays.of(path, Reason.OWNER_DIFFERS)])
    if kind.role is not Role.SETTING:
        half = _renewed_half(path, present, backup, selection)
        if half and (is_named or not file.current):
            reason = Reason.OTHER_HALF_RENEWED
            return Outcome(None, [Kind.IMPOSSIBLE.of(path, reason, half=printable(half))])
        return _secret_or_state(path, file.current, file.in_backup, is_named=is_named)
    if selection.is_exact:
        return Outcome(file.in_backup, [])
    match kind.syntax:
        case Syntax.SECTIONS:
            return restore_sections(path, file.versions, file.in_backup, around)
        case Syntax.USERS:
            return restore_users(path, file.versions, file.in_backup, around)
        case Syntax.OPTIONS:
            return _options(file, file.in_backup)
        case Syntax.FIREWALL:
            return _firewall(file, file.in_backup)
        case Syntax.CRON if _names_other_guests(file, file.in_backup, around):
            return Outcome(None, [Kind.IMPOSSIBLE.of(path, Reason.SELECTION_STAYS)])
    return Outcome(file.in_backup, [])


def note_what_stays(path: bytes) -> Decision:
    """Say why a file does not get exactly the backup's content."""
    kind = kind_of(path)
    if kind.role is Role.STATE and kind.syntax is Syntax.TEXT:  # people edit it, and mistype
        return Kind.KEPT.of(path, Reason.STATE_IN_USE)
    if kind.role is not Role.SETTING:
        return Kind.KEPT.of(path, Reason.SECRET_IN_USE)
    if kind.secrets:
        return Kind.KEPT.of(path, Reason.CREDENTIALS_STAY)
    return Kind.NOTE.of(path, Reason.UID_STAYS)


def _newer_file(file: File, around: Surroundings) -> Outcome:
    """Nothing in the backup applies to this file. If an accident has lost it, it returns."""
    owner = guest_owning(file.path)
    is_lost = not file.current and file.versions[-1].writer is Writer.HAND
    if is_lost and file.last_content and (owner is None or owner in around.guests):
        return Outcome(file.last_content, [Kind.EFFECT.of(file.path, Reason.FROM_HISTORY)])
    return Outcome(None, [Kind.NOTE.of(file.path, Reason.NEWER_FILE)] if file.exists else [])


def _renewed_half(path: bytes, present: Files, backup: Files, selection: Selection) -> bytes | None:
    """Return a key's certificate, or a certificate's key, if it stays and no longer fits."""
    pair = pair_of(path)
    if pair is None or not kind_of(path).module or path.endswith(b".old"):
        return None
    for half, in_backup in backup.items():
        if pair_of(half) != pair or half.endswith(b".old") or half in selection.named:
            continue
        current = present.get(half)
        if current and current != in_backup and not is_key_of(backup[path], current):
            return half
    return None


def _secret_or_state(path: bytes, current: bytes, in_backup: bytes, *, is_named: bool) -> Outcome:
    """What is in use stays, unless the operator names the file. Used VMIDs always stay."""
    kind = kind_of(path)
    content = rolled_back(path, current, in_backup)
    if content == in_backup:
        is_state = kind.role is Role.STATE
        return Outcome(content, [Kind.EFFECT.of(path, Reason.STATE_RETURNS)] if is_state else [])
    if is_named and kind.syntax is not Syntax.ID_RANGES:
        doubt = Kind.UNCHECKED.of(path, Reason.REPLACED_ON_REQUEST, what=kind.description)
        return Outcome(in_backup, [doubt])
    return Outcome(content, [note_what_stays(path)])


def _options(file: File, in_backup: bytes) -> Outcome:
    """Restore the plain settings of datacenter.cfg, or of a node's ``config``."""
    newest = _newest_whole(file, in_backup)
    main = blocks_of(newest)[0]
    old = blocks_of(in_backup)[0]
    lost_values = {old.value(key) for key in old.settings.keys() - main.settings.keys()}
    plain = kind_of(file.path).plain
    unknown = [key for key in main.settings if not guest_settings.is_listed(key, plain)]
    mistyped = {x for x in unknown if x not in old.settings and main.value(x) in lost_values}
    lines = tuple(each for each in main.lines if each.is_valid and each.key not in mistyped)
    valid = text_of([main._replace(lines=lines)])
    if not main.settings:
        return Outcome(in_backup, [])
    content = guest_settings.with_settings(
        valid, in_backup, lambda key: guest_settings.is_listed(key, plain)
    )
    decisions = []
    if len(lines) < len(main.lines):
        decisions.append(Kind.EFFECT.of(file.path, Reason.UNPARSABLE_TEXT))
    if staying := guest_settings.changed_keys(content, in_backup):
        decisions.append(Kind.KEPT.of(file.path, Reason.NOT_PLAIN, staying))
    return Outcome(content, decisions)


def _firewall(file: File, in_backup: bytes) -> Outcome:
    """Restore all rules and options. Newer groups and IP sets stay, since others may use them."""
    if not kind_of(file.path).is_global:
        return Outcome(in_backup, [])
    header = rb"(?im)^\[((?:group|ipset)[ \t]+[\w-]+)\].*\n(?:(?!\[).*\n)*"
    old = {found[1].lower() for found in re.finditer(header, in_backup + b"\n")}
    present = re.finditer(header, _newest_whole(file, in_backup).rstrip(b"\n") + b"\n")
    newer = [found for found in present if found[1].lower() not in old]
    if not newer:
        return Outcome(in_backup, [])
    parts = [in_backup.rstrip(b"\n"), *(found[0].rstrip(b"\n") for found in newer)]
    decisions = [Kind.KEPT.of(Entry(file.path, found[1]), Reason.NEWER_ENTRY) for found in newer]
    return Outcome(b"\n\n".join(parts) + b"\n", decisions)


def _newest_whole(file: File, in_backup: bytes) -> bytes:
    """Return the newest version that is neither empty nor the beginning of the one before it."""
    pairs = reversed([*pairwise([Version(in_backup), *file.versions])])
    return next(
        (x.text for older, x in pairs if x.text and not is_truncated(x, older.text)), in_backup
    )


def _names_other_guests(file: File, in_backup: bytes, around: Surroundings) -> bool:
    """Whether the old jobs in vzdump.cron would gain or lose a guest that is not the backup's."""
    now, then = ({*map(int, re.findall(rb"\b\d{3,9}\b", x))} for x in (file.current, in_backup))
    return bool((now ^ then) & (around.guests - around.same_guests))
