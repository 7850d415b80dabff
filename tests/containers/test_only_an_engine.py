"""The manual, typed by an ordinary user whose machine has only an engine, git and make."""

import re

import pytest
import yaml

from tests.containers.users import MachineUser, do_exercises, docker, exists, follow
from tests.support.bare import NESTED
from tests.support.pages import blocks, typed

pytestmark = pytest.mark.needs("root", "fuse")


def follow_readme_and_exercises(user):
    (clone, up, *greeting), (*partition, down) = typed("README.md", "Try it")
    user.run(clone)
    user.folder += "/pmxcfs"
    assert "so the lab runs in the" in user.run(up)
    follow(user, [*greeting, *partition, "./pmxcfs-lab wait"])
    do_exercises(user)
    user.run(down)
    assert user.run("git status --porcelain --ignored") == ""
    user.machine.run("! command -v python3 gcc corosync")


def test_readme_and_exercises_work_with_docker(docker_user, name):
    follow_readme_and_exercises(docker_user)
    assert not exists(name)


def test_a_container_with_old_code_and_a_provider_without_its_programs_are_named(docker_user):
    docker_user.run("git clone -q URL pmxcfs")
    docker_user.folder += "/pmxcfs"
    assert "old code" not in docker_user.run("make lab-up NODES=1")
    assert "old code" in docker_user.run("echo >>pmxcfs/daemon/main.py; make lab-up NODES=1")
    assert "sudo apt-get install" in docker_user.attempt("make lab-up PROVIDER=docker")[1]


def test_readme_and_exercises_work_with_podman(boot, image):
    machine = boot()
    packages = "podman crun uidmap slirp4netns fuse-overlayfs dbus-user-session"
    machine.run(f"apt-get update && apt-get install --no-install-recommends {packages}")
    machine.path("/etc/containers/containers.conf").write_text(NESTED)
    docker("save", "-o", machine.path("/srv/image.tar"), image).check_returncode()
    machine.run("chmod 644 /srv/image.tar && loginctl enable-linger user")
    machine.until("systemctl is-active user@1000")
    variables = f"PMXCFS_LAB_CONTAINER_IMAGE={image}"
    user = MachineUser(
        machine, f"XDG_RUNTIME_DIR=/run/user/1000 STORAGE_DRIVER=overlay {variables}"
    )
    user.run("podman load -q -i /srv/image.tar")
    follow_readme_and_exercises(user)
    assert user.run("podman ps -aq 2>/dev/null") == ""

    machine.run("podman load -q -i /srv/image.tar")
    for privileged in ("", "1"):
        settings = f"{variables} PMXCFS_LAB_CONTAINER=yes PMXCFS_LAB_PRIVILEGED={privileged}"
        machine.run(f"{settings} ./pmxcfs-lab with -n 1 pmxcfs-lab exec 1 -- mountpoint /etc/pve")


def test_make_test_runs_the_working_tree_in_a_container(docker_user):
    docker_user.run("git clone -q URL pmxcfs")
    docker_user.folder += "/pmxcfs"
    docker_user.run("echo 'def test_planted(): assert False' >tests/unit/test_planted.py")
    status, output = docker_user.attempt(
        """make test ARGS='-k "test_planted.py or test_appends_are_visible"'"""
    )
    assert "You are not root, so the tests run in a docker container." in output
    assert status != 0
    assert re.search(r"\b1 failed, \d+ passed", output)


def test_the_jobs_for_github_and_gitlab_pass_and_keep_the_evidence_of_a_failure(docker_user, name):
    github = yaml.safe_load(blocks("docs/lab-tests.md", "GitHub Actions")[0])["jobs"]["cluster"]
    gitlab = yaml.safe_load(blocks("docs/lab-tests.md", "GitLab CI")[0])["cluster"]
    assert [step["run"] for step in github["steps"] if "run" in step] == gitlab["script"]
    docker_user.run("cp -r /srv/origin/examples/shell project")
    docker_user.folder += "/project"
    assert "All tests have passed." in docker_user.run("\n".join(gitlab["script"]))

    docker_user.run("sed -i 's/exit 3/exit 0/' set-option.sh")
    status, output = docker_user.attempt(gitlab["script"][-1])
    assert (status, "FAILED: status 0 on pve3" in output) == (1, True)
    for folder in (*gitlab["artifacts"]["paths"], github["steps"][-1]["with"]["path"]):
        docker_user.run(f"grep -rq 'lost quorum' {folder}")
    assert not exists(name)
