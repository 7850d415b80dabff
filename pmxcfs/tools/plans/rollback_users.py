"""Decides what a restore does with user.cfg.

Users, groups, roles, pools and permissions go back to the backup's. Newer users, tokens, groups,
roles and pools stay, with their permissions. The pool and the permissions of a guest only go back
for the same guest.
"""

import re
from collections.abc import Mapping, Sequence

from pmxcfs.merge.parts import Part
from pmxcfs.merge.user_cfg import USERS
from pmxcfs.tools.output import printable
from pmxcfs.tools.plans.decisions import Decision, Entry, Kind, Reason
from pmxcfs.tools.plans.evidence import Version, Writer
from pmxcfs.tools.plans.plan import Outcome
from pmxcfs.tools.plans.rollback_sections import Surroundings, is_truncated
from pmxcfs.tools.plans.user_entries import entries_in, guest_of, invalid_lines

Entries = Mapping[bytes, Part]

_KEYS_FIELD = 8
"""The place of a user's second factor in the fields of a line. It is a secret."""

_COLONS = {b"user": 9, b"token": 5, b"group": 4, b"pool": 5, b"role": 3, b"acl": 5}
"""How many colons a whole line of each type has. Source: PVE::AccessControl."""


def restore_users(
    path: bytes, versions: Sequence[Version], in_backup: bytes, around: Surroundings
) -> Outcome:
    """Return the restored content. The last of the ``versions`` is the present one."""
    current = versions[-1].text
    old = entries_in(in_backup)
    newest = _newest_entries(versions, in_backup)
    newer = {each.defines for each in newest.values() if each.defines and each.label not in old}
    decisions: list[Decision] = []
    result = {}
    for label in [*dict.fromkeys([*old, *newest])]:
        entry = newest.get(label) or old[label]
        vmid = guest_of(entry)
        if vmid is not None and vmid not in around.same_guests:
            wanted = newest.get(label)
            if label in old and wanted != old[label]:
                decisions.append(Kind.KEPT.of(vmid, Reason.REFERENCE_STAYS, path=printable(path)))
        elif label in old:
            wanted = _with_second_factor(old[label], newest.get(label))
        elif entry.defines or entry.names & newer or not _is_grant(entry):
            wanted = entry
            if entry.defines:
                decisions.append(Kind.KEPT.of(Entry(path, label), Reason.NEWER_ENTRY))
        else:
            wanted = None
        if wanted:
            result[label] = wanted
    unparsable = {*invalid_lines(current)} - {*invalid_lines(in_backup)}
    unknown = [] if versions[:-1] else _newer_entries_among(unparsable, in_backup)
    if len(unparsable) > len(unknown):
        decisions.append(Kind.EFFECT.of(path, Reason.UNPARSABLE_TEXT))
    if unknown:
        decisions.append(Kind.IMPOSSIBLE.of(path, Reason.STILL_DAMAGED))
    if not versions[:-1] and (unparsable or not current.endswith(b"\n")):
        decisions.append(Kind.UNCHECKED.of(path, Reason.NEWER_ENTRIES_UNKNOWN))
    has_unix_lines = current.endswith(b"\n") and b"\r" not in current
    if result == entries_in(current) and has_unix_lines and unparsable == {*unknown}:
        return Outcome(current, decisions)
    if result == old and not unknown:
        return Outcome(in_backup, decisions)
    staying = [*invalid_lines(in_backup), *unknown]  # a newer Proxmox VE may know the former
    return Outcome(USERS.join(result.values()) + b"".join(x + b"\n" for x in staying), decisions)


def _newer_entries_among(unparsable: set[bytes], in_backup: bytes) -> list[bytes]:
    """Return the broken lines that look like entries, and do not have the words of an old one."""

    def words(line: bytes) -> bytes:
        return b" ".join(re.findall(rb"\w+", line)[1:])

    old = {words(line) for line in in_backup.split(b"\n")}
    entries = (line for line in unparsable if re.search(rb"\w@\w|(:.*){4}", line))
    return sorted(x for x in entries if words(x) not in old and x not in in_backup)


def _newest_entries(versions: Sequence[Version], in_backup: bytes) -> dict[bytes, Part]:
    """Return the present entries, and those that an accident has removed."""
    later = versions[-1]
    newest = entries_in(_whole_lines(later.text, versions[-2].text if versions[:-1] else in_backup))
    for version in reversed(versions[:-1]):
        is_damaged = is_truncated(later, version.text) or invalid_lines(later.text)
        if later.writer is Writer.PROXMOX or not (is_damaged or later.writer is Writer.HAND):
            break
        newest = entries_in(_whole_lines(version.text, in_backup)) | newest
        later = version
    return newest


def _whole_lines(text: bytes, older: bytes) -> bytes:
    """A line that is cut off can be valid, and mean something else."""
    whole_lines, newline, last = text.rpartition(b"\n")
    has_all_fields = last.count(b":") >= _COLONS.get(last.partition(b":")[0], 1)
    is_whole = last in older.split(b"\n") or (has_all_fields and last.endswith(b":"))
    may_be_cut = older.endswith(b"\n") or older.startswith(text)
    return whole_lines + newline if may_be_cut and not is_whole else text


def _is_grant(entry: Part) -> bool:
    """Whether an entry is a permission, or the membership in a group or a pool."""
    return entry.meaning[0] in (b"acl", b"guest", b"member")


def _with_second_factor(old: Part, newest: Part | None) -> Part:
    if newest is None or old.meaning[0] != b"user" or len(newest.meaning) <= _KEYS_FIELD:
        return old
    fields = [*old.meaning[:_KEYS_FIELD], *[b""] * (_KEYS_FIELD - len(old.meaning))]
    return entries_in(b":".join([*fields, *newest.meaning[_KEYS_FIELD:]]))[old.label]
