"""Writes a recorded history into a new /etc/pve, and runs the real backup, accident and repair."""

import json
import os
import re
import shlex
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from tests.oracle import accidents, facts, host, judge, proxmox
from tests.oracle.host import HERE, MOUNT, PERL, PID_FILES, RUN, STORAGES, TASKS

SAVE_AS_PROXMOX = r"""
$0 = shift;
while (my ($action, $path, $text) = splice(@ARGV, 0, 3)) {
    if ($action eq 'remove') { unlink($path) or die "$path: $!"; next }
    if ($action eq 'move') { rename($path, $text) or die "$path: $!"; next }
    while ($path =~ m{/}g) { mkdir($`) if !-d $` }
    open(my $file, '>', "$path.tmp.$$") or die "$path: $!";
    print $file $text;
    close($file) && rename("$path.tmp.$$", $path) or die "$path: $!";
}
stat('.version');
"""
"""Saves files as Proxmox does, under the title of the process that did so in the history."""

WAIT = "Run the command again once it answers"


@dataclass
class Replay:
    """One recording on one kind of host. `install` runs a new daemon with an empty tree."""

    recording: dict
    install: Callable
    has_history: bool
    has_proxmox: bool

    @property
    def verbs(self):
        """The commands that could repair the accident, beginning with the operator's choice."""
        accident = self.recording["accident"]
        if not (self.has_history and accident.get("undo")):
            return ["restore"]
        return ["undo", "restore"] if accident["prefers_undo"] else ["restore", "undo"]

    def repair(self, verb, explains=False):
        """Return each command with its output and the resulting tree."""
        recording, accident = self.recording, self.recording["accident"]
        result = {"seed": recording["seed"], "has_history": self.has_history}
        with self.install() as daemon, ExitStack() as cleanup:
            _provide_programs(self.has_proxmox)
            # The undo that only serves as a comparison needs no backup, which is slow.
            words = self._live_through_history(has_backup=verb in ("restore", self.verbs[0]))
            for vmid in recording["running"]:
                cleanup.enter_context(_idle_vm(vmid))
            if explains:
                result["explain_before"] = _explain()
            words[accidents.ACCIDENT_TIME] = _moment()
            self._cause_accident()
            if accident.get("is_whole_host"):
                cleanup.callback(host.take_back)
                host.hand_over(daemon, accident.get("damages_database"))
            if explains:
                with _real_perl() if self._lacks_folders() else nullcontext():
                    result["explain_after"] = _explain()
            result["attempts"] = [self._attempt([words.get(word, word) for word in accident[verb]])]
            if command := self._next_command(result):
                result["attempts"].append(self._attempt(command))
            elif self._is_told_to_wait(result):
                _provide_volumes(recording, "truth", self.has_proxmox, is_all_online=True)
                again = self._attempt(result["attempts"][0]["command"])
                result["attempts"].append(again | {"has_waited": True})
            if result["attempts"][1:] and not result["attempts"][1].get("has_waited"):
                result["in_the_end"] = self._follow_other_advice(result)
        return result

    def _follow_other_advice(self, result):
        """Two accidents may need two next commands. Return the tree after all of them."""
        first, second = result["attempts"]
        if judge.judged(self.recording, result)["verdict"] == judge.NOT_REPAIRED:
            names = judge.damaged_names(self.recording)
            for command in next_commands(first["output"], names):
                if command != second["command"]:
                    host.ctl(*command)
            if WAIT in first["output"]:
                _provide_volumes(self.recording, "truth", self.has_proxmox, is_all_online=True)
                host.ctl(*first["command"])
        return host.read_tree()

    def _live_through_history(self, has_backup):
        """Take the steps and the backup. Return the values of the commands' placeholders."""
        steps, count = self.recording["steps"], self.recording["backup"]["steps"]
        for step in steps[:count]:
            _take(step, ago_s=60)
        words = {accidents.BACKUP: self._back_up()} if has_backup else {}
        words[accidents.BACKUP_TIME] = _moment()
        for step in steps[count:]:
            _take(step, ago_s=-1)  # the task log counts in seconds
        if host.read_tree() != facts.tree_after(steps):
            raise RuntimeError("the replay has not produced the recorded tree")
        _provide_volumes(self.recording, "truth", self.has_proxmox)
        (RUN / "copy").write_text(self.recording["accident"].get("copy", ""))
        return words | {accidents.COPY: str(RUN / "copy")}

    def _back_up(self):
        _provide_volumes(self.recording, "backup", self.has_proxmox)
        _, output = host.ctl("backup")  # its status also tells of damage in the tree
        archives = list(host.BACKUPS.glob("*.tar.gz"))
        if not archives or "Traceback" in output:
            raise RuntimeError(f"the backup has failed: {output}")
        return str(archives[0])

    def _cause_accident(self):
        accident = self.recording["accident"]
        for action in filter(None, [accident, accident.get("then")]):
            if "step" in action:
                _take(action["step"], ago_s=-1)
            else:
                host.shell(action["command"])
        if host.read_tree() != facts.tree_after([*self.recording["steps"], accident]):
            raise RuntimeError("the accident has not done the recorded damage")
        if accident.get("has_later_backup"):
            host.ctl("backup")

    def _lacks_folders(self):
        """Whether Proxmox's modules would create folders as they load, which worker.pl hides.

        Without its mocks, they must not find a storage that has a server.
        """
        if not self.has_proxmox or self.recording["accident"].get("damages_database"):
            return False
        storages = facts.tree_after([*self.recording["steps"], self.recording["accident"]])
        has_server = re.search("portal|monhost", storages.get("storage.cfg", ""))
        return not has_server and not (MOUNT / "nodes" / host.NODE / "qemu-server").exists()

    def _next_command(self, result):
        verdict = judge.judged(self.recording, result)["verdict"]
        if verdict not in (judge.NOT_REPAIRED, judge.AS_IN_BACKUP):
            return None
        [attempt] = result["attempts"]
        if self.recording["accident"].get("is_whole_host"):
            return next_command(attempt["output"], [""])
        names = judge.damaged_names(self.recording)
        return next_command(attempt["output"], names) if attempt["status"] else None

    def _is_told_to_wait(self, result):
        is_told = WAIT in result["attempts"][0]["output"]
        return is_told and judge.judged(self.recording, result)["verdict"] == judge.NOT_REPAIRED

    def _attempt(self, command):
        status, output = host.ctl(*command)
        tree = host.read_tree()
        attempt = {"command": command, "status": status, "output": output, "tree": tree}
        return attempt | {"complaints": self._complaints(tree)}

    def _complaints(self, tree):
        steps, accident = self.recording["steps"], self.recording["accident"]
        if not self.has_proxmox or accident.get("is_whole_host"):
            return None
        if tree == facts.tree_after(steps):
            return self.recording["truth"]["complaints"]
        if tree == facts.tree_after([*steps, accident]):
            return accident["complaints"]
        offline = host.POOLS.read_text()
        host.POOLS.write_text(json.dumps(self.recording["truth"]["pools"]))
        complaints, _ = proxmox.inspect(self.recording["nodes"])
        host.POOLS.write_text(offline)
        return complaints


def next_command(output, names):
    """Return the printed command that an operator who misses these names would paste, if any."""
    return next(next_commands(output, names), None)


def next_commands(output, names):
    lines = re.findall(r"(?m)pmxcfs-ctl ((?:restore|undo) (?!--revert|--help).*)$", output)
    commands = [
        shlex.split(line) for line in lines if "--dry-run" not in line and line.count("'") % 2 == 0
    ]
    for verb, *words in commands:
        named = [word.removeprefix("/etc/pve/") for word in words if ".tar" not in word]
        if any(name in word or name.startswith(f"{word}/") for name in names for word in named):
            yield [verb, "--yes", *words]


def _explain():
    before = host.read_tree(), host.read_folders()
    status, output = host.ctl("explain", "--json")
    has_written = (host.read_tree(), host.read_folders()) != before
    return {"status": status, "output": output, "has_written": has_written}


def _moment():
    """Return a time for --since that lies between the last change and the next."""
    time.sleep(0.003)
    now = datetime.now(UTC)
    time.sleep(0.003)
    return f"{now:%F %T}.{now.microsecond // 1000:03} UTC"


@contextmanager
def _real_perl():
    (RUN / "bin/perl").rename(RUN / "perl")
    os.environ["PERL5LIB"] = os.environ["PVE_PERL_LIB"]
    try:
        yield
    finally:
        del os.environ["PERL5LIB"]
        (RUN / "perl").rename(RUN / "bin/perl")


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


def _provide_volumes(recording, moment, has_proxmox, is_all_online=False):
    """Give the storages the volumes that they had at the backup, or before the accident."""
    state = recording[moment] | ({"offline": []} if is_all_online else {})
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


@contextmanager
def _idle_vm(vmid):
    pid_file = PID_FILES / f"{vmid}.pid"
    words = ["/usr/bin/kvm", "-c", f"read line <>{RUN}/idle", "sh", "-id", vmid]
    vm = subprocess.Popen([*words, "-pidfile", pid_file], executable="/bin/sh")
    pid_file.write_text(f"{vm.pid}\n")
    try:
        yield
    finally:
        vm.kill()
        vm.wait()
        pid_file.unlink()
