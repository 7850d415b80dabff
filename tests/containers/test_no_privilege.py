"""The manual, typed in a container with the engine's defaults: no privilege, device or engine."""

import json
import re
import shlex
import shutil
import socket
from pathlib import Path

import pytest
import yaml
from pmxcfs_lab.eventually import wait_until

from tests.containers.users import (
    WITHIN_S,
    ContainerUser,
    do_exercises,
    docker,
    follow,
    in_clone,
    plain_container,
    processes,
)
from tests.support.own_services import WEB, fetch
from tests.support.pages import blocks, typed

pytestmark = pytest.mark.needs("root")

(CLONE, UP, *GREETING), (*PARTITION, DOWN) = typed("README.md", "Try it")
IN_NESTED_KERNEL = "so the lab runs in a nested kernel."

OTHER_PYTHON = """
cd /tmp && apt-get download python3.11-minimal libpython3.11-minimal libpython3.11-stdlib
for package in *.deb; do dpkg-deb -x $package python; done
cp -r python/usr/* /usr/local && ln -s python3.11 /usr/local/bin/python3
python3 -c 'import os; assert os.__file__.startswith("/usr/local")'
"""
"""As in the `python` images, it is first in the path, and dpkg knows no Python."""

CTRL_C = """
mkfifo /tmp/said
setsid env --default-signal ./pmxcfs-lab exec 1 -- \
    sh -c 'trap "touch /tmp/interrupted" INT; echo; sleep 6000' >/tmp/said &
exec </tmp/said; read line; kill -INT -$!; wait $!
"""


@pytest.fixture(scope="module")
def container(request):
    with plain_container(request.param) as root:
        yield in_clone(root)


@pytest.fixture
def root(container):
    yield container
    container.run(DOWN)
    assert processes(container) == []


def on(*releases):
    return pytest.mark.parametrize("container", releases, indirect=True)


@on("trixie", "bookworm")
def test_the_readmes_demo_works(root):
    assert IN_NESTED_KERNEL in root.run(UP)
    follow(root, [*GREETING, *PARTITION])


@on("trixie", "bookworm")
def test_the_exercises_work(root):
    root.run(UP)
    do_exercises(root)
    assert root.run("git status --porcelain") == ""


@on("trixie")
def test_files_streams_statuses_signals_and_ports_pass_through(root):
    def up(port):
        root.run(f"mkdir -p /srv/web; echo {shlex.quote(WEB.format(port=port))} >/srv/web/lab.yml")
        return root.attempt("cd /srv/web; $OLDPWD/pmxcfs-lab up -f lab.yml")[1]

    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "Address already in use" in up(taken.getsockname()[1])
    port = int(re.search(r"8080 at 127.0.0.1:(\d+)", up(0))[1])
    assert root.run(f"ss -Hltn sport {port}").split()[3::5] == [f"127.0.0.1:{port}"]
    for text in ("hello", "changed on the host"):
        root.run(f"printf '{text}' >/srv/web/note")
        assert fetch(port, "note").decode() == text
    root.run("./pmxcfs-lab fault port_refused node=1")
    with pytest.raises(ConnectionRefusedError):
        fetch(port, "note")

    script = """sh -c 'cat >/srv/web/new; printf "<%s>" "$1" "$WORD"; exit 7' sh 'a  *'"""
    assert root.attempt(f"echo in | WORD=b ./pmxcfs-lab exec 1 -- {script}") == (7, "<a  *><b>")
    assert root.run("cat /srv/web/new") == "in"
    assert root.run("seq 2 | while read n; do ./pmxcfs-lab exec 1 -- echo $n; done") == "1\n2"
    assert "does not see" in root.attempt("./pmxcfs-lab snapshot 1 /dev/shm/lost.db")[1]
    assert "does not see" in root.attempt("bash -c './pmxcfs-lab check <(echo nodes: 1)'")[1]
    assert (
        root.run("umask 077; ./pmxcfs-lab save /tmp/own.yml >/dev/null; stat -c %a /tmp/own.yml")
        == "600"
    )
    assert root.attempt(CTRL_C)[0] == 130
    root.run("script -qec './pmxcfs-lab exec 1 -- test -t 0 -a -e /tmp/interrupted' /dev/null")
    kinds = json.loads(root.run("./pmxcfs-lab faults --json"))["kinds"]
    assert any("runs in a nested kernel" in (kind["reason"] or "") for kind in kinds)


@on("trixie")
@pytest.mark.parametrize("victim", ["$keeper", "$(pgrep -P $keeper)"], ids=["keeper", "kernel"])
def test_a_nested_kernel_that_has_died_leaves_no_process_and_no_lab(root, victim):
    root.run("./pmxcfs-lab up --local -n 1")
    root.run(f"keeper=$(cat /tmp/pmxcfs-lab-guest.*/pid); kill -9 {victim}")
    wait_until(lambda: not processes(root), within_s=WITHIN_S)
    status, output = root.attempt("./pmxcfs-lab exec 1 -- true")
    assert (status, 'There is no lab "lab"' in output) == (125, True)


@on("trixie")
def test_a_run_writes_its_report_and_finds_a_planted_bug(root):
    assert "verdict: ok" in root.run("./pmxcfs-lab run --scenario calm --minutes 0.2")
    root.run("test -s build/runs/*/report.html")
    root.run("./pmxcfs-lab run --seed 1 --plant survival")


@on("trixie")
def test_qemu_takes_over_if_user_mode_linux_does_not_boot(root):
    root.run("./pmxcfs-lab with -n 1 -- true; ci/kernels.sh uml-6.12 --prepare || true")
    output = root.run(
        "set -- build/kernels/uml-*/vmlinuz; trap 'chmod -f +x $*' EXIT; chmod -f -x $* || true\n"
        "./pmxcfs-lab up -n 1"
    )
    assert "booting Linux in qemu" in output
    root.run("./pmxcfs-lab snapshot 1 /tmp/copy.db && test -s /tmp/copy.db")


@on("trixie", "bookworm")
def test_make_test_passes_and_names_the_command_that_runs_the_others(root):
    last_line = root.run("make test").splitlines()[-1]
    command, count = re.search(r"left out .*: `(.*)` runs (\d+) of them", last_line).groups()
    assert f" {count} passed" in root.run(command)


@on("trixie")
def test_help_checks_and_simulations_need_no_nested_kernel(root):
    commands = "./pmxcfs-lab --help; ./pmxcfs-lab up --help; make check; make sim STEPS=100"
    assert IN_NESTED_KERNEL not in root.run(commands)


def test_the_job_for_ci_passes_beside_a_dead_engine_and_another_python():
    job = yaml.safe_load(blocks("docs/lab-tests.md", "An unprivileged runner")[0])["cluster"]
    with plain_container("bookworm") as root:
        client = Path(shutil.which("docker")).resolve()
        docker("cp", client, f"{root.container}:/usr/bin/docker").check_returncode()
        root.run(OTHER_PYTHON)
        root.folder = "/srv/origin/examples/shell"
        assert "All tests have passed." in root.run("\n".join(job["script"]))
        assert root.run("/tmp/pmxcfs/dependencies/setup.sh lab") == ""

        root.run("sed -i 's/exit 3/exit 0/' set-option.sh")
        status, output = root.attempt(job["script"][-1])
        assert (status, "FAILED: status 0 on pve3" in output) == (1, True)
        root.run(f"grep -rq 'lost quorum' {job['artifacts']['paths'][0]}")
        assert processes(root) == []


def test_a_user_without_any_place_gets_one_command_that_is_enough():
    with plain_container("trixie") as root:
        root.run("useradd --create-home user && chown -R user: /srv/origin")
        user = in_clone(ContainerUser(root.container, "/home/user", "user"))
        status, output = user.attempt(UP)
        assert status != 0
        (advice,) = re.findall("sudo .*", output)
        root.run(advice.replace("sudo ", ""))
        assert IN_NESTED_KERNEL in user.run(UP)
        follow(user, [*GREETING, "./pmxcfs-lab snapshot 1 copy.db && test -O copy.db", DOWN])
        assert processes(root) == []


def test_a_container_with_only_some_privileges_gets_a_nested_kernel_or_the_missing_option():
    with plain_container("bookworm", "--cap-add=SYS_ADMIN", "--device=/dev/fuse") as root:
        assert IN_NESTED_KERNEL in in_clone(root).run("make lab-up NODES=1")
        assert "--cap-add NET_ADMIN" in root.attempt("PMXCFS_LAB_PLACE=host make lab-up")[1]
