"""Reads the extra apt sources of an image, and converts them to the form that apt accepts."""

import re
from pathlib import Path

from pmxcfs_lab.errors import LabError

ENTRY = re.compile(r"\s*deb(-src)?\s")
LINES = {
    ".list": re.compile(r"\s*deb(-src)?\s+(\[.*?\]\s*)?[\w+.-]+:\S+\s+[^\s#]"),
    ".sources": re.compile(r"[\w-]+\s*:|\s"),
}
"""How a line starts in each of apt's two formats, by the suffix that apt expects for it."""

ADVICE = 'Specify a line such as "deb URL SUITE main", or a .list or .sources file.'


def read(source: str) -> tuple[str, str]:
    """Return the file suffix and the text for a sources.list line, or for the path of a file.

    The content decides the format. Mistakes are reported here, since apt would only name its copy.
    """
    is_line = ENTRY.match(source) is not None
    where = f'"{source}"' if is_line else source
    text = source if is_line else _text_of(source)
    lines = [line.rstrip() for line in text.replace("\N{NO-BREAK SPACE}", " ").splitlines()]
    entries = {at: line for at, line in enumerate(lines, 1) if line.lstrip()[:1] not in ("", "#")}
    if not entries:
        raise LabError(f"{where} contains no apt source.", ADVICE)
    suffix = ".sources" if any(re.match(r"(?i)types\s*:", line) for line in lines) else ".list"
    for number, line in entries.items():
        if not LINES[suffix].match(line) or not line.expandtabs().isprintable():
            place = where if is_line else f"{where}, line {number}: {line[:80]!r}"
            raise LabError(f"{place} is not an apt source.", ADVICE)
    return suffix, "\n".join(lines).strip("\n") + "\n"


def _text_of(source: str) -> str:
    try:
        return Path(source).read_text("utf-8-sig")
    except FileNotFoundError:
        if ":/" in source or not source:
            raise LabError(f'"{source}" is not an apt source.', ADVICE) from None
        raise LabError(f"There is no file {source}.", ADVICE) from None
    except OSError as error:
        raise LabError(f"{source} cannot be read: {error.strerror}.", ADVICE) from None
    except UnicodeDecodeError:
        raise LabError(f"{source} is not valid UTF-8.", "Save it in that encoding.") from None
