"""Reads and replaces the entries of a file, whatever its format. All other bytes stay.

An entry has a name and a text. It is a section, a record of user.cfg, one user's secret, an SSH
key, or a line of vzdump.cron. A comment that is in no entry is its own name. The comments after the
last section are together named ``#``.
"""

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final

from pmxcfs.core.pve import references, users
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.pve.sections import (
    Section,
    is_significant,
    sections_of,
    seen_by_proxmox,
    split_list,
)

Changes = Mapping[bytes, bytes | None]
"""The new text of each entry by its name. None removes the entry."""

_LAST_COMMENTS: Final = b"#"
_SSH_KEY: Final = re.compile(rb"(?:^|\s)(?:ssh|ecdsa|sk)-\S+\s+(AAAA[A-Za-z0-9+/]+=*)(?!\S)")


def has_entries(path: bytes) -> bool:
    """Whether a file consists of entries."""
    return kind_of(path).syntax in (Syntax.SECTIONS, Syntax.USERS, *_NAME_OF_LINE)


@lru_cache(maxsize=256)
def entries_of(path: bytes, content: bytes) -> Mapping[bytes, bytes]:
    """Return the text of each entry that Proxmox VE would find, by name."""
    syntax = kind_of(path).syntax
    if syntax is Syntax.SECTIONS:
        return {name: each.text for name, each in seen_by_proxmox(content).items()}
    if syntax is Syntax.USERS:
        return {name: each.text for name, each in users.records_in(content).items()}
    if is_json(path, content):
        factors = _factors(content)["users"].items()
        return {name.encode(): json.dumps(x, sort_keys=True).encode() for name, x in factors}
    lines: dict[bytes, list[bytes]] = {}
    for line in content.split(b"\n") if has_entries(path) else ():
        if name := name_of_line(path, line):
            lines.setdefault(name, []).append(line)
    return {name: b"\n".join(each) for name, each in lines.items()}


def entries_and_comments(path: bytes, content: bytes) -> Mapping[bytes, bytes] | None:
    """Return all that a file says, by name; None if a part is unreadable or contradicts another."""
    if unreadable_in(path, content) or is_json(path, content):
        return None
    entries = entries_of(path, content)
    syntax = kind_of(path).syntax
    if syntax is Syntax.SECTIONS:
        rest = [x.text for x in sections_of(content) if _name_of_section(x) == _LAST_COMMENTS]
        return {**entries, _LAST_COMMENTS: rest[0]} if rest else entries
    lines = content.split(b"\n")
    if syntax is not Syntax.USERS:
        names = (name_of_line(path, line) or _comment_in(line) for line in lines)
        return {name: entries.get(name, name) for name in names if name}
    last = users.records_in(content)
    records = (each for line in lines for each in users.records_of_line(line) or ())
    if any((x.kind, x.fields) != (last[x.name].kind, last[x.name].fields) for x in records):
        return None
    return {**entries, **{each: each for each in map(_comment_in, lines) if each}}


def is_comment(name: bytes) -> bool:
    """Whether a name from ``entries_and_comments`` is not an entry's."""
    return name.startswith(b"#")


def unreadable_in(path: bytes, content: bytes) -> list[bytes]:
    """Return the text that is in no entry, apart from comments."""
    return [text for _, text in numbered_unreadable(path, content)]


def outside_entries(path: bytes, content: bytes) -> list[bytes]:
    """Return the comments, and the text that is in no entry."""
    texts = (*re.findall(rb"(?m)^[ \t]*#.*", content), *unreadable_in(path, content))
    return [each.strip() for each in texts]


def numbered_unreadable(path: bytes, content: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield each such text, with the number of its first line that is no comment."""
    syntax = kind_of(path).syntax
    lines = (each for each in enumerate(content.split(b"\n"), 1) if is_significant(each[1]))
    if syntax is Syntax.SECTIONS:
        entries, start = entries_of(path, content), 1
        for text, _, name, _ in sections_of(content):
            numbers = [at for at, x in enumerate(text.split(b"\n"), start) if is_significant(x)]
            if numbers and entries.get(name) != text:
                yield numbers[0], text
            start += text.count(b"\n")
    elif syntax is Syntax.USERS:
        yield from (each for each in lines if users.records_of_line(each[1]) is None)
    elif not is_json(path, content):
        yield from (each for each in lines if not name_of_line(path, each[1]))
    elif not _parsed_factors(content):
        yield 1, content


def with_entries(path: bytes, content: bytes, changes: Changes) -> bytes:
    """Return a file in which entries are replaced in their place, added at the end, or removed."""
    if not changes:
        return content
    syntax = kind_of(path).syntax
    if syntax is Syntax.SECTIONS:
        sections = [(_name_of_section(each), each.text) for each in sections_of(content)]
        return _replaced(sections, changes, b"\n\n")
    if syntax is Syntax.USERS:
        entries = {name: text for name, text in changes.items() if not is_comment(name)}
        records = {x: users.record_of(x, text) if text else None for x, text in entries.items()}
        content = users.with_records(content, records)
        comments = {name: text for name, text in changes.items() if is_comment(name)}
        return _with_lines(content, comments, _comment_in)
    if any(is_json(path, text or b"") for text in (content, *changes.values())):
        factors = _factors(content)
        for name, text in changes.items():
            factors["users"].pop(name.decode(), None)
            if text is not None and is_json(path, text):
                factors["users"][name.decode()] = json.loads(text)
        return json.dumps(factors).encode()
    return _with_lines(content, changes, lambda x: name_of_line(path, x) or _comment_in(x))


def meaning_of(path: bytes, text: bytes) -> Hashable:
    """Return a value that is equal for two texts of an entry if Proxmox VE reads the same."""
    syntax = kind_of(path).syntax
    if syntax is Syntax.SECTIONS:
        return tuple(each.meaning for each in sections_of(text) if each.name)
    if syntax is Syntax.USERS:
        return tuple((each.kind, each.fields) for each in users.records_of_line(text) or ())
    return text.strip()


def guests_of(path: bytes, name: bytes, text: bytes) -> set[int]:
    """Return the VMIDs that an entry names."""
    match kind_of(path).syntax:
        case Syntax.SECTIONS:
            return references.guests_named(path, sections_of(text)[0])
        case Syntax.USERS:
            return {vmid} if (vmid := users.record_of(name, text).guest) else set()
        case Syntax.CRON:
            lists = re.findall(rb"(?:\bvzdump|--?exclude|--?vmid)[ =]['\"]?([\d, ]+)", text)
            return {int(each[:10]) for each in split_list(b",".join(lists))}
    return set()


def login_of(path: bytes, name: bytes, text: bytes) -> bytes | None:
    """Return the user to whom an entry belongs, as a password, a token or a membership does."""
    syntax = kind_of(path).syntax
    if syntax is Syntax.USERS:
        return users.record_of(name, text).login
    is_secret = syntax in (Syntax.PASSWORDS, Syntax.TOKENS, Syntax.FACTORS)
    return name.partition(b"!")[0] if is_secret else None


def name_of_line(path: bytes, line: bytes) -> bytes:
    """Return the name of the entry in a file with one per line; nothing if the line has none."""
    return _NAME_OF_LINE[kind_of(path).syntax](line.strip()) if is_significant(line) else b""


def _name_of_section(section: Section) -> bytes:
    """The first word of a broken header, as in "pbs backups", is not its name."""
    if section.type or section.has_valid_header:
        return section.name
    has_only_comments = not any(map(is_significant, section.text.split(b"\n")))
    return _LAST_COMMENTS if has_only_comments and section.text.strip() else b""


def _comment_in(line: bytes) -> bytes:
    return b"" if is_significant(line) else line.strip()


def _with_lines(content: bytes, changes: Changes, name_of: Callable[[bytes], bytes]) -> bytes:
    lines = [(name_of(line), line) for line in re.findall(rb".*\n|.+", content)]
    return _replaced(lines, {x: text and text + b"\n" for x, text in changes.items()}, b"\n")


def _replaced(pieces: list[tuple[bytes, bytes]], changes: Changes, separator: bytes) -> bytes:
    """Join the pieces of a file. A new text gets the separator on both sides, if it lacks it."""

    def texts() -> Iterator[tuple[bytes | None, bool]]:
        remaining = dict(changes)
        for name, text in pieces:
            yield (remaining.pop(name, None), True) if name in changes else (text, False)
        yield from ((text, True) for text in remaining.values())

    result = bytearray()
    follows_new = False
    for text, is_new in texts():
        if not text:
            continue
        while result and (is_new or follows_new) and not result.endswith(separator):
            result += b"\n"
        result += text
        follows_new = is_new
    return bytes(result)


def is_json(path: bytes, content: bytes) -> bool:
    """Before Proxmox VE 7.1, the file of second factors had one line for each user."""
    return kind_of(path).syntax is Syntax.FACTORS and content.lstrip().startswith(b"{")


def json_besides_entries(path: bytes, content: bytes) -> bytes:
    """Return the settings that the file of second factors has besides its users."""
    factors = _factors(content) if is_json(path, content) else {}
    rest = {key: value for key, value in factors.items() if key != "users"}
    return json.dumps(rest, sort_keys=True).encode() if rest else b""


def _parsed_factors(content: bytes) -> dict[str, Any] | None:
    with suppress(ValueError, RecursionError):
        parsed = json.loads(content)
        if isinstance(parsed, dict) and isinstance(parsed.setdefault("users", {}), dict):
            return parsed
    return None


def _factors(content: bytes) -> dict[str, Any]:
    return _parsed_factors(content) or {"users": {}}


def _first_word(separator: bytes, line: bytes) -> bytes:
    found = re.match(rb"([^\s%b]+)%b" % (separator, separator), line)
    return found[1] if found else b""


def _password_owner(line: bytes) -> bytes:
    name = _first_word(b":", line)
    return name and name.removesuffix(b"@pve") + b"@pve"


def _key_fingerprint(line: bytes) -> bytes:
    """A key stays the same entry if its options or its comment change."""
    if key := _SSH_KEY.search(line):
        with suppress(ValueError):
            return b"SHA256:" + b64encode(sha256(b64decode(key[1])).digest()).rstrip(b"=")
    return b""


def _hosts_and_key_type(line: bytes) -> bytes:
    key = _SSH_KEY.search(line)
    return b" ".join(line[: key.start(1)].split()) if key else b""


_NAME_OF_LINE: Final[Mapping[Syntax, Callable[[bytes], bytes]]] = {
    Syntax.PASSWORDS: _password_owner,
    Syntax.TOKENS: lambda line: _first_word(b" ", line),
    Syntax.FACTORS: lambda line: _first_word(b":", line),
    Syntax.AUTHORIZED_KEYS: _key_fingerprint,
    Syntax.KNOWN_HOSTS: _hosts_and_key_type,
    Syntax.CRON: lambda line: line,
}
