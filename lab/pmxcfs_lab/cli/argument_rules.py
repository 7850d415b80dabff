"""Prints lab/arguments.txt, the rules with which lab/arguments.sh reads a command line.

The launcher must understand arguments on a host without Python, and before anything is installed.
It takes all subcommands, options and limits from this table, so that it repeats none of them.
"""

from collections.abc import Iterator
from typing import Any

import typer.main

from pmxcfs_lab.cli.command_line import app
from pmxcfs_lab.host.record import LAB_NAME
from pmxcfs_lab.plan import LINKS_MAX, NODES_MAX, TOKEN_MS_MAX, TOKEN_MS_MIN
from pmxcfs_lab.providers.registry import NAMES
from pmxcfs_lab.runs.scenario import BY_NAME

HEADER = "# SUBCOMMAND OPTION RULE. `make reference` generates this file: see argument_rules.py."

STARTING = ("up", "with", "run", "replay")
"""The subcommands that start a lab, and so a container or a nested kernel."""

VALUE_RULES = {
    "--file": "file",
    "--image": "image",
    "--lab": f"name {LAB_NAME.pattern}",
    "--links": f"number 1 {LINKS_MAX}",
    "--minutes": "duration",
    "--nodes": f"number 1 {NODES_MAX}",
    "--provider": f"provider {' '.join(NAMES)}",
    "--scenario": f"scenario {' '.join(BY_NAME)}",
    "--token": f"number {TOKEN_MS_MIN} {TOKEN_MS_MAX}",
}


def table() -> str:
    """Return the text of the file. A "-" stands for no subcommand, or for no option."""
    group: Any = typer.main.get_command(app)
    lines = [HEADER, *_option_lines("-", group)]
    for name, command in sorted(group.commands.items()):
        if name not in STARTING:
            lines.append(f"{name} - other")
            continue
        lines += [f"{name} - starts", *_option_lines(name, command)]
        if command.context_settings.get("ignore_unknown_options"):
            lines.append(f"{name} * passed-on")
    return "".join(f"{line}\n" for line in lines)


def _option_lines(subcommand: str, command: Any) -> Iterator[str]:  # noqa: ANN401  # typer's own
    for option in command.params:
        if option.param_type_name == "option":
            rule = "flag" if option.is_flag else VALUE_RULES.get(option.opts[0], "text")
            for name in (*option.opts, *option.secondary_opts):
                yield f"{subcommand} {name} {rule}"


if __name__ == "__main__":
    print(table(), end="")
