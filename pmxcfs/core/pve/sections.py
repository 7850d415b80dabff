"""Parses files that consist of sections, like storage.cfg, and keeps every byte.

Source: PVE::SectionConfig.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

_HEADER: Final = re.compile(rb"(?:([\w-]+):\s*(\S+)|([\w.-]+))\s*")
_UNORDERED: Final = b"content content-dirs exclude exitnodes nodes resources vmid".split()
"""Settings whose value is a list that Proxmox VE may reorder whenever it writes the file."""


class Section(NamedTuple):
    """A section, with the comments before it and the empty line after it.

    Comments at the end of a file form a section without a name. Proxmox VE skips or misreads a
    section that is not well formed.
    """

    text: bytes
    type: bytes = b""
    name: bytes = b""
    is_well_formed: bool = True

    def values(self, key: str) -> list[bytes]:
        """Return a setting's values. An array has several, and a bare flag an empty one."""
        return [value for _, value in re.findall(_setting(key), self.text)]

    @property
    def keys(self) -> list[str]:
        """The names of its settings, in their order."""
        found = re.findall(rb"(?m)^[ \t]+([^\s#]\S*)", self.text)
        return [*dict.fromkeys(each.decode(errors="surrogateescape") for each in found)]

    def items(self, key: str) -> list[bytes]:
        """Return the items of a list. ``fleecing.storage`` is a member of a property string."""
        setting, _, member = key.partition(".")
        items = split_list(b",".join(self.values(setting)))
        prefix = member.encode() + b"=" if member else b""
        return [each.removeprefix(prefix) for each in items if each.startswith(prefix)]

    def comparable_values(self, key: str) -> list[bytes]:
        """Like ``values``, but a list in any order is sorted, and a bare flag is 1."""
        if key.encode(errors="surrogateescape") in _UNORDERED:
            return [b",".join(sorted(self.items(key)))] if self.values(key) else []
        return [value or b"1" for value in self.values(key)]

    @property
    def comparable_settings(self) -> list[tuple[str, bytes]]:
        """Each key with one value, in the manner of ``comparable_values``."""
        settings = re.findall(rb"(?m)^[ \t]+([^\s#]\S*)[ \t]*(.*\S|)", self.text)
        return [
            (
                key.decode(errors="backslashreplace"),
                b",".join(sorted(split_list(value))) if key in _UNORDERED else value,
            )
            for key, value in settings
        ]

    def properties(self, key: str) -> list[dict[bytes, bytes]]:
        """Return the members of each property string in an array, such as ``name=a,port=1``."""
        return [dict(re.findall(rb"([^,=]+)=([^,]*)", value)) for value in self.values(key)]

    @property
    def has_valid_header(self) -> bool:
        """Whether its first line has only a type and a name. A mapping has a name and settings."""
        header = next(filter(is_significant, self.text.splitlines()), b"")
        return bool(_HEADER.fullmatch(header) and (self.type or self.keys))

    @property
    def meaning(self) -> tuple[bytes, ...]:
        """Its header and its sorted settings, without comments and optional spaces."""
        header, *lines = [*filter(is_significant, self.text.split(b"\n"))] or [b""]
        settings = []
        for line in sorted(lines, key=lambda each: each.split()[0]):
            key, *value = line.strip().split(None, 1)
            if value and key in _UNORDERED:
                value = sorted(split_list(value[0]))
            settings.append(b" ".join([key, *(value or [b"1"])]))
        return (b"".join(header.split()), *settings)

    def edited(self, key: str, change: Callable[[bytes], bytes]) -> "Section":
        """Return the section with each value of a setting changed."""
        text = re.sub(_setting(key), lambda found: found[1] + change(found[2]), self.text)
        return self._replace(text=text)

    def with_value(self, key: str, value: bytes) -> "Section":
        """Return the section with a setting changed or added."""
        line = (b"\t%b %b" % (key.encode(), value)).rstrip()  # a bare flag has no value
        if self.values(key):
            return self._replace(text=re.sub(_setting(key), lambda _: line, self.text))
        body = self.text.rstrip()
        return self._replace(text=body + b"\n" + line + self.text[len(body) :])

    def with_values(self, key: str, values: list[bytes]) -> "Section":
        """Return the section with exactly these values of a setting. Without any, it is removed."""
        if len(values) == 1 and len(self.values(key)) <= 1:
            return self.with_value(key, values[0])
        text = re.sub(_setting(key) + rb"[ \t]*\n?", b"", self.text)
        body = text.rstrip()
        lines = b"".join(b"\n\t%b %b" % (key.encode(), value) for value in values)
        return self._replace(text=body + lines + text[len(body) :])

    def with_settings_of(self, source: "Section", keys: Iterable[str]) -> "Section":
        """Return the section with another one's values for some keys, or without those keys."""
        section = self
        for key in keys:
            section = section.with_values(key, source.values(key))
        return section


def changed_settings(one: Section, other: Section) -> list[str]:
    """Return the keys in which two sections differ."""
    keys = sorted({*one.keys, *other.keys})
    return [key for key in keys if one.comparable_values(key) != other.comparable_values(key)]


def sections_of(content: bytes) -> list[Section]:
    """Split a file. The texts of the sections add up to its content."""
    sections: list[Section] = []
    lines: list[bytes] = []
    current: Section | None = None
    for line in re.findall(rb".*\n|.+", content):
        if is_significant(line) and not (current and line[:1].isspace()):
            if current:  # the empty line is missing
                sections.append(current._replace(text=b"".join(lines), is_well_formed=False))
                lines = []
            header = _HEADER.match(line)
            kind, name, bare_name = header.groups(b"") if header else (b"", b"", b"")
            current = Section(b"", kind, name or bare_name, bool(_HEADER.fullmatch(line)))
        lines.append(line)
        if current and line == b"\n":
            sections.append(current._replace(text=b"".join(lines)))
            current = None
            lines = []
    if lines:
        sections.append((current or Section(b""))._replace(text=b"".join(lines)))
    return sections


def by_name(content: bytes) -> dict[bytes, Section]:
    """Return the sections of a file that have a name."""
    return {each.name: each for each in sections_of(content) if each.name}


def seen_by_proxmox(content: bytes) -> dict[bytes, Section]:
    """Like ``by_name``, but where an empty line is missing, only the section above it counts."""
    seen = {}
    is_within_section = False
    for section in sections_of(content):
        if section.has_valid_header and not is_within_section:
            seen[section.name] = section
            is_within_section = True
        if section.text.endswith(b"\n\n"):
            is_within_section = False
    return seen


def joined(sections: Iterable[Section]) -> bytes:
    """Return a file with these sections, which may come from several files."""
    texts = []
    separator = b""
    for each in sections:
        texts += [separator, each.text]
        ends = len(each.text) - len(each.text.rstrip(b"\n"))
        separator = b"\n" * (2 - ends) if each.is_well_formed else b""
    return b"".join(texts)


def is_significant(line: bytes) -> bool:
    """Whether a line is neither blank nor a comment."""
    return line.lstrip()[:1] not in (b"", b"#")


def split_list(value: bytes) -> list[bytes]:
    """Return the items of a list such as ``a,b``."""
    return re.findall(rb"[^,;\s]+", value)


def _setting(key: str) -> bytes:
    name = re.escape(key.encode(errors="surrogateescape"))
    return rb"(?m)^([ \t]+%b(?!\S)[ \t]*)(.*\S|)" % name
