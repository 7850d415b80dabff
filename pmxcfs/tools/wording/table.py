"""Shows a plan as one table: the unit, what changes by key, the source, and the action.

The rows are derived from the plan's changes, so nothing can be written that they do not show.
"""

import re
import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import zip_longest
from typing import Final, NamedTuple

from pmxcfs.core.pve.key_changes import ITSELF
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.terminal.output import printable, shows_secrets
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.change_summary import CONTENT, key_changes, phrases_of
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason, Subject
from pmxcfs.tools.planner.plan import DIRECTORY, FileChange, Plan, node_of, units_changed_by
from pmxcfs.tools.wording import text

WIDTH: Final = 100

DETAILED_ROWS_MAX: Final = 20
"""A longer plan omits the keys of units that it creates or removes, and joins equal rows."""

PHRASES_MAX: Final = 200
COMPARED_LINES_MAX: Final = 20_000
"""Comparing longer files in order could take minutes."""

_UNIT_WIDTH_MAX: Final = 30
_GUESTS_WITHOUT_RANGES_MAX: Final = 10
_GAP: Final = "  "

IN_TABLE: Final = frozenset(
    {
        Reason.GUEST_RETURNS,
        Reason.GUEST_DISAPPEARS,
        Reason.GUEST_MOVES,
        Reason.GUEST_CHANGES,
        Reason.SETTINGS_CHANGE,
        Reason.ENTRIES_RETURN,
        Reason.ENTRIES_DISAPPEAR,
        Reason.FILES_REPLACED,
        Reason.FROM_HISTORY,
    }
)
"""The decisions that need no sentence beside the table."""

_Unit = int | bytes | EntryName
SourceOf = Callable[[_Unit, FileChange], tuple[str, ...]]
"""Returns the lines that say where a unit's new text comes from."""


class Row(NamedTuple):
    """What happens to some units. ``changes`` has one phrase for each key."""

    units: tuple[_Unit, ...]
    changes: tuple[str, ...]
    source: tuple[str, ...]
    action: str


def rows_of(
    changes: Iterable[FileChange],
    source_of: SourceOf,
    staying: Mapping[_Unit, FileChange | None] | None = None,
    marks: Mapping[Subject, str] | None = None,
) -> list[Row]:
    """Return one row for each unit that changes, and then one for each that stays.

    Args:
        changes: those of whole files.
        source_of: names the source of a change.
        staying: the units that stay, each with the change of its text that was asked for.
        marks: the numbers of the reasons that concern a unit.
    """
    written = [part for change in changes for part in units_changed_by(change).items()]
    written.sort(key=lambda part: _order(part[0]))
    changed = {unit for unit, _ in written}
    left = [(unit, change) for unit, change in (staying or {}).items() if unit not in changed]
    left.sort(key=lambda part: _order(part[0]))
    is_detailed = len(written) + len(left) <= DETAILED_ROWS_MAX

    def row(unit: _Unit, change: FileChange | None, action: str) -> Row:
        action = f"{action} {(marks or {}).get(unit, '')}".strip()
        if change is None:
            return Row((unit,), (), (), action)
        phrases = _phrases(unit, change, is_detailed=is_detailed)
        return Row((unit,), phrases, source_of(unit, change), action)

    rows = [row(unit, change, _action(change)) for unit, change in written]
    return rows + [row(unit, change, "stay") for unit, change in left]


def rows_of_plan(plan: Plan, source: str) -> list[Row]:
    """Return the rows of a restore or a move. ``source`` is that of most of its versions."""
    others: dict[Subject, str] = {}
    for each in plan.decisions:
        if each.reason in (Reason.FROM_HISTORY, Reason.ROLLED_FORWARD):
            others[each.subject] = "history"
        elif each.reason is Reason.CONF_RETURNS:
            others[each.subject] = "this host"

    def source_of(unit: _Unit, change: FileChange) -> tuple[str, ...]:
        name = others.get(unit) or others.get(change.path, source)
        return (name,) if name else ()

    marks: defaultdict[Subject, str] = defaultdict(str)
    for number, group in enumerate(text.groups_of(plan.failures), 1):
        for subject in dict.fromkeys(each.subject for each in group):
            marks[subject] += f"[{number}]"
    staying = {
        each.subject: plan.withheld.get(each.subject)
        for each in plan.failures
        if isinstance(each.subject, int | bytes | EntryName)
    }
    changes = plan.replacement.differences if plan.replacement else plan.changes
    return rows_of(changes, source_of, staying, marks)


def lines_below(decisions: Sequence[Decision]) -> Iterator[str]:
    """Yield each sentence of a plan once. Those about failures have their number in the table."""
    number = 0
    for kind, line in text.lines_of(each for each in decisions if each.reason not in IN_TABLE):
        if kind is Kind.IMPOSSIBLE:
            number += 1
            yield f"{text.PREFIXES[kind]}[{number}] {line}"
        else:
            yield text.PREFIXES.get(kind, "") + line


def as_json(row: Row) -> dict[str, object]:
    """Return the row of a single unit as a JSON object."""
    return {
        "subject": text.subject_as_json(row.units[0]),
        "changes": list(row.changes),
        "source": " ".join(row.source),
        "action": row.action.partition(" ")[0],
    }


def table_lines(rows: Sequence[Row]) -> list[str]:
    """Lay the rows out in ``WIDTH`` columns. A unit's name is never broken, so it can be pasted."""
    if not rows:
        return []
    if len(rows) > DETAILED_ROWS_MAX:
        rows = _joined(rows)
    cells = [(_unit_names(row.units), row) for row in rows]
    fitting = (len(name) for names, _ in cells for name in names if len(name) <= _UNIT_WIDTH_MAX)
    unit_width = max([len("UNIT"), *fitting])
    action_width = max(len("ACTION"), *(len(row.action) for row in rows))
    sources = [min(len(line), _UNIT_WIDTH_MAX) for row in rows for line in row.source]
    source_width = max(len("SOURCE"), *sources) if sources else 0
    room = WIDTH - unit_width - source_width - action_width - len(_GAP) * (3 if sources else 2)
    changes = [_wrapped(row.changes, room) for row in rows]
    change_width = max([len("CHANGE"), *(len(line) for lines in changes for line in lines)])
    widths = (unit_width, change_width, source_width, action_width)

    def line_of(parts: Sequence[str]) -> str:
        columns = (part.ljust(width) for part, width in zip(parts, widths, strict=True) if width)
        return _GAP.join(columns).rstrip()

    lines = [line_of(("UNIT", "CHANGE", "SOURCE", "ACTION"))]
    for (names, row), change in zip(cells, changes, strict=True):
        lines += (name for name in names if len(name) > unit_width)
        short = [name for name in names if len(name) <= unit_width]
        source = [part for each in row.source for part in textwrap.wrap(each, _UNIT_WIDTH_MAX)]
        lines += map(line_of, zip_longest(short, change, source, [row.action], fillvalue=""))
    return lines


def _order(unit: _Unit) -> tuple[int, bytes, int]:
    """Guests come first. The entries of a file keep their order."""
    if isinstance(unit, int):
        return 0, b"", unit
    return 1, unit.path if isinstance(unit, EntryName) else unit, 0


def _action(change: FileChange) -> str:
    if change.source:
        return "move"
    if change.after is None:
        return "remove"
    return "create" if change.before is None else "change"


def _phrases(unit: _Unit, change: FileChange, *, is_detailed: bool) -> tuple[str, ...]:
    """Return what a change does to a unit."""
    if DIRECTORY in (change.before, change.after):
        return ("directory",)
    before, after = change.texts
    phrases = []
    if change.source:
        phrases.append(_move(change.source, change.path))
    elif isinstance(unit, int) and not (before.strip() and after.strip()):
        phrases.append(f"on {printable(node_of(change.path).encode())}")
    if before == after:
        return tuple(phrases) if change.source else (*phrases, "empty file")
    if not (before and after) and not is_detailed:
        return tuple(phrases)
    if max(before.count(b"\n"), after.count(b"\n")) > COMPARED_LINES_MAX:
        return (*phrases, "too large to compare")
    path, name = change.path, unit.name if isinstance(unit, EntryName) else b""
    if isinstance(unit, int) and not is_detailed:
        path, before, after = _reduced(path, before, after)
    keys = _changed_keys(path, before, after, name, shows_secrets.get())
    if not (before and after):
        keys = tuple(each.replace(" (none) -> ", " ").removesuffix(" -> (none)") for each in keys)
    phrases += (each for each in keys if each not in ("added", "removed"))
    return tuple(phrases) if phrases or not (before and after) else ("order or spacing",)


def _move(source: bytes, target: bytes) -> str:
    old, new = parse_guest_path(source), parse_guest_path(target)
    if old and new and (old.vmid, old.kind) == (new.vmid, new.kind):
        return f"node {old.node} -> {new.node}"
    return f"from {printable(source)}"


def _reduced(path: bytes, before: bytes, after: bytes) -> tuple[bytes, bytes, bytes]:
    """Drop what only tells guests apart, so that the same change of many is compared once."""
    old, new = before.split(b"\n"), after.split(b"\n")
    if len(old) != len(new):
        return path, before, after
    pairs = [(x, y) for x, y in zip(old, new, strict=True) if x != y or x[:1] in (b"[", b"#")]
    if any(x.partition(b":")[0] != y.partition(b":")[0] for x, y in pairs):
        return path, before, after
    any_guest = b"nodes/node/%b/100.conf" % path.split(b"/")[2]
    return any_guest, b"\n".join(x for x, _ in pairs), b"\n".join(y for _, y in pairs)


@lru_cache(maxsize=1024)
def _changed_keys(
    path: bytes, before: bytes, after: bytes, entry: bytes, _shows_secrets: bool
) -> tuple[str, ...]:
    changes = key_changes(path, before or None, after or None)
    if [each.key for each in changes] == [CONTENT] and not (before and after):
        return ("content hidden",)
    own = entry.decode(errors="backslashreplace")
    if own and path == USERS:  # a member's line also names its pool or group, which has its own row
        changes = [each for each in changes if each.entry == own or each.key != ITSELF]
    phrases = [*phrases_of(changes, own)]
    if len(phrases) > PHRASES_MAX:
        return (*phrases[:PHRASES_MAX], f"{len(phrases) - PHRASES_MAX} more")
    return tuple(phrases)


def _joined(rows: Sequence[Row]) -> list[Row]:
    """Join the rows of guests that only differ in their VMID."""
    groups: defaultdict[object, list[Row]] = defaultdict(list)
    for row in rows:
        groups[row[1:] if isinstance(row.units[0], int) else row].append(row)
    return [
        group[0]._replace(units=tuple(unit for row in group for unit in row.units))
        for group in groups.values()
    ]


def _unit_names(units: Sequence[_Unit]) -> list[str]:
    """Return the lines that name the units of a row, as the operator would type them."""
    first = units[0]
    if not isinstance(first, int):
        return [text.argument_of(first)]
    if len(units) == 1:
        return [f"guest {first}"]
    vmids = [each for each in units if isinstance(each, int)]
    has_ranges = len(vmids) > _GUESTS_WITHOUT_RANGES_MAX
    items = text.vmid_ranges(vmids) if has_ranges else [*map(str, vmids)]
    return textwrap.wrap(f"guests {', '.join(items)}", _UNIT_WIDTH_MAX, break_on_hyphens=False)


def _wrapped(phrases: Sequence[str], width: int) -> list[str]:
    """Fill lines with phrases. Only a phrase that is longer than a line is broken."""
    lines: list[str] = []
    for number, phrase in enumerate(phrases, 1):
        item = phrase if number == len(phrases) else f"{phrase},"
        if lines and len(lines[-1]) + len(item) < width:
            lines[-1] += f" {item}"
        elif len(item) <= width:
            lines.append(item)
        else:
            lines += _broken(item, width)
    return lines


def _broken(phrase: str, width: int) -> list[str]:
    """Break a long phrase after a comma or a space, and only if that fails within a word."""
    lines = [""]
    for word in re.findall(rf"[^, ]{{1,{width - 3}}}[, ]?|[, ]", phrase):
        if len(lines[-1]) + len(word.rstrip()) > width:
            lines.append("  ")
        lines[-1] += word
    return [each.rstrip() for each in lines]
