"""Writes a recorded history into a new /etc/pve, and runs the real backup, accident and repair."""

import json
import os
import re
import shlex
import subprocess
import time
from pathlib import Path

from tests.oracle import facts, host, judge, proxmox
from tests.oracle.host import HERE, MOUNT, PERL, PID_FILES, RUN, STORAGES, TASKS

SAVE_AS_PROXMOX = r"""
$0 = shift;
while (my ($action, $path, $text) = splice(@ARGV, 0, 3)) {
    if ($action eq 'remove') { unlink($path) or die "$path: $!"; next }
    if ($action eq 'move') { rename($path, $text) or die "$path: $!"; next }
    open(my $file, '>', "$path.tmp.$$") or die "$path: $!";
    print $file $text;
    close($file) && rename("$path.tmp.$$", $path) or die "$path: $!";
}
stat('.version');
"""
"""Saves files as Proxmox does, under the title of the process that did so in the history."""


def repair(recording, *, has_history, has_proxmox):
    """Repair one recording, and return each command with its output and the resulting tree."""
    accident, steps = recording["accident"], recording["steps"]
    count = recording["backup"]["steps"]
    _provide_programs(has_proxmox)
    for step in steps[:count]:
        _take(step, ago_s=60)
    _provide_volumes(recording, "backup", has_proxmox)
    status, output = host.ctl("backup")
    if status != 0:
        raise RuntimeError(f"the backup has failed: {output}")
    for step in steps[count:]:
        _take(step, ago_s=-1)  # the task log counts in seconds
    if host.read_tree() != facts.tree_after(steps):
        raise RuntimeError("the replay has not produced the recorded tree")
    _provide_volumes(recording, "truth", has_proxmox)
    vms = [_start_idle_vm(vmid) for vmid in recording["running"]]
    if "step" in accident:
        _take(accident["step"], ago_s=-1)
    else:
        host.shell(accident["command"])
    if host.read_tree() != facts.tree_after([*steps, accident]):
        raise RuntimeError("the accident has not done the recorded damage")
    is_undo = has_history and accident["prefers_undo"]
    attempts = [_attempt(recording, accident["undo" if is_undo else "restore"], has_proxmox)]
    result = {"seed": recording["seed"], "has_history": has_history, "attempts": attempts}
    command = next_command(attempts[0]["output"], judge.damaged_names(recording))
    if command and judge.judged(recording, result)["verdict"] == judge.NOT_REPAIRED:
        attempts.append(_attempt(recording, command, has_proxmox))
    for vm in vms:
        vm.kill()
        vm.wait()
    for vmid in recording["running"]:
        (PID_FILES / f"{vmid}.pid").unlink()
    return result


def next_command(output, names):
    """Return the printed command that an operator who misses these names would paste, if any."""
    lines = re.findall(r"(?m)pmxcfs-ctl ((?:restore|undo) (?!--revert).*)$", output)
    commands = [
        shlex.split(line) for line in lines if "--dry-run" not in line and line.count("'") % 2 == 0
    ]
    for verb, *words in commands:
        if any(name in word for name in names for word in words if ".tar" not in word):
            return [verb, "--yes", *words]
    return None


def _attempt(recording, command, has_proxmox):
    status, output = host.ctl(*command)
    complaints = None
    if has_proxmox:
        offline = host.POOLS.read_text()
        host.POOLS.write_text(json.dumps(recording["truth"]["pools"]))
        complaints, _ = proxmox.inspect(recording["nodes"])
        host.POOLS.write_text(offline)
    attempt = {"command": command, "status": status, "output": output}
    return attempt | {"tree": host.read_tree(), "complaints": complaints}


def _take(step, ago_s=0):
    words = []
    for path, text in step["changes"]:
        words += ["remove", path, ""] if text is None else ["save", path, text]
    if " migrate_offline " in step["description"]:
        words = ["move", *(path for path, _ in step["changes"])]
    command = [PERL, "-e", SAVE_AS_PROXMOX, step["program"], *words]
    subprocess.run(command, cwd=MOUNT, start_new_session=True, check=True)
    if step["task"]:
        fields = step["task"].split(":")
        fields[4] = now = f"{int(time.time()) - ago_s:08X}"
        with (TASKS / "index").open("a") as index:
            index.write(f"{':'.join(fields)} {now} OK\n")


def _provide_programs(has_proxmox):
    """Put stand-ins on the PATH. Releases up to 0.8.0 call pvesm."""
    stand_ins = (
        {"perl": "program.pl", "pvesm": "program.pl"} if has_proxmox else {"perl": "recorded.pl"}
    )
    for name, script in stand_ins.items():
        (RUN / "bin" / name).unlink(missing_ok=True)
        (RUN / "bin" / name).symlink_to(HERE / script)


def _provide_volumes(recording, moment, has_proxmox):
    """Give the storages the volumes that they had at the backup, or before the accident."""
    state = recording[moment]
    if not has_proxmox:
        online = {
            place: names
            for place, names in state["volumes"].items()
            if place not in state["offline"]
        }
        answers = {"volumes": online, "rejected": recording["accident"]["rejected"]}
        (RUN / "recorded.json").write_text(json.dumps(answers))
        return
    pools = {
        name: pool | {"is_offline": name in state["offline"]}
        for name, pool in state["pools"].items()
    }
    host.POOLS.write_text(json.dumps(pools))
    host.empty(STORAGES)
    for place in state["volumes"].keys() - pools.keys():
        Path(place).mkdir()
        for name, volume in state["volumes"][place].items():
            _create_file(Path(place, "images"), name, volume["size"])


def _create_file(folder, name, size):
    *base, owner, file = name.split("/")
    path = folder / owner / file
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".raw":
        path.touch()
        os.truncate(path, size)
        return
    linked = (
        ["-u", "-b", "/".join(["..", *base]), "-F", base[-1].rpartition(".")[2]] if base else []
    )
    subprocess.run(
        ["qemu-img", "create", "-q", "-f", "qcow2", *linked, path, str(size)], check=True
    )


def _start_idle_vm(vmid):
    pid_file = PID_FILES / f"{vmid}.pid"
    words = ["/usr/bin/kvm", "-c", f"read line <>{RUN}/idle", "sh", "-id", vmid]
    vm = subprocess.Popen([*words, "-pidfile", pid_file], executable="/bin/sh")
    pid_file.write_text(f"{vm.pid}\n")
    return vm
