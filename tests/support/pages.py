"""The commands that a page of the manual tells its reader to type."""

import re
import textwrap

from tests.support.machines import REPOSITORY


def section(page, heading):
    """Return the text between a heading and the next one."""
    text = (REPOSITORY / page).read_text()
    found = re.search(rf"^#+ {re.escape(heading)}\n(.*?)(?=^#+ |\Z)", text, re.M | re.S)
    assert found, f"{page} has no section {heading!r}"
    return found[1]


def blocks(page, heading):
    """Return the indented code blocks of a section."""
    found = re.findall(r"(?<=\n\n)(?: {4}.*\n)+", "\n" + section(page, heading))
    return [textwrap.dedent(block) for block in found]


def commands(block):
    """Return a block's commands with their comments. If it has prompts, the rest is output."""
    lines = re.sub(r"\s*\\\n\s*", " ", block).splitlines()
    return [line.removeprefix("# ") for line in lines if line.startswith("# ")] or lines


def typed(page, heading):
    """Return the commands of each block of a section."""
    return [commands(block) for block in blocks(page, heading)]


def for_release(command, release):
    """Follow a comment that tells the users of one release to type something else."""
    if release == "bookworm" and (other := re.search("# on Debian 12: (.*)", command)):
        return other[1]
    if release == "trixie" and command.endswith("# Debian 13: -trixie"):
        return command.replace("-bookworm", "-trixie")
    return command


def install_libraries():
    """Return the command that installs Debian's column of the table in docs/install.md."""
    cells = re.findall(r"^\|[^|]*\| `([^`]*)` \|", section("docs/install.md", "Libraries"), re.M)
    assert cells
    return f"apt-get update && apt-get install --no-install-recommends {' '.join(cells)}"
