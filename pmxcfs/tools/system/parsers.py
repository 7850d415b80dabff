"""Lets the parsers of Proxmox VE read texts, so that we need no copy of its schemas."""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from pmxcfs.core.pve.answers import Complaint, Dropped, Verdicts
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.pve.secrets import is_private_file, without_secrets
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.entry import is_private
from pmxcfs.tools.system import perl

ANSWER_S_MAX = 20.0
FILE_S_MAX = 0.01
"""The time that each file adds to ``ANSWER_S_MAX``."""

COMPLAINTS_MAX: Final = 50
"""How many complaints about one file are reported."""

_PREFIX: Final = re.compile(r"^(file \S+ line \d+|\S+ \(line \d+\)|vm \d+)[ :-]*")
_PERL_LOCATION: Final = re.compile(r" at \S+ line \d+.*")
_KEY: Final = re.compile(r"\s*(lxc\.[a-z0-9_.-]{1,60}|[a-z][a-z_-]{0,30}\d{0,3})[:=\s]+(?=\S)")
_WORD: Final = re.compile(r"[^\s'\",:;=()\[\]]+")
_NO_VALUE: Final = re.compile(rb"[a-z][\w-]*:\s*")


def ask_parsers(files: Mapping[bytes, bytes], nodes: Iterable[str]) -> Verdicts:
    """Return Proxmox's errors and warnings about these texts, including conflicting HA rules.

    A file is missing from the result if no parser has checked it: there is none, or it accepts
    anything.

    Loading its modules takes about a second, so pass all texts in one call.
    """
    if not files or not perl.has_proxmox_modules():
        return {}
    details = {
        "files": {path.decode("latin-1"): text.decode("latin-1") for path, text in files.items()},
        "nodes": sorted(nodes),
        "complaints_max": COMPLAINTS_MAX,
    }
    answer = perl.ask("parsers", details, ANSWER_S_MAX + FILE_S_MAX * len(files))
    if not isinstance(answer, dict):
        return {}
    verdicts: dict[bytes, list[Complaint]] = {}
    for name, messages in answer.items():
        path = name.encode("latin-1")
        lines = [b"", *files[path].split(b"\n")] if messages else []
        shown = _without_secrets(path, files[path]) if messages else {}
        complaints = set()
        for each in messages:
            number = min(int(each["line"]), len(lines) - 1)
            # Proxmox VE writes some keys without a value. It loses nothing by ignoring them.
            if not _NO_VALUE.fullmatch(lines[number]):
                reason = _reason(path, each["message"], lines[number], shown.get(number, b""))
                is_about_section = "(skip section " in each["message"]
                complaints.add(Complaint(number, reason, Dropped(each["loss"]), is_about_section))
        verdicts[path] = sorted(complaints)
    return verdicts


def _without_secrets(path: bytes, text: bytes) -> dict[int, bytes]:
    """Return the lines that a message may quote by their number, as a diff would show them.

    A setting is none of them: if its key is mistyped, nothing shows that its value is a secret.
    """
    if is_private_file(path, text):
        return {}
    lines = dict(enumerate(without_secrets(path, text, b"")[0].split(b"\n"), 1))
    syntax = kind_of(path).syntax
    if syntax is Syntax.SECTIONS:
        indented = {number for number, line in lines.items() if line[:1].isspace()}
        return {x: line for x, line in lines.items() if x not in indented and x + 1 in indented}
    return lines if syntax in (Syntax.USERS, Syntax.FIREWALL) else {}


def _reason(path: bytes, message: str, line: bytes, shown: bytes) -> str:
    """Return a message without the words of the line that may be a secret."""
    if is_private(path):
        return "the line is not valid"
    text = line.decode("latin-1")
    key = _KEY.match(text)
    quoted = {word.rstrip(".") for word in _WORD.findall(text[key.end() :] if key else text)}
    quoted -= {word.rstrip(".") for word in _WORD.findall(shown.decode("latin-1"))}
    first_line = _PERL_LOCATION.sub("", _PREFIX.sub("", message.strip().partition("\n")[0]))
    # A parser that fails on the whole file may quote any part of it.
    first_line = first_line.partition(" (before ")[0]
    masked = _WORD.sub(lambda word: "..." if word[0].rstrip(".") in quoted else word[0], first_line)
    return printable(re.sub(r"\.\.\.([\s,:;=]+\.\.\.)+", "...", masked).encode())[:200]
