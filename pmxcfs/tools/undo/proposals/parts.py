"""Narrows an undo to some entries or keys of a file. Everything else keeps its present text."""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from pmxcfs.core.pve.entries import entries_of, meaning_of, with_entries
from pmxcfs.core.pve.guest_config import blocks_of, text_of
from pmxcfs.core.pve.guest_keys import changed_keys, with_keys_of
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.pve.sections import changed_settings, sections_of
from pmxcfs.core.pve.users import record_of
from pmxcfs.tools.paths import entries_named


class Part(NamedTuple):
    """What of a file is undone: the entries that were named as ``FILE:WORD``, and ``--only``."""

    words: Sequence[bytes] = ()
    keys: Sequence[str] = ()

    def taken_from(self, old: bytes, path: bytes, present: bytes) -> bytes:
        """Return the present file with this part of an old version."""
        if not self.words:
            keys = [key for key in changed_keys(present, old) if key in self.keys]
            return self._with_pending_of(with_keys_of(present, old, keys), old)
        now, then = entries_of(path, present), entries_of(path, old)
        changes: dict[bytes, bytes | None] = {}
        for name in (x for word in self.words for x in entries_named(path, (present, old), word)):
            if name in now and name in then:
                wanted = self._with_settings_of(now[name], then[name])
                if meaning_of(path, wanted) != meaning_of(path, now[name]):
                    changes[name] = wanted
            elif not self.keys:  # a key neither adds its entry nor removes it
                changes[name] = then.get(name)
        if path == USERS:
            changes |= _dependants_of(changes.keys() & (now.keys() ^ then.keys()), now, then)
        return with_entries(path, present, changes)

    def differs(self, path: bytes, old: bytes, new: bytes) -> bool:
        """Whether two versions of a file differ in this part."""
        return self.taken_from(old, path, new) != new

    def _with_settings_of(self, entry: bytes, old: bytes) -> bytes:
        if not self.keys:
            return old
        now, then = sections_of(entry)[0], sections_of(old)[0]
        keys = (key for key in changed_settings(now, then) if key in self.keys)
        return now.with_settings_of(then, keys).text

    def _with_pending_of(self, text: bytes, old: bytes) -> bytes:
        """A later value that still waits for the guest's next start goes too."""
        earlier = next((x.settings for x in blocks_of(old) if x.is_pending), {})
        blocks = []
        for block in blocks_of(text):
            later = block.settings if block.is_pending else {}
            keys = [
                key for key in self.keys if later.get(key, earlier.get(key)) != earlier.get(key)
            ]
            for key in keys:
                block = block.with_setting(key, ())
            if block.settings or not keys:
                blocks.append(block)
        return text_of(blocks)


def _dependants_of(
    names: AbstractSet[bytes], now: Mapping[bytes, bytes], then: Mapping[bytes, bytes]
) -> dict[bytes, bytes | None]:
    """Proxmox VE deletes tokens, memberships and permissions together with what they refer to."""
    return {
        name: then.get(name)
        for name in sorted(now.keys() ^ then.keys())
        if not names.isdisjoint(record_of(name, now.get(name) or then[name]).refers_to)
    }
