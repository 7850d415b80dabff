"""How the provider `vagrant` handles subnets, and the answers and failures of vagrant and ssh.

Both programs are mocks here, and ssh runs its command on this machine. tests/vagrant has real ones.
"""

import json
import os
import sys

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host.record import LabRecord, Layout
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.plan import Options, make_plan
from pmxcfs_lab.provider import Service
from pmxcfs_lab.providers import vagrant
from pmxcfs_lab.providers.vagrant import SSH_FAILED, Vagrant

STATES = {service: {"pid": None, "exit_status": 0} for service in Service}

PROGRAM = """\
#!/usr/bin/env -S "{python}"
import json, os, subprocess, sys
here, name = {here!r}, os.path.basename(sys.argv[0])
with open(f"{{here}}/asked", "a") as asked:
    print(json.dumps([name, *sys.argv[1:]]), file=asked)
answers = json.load(open(f"{{here}}/answers"))
said = answers.get(sys.argv[1] if name == "vagrant" else name)
if said is not None:
    status, out, err = said
    sys.stdout.write(out)
    sys.stderr.write(err)
    raise SystemExit(status)
if name == "ssh":
    raise SystemExit(subprocess.call(["sh", "-c", sys.argv[-1]]) % 256)
if name == "sudo":
    os.execvp(sys.argv[2], sys.argv[2:])
"""


class Host:
    """A host with fake vagrant, ssh and sudo commands."""

    def __init__(self, folder):
        self._folder = folder
        self.answers = {}
        self.set()
        (folder / "bin").mkdir()
        for name in ("vagrant", "ssh", "sudo"):
            program = folder / "bin" / name
            program.write_text(PROGRAM.format(python=sys.executable, here=str(folder)))
            program.chmod(0o755)

    def set(self, **answers):
        """Set the (status, stdout, stderr) of programs and of vagrant's subcommands."""
        self.answers |= answers
        (self._folder / "answers").write_text(json.dumps(self.answers))

    def asked(self, program):
        """Return the arguments of all calls of a program."""
        calls = map(json.loads, (self._folder / "asked").read_text().splitlines())
        return [arguments for name, *arguments in calls if name == program]


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    monkeypatch.setattr(Vagrant, "path", os.environ["PATH"])
    return host


@pytest.fixture
def layout(tmp_path):
    return Layout("lab", tmp_path / "run", tmp_path / "state")


@pytest.fixture
def provider(layout):
    provider = Vagrant(layout)
    LabRecord(placed(), "vagrant", is_complete=True).write(layout.record)
    layout.run.mkdir(parents=True)
    (layout.state / "vagrant").mkdir(parents=True)
    return provider


@pytest.fixture
def reached(provider, layout):
    """Return the provider of a lab that was brought up."""
    (layout.state / "vagrant" / "ssh-config").write_text("Host node1\n")
    return provider


def placed(nodes=2, **binaries):
    return make_plan("lab", nodes, binaries, network=vagrant.NETWORKS[0], offset=vagrant.OFFSET)


def test_node_with_another_binary_gets_it_before_its_agent_starts(host, provider, tmp_path):
    other = tmp_path / "other"
    other.write_text("#!/bin/sh\n")
    host.set(**{"ssh-config": (0, "Host node2\n", "")}, up=(0, "", ""))
    host.set(ssh=(0, json.dumps({"value": STATES}) + "\n", ""))
    provider.make_nodes(placed(node2=str(other)), guard_fd=0)
    told = [argv[-1] for argv in host.asked("ssh") if argv[-2] == "node2"]
    for words, line in zip([str(other), "systemd-run", "agent.sock"], told, strict=True):
        assert words in line


@pytest.fixture
def subnet_of(host, tmp_path, monkeypatch):
    """Return a function that begins `up` of a lab, and returns the subnet that it has recorded."""
    host.set(up=(1, "", ""))
    monkeypatch.setattr(Vagrant, "missing", lambda *_: ())
    monkeypatch.setattr(vagrant, "ROUTES", tmp_path / "routes")
    vagrant.ROUTES.write_text("Iface Destination Gateway Flags RefCnt Use Metric Mask\n")

    def begin(name):
        layout = Layout(name, tmp_path / "run", tmp_path / "state")
        lab = Lab(layout, [Vagrant(layout)])
        with pytest.raises(LabError, match="vagrant up failed"):
            lab.up(make_plan(name, 1))
        return lab.plan.network

    return begin


def test_labs_never_share_a_subnet_and_keep_their_own(subnet_of):
    subnets = {name: subnet_of(name) for name in ("lab", "test", *"abcdefg")}
    assert len({*subnets.values(), "192.168.56"}) == len(subnets) + 1  # 56: plain `vagrant up`
    assert subnet_of("test") == subnets["test"]


def test_lab_avoids_the_subnets_of_the_host(subnet_of):
    with vagrant.ROUTES.open("a") as routes:
        routes.write("eth0 00000000 0139A8C0 0003 0 0 0 00000000\n")
        routes.write("eth0 0039A8C0 00000000 0001 0 0 0 00FFFFFF\n")  # 192.168.57.0/24
        routes.write("vboxnet1 003AA8C0 00000000 0001 0 0 0 00FFFFFF\n")
    assert subnet_of("lab") == "192.168.58"


def test_output_of_a_failed_vagrant_command_is_shown(host, provider, capfd):
    host.set(up=(1, "==> node1: Booting VM...\nno such box\n", ""))
    with pytest.raises(LabError, match="vagrant up failed"):
        provider.make_nodes(placed(), guard_fd=0)
    assert "no such box" in capfd.readouterr().err


def test_running_nodes_are_parsed_from_vagrant_status(host, provider):
    lines = (
        "1796095543,node2,metadata,provider,libvirt",
        "1796095543,node2,state,running",
        "1796095543,node1,state,shutoff",
        "1796095543,node1,state-human-short,shutoff",
        "1796095543,node3,state,running",
        "",
    )
    host.set(status=(0, "\n".join(lines), ""))
    assert provider.running() == ("node2", "node3")
    assert host.asked("vagrant") == [["status", "--machine-readable"]]


def test_command_arguments_are_passed_unchanged(host, reached):
    words = ["a b", "'c'", '"$HOME"', "", "*", "d\ne"]
    done = reached.exec("node1", "printf", "<%s>", *words)
    assert done.stdout.decode() == "".join(f"<{word}>" for word in words)
    assert host.asked("ssh")[0][-2] == "node1"
    assert [argv[0] for argv in host.asked("sudo")] == ["--"]


def test_exit_status_of_a_command_is_returned(host, reached):
    for command, status in (("exit 7", 7), ("kill -9 $$", 137), ("exit 255", SSH_FAILED)):
        assert reached.exec("node1", "sh", "-c", command).exit_status == status


def test_unreachable_machine_raises_an_error(host, reached):
    host.set(ssh=(255, "", "ssh: connect to host 127.0.0.1 port 2222: Connection refused\n"))
    with pytest.raises(LabError, match=r"node1 cannot be reached: .*refused"):
        reached.exec("node1", "true")


def test_slow_command_times_out(host, reached):
    with pytest.raises(LabError, match="did not finish within"):
        reached.exec("node1", "sleep", "30", timeout_s=0.5)


def test_exec_before_up_fails(provider):
    with pytest.raises(LabError, match="node1 is not running"):
        provider.exec("node1", "true")


def test_error_of_the_agent_is_reported(host, reached):
    host.set(ssh=(0, '{"error": "FileNotFoundError: no such program"}\n', ""))
    with pytest.raises(LabError, match="no such program"):
        reached.ask("node1", "start", service="pmxcfs")


def test_agent_that_does_not_run_is_reported(host, reached, tmp_path):
    reached.python = sys.executable
    with pytest.raises(
        LabError, match=r"node1 did not answer the request 'states': .*No such file"
    ):
        reached.ask("node1", "states", socket=str(tmp_path / "absent"))


def test_machines_that_cannot_be_removed_stay_known(host, reached, layout):
    known = layout.state / "vagrant" / "machines" / "node1" / "libvirt" / "id"
    known.parent.mkdir(parents=True)
    known.write_text("5f0c")
    host.set(destroy=(1, "", "libvirt does not answer\n"))
    with pytest.raises(LabError, match="destroy --force") as caught:
        reached.remove_nodes()
    assert "libvirt does not answer" in caught.value.hint
    assert known.exists()


def test_logs_are_copied_and_kept_if_the_machine_is_unreachable(host, reached):
    host.set(ssh=(0, "it is up\n", ""))
    assert {path.read_text() for path in reached.logs("node1").values()} == {"it is up\n"}
    host.set(ssh=(255, "", "ssh: no route to host\n"))
    assert {"corosync", "pmxcfs"} <= reached.logs("node1").keys()


def test_all_missing_prerequisites_are_reported_together(host, provider, tmp_path, monkeypatch):
    del host
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("BOX", "mine")  # arm64 has no default
    monkeypatch.setenv("PATH", "/nonexistent")
    named = [what for what, _ in provider.missing(Options())]
    assert named == ["vagrant", "ssh", "rsync", "libvirt or VirtualBox"]
    for name in ("rsync", "libvirtd"):
        (tmp_path / "bin" / name).write_text("#!/bin/sh\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    assert list(provider.missing(Options())) == []
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert [what for what, _ in provider.missing(Options())] == ["root"]


def test_on_arm64_only_a_named_box_is_tried(layout, monkeypatch):
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    monkeypatch.setenv("BOX_URL", "")
    monkeypatch.setenv("BOX", "")
    assert list(dict(Vagrant(layout).missing(Options()))) == ["a box for arm64"]
    monkeypatch.setenv("BOX", "mine")
    assert "a box for arm64" not in dict(Vagrant(layout).missing(Options()))
