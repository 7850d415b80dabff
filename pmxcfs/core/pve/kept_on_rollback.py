"""Decides what stays of a file when it goes back to an older content.

A secret that exists stays, because something outside has it too. One that is missing returns.
Where a file has several secrets, that holds for each of them.
"""

import base64
import re

from pmxcfs.core.pve.entries import entries_of, is_json, with_entries
from pmxcfs.core.pve.files import Role, Syntax, kind_of
from pmxcfs.core.pve.guests import with_uid_of
from pmxcfs.core.pve.sections import Section, by_name, joined, sections_of


def rolled_back(path: bytes, now: bytes, old: bytes) -> bytes:
    """Return a file's old content, with all that has to stay of its present one."""
    kind = kind_of(path)
    if not now.strip() or now == old:
        return old
    if kind.syntax is Syntax.ID_RANGES:
        return united_ids(now, old)
    if kind.syntax is Syntax.GUEST:
        return with_uid_of(now, old)
    if kind.role is not Role.SETTING:
        return _with_missing_secrets(path, now, old)
    if not kind.secrets:
        return old
    present = by_name(now)
    return joined(_version_in_use(kind.secrets, present.get(x.name), x) for x in sections_of(old))


def secrets_in(path: bytes, content: bytes) -> dict[bytes, bytes]:
    """Return the text of each secret by its owner, if a file consists of several."""
    match kind_of(path).syntax:
        case Syntax.PASSWORDS | Syntax.TOKENS:
            return dict(entries_of(path, content))
        case Syntax.SECTIONS:
            return {name: each.text.strip() + b"\n" for name, each in by_name(content).items()}
        case Syntax.FACTORS if is_json(path, content):
            return dict(entries_of(path, content))
    return {}


def is_key_of(key: bytes, certificate: bytes) -> bool:
    """Whether a certificate is for this RSA key, as after a renewal. Both are in PEM format."""
    try:
        private, public = (base64.b64decode(each.split(b"-----")[2]) for each in (key, certificate))
    except (IndexError, ValueError):
        return False
    part_of_modulus = private[48:112]  # in PKCS #1 and in PKCS #8
    return len(part_of_modulus) == 64 and part_of_modulus in public


def united_ids(now: bytes, other: bytes) -> bytes:
    """Return a list of used guest ids that also has those of another list."""
    ranges = id_ranges(now + b"\n" + other)
    if ranges == id_ranges(now):
        return now
    return b"".join(b"%d\n" % a if a == b else b"%d-%d\n" % (a, b) for a, b in ranges)


def id_ranges(content: bytes) -> list[tuple[int, int]]:
    """Return the first and the last id of each range in a list of used guest ids, in order."""
    lines = re.findall(rb"(?m)^(\d{1,18})(?:-(\d{1,18}))?$", content)
    ranges: list[tuple[int, int]] = []
    for first, last in sorted((int(first), int(last or first)) for first, last in lines):
        if ranges and first <= ranges[-1][1] + 1:
            ranges[-1] = (ranges[-1][0], max(last, ranges[-1][1]))
        elif first <= last:
            ranges.append((first, last))
    return ranges


def _version_in_use(keys: str, present: Section | None, old: Section) -> Section:
    """Return the present section if it has newer credentials, and otherwise the old one."""
    if present is None or present.type != old.type:
        return old
    is_renewed = any(present.values(key) not in ([], old.values(key)) for key in keys.split())
    return present if is_renewed else old


def _with_missing_secrets(path: bytes, now: bytes, old: bytes) -> bytes:
    present = secrets_in(path, now)
    earlier = secrets_in(path, old)
    missing = {name: text for name, text in earlier.items() if name not in present}
    if missing and present.items() <= earlier.items():
        return old
    return with_entries(path, now, missing)
