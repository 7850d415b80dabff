"""Command-line options and output formatting that pmxcfs-ctl and pmxcfs-db share.

Results go to stdout, diagnostics to stderr.
"""

import codecs
import io
import shlex
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text
from typer.core import TyperGroup

from pmxcfs import version_line

_WIDTH_WITHOUT_TERMINAL = 1000


def _escape_unencodable(error: UnicodeError) -> tuple[str | bytes, int]:
    """Handle an encoding error on output: pass raw bytes through, and escape other characters."""
    try:
        return codecs.lookup_error("surrogateescape")(error)
    except UnicodeError:
        return codecs.backslashreplace_errors(error)


codecs.register_error("pmxcfs-escape", _escape_unencodable)
if isinstance(sys.stdout, io.TextIOWrapper):
    sys.stdout.reconfigure(errors="pmxcfs-escape")

out = Console(
    highlight=False,
    markup=False,
    emoji=False,
    soft_wrap=True,
    width=None if sys.stdout.isatty() else _WIDTH_WITHOUT_TERMINAL,
)
notes = Console(stderr=True, highlight=False, markup=False, emoji=False, soft_wrap=True)

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON, for programs.")]
StateDir = Annotated[
    Path,
    typer.Option("--state-dir", metavar="DIR", help="The daemon's --state-dir.", readable=False),
]
RunDir = Annotated[
    Path,
    typer.Option(
        "--run-dir",
        metavar="DIR",
        help="The daemon's --run-dir.",
        envvar="PMXCFS_RUN",
        readable=False,  # we report a missing permission ourselves
    ),
]
MountPoint = Annotated[
    Path,
    # Without this parser, Typer would call stat() on the path, which blocks on a hung mount.
    typer.Option("--mountpoint", metavar="DIR", help="The daemon's --mountpoint.", parser=Path),
]

shows_secrets = ContextVar("shows_secrets", default=False)
"""Whether the running command was given ``--show-secrets``."""


def _note_option(context: typer.Context, is_given: bool) -> bool:
    shows_secrets.set(is_given)
    context.call_on_close(lambda: shows_secrets.set(False))
    return is_given


ShowSecrets = Annotated[
    bool,
    typer.Option(
        "--show-secrets",
        callback=_note_option,
        help="Also print private files, passwords, keys and tokens.",
    ),
]
"""The option takes effect by itself, so a command need not pass it on."""

ShowPrivate = Annotated[
    bool,
    typer.Option(
        "--show-secrets",
        callback=_note_option,
        help=(
            "Print a private file too, such as a key. Other files are never masked: their "
            "passwords and tokens are printed even without this option."
        ),
    ),
]
"""The same option, for a command that prints a file unchanged or not at all."""


def print_table(table: Table) -> None:
    """Print a table without trailing blanks."""
    options = out.options.update(no_wrap=True, overflow="ignore")  # as Console.print does
    for line in out.render_lines(table, options, pad=False):
        text = Text.assemble(*((part.text, part.style or "") for part in line))
        text.rstrip()
        out.print(text)


def print_sentence(text: str, style: str = "", indent: str = "") -> None:
    """Print text with word wrapping, since a terminal would break lines within words.

    Don't use this for shell commands, which must stay on one line so that people can copy them.
    """
    if sys.stdout.isatty():
        lines = textwrap.wrap(
            text, out.width - len(indent), break_long_words=False, break_on_hyphens=False
        )
        text = f"\n{indent}".join(lines)
    out.print(Text(indent + text, style))


def version_option(program: str) -> Any:  # noqa: ANN401  # Typer types options as Any
    """Return the ``--version`` option for a program with subcommands."""

    def show(is_wanted: bool) -> None:
        if is_wanted:
            typer.echo(version_line(program))
            raise typer.Exit

    about = "Print version and revision, and exit."
    return typer.Option("--version", is_eager=True, callback=show, help=about)


def new_program(name: str, about: str, group: type[TyperGroup] = TyperGroup) -> typer.Typer:
    """Return a Typer application with ``--help`` and ``--version``; the caller adds the commands.

    ``about`` is the program's description in the ``--help`` output, and ``group`` lists its
    subcommands there.
    """
    app = typer.Typer(
        name=name,
        cls=group,
        help=about,
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # plain text is wrapped to the width of the terminal
        context_settings={"help_option_names": ["-h", "--help"]},
    )

    @app.callback()
    def options(is_wanted: Annotated[bool, version_option(name)] = False) -> None:
        """"""

    return app


def printable(name: bytes) -> str:
    """Escape the control characters in a name, so that it is safe to print on a terminal."""
    text = name.decode(errors="backslashreplace")
    if text.isprintable():
        return text
    return "".join(
        letter if letter.isprintable() else ascii(letter)[1:-1].replace("'", "") for letter in text
    )


def shell_quote(name: bytes) -> str:
    """Quote a name for the shell, and escape its control characters for the terminal."""
    text = name.decode(errors="surrogateescape")
    if text.isprintable():
        return shlex.quote(text)
    return f"$'{''.join(map(_escape, text))}'"


def path_argument(path: Path) -> str:
    """Quote a path for a command that we suggest, so that it is not taken for an option."""
    name = bytes(path)
    is_like_option = name.startswith(b"-") and name != b"-"
    return shell_quote(b"./" + name if is_like_option else name)


def quote_argument(text: str) -> str:
    """Quote a host name or address, which another node may have written, as a shell argument."""
    return f"-- {shlex.quote(text)}" if text.startswith("-") else shlex.quote(text)


def command_with(*options: str) -> str:
    """Return the current command line with extra options, to suggest in an error message."""
    program, *words = sys.argv
    end = words.index("--") if "--" in words else len(words)
    line = [Path(program).name, *words[:end], *options, *words[end:]]
    return " ".join(shell_quote(word.encode(errors="surrogateescape")) for word in line)


def _escape(letter: str) -> str:
    if letter in "\\'":
        return f"\\{letter}"
    if letter.isprintable():
        return letter
    return "".join(f"\\x{byte:02x}" for byte in letter.encode(errors="surrogateescape"))


def format_time(time_s: float) -> str:
    """Format a UNIX timestamp as local date and time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_s))


_MINUTE_S, _HOUR_S, _DAY_S, _YEAR_S = 60, 3600, 86_400, 31_557_600
_UNITS = ("bytes", "KiB", "MiB", "GiB", "TiB")
_KIB = 1024


def format_duration(seconds: float) -> str:
    """Format a duration using its two largest units, such as hours and minutes."""
    whole = max(0, int(seconds))
    if whole < _MINUTE_S:
        return f"{whole} s"
    if whole < _HOUR_S:
        return f"{whole // _MINUTE_S} min {whole % _MINUTE_S} s"
    if whole < _DAY_S:
        return f"{whole // _HOUR_S} h {whole % _HOUR_S // _MINUTE_S} min"
    if whole < _YEAR_S:
        return f"{whole // _DAY_S} d {whole % _DAY_S // _HOUR_S} h"
    return f"{plural(whole // _YEAR_S, 'year')} {whole % _YEAR_S // _DAY_S} d"


def format_bytes(count: int) -> str:
    """Format a byte count with a unit such as MiB, and about three significant digits."""
    value = float(count)
    for unit in _UNITS[:-1]:
        if value < _KIB:
            is_whole = unit == "bytes" or value >= 100
            return f"{value:.0f} {unit}" if is_whole else f"{value:.1f} {unit}"
        value /= _KIB
    return f"{value:.1f} {_UNITS[-1]}"


def percent(used: int, limit: int) -> int:
    """Return ``used`` as a percentage of ``limit``, rounded down."""
    return 100 * used // limit if limit else 0


def plural(count: int, noun: str) -> str:
    """Return a count followed by a noun in singular or plural, such as "2 files"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def join_words(items: Sequence[str], conjunction: str = "and") -> str:
    """Join items into an English list, such as "a, b and c"."""
    if not items:
        return "nobody"
    return items[0] if len(items) == 1 else f"{', '.join(items[:-1])} {conjunction} {items[-1]}"


def guest_counts(nodes: Iterable[str]) -> str:
    """Count guests, given the node of each, as in "3 guests (2 on pve1, 1 on pve2)"."""
    counts = Counter(nodes)
    each = ", ".join(f"{count} on {node}" for node, count in sorted(counts.items()))
    return plural(counts.total(), "guest") + (f" ({each})" if each else "")


def format_period(began_s: int | None, ended_s: int) -> str:
    """Format a time span in local time, such as "from 09:15 to 10:40".

    If ``began_s`` is None (unknown), the result is like "until 10:40". Dates are included unless
    all times are today.
    """
    moments = [time.localtime(each_s) for each_s in (began_s, ended_s) if each_s is not None]
    is_today = all(each[:3] == time.localtime()[:3] for each in moments)
    texts = [time.strftime("%H:%M" if is_today else "%Y-%m-%d %H:%M", each) for each in moments]
    if began_s is None:
        return f"until {texts[0]}"
    return f"at {texts[0]}" if texts[0] == texts[1] else f"from {texts[0]} to {texts[1]}"
