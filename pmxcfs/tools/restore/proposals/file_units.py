"""The units of a restore other than guests, and which of them only return if they are named."""

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Final

from pmxcfs.core.pve import references
from pmxcfs.core.pve.entries import (
    entries_of,
    guests_of,
    has_entries,
    login_of,
    meaning_of,
    outside_entries,
    with_entries,
)
from pmxcfs.core.pve.files import (
    LOGIN_SECRETS,
    REPLICATION,
    Role,
    Syntax,
    is_ticket_key,
    kind_of,
    owner_of,
    pair_of,
)
from pmxcfs.core.pve.guest_keys import changed_keys, keys_in, with_keys_of
from pmxcfs.core.pve.guests import guest_at
from pmxcfs.core.pve.kept_on_rollback import is_key_of, united_ids
from pmxcfs.core.pve.needs import DEFINED_IN, USERS
from pmxcfs.core.pve.sections import changed_settings, sections_of
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.check.references import defining_entry
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason
from pmxcfs.tools.planner.plan import is_restorable, node_of
from pmxcfs.tools.restore.proposals.damage import Piece, pieces_of
from pmxcfs.tools.restore.proposals.evidence import LastChange
from pmxcfs.tools.restore.proposals.guest_units import Guests
from pmxcfs.tools.restore.proposals.selection import Scene, Unit
from pmxcfs.tools.settling.understood import (
    doubtful_keys,
    gives_access,
    is_incomplete,
    is_understood,
    was_removed_alone,
)

_CREDENTIALS: Final = (b"priv/shadow.cfg", b"priv/token.cfg")

_CREDENTIAL_OPTIONS: Final = frozenset({"http_proxy", "u2f", "webauthn"})
"""The keys of datacenter.cfg with a password, or on which registered security keys depend."""


class OtherFiles:
    """The files that are neither a guest's configuration nor corosync.conf."""

    def __init__(self, scene: Scene, guests: Guests) -> None:
        self._scene = scene
        self._guests = guests
        self._pasts: dict[bytes, LastChange] = {}
        self._losses: dict[EntryName, LastChange] = {}
        self._selection = scene.selection
        self._backup = scene.backup.files

    @cached_property
    def paths(self) -> list[bytes]:
        """Those that are selected, or have an entry that is named."""
        known = {*self._scene.present.files, *self._backup, *self._scene.observed.files}
        selected = {path for path in known if self._selection.covers(path)}
        selected |= {each.path for each in self._selection.entries}
        return sorted(x for x in selected - {COROSYNC_CONF} if not guest_at(x))

    def units(self) -> list[Unit]:
        """Return the selected units that differ from the backup or are lost, and what they need."""
        units = [unit for path in self.paths for unit in self._units_in(path)]
        returning = [x.subject for x in units if isinstance(x.subject, EntryName) and x.wanted]
        returning += (
            EntryName(unit.path, name)
            for unit in units
            if unit.subject == unit.path and unit.wanted and has_entries(unit.path)
            for name in entries_of(unit.path, unit.wanted)
        )
        returning = [x for x in returning if x.name not in self._entries(x.path)]
        named = () if self._selection.keys else sorted(self._selection.entries)
        secrets = [*self._secrets_of_logins(returning), *self._keys_of([*returning, *named])]
        return [*{unit.subject: unit for unit in (*units, *secrets)}.values()]

    def past(self, path: bytes) -> LastChange:
        """Return what the history knows of a file, up to its last intact revision."""
        if path not in self._pasts:
            recorded = self._scene.observed.files.get(path, LastChange())
            self._pasts[path] = recorded.without_remnants(b"", lambda _: None)
        return self._pasts[path]

    def past_of(self, unit: Unit) -> LastChange:
        """Return the change that took an entry from a file that is not lost, or else the file's."""
        is_loss = isinstance(unit.subject, EntryName) and self._losses.get(unit.subject)
        return is_loss or self.past(unit.path)

    def newest(self, path: bytes) -> bytes:
        """Return the present file or, if that is lost, its last revision."""
        is_lost = self._scene.is_lost(path)
        return self.past(path).previous if is_lost else self._scene.present.files[path]

    def content_with(self, path: bytes, changes: Mapping[bytes, bytes | None]) -> bytes:
        """Return a file with changed entries. Their damaged text goes with them."""
        kept = (x.text for x in self._pieces(path) if x.owners.isdisjoint(changes))
        content = with_entries(path, b"".join(kept), changes)
        in_backup = self._backup.get(path, b"")
        is_changed = content != self._scene.present.files.get(path)
        return in_backup if is_changed and _say_the_same(path, content, in_backup) else content

    def objections_to_revision(self, unit: Unit) -> Iterator[Decision]:
        """Proxmox VE itself leaves an empty file when it deletes the only entry."""
        path = unit.path
        if not (isinstance(unit.subject, EntryName) and self.is_emptied(path)):
            return
        if path in LOGIN_SECRETS or path in self._selection.named:  # secrets follow their login
            return
        old = entries_of(path, self._backup.get(path, b"")).get(unit.subject.name)
        is_as_in_backup = old and unit.substitute and _is_same_entry(path, old, unit.substitute)
        vmids = guests_of(path, unit.subject.name, old) if old else set()
        is_reused = any(map(self._guests.is_replaced, vmids & self._scene.backup_places.keys()))
        is_unasked = is_reused or not is_as_in_backup or not self._is_group_named(path)
        if len(self._entries(path)) == 1 and is_unasked:
            yield _stays(unit.subject, Reason.MAY_BE_DELETED)

    def is_emptied(self, path: bytes) -> bool:
        """Whether a file is empty, or was when it was removed."""
        exists = path in self._scene.present.files
        return self._scene.is_lost(path) and (exists or self.past(path).was_emptied)

    def name_for(self, subject: EntryName | bytes) -> EntryName | bytes:
        """Return what the operator names to get a unit. A missing secret returns with its owner."""
        path = subject if isinstance(subject, bytes) else subject.path
        if kind_of(path).group and kind_of(path).role is Role.SETTING:
            return kind_of(path).group.encode()
        owner = defining_entry(path)
        if owner and owner.name not in self._entries(owner.path):
            is_in_backup = owner.name in entries_of(owner.path, self._backup.get(owner.path, b""))
            return owner if is_in_backup else subject
        if isinstance(subject, bytes) or subject.path not in LOGIN_SECRETS:
            return subject
        has_login = subject.name in entries_of(USERS, self._backup.get(USERS, b""))
        is_missing = subject.name not in self._in_use(subject.path)
        return EntryName(USERS, subject.name) if has_login and is_missing else subject

    def _pieces(self, path: bytes) -> list[Piece]:
        return pieces_of(path, self.newest(path), self._backup.get(path, b""))

    def _entries(self, path: bytes) -> Mapping[bytes, bytes]:
        return entries_of(path, self.newest(path))

    def _units_in(self, path: bytes) -> Iterator[Unit]:
        is_named = path in self._selection.named
        in_backup = self._backup.get(path)
        is_exact = self._selection.is_exact and self._selection.covers(path)
        if not is_restorable(path):
            if is_named:
                yield Unit(path, path, None, None, [_stays(path, Reason.WRITTEN_BY_SERVICE)])
        elif self._scene.is_lost(path) and self.past(path).has_remnant and not is_exact:
            if in_backup or self._is_setting_or_needed(path):
                yield Unit(path, path, None, None, [_stays(path, Reason.LAST_IS_REMNANT)])
        elif self._may_revive_access(path) and not is_exact:
            unit = Unit(path, path, in_backup)
            unit.reject(_stays(path, Reason.ACCESS_UNKNOWN))
            yield unit
        elif has_entries(path) and not is_exact:
            if in_backup != self.newest(path) or self._scene.is_lost(path):
                yield from self._entry_units(path)
        elif in_backup is not None and in_backup == self._scene.present.files.get(path):
            return
        elif (unit := self._file_unit(path)).version is not None or unit.objections:
            yield unit

    def _may_revive_access(self, path: bytes) -> bool:
        """Whether a lost list of logins would return unasked, although no revision is known."""
        is_missing_secret = path in _CREDENTIALS and path not in self._scene.present.files
        is_list = is_missing_secret or kind_of(path).syntax in (
            Syntax.USERS,
            Syntax.AUTHORIZED_KEYS,
        )
        if not is_list or self.newest(path):
            return False
        is_named = path in self._selection.named or not self._selection.covers(path)
        has_logins = bool(self._backup.get(path, b"").strip())
        directory = path.rpartition(b"/")[0]
        is_directory_named = bool(directory) and directory in self._selection.scopes
        returns_with_directory = is_directory_named and self._scene.has_lost_directory(path)
        return has_logins and not (is_named or returns_with_directory)

    def _is_group_named(self, path: bytes) -> bool:
        """Whether a file belongs to no group, such as SDN, or the operator has named that."""
        group = kind_of(path).group.encode()
        return not group or group in self._selection.scopes

    # Whole files

    def _file_unit(self, path: bytes) -> Unit:
        newest = self.newest(path)
        wanted = self._backup.get(path)
        if wanted is not None and self._selection.keys:
            wanted = with_keys_of(newest, wanted, self._selection.keys)
        if kind_of(path).syntax is Syntax.ID_RANGES and wanted and not self._scene.is_lost(path):
            united = united_ids(newest, wanted)  # no used id is forgotten
            return Unit(path, path, None if united == newest else united)
        if self._may_be_removed_on_purpose(path) and path not in self._selection.named:
            unit = Unit(path, path, wanted)
            if wanted is not None:
                unit.reject(_stays(path, Reason.SENSITIVE))
            return unit
        # Newer keys and unknown files are removed on purpose, such as a certificate or a draft.
        may_return = wanted is not None or self._is_setting_or_needed(path)
        is_lost = self._scene.is_lost(path) and may_return
        unit = Unit(path, path, wanted, newest if is_lost and newest else None)
        if wanted is not None and wanted != newest:
            unit.reject(*self._objections_to_file(path, newest, wanted))
        return unit

    def _may_be_removed_on_purpose(self, path: bytes) -> bool:
        """A journal is deleted after its operation, and nobody knows what an unknown file does."""
        kind, timeline = kind_of(path), self._scene.observed.timeline
        if path in self._scene.present.files or kind.is_journal or kind.module:
            return path not in self._scene.present.files and kind.is_journal
        is_recorded = timeline is not None and was_removed_alone(timeline, path)
        return is_recorded or not self._scene.has_lost_directory(path)

    def _is_setting_or_needed(self, path: bytes) -> bool:
        what, name = owner_of(path) or ("", b"")
        if kind_of(path).role is not Role.SECRET:
            return bool(kind_of(path).module)
        is_in_use = what not in DEFINED_IN or name in self._entries(DEFINED_IN[what])
        has_directory = path.rpartition(b"/")[0] in {b"", *self._scene.present.directories}
        return bool(kind_of(path).module) and is_in_use and not has_directory

    def _objections_to_file(self, path: bytes, newest: bytes, wanted: bytes) -> Iterator[Decision]:
        kind = kind_of(path)
        is_named = path in self._selection.named
        is_state = kind.role is Role.STATE and kind.syntax is not Syntax.TEXT
        if (is_named or not newest) and (half := self.renewed_half(path)):
            yield _stays(path, Reason.OTHER_HALF_RENEWED, half=printable(half))
        elif self._selection.keys and not newest:
            yield _stays(path, Reason.NOTHING_TO_MIX)
        elif not newest or is_named:
            return
        elif is_state or (is_ticket_key(path) and not self._scene.is_wiped):
            # They change every day, which is no damage.
            yield Kind.NOTE.of(path, Reason.SECRET_IN_USE)
        elif kind.role is not Role.SETTING or not kind.module:
            yield _stays(path, Reason.SENSITIVE)
        elif not is_understood(path) and not (kind.group and self._is_group_named(path)):
            yield _stays(path, Reason.NOT_UNDERSTOOD)
        elif kind.syntax is Syntax.OPTIONS:
            keys = _CREDENTIAL_OPTIONS & keys_in(newest) & {*changed_keys(newest, wanted)}
            if keys:
                yield Kind.IMPOSSIBLE.of(path, Reason.SENSITIVE, sorted(keys))

    def renewed_half(self, path: bytes) -> bytes | None:
        """Return a key's certificate, or a certificate's key, if it stays and no longer fits."""
        pair = pair_of(path)
        if pair is None or not kind_of(path).module or path.endswith(b".old"):
            return None
        for half in self._halves.get(pair, ()):
            current = self.newest(half)
            is_renewed = current and current != self._backup[half]
            is_staying = half != path and half not in self._selection.named
            if is_renewed and is_staying and not is_key_of(self._backup[path], current):
                return half
        return None

    @cached_property
    def _halves(self) -> Mapping[bytes, list[bytes]]:
        halves: dict[bytes, list[bytes]] = {}
        for path in self._backup:
            if not path.endswith((b".conf", b".old")) and (pair := pair_of(path)):
                halves.setdefault(pair, []).append(path)
        return halves

    # Entries

    def _entry_units(self, path: bytes) -> Iterator[Unit]:
        newest = self._entries(path)
        in_backup = entries_of(path, self._backup.get(path, b""))
        is_lost = self._scene.is_lost(path)
        damaged = self._damage_in(path, self.newest(path))
        for name in dict.fromkeys([*in_backup, *newest]):
            entry = EntryName(path, name)
            current = newest.get(name)
            wanted = in_backup.get(name)
            if wanted and not (self._selection.covers(path) or self._is_named(entry, wanted)):
                wanted = None
            if wanted and self._selection.keys:
                wanted = current and _with_settings(current, wanted, self._selection.keys)
                if not wanted:
                    yield Unit(entry, path, None, None, [_stays(entry, Reason.NOTHING_TO_MIX)])
                    continue
            if wanted and current and name not in damaged and _is_same_entry(path, wanted, current):
                wanted = None
            unit = Unit(entry, path, wanted, current if is_lost else None)
            if unit.version:
                if wanted:
                    objections = [*self._objections_to_entry(entry, current, wanted)]
                    damage = damaged.get(name, b"")
                    unit.reject(*objections or self._doubts(entry, current, wanted, damage))
                if unit.wanted and not is_lost:
                    self._compare_with_last_version(unit, entry, unit.wanted)
                yield unit

    def _damage_in(self, path: bytes, content: bytes) -> dict[bytes, bytes]:
        """Return the unreadable text of each of the backup's entries."""
        damaged: dict[bytes, bytes] = {}
        for piece in pieces_of(path, content, self._backup.get(path, b"")):
            damaged |= {name: damaged.get(name, b"") + piece.text for name in piece.owners}
        return damaged

    def _compare_with_last_version(self, unit: Unit, entry: EntryName, wanted: bytes) -> None:
        """A removed or damaged section is lost, like one whose whole file is gone."""
        path, kind = entry.path, kind_of(entry.path)
        if kind.syntax is not Syntax.SECTIONS or kind.group or self._selection.keys:
            return
        changes = self._scene.observed.files.get(path, LastChange()).with_earlier
        versions = (entries_of(path, x.previous).get(entry.name) for x in changes)
        if all(x is None or _is_same_entry(path, x, wanted) for x in versions):
            return
        if self._is_intact(entry, self.newest(path), wanted):
            return
        loss = next((x for x in changes if self._is_intact(entry, x.previous, wanted)), None)
        last = loss and entries_of(path, loss.previous)[entry.name]
        if loss and last and not _is_same_entry(path, last, wanted):
            self._losses[entry] = loss
            unit.substitute = last
            objections = [*self._objections_to_entry(entry, last, wanted)]
            unit.reject(*objections or self._doubts(entry, last, wanted))

    def _is_intact(self, entry: EntryName, content: bytes, wanted: bytes) -> bool:
        text = entries_of(entry.path, content).get(entry.name)
        if not text or entry.name in self._damage_in(entry.path, content):
            return False
        lacks_part = is_incomplete(sections_of(text)[0], sections_of(wanted)[0])
        return not (lacks_part or self._rejected_lines(entry.path, content, text))

    def _doubts(
        self, entry: EntryName, current: bytes | None, wanted: bytes, damage: bytes = b""
    ) -> Iterator[Decision]:
        """Object to replacing what is not known to be safe. ``damage`` is its unreadable text."""
        path = entry.path
        kind = kind_of(path)
        # Whoever names storage.cfg usually wants one storage back, and not the others' old keys.
        is_file_named = path in self._selection.named and not kind.reverts
        if is_file_named or self._is_named(entry, wanted):
            return
        if kind.group:
            is_missing = path not in self._scene.present.files and not self.newest(path)
            if not (is_missing or self._is_group_named(path)):
                yield _stays(entry, Reason.NOT_UNDERSTOOD)
            return
        if current is None and b"\n" in damage.strip():  # only its header is broken
            current = b"%b\n%b" % (wanted.strip().partition(b"\n")[0], damage.partition(b"\n")[2])
        if current is None or not doubtful_keys(path, current, wanted, is_damaged=bool(damage)):
            return
        rejected = self._rejected_lines(path, self.newest(path), current)
        keys = doubtful_keys(
            path, current, wanted, is_damaged=bool(damage), rejected_lines=rejected
        )
        if keys:
            yield Kind.IMPOSSIBLE.of(entry, Reason.NOT_UNDERSTOOD, keys)

    def _rejected_lines(self, path: bytes, content: bytes, entry: bytes) -> list[bytes]:
        """Return the lines of an entry that Proxmox's parser rejects.

        It reports a missing key at the section's last line. The header stands for such a complaint.
        """
        read = self._scene.context.read
        if read is None or entry not in content:
            return []
        first = content.count(b"\n", 0, content.index(entry)) + 1
        lines = dict(enumerate(entry.split(b"\n"), first))
        complaints = (x for x in read({path: content}).get(path, ()) if x.line in lines)
        return [lines[first if x.is_about_section else x.line] for x in complaints]

    def _is_named(self, entry: EntryName, text: bytes) -> bool:
        """A user's name also stands for its tokens, its groups and its missing secrets."""
        named = self._selection.entries
        if not named or entry in named:
            return bool(named)
        if entry.path in LOGIN_SECRETS and entry.name in self._in_use(entry.path):
            return False
        login = login_of(entry.path, entry.name, text)
        return bool(login) and any(EntryName(USERS, x) in named for x in (login, entry.name) if x)

    def _in_use(self, path: bytes) -> Mapping[bytes, bytes]:
        """Deleting the last user empties a file of secrets. Its last revision lets nobody in."""
        return entries_of(path, self._scene.present.files.get(path, b""))

    def _may_return_unnamed(self, entry: EntryName) -> bool:
        """Whether no later version of its file shows that an entry may have been revoked.

        Proxmox VE leaves an empty file when it deletes the last password or token.
        """
        path = entry.path
        is_emptied = path in self._scene.present.files and path not in self._selection.named
        is_login = entry.name in entries_of(USERS, self._backup.get(USERS, b""))
        return not (self.newest(path) or (path in _CREDENTIALS and is_emptied and is_login))

    def _objections_to_entry(
        self, entry: EntryName, current: bytes | None, wanted: bytes
    ) -> Iterator[Decision]:
        path = entry.path
        kind = kind_of(path)
        is_named = self._is_named(entry, wanted)
        if path == REPLICATION:
            yield from self._objections_to_replication(entry, current, wanted, is_named=is_named)
        elif is_named or self._may_return_unnamed(entry):
            return
        elif kind.syntax is Syntax.CRON:
            # Its jobs have no names, so a job that was edited would run twice.
            if self._entries(path).keys() - entries_of(path, self._backup[path]).keys():
                yield _stays(path, Reason.MAY_BE_EDITED_JOB)
        elif kind.syntax is Syntax.USERS:
            if gives_access(entry.name, current, wanted):
                yield _stays(entry, Reason.SENSITIVE)
        elif kind.role is Role.SECRET:
            if current or kind.syntax is not Syntax.SECTIONS:
                yield _stays(entry, Reason.SENSITIVE)
        elif path == DEFINED_IN["realm"] or (current and self._has_newer_secret(entry)):
            yield _stays(entry, Reason.SENSITIVE)
        elif current:
            now, then = (sections_of(each)[0] for each in (current, wanted))
            secrets = (key for key in changed_settings(now, then) if key in kind.secrets.split())
            if keys := [key for key in secrets if now.values(key)]:
                yield Kind.IMPOSSIBLE.of(entry, Reason.SENSITIVE, keys)

    def _objections_to_replication(
        self, entry: EntryName, current: bytes | None, wanted: bytes, *, is_named: bool
    ) -> Iterator[Decision]:
        """Start no replication that may run the wrong way, and so overwrite the newer copy.

        The place of a guest's file proves nothing, since an earlier restore may have put it there.
        """
        job = sections_of(wanted)[0]
        vmid = min(references.guests_named(REPLICATION, job), default=0)
        if vmid not in self._scene.backup_places:
            return
        origin = node_of(self._scene.backup_places[vmid])
        node = node_of(self._guests.path_of(vmid))
        is_placed = self._guests.is_running(vmid) or self._scene.observed.has_whole_history
        starts = references.is_disabled(sections_of(current)[0]) if current else not is_placed
        if self._guests.is_running(vmid) and not self._guests.known_node(vmid):
            starts = True  # it runs on another node, which need not be the backup's
        if node != origin and not self._selection.keys:
            yield _stays(entry, Reason.JOB_HAS_MIGRATED, old=origin, new=node)
        elif starts and not is_named and not references.is_disabled(job):
            yield _stays(entry, Reason.MAY_OVERWRITE_REPLICA)

    # What belongs to an entry in other files

    def _has_newer_secret(self, entry: EntryName) -> bool:
        """Whether the secret of a storage or a target was replaced. It may be another server's."""
        private = b"priv/" + entry.path
        old = entries_of(private, self._backup.get(private, b"")).get(entry.name)
        now = self._in_use(private).get(entry.name)
        if old and now:
            return not _is_same_entry(private, old, now)
        paths = self._secret_files.get((kind_of(entry.path).defines, entry.name), ())
        return any(
            self._scene.present.files.get(x) not in (None, b"", self._backup[x]) for x in paths
        )

    @cached_property
    def _secret_files(self) -> Mapping[tuple[str, bytes], list[bytes]]:
        """The backup's private files of each storage and realm."""
        found: dict[tuple[str, bytes], list[bytes]] = {}
        for path in self._backup:
            if path.startswith(b"priv/") and (owner := owner_of(path)):
                found.setdefault(owner, []).append(path)
        return found

    def _secrets_of_logins(self, returning: list[EntryName]) -> Iterator[Unit]:
        """Yield the password, the second factors and the tokens' secrets of returning users."""
        logins = {each.name for each in returning if each.path == USERS}
        named = {each.name for each in self._selection.entries if each.path == USERS}
        is_exact = self._selection.is_exact and self._selection.covers(USERS)
        for path in LOGIN_SECRETS:
            newest, in_use = self._entries(path), self._in_use(path)
            for name, wanted in entries_of(path, self._backup.get(path, b"")).items():
                entry = EntryName(path, name)
                is_named = self._is_named(entry, wanted)
                if in_use.get(name) == wanted or not (is_named or name in logins or name in named):
                    continue
                # A missing second factor would let a user in more easily than in the backup.
                is_needed = name not in in_use and (is_exact or path == b"priv/tfa.cfg")
                unit = Unit(entry, path, wanted, None if name in in_use else newest.get(name))
                if not (is_named or is_needed or self._may_return_unnamed(entry)):
                    if name in newest and name not in named:
                        continue
                    unit.reject(_stays(entry, Reason.SENSITIVE))
                yield unit

    def _keys_of(self, returning: list[EntryName]) -> Iterator[Unit]:
        """Yield the missing secrets of returning or named storages, realms and targets."""
        for public, name in returning if not self._selection.is_everything else ():
            private = b"priv/" + public
            wanted = entries_of(private, self._backup.get(private, b"")).get(name)
            if wanted and name not in self._in_use(private):
                yield Unit(EntryName(private, name), private, wanted)
            paths = self._secret_files.get((kind_of(public).defines, name), ())
            yield from map(self._file_unit, filter(self._scene.is_lost, paths))


def _stays(subject: EntryName | bytes, reason: Reason, **facts: str) -> Decision:
    return Kind.IMPOSSIBLE.of(subject, reason, **facts)


def _with_settings(current: bytes, source: bytes, keys: tuple[str, ...]) -> bytes:
    return sections_of(current)[0].with_settings_of(sections_of(source)[0], keys).text


def _is_same_entry(path: bytes, one: bytes, other: bytes) -> bool:
    """Proxmox VE reorders lists. It does not find the end of a section in a file with CRLF."""
    if kind_of(path).syntax is Syntax.SECTIONS and (b"\r" in one) != (b"\r" in other):
        return False
    return meaning_of(path, one) == meaning_of(path, other)


def _say_the_same(path: bytes, content: bytes, in_backup: bytes) -> bool:
    """Whether the backup's file has the same entries, and nothing else would be lost with it."""
    ours, theirs = (
        {name: meaning_of(path, text) for name, text in entries_of(path, each).items()}
        for each in (content, in_backup)
    )
    return ours == theirs and {*outside_entries(path, content)} <= {
        *outside_entries(path, in_backup)
    }
