"""Writes a recorded history into a new /etc/pve, and runs the real backup, accident and repair."""

import os
import re
import shutil
import subprocess
import time

from tests.oracle import facts, host, judge, proxmox
from tests.oracle.host import HERE, MOUNT, PID_FILES, RUN, STORAGES, TASKS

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
    """Return the verdict on the repair of one recording, with all that explains it."""
    accident, steps = recording["accident"], recording["steps"]
    count = recording["backup"]["steps"]
    for step in steps[:count]:
        _take(step, ago_s=60)
    status, output = host.ctl("backup")
    if status != 0:
        raise RuntimeError(f"the backup has failed: {output}")
    backup_s = int(time.time())
    _provide_storages(recording, has_proxmox)
    if any(step["task"] for step in steps[count:]):  # the task log counts in seconds
        time.sleep(max(0, backup_s + 1 - time.time()))
    for step in steps[count:]:
        _take(step)
    if host.read_tree() != facts.tree_after(steps):
        raise RuntimeError("the replay has not produced the recorded tree")
    vms = [_start_idle_vm(vmid) for vmid in recording["running"]]
    if "step" in accident:
        _take(accident["step"])
    else:
        host.shell(accident["command"])
    if host.read_tree() != facts.tree_after([*steps, accident]):
        raise RuntimeError("the accident has not done the recorded damage")
    is_undo = has_history and accident["prefers_undo"]
    command = accident["undo" if is_undo else "restore"]
    status, output = host.ctl(*command)
    if (RUN / "not-recorded").exists():
        raise RuntimeError((RUN / "not-recorded").read_text())
    repaired = host.read_tree()
    complaints = proxmox.complaints() if has_proxmox else None
    for vm in vms:
        vm.kill()
        vm.wait()
    for vmid in recording["running"]:
        (PID_FILES / f"{vmid}.pid").unlink()
    result = {"seed": recording["seed"], "command": command, "status": status, "output": output}
    result |= {"repaired": repaired, "complaints": complaints}
    return judged(recording, result | {"has_history": has_history})


def judged(recording, result):
    """Return the result of a repair with its findings and its verdict."""
    case = judge.Case(
        recording,
        result["repaired"],
        result["complaints"],
        has_history=result["has_history"],
        is_undo=result["command"][0] == "undo",
    )
    findings = case.findings()
    has_crashed = "Traceback (most recent call last)" in result["output"]
    return result | {
        "verdict": judge.CRASH if has_crashed else judge.verdict(findings, result["status"]),
        "is_repairable": case.is_repairable(),
        "findings": [[finding.kind, finding.subject, finding.text] for finding in findings],
    }


def _take(step, ago_s=0):
    words = []
    for path, text in step["changes"]:
        words += ["remove", path, ""] if text is None else ["save", path, text]
    if " migrate_offline " in step["description"]:
        words = ["move", *(path for path, _ in step["changes"])]
    command = ["perl", "-e", SAVE_AS_PROXMOX, step["program"], *words]
    subprocess.run(command, cwd=MOUNT, start_new_session=True, check=True)
    if step["task"]:
        fields = step["task"].split(":")
        fields[4] = now = f"{int(time.time()) - ago_s:08X}"
        with (TASKS / "index").open("a") as index:
            index.write(f"{':'.join(fields)} {now} OK\n")


def _provide_storages(recording, has_proxmox):
    """Put a pvesm on the PATH: Proxmox's, with the recorded volumes, or its recorded answers."""
    (RUN / "bin/pvesm").unlink(missing_ok=True)
    if has_proxmox:
        (RUN / "bin/pvesm").symlink_to(HERE / "pvesm.pl")
        _create_volumes(recording)
        return
    (RUN / "bin/pvesm").symlink_to(HERE / "recorded-pvesm.sh")
    shutil.rmtree(RUN / "recorded", ignore_errors=True)
    (RUN / "recorded").mkdir()
    for name, text in recording["pvesm"].items():
        (RUN / "recorded" / name).write_text(text)


def _create_volumes(recording):
    tree = facts.tree_after(recording["steps"])
    listing = "".join(recording["pvesm"].values())
    for volume, kind, size in re.findall(r"^(\S+:\S+) +(raw|qcow2) +\w+ +(\d+)", listing, re.M):
        path = STORAGES / facts.file_of(volume, tree)
        path.parent.mkdir(parents=True, exist_ok=True)
        if kind == "raw":
            path.touch()
            os.truncate(path, int(size))
            continue
        base = "/".join(volume.partition(":")[2].split("/")[:-2])
        linked = ["-u", "-b", f"../{base}", "-F", base.rpartition(".")[2]] if base else []
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", *linked, path, size], check=True)


def _start_idle_vm(vmid):
    pid_file = PID_FILES / f"{vmid}.pid"
    words = ["/usr/bin/kvm", "-c", f"read line <>{RUN}/idle", "sh", "-id", vmid]
    vm = subprocess.Popen([*words, "-pidfile", pid_file], executable="/bin/sh")
    pid_file.write_text(f"{vm.pid}\n")
    return vm
