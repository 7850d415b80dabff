"""Finds the sections of a damaged file that are whole, or whose syntax is evident."""

import re
from collections.abc import Iterator

from pmxcfs.pve.sections import Section, sections_of


def intact_sections(content: bytes, older: bytes) -> dict[bytes, Section]:
    """Return a file's sections by name. ``older`` is an earlier version of the file."""
    return {
        section.name: section._replace(is_well_formed=True)  # adds a missing empty line
        for section in sections_of(_mended(content, older))
        if _has_header(section, older)
    }


def unparsable_sections(content: bytes, older: bytes) -> list[Section]:
    """Return the parts of a file that belong to no section, unless ``older`` has them too."""
    familiar = {each.text for each in sections_of(older)}
    return [
        section
        for section in sections_of(_mended(content, older))
        if (section.name or section.keys)
        and not _has_header(section, older)
        and section.text not in familiar
    ]


def _has_header(section: Section, older: bytes) -> bool:
    """Only the sections of device mappings have no type."""
    has_types = re.match(rb"(?:\s*#.*\n)*\s*[\w-]+:", older) or not section.keys
    return section.has_valid_header and bool(section.type or not has_types)


def _mended(content: bytes, older: bytes) -> bytes:
    """Drop a line that is cut off, and restore a lost indentation or a header's colon."""
    if older.endswith(b"\n") and not content.endswith(b"\n"):
        content = content.rstrip(b" ")
        whole_lines, newline, last = content.rpartition(b"\n")
        if any(line.startswith(last) and line != last for line in older.split(b"\n")):
            content = whole_lines + newline
    types = {each.type for each in sections_of(older)}
    return b"".join(_mended_lines(content, types))


def _mended_lines(content: bytes, types: set[bytes]) -> Iterator[bytes]:
    is_in_section = False
    for line in re.findall(rb".*\n|.+", content):
        header = re.fullmatch(rb"([\w-]+)[^\w:\n]{1,3}([\w.-]+\s*)", line)
        if not is_in_section and header and header[1] in types:
            yield b"%b: %b" % header.groups()
        elif is_in_section and re.match(rb"[a-z][\w-]* +\S", line):
            yield b"\t" + line
        else:
            yield line
        is_in_section = bool(line.strip()) and (is_in_section or not line.startswith(b"#"))
