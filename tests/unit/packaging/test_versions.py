"""The versions that commits get, and the checks that ``make dist`` runs before it builds."""

import os
import shlex
import shutil
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest
from packaging.version import Version

pytestmark = pytest.mark.tier("ci")

ROOT = Path(__file__).parents[3]
AMEND = "git -c user.name=test -c user.email=test@example.invalid commit --quiet --amend"


class Clone:
    """A git repository with our build scripts, whose commits are one second apart."""

    def __init__(self, path):
        self.path = path
        self._time_s = 1_800_000_000
        shutil.copytree(ROOT / "packaging", path / "packaging", symlinks=True)
        (path / "pmxcfs").mkdir()
        (path / "dependencies").mkdir()
        shutil.copy(ROOT / "setup.py", path)
        (path / "dependencies/apt-install.sh").symlink_to(shutil.which("true"))  # install nothing
        self.output("git init --quiet")

    def run(self, command):
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.path),
            "GIT_COMMITTER_DATE": f"{self._time_s} +0000",
        }
        return subprocess.run(
            command, shell=True, cwd=self.path, env=environment, capture_output=True, text=True
        )

    def output(self, command):
        ended = self.run(command)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout.strip()

    def commit(self, message, release="0.2.0"):
        self._time_s += 1
        (self.path / "pmxcfs/__init__.py").write_text(f'RELEASE = "{release}"\n')
        author = "-c user.name=n -c user.email=n@example.invalid"
        self.output(f"git add . && git {author} commit --allow-empty -m '{message}'")

    def setup_version(self, directory="."):
        """Return the version that pip gives a build of a directory."""
        code = "import setup; print(setup.version_and_revision()[0])"
        return self.output(f"cd {directory} && {shlex.quote(sys.executable)} -Bc '{code}'")


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path / "clone")


def test_only_the_release_commit_has_a_plain_version_and_apt_and_pip_order_all_commits(clone):
    for_pip, for_apt = ["0.1.0.post1798282294"], ["0.1.0.post1798282294+g176eca4~deb13"]
    for message, release in (
        ("Prepare Release 0.2.0", "0.2.0"),
        ("Fix a bug\n\nRelease 0.2.0", "0.2.0"),
        ("Release 0.2.0", "0.2.0"),
        ("Fix a bug", "0.2.0"),
        ("Release 0.2.0", "0.2.0"),
        ("Start the next release", "0.2.1"),
        ("Release 0.2.1", "0.2.1"),
    ):
        clone.commit(message, release)
        for_pip.append(clone.output("packaging/version.sh"))
        for command in ("PMXCFS_MYPYC= {} 12", "{} 12", "{} 13"):
            for_apt.append(clone.output(command.format("packaging/version.sh")))
    assert [each for each in for_pip if each.count(".") == 2] == ["0.2.0", "0.2.1"]
    assert for_pip[3] == "0.2.0"
    assert for_apt[8:10] == ["0.2.0~deb12", "0.2.0~deb13"]
    for older, newer in pairwise(for_pip):
        assert Version(older) < Version(newer)
    for older, newer in pairwise(for_apt):
        assert clone.run(f"dpkg --compare-versions {older} lt {newer}").returncode == 0


def test_a_source_archive_keeps_its_version_and_other_copies_do_not_pass_for_the_release(clone):
    clone.commit("Release 0.2.0")
    assert clone.setup_version() == "0.2.0"
    clone.output("mkdir ../archive && packaging/export.sh ../archive")
    assert clone.setup_version("../archive") == "0.2.0"
    clone.output("mkdir ../copy && git archive HEAD | tar -x -C ../copy")
    assert clone.setup_version("../copy") == "0.2.0.dev0"
    clone.output("echo >>setup.py")
    assert clone.setup_version() == "0.2.0+dirty"


def test_dist_refuses_a_wrong_tag_or_key_before_it_builds(clone):
    clone.commit("Fix a bug")
    for command, error in (
        ("TAG=v0.2.0 packaging/dist.sh", "the tag v0.2.0 does not match"),
        ("SIGNING_KEY=nobody packaging/dist.sh", "cannot sign with SIGNING_KEY=nobody"),
        ("git tag v0.2.0 && packaging/dist.sh", "the tag v0.2.0 does not match"),
    ):
        ended = clone.run(command)
        assert ended.returncode == 1
        assert error in ended.stderr
        assert not (clone.path / "build").exists()


def make_other_dist(clone, architecture):
    """Create the folder ``other``, with the source archive and the name of a package."""
    clone.output(
        "mkdir other pmxcfs-0.2.0 && packaging/export.sh pmxcfs-0.2.0 && "
        "tar --remove-files -czf other/pmxcfs-0.2.0.tar.gz pmxcfs-0.2.0 && cd other && "
        f"touch pmxcfs_0.2.0~deb13_{architecture}.deb && sha256sum pmxcfs* >SHA256SUMS"
    )


@pytest.mark.parametrize(
    ("architecture", "mistake", "error"),
    [
        ("riscv64", "rm -r other", "MERGE must be a copy of build/dist"),
        ("riscv64", "rm other/*.deb", "other is incomplete or damaged"),
        ("riscv64", f"{AMEND} -m 'Release 0.2.0' -m again", "other was built from the commit"),
        ("$(dpkg --print-architecture)", "true", "which this machine builds"),
    ],
)
def test_dist_only_merges_the_same_commit_for_another_architecture(
    clone, architecture, mistake, error
):
    clone.commit("Release 0.2.0")
    make_other_dist(clone, architecture)
    clone.output(mistake)
    ended = clone.run("MERGE=other packaging/dist.sh")
    assert ended.returncode == 1
    assert error in ended.stderr
    assert not (clone.path / "build").exists()
