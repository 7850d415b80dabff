"""A build without the headers reports the missing packages before it compiles anything."""

import ast
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def words_with(**environment):
    """Return the messages that the build prints."""
    ended = subprocess.run(
        [sys.executable, "setup.py", "--version"],
        cwd=ROOT,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ended.returncode == 1
    assert "Traceback" not in ended.stderr
    return ended.stderr


def test_missing_libraries_are_reported_with_the_install_command():
    words = words_with(PKG_CONFIG_LIBDIR="/nonexistent")
    for package in ("libfuse3-dev", "libcpg-dev", "libqb-dev", "librrd-dev"):
        assert package in words.partition("apt-get install ")[2]
    assert " gcc" not in words


def test_missing_compiler_is_reported():
    assert "apt-get install gcc libc6-dev\n" in words_with(CC="no-such-compiler -pthread")


def test_unknown_provider_is_refused_before_anything_is_installed(tmp_path):
    (tmp_path / "lab").symlink_to(ROOT / "lab")
    command = ["make", "-f", ROOT / "Makefile", "lab-up", "PROVIDER=podman"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert 'There is no provider "podman"' in done.stderr
    assert "setup.sh" not in done.stderr


def test_an_empty_name_does_not_remove_the_default_lab():
    command = ["make", "-C", ROOT, "lab-down", "LAB="]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "LAB is empty" in done.stderr


def test_every_module_that_is_listed_for_compilation_exists():
    modules = runpy.run_path(str(ROOT / "setup.py"))["hot_modules"]()
    assert modules
    assert [module for module in modules if not (ROOT / module).is_file()] == []


@pytest.mark.parametrize("child", ["ipc.proxy", "corosync.guard", "rrd.librrd"])
def test_no_child_process_needs_the_large_compiled_library(child):
    setup = runpy.run_path(str(ROOT / "setup.py"))
    large = {*setup["COMPILED"].split()} - {*setup["STANDALONE"]}
    program = f"import sys, pmxcfs.daemon.{child}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {name.removeprefix("pmxcfs.").replace(".", "/") for name in loaded} & large == set()


def test_no_compiled_module_awaits_in_a_finally_clause():
    """mypyc's code for that raises stale exceptions: see pmxcfs/daemon/loop/cleanup.py."""
    places = []
    for module in runpy.run_path(str(ROOT / "setup.py"))["hot_modules"]():
        nodes = ast.walk(ast.parse((ROOT / module).read_text()))
        attempts = [node for node in nodes if isinstance(node, ast.Try)]
        for clause in (each for node in attempts for each in node.finalbody):
            awaits = [node for node in ast.walk(clause) if isinstance(node, ast.Await)]
            places += [f"{module}:{node.lineno}" for node in awaits]
    assert places == []


def test_the_sections_that_the_build_points_to_exist():
    headings = re.findall(r'"([^"]+)"', words_with(CC="no-such-compiler").partition("See docs")[2])
    assert headings
    for heading in headings:
        assert f"# {heading}\n" in (ROOT / "docs/install.md").read_text()
