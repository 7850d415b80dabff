"""Manual pages and completions have exactly the commands and options of the programs' help."""

import itertools
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from manual import shells
from manual.pages import page
from manual.surface import PROGRAMS
from pmxcfs_lab import cli
from typer.testing import CliRunner

from pmxcfs.core.errors import ExitStatus
from pmxcfs.tools import ctl, db

ROOT = Path(__file__).parents[3]
MODULES = {
    "pmxcfs": "pmxcfs",
    "pmxcfs-db": "pmxcfs.tools.db",
    "pmxcfs-ctl": "pmxcfs.tools.ctl",
    "pmxcfs-lab": "pmxcfs_lab",
}
APPS = {"pmxcfs-db": db.app, "pmxcfs-ctl": ctl.app, "pmxcfs-lab": cli.app}
OPTION = re.compile(r"(?<![\w/.-])--?[a-z][a-z-]*")


def help_of(program):
    ended = subprocess.run(
        [sys.executable, "-m", MODULES[program], "--help"],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
        env={"PATH": "/usr/bin:/bin", "COLUMNS": "200", "TERM": "dumb", "NO_COLOR": "1"},
    )
    return ended.stdout


def in_help(text):
    """Return the options that a help text lists."""
    found = set()
    for line in text.splitlines():
        # In both parsers' help, also inside rich's frames, options are first on their line.
        if match := re.match(r"[\s│*]*((?:--?[a-z][\w-]*(?:,| /)?\s*)+)", line):
            found.update(OPTION.findall(match[1]))
    return found


def in_page(text):
    """Return the bold terms that begin the tagged paragraphs of a man page."""
    lines = text.split("\n")
    tags = [after for before, after in itertools.pairwise(lines) if before == ".TP"]
    names = re.findall(r"\\fB(.*?)\\fR", "\n".join(tags))
    return {name.replace("\\-", "-") for name in names if name.startswith("\\-")}


def section(text, command):
    head = re.escape(command.replace("-", "\\-"))
    found = re.search(rf"^\.SS \\fB{head}\\fR.*?(?=^\.S[SH])", text, re.MULTILINE | re.DOTALL)
    assert found is not None, f"there is no section for {command}"
    return found[0]


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_page_has_every_option_of_the_help_and_no_other(program):
    text = page(PROGRAMS[program](), "1")
    top = re.split(r"^\.SH COMMANDS$", text, flags=re.MULTILINE)[0]
    assert in_page(top) == in_help(help_of(program))


@pytest.mark.parametrize("program", APPS)
def test_each_command_has_a_section_with_its_options(program):
    surface = PROGRAMS[program]()
    text = page(surface, "1")
    for name in (command.name for command in surface.commands if not command.commands):
        told = CliRunner().invoke(APPS[program], [name, "--help"]).stdout
        assert in_page(section(text, name)) == in_help(told), name


@pytest.mark.parametrize("program", ["pmxcfs", "pmxcfs-db", "pmxcfs-ctl", "pmxcfs-lab"])
def test_page_documents_the_exit_status(program):
    assert re.search(r"exit status", page(PROGRAMS[program](), "1"), re.IGNORECASE)


def commands_of(program):
    return [program, *program.commands]


@pytest.mark.parametrize("program", PROGRAMS)
def test_each_shell_completes_every_option_and_command(program):
    surface = PROGRAMS[program]()
    bash, zsh, fish = shells.bash(surface), shells.zsh(surface), shells.fish(surface)
    for command in commands_of(surface):
        for name in (name for option in command.options for name in option.names):
            assert name in bash
            assert f"'{name}" in zsh
            assert f" {'-l ' + name[2:] if name.startswith('--') else '-s ' + name[1:]} " in fish
    for command in surface.commands:
        assert command.name in bash
        assert f"'{command.name}:" in zsh
        assert f"-a {command.name} " in fish


def completed(program, *words):
    """Return bash's completions for the last word."""
    script = (
        shells.bash(PROGRAMS[program]())
        + f"COMP_WORDS=({' '.join(repr(word) for word in (program, *words))})\n"
        + f"COMP_CWORD={len(words)}\n_{program.replace('-', '_')}\n"
        + 'printf "%s\\n" "${COMPREPLY[@]}"\n'
    )
    ended = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
    return ended.stdout.split()


def test_bash_offers_commands_then_their_options_then_values():
    assert completed("pmxcfs-db", "re") == ["restore", "repair"]
    assert completed("pmxcfs-db", "repair", "--d") == ["--dry-run"]
    assert completed("pmxcfs-ctl", "debug", "o") == ["on", "off"]
    assert completed("pmxcfs", "--log-format", "") == ["text", "json"]
    assert completed("pmxcfs", "--fore") == ["--foreground"]


@pytest.mark.parametrize("shell", ["zsh", "fish"])
def test_zsh_and_fish_completions_have_valid_syntax(shell, tmp_path):
    if shutil.which(shell) is None:
        for surface in PROGRAMS.values():
            # Quoting works the same in all these shells.
            shlex.split(getattr(shells, shell)(surface()))
        return
    for program, surface in PROGRAMS.items():
        script = tmp_path / program
        script.write_text(getattr(shells, shell)(surface()))
        subprocess.run([shell, "-n", script], check=True, timeout=20)


def test_the_unit_knows_the_exit_statuses_of_the_daemon():
    unit = (ROOT / "packaging/systemd/pve-cluster.service").read_text()
    statuses = re.search(r"^RestartPreventExitStatus=(.*)$", unit, re.MULTILINE)
    assert statuses is not None
    assert statuses[1].split() == [f"{ExitStatus.USAGE:d}", f"{ExitStatus.DAMAGED_DATABASE:d}"]
    assert ExitStatus.USAGE != 1, "Python ends with that whenever it fails by itself"
