"""The page of each program, with the content of its ``--help``."""

from collections.abc import Iterator

from manual.pages import VERBATIM
from manual.surface import PROGRAMS, Command

from reference.markdown import Blocks, anchor, code, literals, prose, table, terms


def page(name: str) -> Blocks:
    """Describe a program and all its subcommands."""
    program = PROGRAMS[name]()
    yield f"# {name}"
    yield from _command(name, program)
    if below := dict(_subcommands(program)):
        rows = [(f"[`{path}`]({anchor(path)})", prose(below[path].summary)) for path in below]
        yield table(("command", "purpose"), rows)
    for path, command in below.items():
        yield f"## {path}"
        yield from _command(f"{name} {path}", command)


def _subcommands(parent: Command, prefix: str = "") -> Iterator[tuple[str, Command]]:
    for command in parent.commands:
        yield prefix + command.name, command
        yield from _subcommands(command, f"{prefix}{command.name} ")


def _command(path: str, command: Command) -> Blocks:
    places = [each.metavar if each.is_needed else f"[{each.metavar}]" for each in command.arguments]
    yield code(" ".join([path, "[OPTION]...", *(["COMMAND"] if command.commands else places)]))
    for paragraph in command.text.strip("\n").split("\n\n"):
        first, _, rest = paragraph.strip("\n").partition("\n")
        yield code(rest) if first.strip(" ") == VERBATIM else prose(paragraph)
    items = [(f"`{each.metavar}`", prose(each.help)) for each in command.arguments if each.help]
    for option in command.options:
        if "--help" not in option.names:
            names = (f"{name} {option.metavar}".strip() for name in option.names)
            items.append((literals(names), prose(option.help)))
    yield terms(items)
