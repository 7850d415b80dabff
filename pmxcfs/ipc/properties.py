"""Properties of guests, such as their names and tags, as management tools ask for them.

The web interface asks for some properties of all guests every few seconds. So what was found is
kept, and only configurations that have changed since are read again.

Source: docs/protocol/interfaces.md, "IPC".
"""

import functools
import re
from collections.abc import Sequence
from time import perf_counter

from pmxcfs.node import virtual_files
from pmxcfs.tree.entry import Entry, Inode
from pmxcfs.tree.guests import DIRECTORY_OF_KIND, NODES_DIRECTORY, Guest, GuestList
from pmxcfs.tree.tree import Tree

PIECE_S = 0.002
"""How long new configurations are read before the mount and others get their turn."""

LOOK_AT_CLOCK_EVERY = 16

QUESTIONS_MAX = 4
"""For how many different lists of properties the answers are cached. Tools use one or two."""

Found = list[tuple[bytes, bytes]]
"""Names and values of a guest's properties."""


class UnfinishedError(Exception):
    """The answer is not complete yet. Ask again, and the work continues where it stopped."""


class _Read:
    """A configuration that was read, and its part of the answer."""

    def __init__(self, guest: Guest, config: Entry, text: str) -> None:
        self.guest = guest
        self.config = config
        self.inode = config.inode  # to look at this object alone saves a millisecond for 10 000
        self.text = text


class _Question:
    """A list of property names, with what was ``read`` for it by VM id, and from where."""

    def __init__(self, names: Sequence[bytes]) -> None:
        self.names = names
        self.read: dict[int, _Read] = {}
        self.directories: dict[bytes, Inode] = {}

    def directory_of(self, guest: Guest, tree: Tree) -> Inode | None:
        """Return where a guest's configuration is."""
        path = _directory_of(guest)
        inode = self.directories.get(path)
        if inode is None:
            found = tree.find(path)
            if found is not None:
                self.directories[path] = inode = found.inode
        return inode

    def forget_outdated(self, tree: Tree, guests: GuestList) -> None:
        """Forget guests that are gone, and everything if a directory has moved."""
        for path, inode in self.directories.items():
            found = tree.find(path)
            if found is None or found.inode != inode:
                self.read, self.directories = {}, {}
                return
        if len(self.read) > len(guests):
            for vmid in [vmid for vmid in self.read if guests.get(vmid) is None]:
                del self.read[vmid]


class AllProperties:
    """Answers for all guests at once."""

    def __init__(self) -> None:
        self._questions: dict[tuple[bytes, ...], _Question] = {}

    def text(self, tree: Tree, guests: GuestList, names: Sequence[bytes]) -> bytes:
        """Return the named properties of all guests as JSON.

        Raises:
            UnfinishedError: there are too many new configurations to read at once.
        """
        key = tuple(names)
        question = self._questions.pop(key, None) or _Question(key)
        self._questions[key] = question  # the last one now
        if len(self._questions) > QUESTIONS_MAX:
            del self._questions[next(iter(self._questions))]
        question.forget_outdated(tree, guests)
        return _whole(_texts(tree, guests, question))


def _texts(tree: Tree, guests: GuestList, question: _Question) -> list[str]:
    """Return each guest's part of the answer, and cache it."""
    texts, count, began_s, until_s = list[str](), 0, perf_counter(), 0.0
    known = question.read
    for guest in guests:
        read = known.get(guest.vmid)
        if read is None or read.guest is not guest or tree.get(read.inode) is not read.config:
            directory = question.directory_of(guest, tree)
            config = None if directory is None else tree.child(directory, b"%d.conf" % guest.vmid)
            if config is None:
                continue
            if count == 0:  # as long again as it took to come here, or that would be most of it
                until_s = 2 * perf_counter() - began_s + PIECE_S
            text = entry_text(guest.vmid, properties_of(config.data, question.names))
            known[guest.vmid] = read = _Read(guest, config, text)
            count += 1
            if count % LOOK_AT_CLOCK_EVERY == 0 and perf_counter() > until_s:
                raise UnfinishedError
        if read.text:
            texts.append(read.text)
    return texts


def _directory_of(guest: Guest) -> bytes:
    return b"/".join((NODES_DIRECTORY, guest.node.encode(), DIRECTORY_OF_KIND[guest.kind]))


def path_of(guest: Guest) -> bytes:
    """Return the path of a guest's configuration."""
    return b"%s/%d.conf" % (_directory_of(guest), guest.vmid)


def properties_of(config: bytes, names: Sequence[bytes]) -> Found:
    """Return the requested properties that a configuration sets, in the order of ``names``.

    Sections that begin with ``[`` contain snapshots and pending changes, and are ignored. Of
    several lines the last one counts, but the search ends after as many repetitions as names.
    """
    if config.startswith(b"["):
        return []
    end = config.find(b"\n[")
    values: dict[bytes, bytes] = {}
    repeats = 0
    for match in _lines_of(tuple(names)).finditer(config, 0, end if end >= 0 else len(config)):
        name, rest = match.groups()
        if value := _value(rest):
            repeats += names.count(name) if name in values else 0
            values[name] = value
            if repeats >= len(names):
                break
    return [(name, values[name]) for name in names if name in values]


@functools.lru_cache(64)
def _lines_of(names: tuple[bytes, ...]) -> re.Pattern[bytes]:
    """Return a pattern for lines that set any of these, to search only once."""
    return re.compile(b"^(" + b"|".join(map(re.escape, names)) + b"):([^\n]*)", re.MULTILINE)


def _value(rest: bytes) -> bytes:
    """Return the text after the colon, stripped; if it is blank, a single space."""
    return (rest.strip() or rest[-1:]).partition(b"\0")[0]


def properties_text(vmid: int, found: Found) -> bytes:
    """Return the properties of one guest as JSON."""
    return _whole([entry_text(vmid, found)] if found else [])


def entry_text(vmid: int, found: Found) -> str:
    """Return a guest's part of the JSON; empty if it has none of the properties."""
    if not found:
        return ""
    values = ",".join(
        f"{virtual_files.quote(name)}: {virtual_files.quote(value)}" for name, value in found
    )
    return f'"{vmid}":{{{values}}}'


def _whole(entries: Sequence[str]) -> bytes:
    lines = ",\n".join(entries)
    return f"{{\n{lines}\n}}\n".encode()
