"""Extracts properties, such as names and tags, from guest configurations for IPC clients.

The web interface requests some properties of all guests every few seconds. So the results are
cached, and only configurations that have changed are parsed again.

Source: docs/formats.md, "IPC".
"""

import functools
import re
from collections.abc import Sequence
from time import perf_counter

from pmxcfs.core.tree.entry import Entry
from pmxcfs.core.tree.guests import DIRECTORY_OF_KIND, NODES_DIRECTORY, Guest, GuestList
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon import virtual_files

TIME_SLICE_S = 0.002
"""The time slice for parsing configurations, after which the mount and other tasks get to run."""

GUESTS_PER_CLOCK_CHECK = 16

CACHED_QUERIES_MAX = 4
"""How many different lists of property names are cached. Proxmox's tools use one or two."""

Properties = list[tuple[bytes, bytes]]
"""Names and values of a guest's properties."""


class UnfinishedError(Exception):
    """Parsing the guest configurations for an IPC request has used up its time slice.

    Let other tasks run, then repeat the call that raised this. It resumes where it stopped.
    """


class _CacheEntry:
    """The cached JSON fragment for one guest, and the configuration file it was made from."""

    def __init__(self, guest: Guest, config: Entry, text: str) -> None:
        self.guest = guest
        self.config = config
        self.inode = config.inode  # avoids a dereference: saves 1 ms per 10 000 guests
        self.text = text


class AllProperties:
    """Answers IPC requests for configuration properties of all guests, with a per-guest cache."""

    def __init__(self) -> None:
        self._queries: dict[tuple[bytes, ...], dict[int, _CacheEntry]] = {}

    def text(self, tree: Tree, guests: GuestList, names: Sequence[bytes]) -> bytes:
        """Return the named properties of all guests as JSON.

        Raises:
            UnfinishedError: parsing the changed configurations has exceeded ``TIME_SLICE_S``. The
                results so far are cached; call again to continue.
        """
        key = tuple(names)
        known = self._queries.pop(key, {})
        self._queries[key] = known  # now the most recently used
        if len(self._queries) > CACHED_QUERIES_MAX:
            del self._queries[next(iter(self._queries))]
        if len(known) > len(guests):
            for vmid in [vmid for vmid in known if guests.get(vmid) is None]:
                del known[vmid]
        return _json_object(_fragments(tree, guests, key, known))


def _fragments(
    tree: Tree, guests: GuestList, names: Sequence[bytes], known: dict[int, _CacheEntry]
) -> list[str]:
    """Return each guest's properties as a JSON fragment; ``known`` caches the fragments by VMID."""
    fragments = list[str]()
    count = 0
    began_s = perf_counter()
    until_s = 0.0
    for guest in guests:
        cached = known.get(guest.vmid)
        if (
            cached is None
            or cached.guest is not guest
            or tree.get(cached.inode) is not cached.config
        ):
            config = tree.find(path_of(guest))
            if config is None:
                continue
            if count == 0:  # extend the slice by the scan time, or rescanning would dominate
                until_s = 2 * perf_counter() - began_s + TIME_SLICE_S
            text = entry_text(guest.vmid, properties_of(config.data, names))
            known[guest.vmid] = cached = _CacheEntry(guest, config, text)
            count += 1
            if count % GUESTS_PER_CLOCK_CHECK == 0 and perf_counter() > until_s:
                raise UnfinishedError
        if cached.text:
            fragments.append(cached.text)
    return fragments


def path_of(guest: Guest) -> bytes:
    """Return the path of a guest's configuration."""
    directory = DIRECTORY_OF_KIND[guest.kind]
    return b"%s/%s/%s/%d.conf" % (NODES_DIRECTORY, guest.node.encode(), directory, guest.vmid)


def properties_of(config: bytes, names: Sequence[bytes]) -> Properties:
    """Return the requested properties that a configuration sets, in the order of ``names``.

    Sections that begin with ``[`` contain snapshots and pending changes, and are ignored. If a
    property is repeated, the last line wins.
    """
    if config.startswith(b"["):
        return []
    end = config.find(b"\n[")
    values: dict[bytes, bytes] = {}
    for match in _line_pattern(tuple(names)).finditer(config, 0, end if end >= 0 else len(config)):
        name, rest = match.groups()
        if value := _value(rest):
            values[name] = value
    return [(name, values[name]) for name in names if name in values]


@functools.lru_cache(64)
def _line_pattern(names: tuple[bytes, ...]) -> re.Pattern[bytes]:
    """Return a regular expression that matches the configuration lines for any of these names."""
    return re.compile(b"^(" + b"|".join(map(re.escape, names)) + b"):([^\n]*)", re.MULTILINE)


def _value(rest: bytes) -> bytes:
    """Return the stripped value of a ``name: value`` line, given the ``rest`` after the colon."""
    # As in the C daemon, a value ends at a NUL, and an all-blank value keeps its last character.
    return (rest.strip() or rest[-1:]).partition(b"\0")[0]


def properties_text(vmid: int, found: Properties) -> bytes:
    """Return the properties of one guest as JSON."""
    return _json_object([entry_text(vmid, found)] if found else [])


def entry_text(vmid: int, found: Properties) -> str:
    """Return one guest's properties as a JSON fragment; empty if no property was found."""
    if not found:
        return ""
    values = ",".join(
        f"{virtual_files.quote(name)}: {virtual_files.quote(value)}" for name, value in found
    )
    return f'"{vmid}":{{{values}}}'


def _json_object(entries: Sequence[str]) -> bytes:
    lines = ",\n".join(entries)
    return f"{{\n{lines}\n}}\n".encode()
