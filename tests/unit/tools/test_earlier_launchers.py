"""The scripts that earlier releases have installed still start the tools."""

import subprocess
import sys

import pytest


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=True)


@pytest.mark.parametrize("tool", ["ctl", "db"])
def test_a_launcher_finds_its_tool_at_the_earlier_path(tool):
    launcher = f"from pmxcfs.cli.{tool}.command_line import main; main()"
    assert f"pmxcfs-{tool}" in python("-c", launcher, "--help").stdout


def test_the_login_script_finds_its_module_at_the_earlier_path(tmp_path):
    assert python("-m", "pmxcfs.cli.motd", str(tmp_path)).stderr == ""
