"""Lets Proxmox's own parsers read the planned files, and finds the unit of each complaint."""

from collections.abc import Iterator, Sequence

from pmxcfs.core.pve import users
from pmxcfs.core.pve.answers import Complaint
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.pve.sections import sections_of
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check.comparison import Comparison, Finding
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Subject

_PARSED = (Syntax.GUEST, Syntax.SECTIONS, Syntax.USERS)


def check_verdicts(trees: Comparison) -> Iterator[Decision]:
    """Yield the complaints that the planned files get, and the ones that they replace do not."""
    read = trees.context.read
    written = {x: trees.after.files[x] for x in sorted(trees.paths) if trees.after.files.get(x)}
    earlier = {path: _text_before(trees, path) for path in written}
    written = {x: text for x, text in written.items() if text != earlier[x]}
    if read is None or not written:
        return
    verdicts = read(written)
    if not verdicts and any(kind_of(path).syntax in _PARSED for path in written):
        yield Kind.UNCHECKED.of(None, Finding.PARSER_NOT_ASKED)
    rejected = [path for path in written if verdicts.get(path)]
    replaced = {path: earlier[path] for path in rejected if earlier[path]}
    old_verdicts = read(replaced) if replaced else {}
    for path in rejected:
        known = {key for key, _ in _keyed(earlier[path], old_verdicts.get(path, ()))}
        new = [each for key, each in _keyed(written[path], verdicts[path]) if key not in known]
        names = _names_by_line(path, written[path]) if new else []
        for complaint in new:
            line = f"line {complaint.line}: " if complaint.line else ""
            for subject in _subjects(trees, path, names[complaint.line - 1] if line else []):
                yield Kind.WARNING.of(subject, Finding.REJECTED, [line + complaint.reason])


def _text_before(trees: Comparison, path: bytes) -> bytes:
    guest = parse_guest_path(path)
    return trees.before.guest(guest.vmid) if guest else trees.before.files.get(path, b"")


def _keyed(text: bytes, complaints: Sequence[Complaint]) -> list[tuple[object, Complaint]]:
    """A complaint is the same in two versions if it has the same reason for an equal line."""
    lines = [b"", *text.split(b"\n")]
    return [((x.reason, b"".join(lines[x.line : x.line + 1]).strip()), x) for x in complaints]


def _names_by_line(path: bytes, text: bytes) -> list[list[bytes]]:
    """Return the entries to which each line of a file belongs."""
    syntax = kind_of(path).syntax
    if syntax is Syntax.USERS:
        return [[x.name for x in users.records_of_line(line) or ()] for line in text.split(b"\n")]
    if syntax is Syntax.SECTIONS:
        return [[x.name] for x in sections_of(text + b"\n") for _ in range(x.text.count(b"\n"))]
    return [[] for _ in text.split(b"\n")]


def _subjects(trees: Comparison, path: bytes, names: list[bytes]) -> list[Subject]:
    """A complaint about an unchanged entry, such as an HA rule, is caused by the changed ones."""
    if guest := parse_guest_path(path):
        return [guest.vmid]
    old, new = trees.present.entries(path), trees.after.entries(path)

    def changed(names: Sequence[bytes]) -> list[Subject]:
        return [EntryName(path, name) for name in names if old.get(name) != new.get(name)]

    return changed(names) or changed([*{**old, **new}]) or [path]
