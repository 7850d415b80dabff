"""The target `lab` of lab/Dockerfile, without the launcher."""

import json
import os
import shutil
import subprocess

import pytest

from tests.containers.users import UID, WITHIN_S, docker
from tests.support.bare import REPOSITORY
from tests.support.pages import blocks, typed

pytestmark = pytest.mark.needs("root", "fuse")

PRIVILEGES = (
    "--cap-add SYS_ADMIN",
    "--cap-add NET_ADMIN",
    "--device /dev/fuse",
    "--device /dev/net/tun",
    "--security-opt seccomp=unconfined",
)


def options(without=None):
    granted = " ".join(each for each in PRIVILEGES if each != without)
    return [*granted.split(), "--security-opt=apparmor=unconfined"]


@pytest.mark.tier("ci")
def test_the_image_is_smaller_than_500_mb(image):
    assert int(docker("inspect", "--format={{.Size}}", image).stdout) < 500_000_000


@pytest.mark.parametrize("missing", PRIVILEGES)
def test_a_missing_privilege_is_named(image, name, missing):
    done = docker("run", "--name", name, *options(without=missing), image, "up", "--switch")
    assert done.returncode == 1
    assert [each for each in PRIVILEGES if each in done.stderr] == [missing]
    assert "creating" not in done.stderr


def test_the_manuals_commands_start_a_lab_a_run_and_pytest(user, image, name):
    _, by_hand, programs = typed("docs/lab-runtimes.md", "The image")
    test = blocks("README.md", "Test your own tools on a cluster that breaks")[0]
    (user.folder / "test_readme.py").write_text(test)
    script = "\n".join([*by_hand, *programs])
    output = user.run(script.replace("my-lab", name).replace("pmxcfs-lab:full", image))
    assert "verdict: ok" in output
    assert "1 passed" in output
    assert list(user.folder.glob("build/runs/*/report.html"))
    assert {path.lstat().st_uid for path in user.folder.glob("build/**/*")} == {UID}


def test_a_restarted_container_keeps_its_files_and_names_the_faults_that_it_lacks(image, name):
    def lab(*words):
        docker("exec", name, "lab-ready")
        done = docker("exec", name, "pmxcfs-lab", *words)
        assert done.returncode == 0, done.stderr + docker("logs", name).stderr
        return done.stdout

    docker("run", "-d", "--name", name, *options(), image, "up", "-n", "2", "--qdevice")
    lab("exec", "1", "--", "sh", "-c", "echo kept >/etc/pve/note && sync /etc/pve/note")
    docker("restart", name).check_returncode()
    assert lab("exec", "2", "--", "cat", "/etc/pve/note") == "kept\n"
    reasons = [kind["reason"] or "" for kind in json.loads(lab("faults", "--json"))["kinds"]]
    assert any("only supports light nodes" in reason for reason in reasons)
    assert not any("--image" in reason or "install" in reason for reason in reasons)


def test_the_example_for_testcontainers_passes(image, tmp_path):
    project = shutil.copytree(REPOSITORY / "examples/testcontainers", tmp_path / "project")
    variables = {
        "TESTCONTAINERS_RYUK_DISABLED": "true",
        "PMXCFS_LAB_CONTAINER_IMAGE": image,
        "npm_config_ignore_scripts": "true",
        "npm_config_audit": "false",
    }
    (commands,) = typed("examples/testcontainers/README.md", "Example: Testcontainers for Node")
    done = subprocess.run(
        ["sh", "-ec", "\n".join(commands)],
        cwd=project,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=2 * WITHIN_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "fails if no node has quorum" in done.stdout
