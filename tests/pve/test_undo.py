"""Undo restores the state before Proxmox's own commands, and Proxmox accepts the result.

With RECORD_UNDO=1 the calls of each command are written to the file that
tests/golden/test_undo_replay.py replays without Proxmox. That needs strace.
"""

import json
import os
import re
import time
from contextlib import closing
from pathlib import Path

import pytest
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import make_plan

from tests.support.login_shell import CTL, Shell
from tests.support.scenes.history import printed_commands

pytestmark = pytest.mark.needs("root", "fuse", "corosync", "perl")

RECORDING = Path(__file__).parents[1] / "golden/vectors/proxmox-commands.json"
VM, CT = "nodes/node1/qemu-server/100.conf", "nodes/node1/lxc/101.conf"

SET_UP = f"""
mkdir -p /run/lock/pve-manager /run/lock/qemu-server /run/lock/lxc /var/log/pve/tasks /run/a /run/b
mkdir -p priv/lock ha firewall nodes/node1/qemu-server nodes/node1/lxc nodes/node1/priv
qm create 100 --memory 64 --name web
printf 'arch: amd64\\nhostname: db\\nmemory: 64\\nostype: debian\\nrootfs: /run/b\\n' >{CT}
# The first write gives it a uid, which no undo removes. `pct set` would need LXC.
perl -MPVE::CLI::pct -e 'PVE::Cluster::cfs_update(); PVE::LXC::Config->set_lock(101, "backup")'
pct unlock 101
pveum user add ann@pve --password 'a long secret'
pveum acl modify /vms/100 --users ann@pve --roles PVEVMUser
pvesm add dir backups --path /run/a --content backup
ha-manager add vm:100 --state ignored; ha-manager remove vm:100; ha-manager add ct:101
"""
COMMANDS = {
    # The command, the paths to undo, and a command that reads them.
    "qm set 100 --memory 128 --cores 2": ([VM], "qm config 100"),
    "qm snapshot 100 before": ([VM], "qm listsnapshot 100"),
    "qm destroy 100": ([VM, "user.cfg"], "qm config 100"),
    "pveum user delete ann@pve": (["user.cfg", "priv/shadow.cfg"], "pveum user list"),
    "pvesm remove backups": (["storage.cfg"], "pvesm list backups"),
    "ha-manager remove ct:101": (["ha/resources.cfg"], "ha-manager config"),
    "pct destroy 101 --purge": ([CT, "ha/resources.cfg"], "pct config 101"),
}
MOVE_DISK = """\
cp /usr/bin/qemu-img /run/qemu-img
printf '#!/bin/bash\\nexec /run/qemu-img "${@#zeroinit:}"\\n' >/run/wrapper; chmod +x /run/wrapper
unshare -m sh -c 'mount --bind /run/wrapper /usr/bin/qemu-img; qm disk move 200 scsi0 two'"""
"""Only Proxmox's build of qemu-img knows the prefix ``zeroinit:``, which merely saves writes."""

_CALL = re.compile(r"^(\d+) +(\w+)\((.*)\) += \d", re.MULTILINE)


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    programs = tmp_path_factory.mktemp("programs")
    for name in ("qm", "pct", "pveum", "pvesm", "ha-manager"):
        module = f"PVE::CLI::{name.replace('-', '_')}"
        text = f"#!/usr/bin/perl\nuse lib '{os.environ['PVE_PERL_LIB']}';\nuse {module};\n"
        programs.joinpath(name).write_text(f"{text}{module}->run_cli_handler();\n")
        programs.joinpath(name).chmod(0o755)
    perl = f'#!/bin/sh\nPERL5LIB={os.environ["PVE_PERL_LIB"]} exec /usr/bin/perl "$@"\n'
    programs.joinpath("perl").write_text(perl)
    programs.joinpath("perl").chmod(0o755)
    lab = open_lab(f"pve-undo-{os.getpid()}", print)
    try:
        lab.up(make_plan(lab.name, 2, None), is_owned=True)
        with closing(Shell(lab, "node1", "bin", path=programs)) as made:
            status, said = made.run(f"set -e; {SET_UP}")
            assert status == 0, said
            yield made
    finally:
        lab.down()


def files_of(shell):
    """Return the files, except for HA's commands and the used VMIDs, which never go back."""
    others = "! -name '.*' ! -name crm_commands ! -name used-guest-ids"
    names = shell.run(f"find . -type f {others} -printf '%P\\n'")[1]
    return {name: shell.run(f"cat {name}")[1] for name in sorted(names.split())}


def printed(shell, command):
    status, said = shell.run(f"{command} 2>/dev/null")
    assert status == 0, said
    return said


@pytest.mark.parametrize("command", COMMANDS)
def test_undo_restores_the_state_before_a_command(shell, command):
    paths, reader = COMMANDS[command]
    before, read_before = files_of(shell), printed(shell, reader)
    time.sleep(2.1)  # without this pause, a session's commands form one action
    tracer = "strace -f -qq -y -xx -s 65536 -o /run/calls -e status=successful "
    is_recording = os.environ.get("RECORD_UNDO") == "1"
    status, said = shell.run(tracer * is_recording + command)
    assert status == 0, said
    assert files_of(shell) != before
    if is_recording:
        record(command, paths, before, shell.run("grep -E 'x70.x76.x65|prctl' /run/calls")[1])

    plan = shell.run(f"{CTL} undo {paths[0]}")[1]
    assert all(other in plan for other in paths[1:]), plan
    loses_snapshot = command.startswith("qm snapshot")
    assert ("name them: guest 100 (snapshot before)" in plan) == loses_snapshot, plan
    assert "--to" not in plan or "destroy" not in command, "that revision is a lock"
    assert re.search(r"by node1 bin (as root@pam )?\(", plan), plan
    is_first = "to undo the whole action" in plan or loses_snapshot or "destroy" in command
    whole = printed_commands(plan)[0 if is_first else -1]
    status, said = shell.run_printed(f"{whole} --yes --exact" + " --force" * ("destroy" in command))
    assert status == 0, said
    assert files_of(shell) == before
    assert printed(shell, reader) == read_before


def test_undo_lists_guest_volumes_and_needs_force_after_a_disk_move(shell):
    path = "nodes/node1/qemu-server/200.conf"

    def undo_after(command):
        before = printed(shell, f"cat {path}")
        time.sleep(2.1)
        printed(shell, command)
        return before, *shell.run(f"{CTL} undo --yes {path}")

    for name in ("one", "two"):
        printed(
            shell, f"mkdir /run/{name}; pvesm add dir {name} --path /run/{name} --content images"
        )
    printed(shell, "qm create 200 --memory 64 --scsi0 one:0.001,format=qcow2")
    volume = "scsi0=one:200/vm-200-disk-0.qcow2"

    printed(shell, "qm snapshot 200 monday; qm set 200 --memory 128")
    before, status, said = undo_after("qm rollback 200 monday")
    assert (status, printed(shell, f"cat {path}")) == (0, before), said
    assert re.search(f"stay rolled back.*{volume}", said)

    printed(shell, "qm delsnapshot 200 monday")
    before, status, said = undo_after(MOVE_DISK)
    assert (status, "scsi0: two:" in printed(shell, "qm config 200")) == (1, True), said
    assert "no configuration would name them: guest 200 (two:200/" in said
    assert shell.run_printed(printed_commands(said)[0])[0] == 0
    assert printed(shell, f"cat {path}") == before

    before, status, said = undo_after("qm destroy 200")
    assert status == 1, said
    assert "were deleted: guest 200 (one:200/vm-200-disk-0.qcow2)" in said
    assert shell.run_printed(printed_commands(said)[0])[0] == 0
    assert printed(shell, f"cat {path}") == before


def record(command, paths, before, trace):
    """Record the calls that change /etc/pve, and whether a task made them."""
    calls, tasks = [], set()
    for process, name, arguments in _CALL.findall(trace):
        texts = re.findall(r'["<]((?:\\x..)+)', arguments.replace("AT_FDCWD<", "", 2))
        first, *rest = [
            bytes.fromhex(text.replace("\\x", "")).decode("latin1") for text in texts
        ] or [""]
        if name == "prctl" and first.startswith("task UPID"):
            tasks.add(process)
        name = "create" if name == "openat" and "O_CREAT" in arguments else name
        if first.startswith("/etc/pve/") and name in ("create", "write", "rename", "unlink"):
            words = [text.removeprefix("/etc/pve/") for text in (first, *rest)]
            calls.append(["task" if process in tasks else "command", name, *words])
    known = json.loads(RECORDING.read_text()) if RECORDING.exists() else {}
    known[command] = {"paths": paths, "before": before, "calls": calls}
    RECORDING.write_text(json.dumps(known, indent=1) + "\n")
