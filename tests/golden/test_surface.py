"""The commands, options and make targets that the previous release's manual shows still exist.

``surface.txt`` lists them. To remove one, delete its line, and list it in the changelog.
``headings.txt`` lists the headings of the manual that a release has printed.
"""

import re
from pathlib import Path

import pytest
import typer.main
from pmxcfs_lab.cli import app as lab

from pmxcfs.core.options import command_line
from pmxcfs.tools.ctl import app as ctl
from pmxcfs.tools.db import app as db

ROOT = Path(__file__).parents[2]
RELEASED = (Path(__file__).parent / "surface.txt").read_text().splitlines()
APPS = {"pmxcfs-db": db, "pmxcfs-ctl": ctl, "pmxcfs-lab": lab}


def accepted_by(program):
    """Yield the surface lines that a program or the Makefile supports, with hidden options."""
    if program == "make":
        makefile = (ROOT / "Makefile").read_text()
        yield from (f"make {name}" for name in re.findall(r"^([a-z0-9-]+):", makefile, re.M))
    elif program == "pmxcfs":
        yield from (
            f"pmxcfs {name}"
            for name in re.findall(r"(?<!\S)--?[a-z][a-z-]*", command_line().format_help())
        )
    else:
        yield from accepted_by_command(typer.main.get_command(APPS[program]), program)


def accepted_by_command(command, path):
    yield path
    for parameter in command.params:
        if parameter.param_type_name == "option":
            yield from (f"{path} {name}" for name in (*parameter.opts, *parameter.secondary_opts))
    for name, below in getattr(command, "commands", {}).items():
        yield from accepted_by_command(below, f"{path} {name}")


@pytest.mark.parametrize("program", ["pmxcfs", "pmxcfs-db", "pmxcfs-ctl", "pmxcfs-lab", "make"])
def test_released_interface_is_still_accepted(program):
    released = [line for line in RELEASED if line.split()[0] == program]
    accepted = set(accepted_by(program))
    assert released
    assert [line for line in released if line not in accepted] == []


def test_each_printed_heading_is_on_its_page_or_is_a_link_there():
    for line in (Path(__file__).parent / "headings.txt").read_text().splitlines():
        page, heading = line.split(": ", 1)
        text = (ROOT / "docs" / page).read_text()
        assert f"# {heading}\n" in text or f"[{heading}](" in text, line
