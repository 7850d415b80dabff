"""Splits files with one entry per line: options, passwords, API tokens and SSH keys."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from pmxcfs.core.pve.entries import name_of_line
from pmxcfs.core.pve.files import TABLE, Syntax, kind_of
from pmxcfs.core.pve.guest_config import INVALID, line_of
from pmxcfs.core.three_way.parts import Format, Part

_DESCRIPTION: Final = b"the description"
_SUBOPTIONS: Final = [re.compile(kind.suboptions.encode()) for kind in TABLE if kind.suboptions]


def _by_label(content: bytes, label_of: Callable[[bytes], bytes]) -> Iterator[Part]:
    """Group a file's lines by ``label_of(line)``, and yield each group as one mergeable part."""
    groups: defaultdict[bytes, list[bytes]] = defaultdict(list)
    for line in filter(bytes.strip, content.split(b"\n")):
        groups[label_of(line.strip())].append(line)
    for label, lines in groups.items():
        yield Part(label, b"\n".join(lines), tuple(map(bytes.strip, lines)))


def _option_label(line: bytes) -> bytes:
    key = line_of(line).key.encode()
    if key == b"description":  # the web interface shows comments as notes
        return _DESCRIPTION
    if key == INVALID.encode():
        raise ValueError("the line is not an option of the form 'key: value'")
    for pattern in _SUBOPTIONS:
        if suboption := pattern.fullmatch(key):
            return b"option " + suboption[1]
    return b"option " + key


def _keys(what: bytes, path: bytes, content: bytes) -> Iterator[Part]:
    """Yield the SSH keys of a file, and its comments."""
    return _by_label(content, lambda x: x if x.startswith(b"#") else what + _name_of(path, x))


def _secrets(path: bytes, content: bytes) -> Iterator[Part]:
    """Yield the lines of ``priv/shadow.cfg`` or ``priv/token.cfg``, each with a user's secret."""
    for line in filter(bytes.strip, content.split(b"\n")):
        name = _name_of(path, line)
        kind = "token" if kind_of(path).syntax is Syntax.TOKENS else "user"
        yield Part(b"the secret of " + name, line, (line,), None, frozenset([(kind, name)]))


def _name_of(path: bytes, line: bytes) -> bytes:
    name = name_of_line(path, line)
    if not name:
        raise ValueError("the line is no entry of this file")
    return name


def _join(parts: Iterable[Part]) -> bytes:
    ordered = sorted(parts, key=lambda part: part.label != _DESCRIPTION)
    return b"".join(part.text + b"\n" for part in ordered)


OPTIONS: Final = Format(lambda _, content: _by_label(content, _option_label), _join)
AUTHORIZED_KEYS: Final = Format(partial(_keys, b"key "), _join)
KNOWN_HOSTS: Final = Format(partial(_keys, b"host "), _join)
SECRETS: Final = Format(_secrets, _join)
