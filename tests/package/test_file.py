"""Static checks of the .deb file."""

import re
import subprocess

import pytest

from pmxcfs import RELEASE
from tests.support.doc_links import dead_links
from tests.support.machines import tools_beside


def field(package, name):
    return subprocess.run(
        ["dpkg-deb", "-f", package, name], capture_output=True, text=True, check=True
    ).stdout.strip()


def names(package):
    listed = subprocess.run(
        ["dpkg-deb", "-c", package], capture_output=True, text=True, check=True
    ).stdout
    return [line.split()[5] for line in listed.splitlines()]


def test_lintian_finds_no_error_and_no_warning(package):
    ended = subprocess.run(
        ["lintian", "--allow-root", "--fail-on=error,warning", package, tools_beside(package)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout


def test_package_version_contains_release_and_revision(package, release):
    number = {"bookworm": 12, "trixie": 13}[release]
    assert field(package, "Version").startswith(RELEASE)
    assert field(package, "Version").endswith(f"~deb{number}")


def test_package_depends_only_on_the_python_interpreter_of_its_release(package, release):
    needed = [word.split()[0] for word in field(package, "Pre-Depends").split(", ")]
    python = {"bookworm": "python3.11", "trixie": "python3.13"}[release]
    assert [name for name in needed if name.startswith("python")] == [python]
    assert any(name.startswith("libfuse3-") for name in needed)


def test_package_contains_no_bytecode_tests_or_build_paths(package):
    assert [n for n in names(package) if n.endswith(".pyc") or "/_tests/" in n] == []
    environment = subprocess.run(
        f"dpkg-deb --fsys-tarfile '{package}' | tar -xO ./usr/lib/pmxcfs/pyvenv.cfg",
        shell=True,
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert "home = /usr/bin" in environment
    assert str(package.parent) not in environment


@pytest.mark.tier("ci")
def test_each_package_contains_only_its_own_product(package):
    def parts(deb):
        found = (re.search(r"site-packages/(pmxcfs\w*/[a-z]\w*)", name) for name in names(deb))
        return {each[1] for each in found if each} - {"pmxcfs/py"}

    assert parts(tools_beside(package)) == {"pmxcfs/core", "pmxcfs/tools"}
    assert parts(package) == {"pmxcfs/core", "pmxcfs/daemon", "pmxcfs/tools"}
    assert [name for name in names(package) if re.search("pmxcfs-.*/entry_points", name)] == []


@pytest.mark.tier("ci")
def test_installed_documents_have_no_dead_links(package, tmp_path):
    subprocess.run(["dpkg-deb", "-x", package, tmp_path], check=True)
    documents = sorted((tmp_path / "usr/share/doc/pmxcfs").rglob("*.md"))
    assert {"README.md", "install.md", "recovery.md"} <= {path.name for path in documents}
    assert {str(path): list(dead_links(path)) for path in documents if [*dead_links(path)]} == {}
    site = tmp_path / "usr/share/doc/pmxcfs/html"
    for name in ("index.html", "reference/alerts.html", "search.js", "assets/licences.txt"):
        assert (site / name).is_file()
    assert [*site.rglob("*.gz")] == []
