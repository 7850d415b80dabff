"""Lists a program's subcommands in its --help by task, with their whole summaries."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from typer.core import TyperGroup


def grouped_by_task(
    tasks: Mapping[str, Sequence[str]], marked: Collection[str] = (), footnote: str = ""
) -> type[TyperGroup]:
    """Return the ``cls`` for a Typer application.

    ``tasks`` has the subcommands below each heading. Those in ``marked`` get an asterisk, which
    ``footnote`` explains.
    """

    class Group(TyperGroup):
        def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ANN401  # Typer's types are private
            for heading, names in tasks.items():
                with formatter.section(heading):
                    formatter.write_dl([self._row(name) for name in names])
            if marked:
                formatter.write_paragraph()
                formatter.write_text(f"* {footnote}")

        def _row(self, name: str) -> tuple[str, str]:
            summary = (self.commands[name].help or "").split("\n\n")[0]
            return (f"{name} *" if name in marked else name), summary

    return Group
