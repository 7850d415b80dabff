"""Groups the keys of datacenter.cfg or a node's ``config`` into options that are merged as one."""

import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from pmxcfs.core.pve.entries import Changes
from pmxcfs.core.pve.files import TABLE
from pmxcfs.core.pve.guest_config import BLANK, INVALID, blocks_of
from pmxcfs.core.pve.guest_keys import keys_in, with_keys_of

_SUBOPTIONS: Final = [re.compile(kind.suboptions) for kind in TABLE if kind.suboptions]


def options_in(content: bytes) -> Mapping[bytes, bytes] | None:
    """Return the lines of each option; None if there is anything else in the file."""
    main, *others = blocks_of(content)
    if others or any(line.key == INVALID for line in main.lines):
        return None
    options: defaultdict[bytes, bytes] = defaultdict(bytes)
    for line in main.lines:
        if line.key != BLANK:
            options[_option_of(line.key)] += line.text.rstrip() + b"\n"
    return dict(options)


def with_options(content: bytes, changes: Changes) -> bytes:
    """Return a file in which options are replaced, added or removed."""
    source = b"".join(filter(None, changes.values()))
    keys = (key for key in keys_in(content) | keys_in(source) if _option_of(key) in changes)
    return with_keys_of(content, source, sorted(keys))


def _option_of(key: str) -> bytes:
    found = (pattern.fullmatch(key) for pattern in _SUBOPTIONS)
    return next((each[1] for each in found if each), key).encode()
