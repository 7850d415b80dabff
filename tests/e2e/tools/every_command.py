"""Runs on a node: plants secrets, runs every command, and prints all that they have said as JSON.

The commands and their options come from the argument parsers. An argument that ``VALUES`` does not
know gets each of the usual values. Without Proxmox's modules in ``PERL5LIB``, a mock answers.
"""

import gc
import json
import os
import pkgutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from importlib import import_module
from itertools import product
from pathlib import Path

import typer.main

from pmxcfs import tools
from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.effects import KeepTree, Loss, StoreCommonTree
from pmxcfs.core.storage.kept.merge_bases import CommonTreeFiles
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.tree.comparison import Fork
from pmxcfs.tools import ctl, db
from pmxcfs.tools.offline.check import load_undamaged_tree
from tests.support.planted_secrets import IN_TREE, ON_HOST, planted
from tests.support.proxmox_mock import install_perl_mock

PROGRAMS = {"pmxcfs-ctl": ctl, "pmxcfs-db": db}
TREE, STATE = Path("/etc/pve"), Path("/var/lib/pve-cluster")
DATABASE, HOST = STATE / "config.db", Path("host").absolute()
WITHIN_S = 120

VALUES = {
    "A": ["old.tar.gz"],
    "B": [DATABASE, "new.tar.gz"],
    "BACKUP": ["old.tar.gz"],
    "DB": ["old.db", "new.tar.gz", "damaged.db"],
    "SNAPSHOT": ["old.db"],
    "DIR": ["FRESH", "old"],
    "OUT": ["FRESH"],
    "NEW": ["FRESH", "node1"],
    "OLD": ["old"],
    "NAME": ["other"],
    "ADDRESS...": ["10.97.0.2"],
    "PATH": ["/etc/pve", "status.cfg"],
    "[NAME]...": ["/etc/pve", "status.cfg:metrics", "100"],
    "[BACKUP] [NAME]... [FROM [TO]]": ["", "status.cfg", "old.tar.gz"],
    "KEYS": ["cipassword,token,port"],
    "[WHAT]...": ["", "/etc/pve"],
    "FILE": ["new.conf", "no-colon.conf", "wrapped.conf", "wrong-sign.conf"],
    "TIME": ["MOMENT"],
}
FORMATS = ("--json", "--yes", "--show-secrets")
USUAL = ["old.db", "status.cfg", "100", "node1", "FRESH"]

said = []


def commands(command, words):
    for name, below in getattr(command, "commands", {}).items():
        yield from commands(below, [*words, name])
    if not hasattr(command, "commands"):
        yield words, command


def lines_of(words, command):
    """Yield a command's lines: with no option or one, each also with those that choose a format."""
    arguments, options, formats = [], [[]], [[]]
    for parameter in command.params:
        name, values = parameter.opts[0], VALUES.get(parameter.metavar)
        if parameter.param_type_name == "argument":
            arguments.append(values or (USUAL if parameter.required else [""]))
        elif name in FORMATS:
            formats.append([name])
        elif parameter.is_flag:
            options.append([name])
        elif parameter.default is None and parameter.metavar in ("FILE", "TIME", "KEYS"):
            options += ([name, value] for value in values)
    for given, option, form in product(product(*arguments), options, formats):
        yield [*words, *option, *form, *(str(each) for each in given if each)]


def start(line):
    """Fork a command, which saves the time of its imports. It answers every question with no."""
    fresh = f"{tempfile.mkdtemp(dir='.')}/new"
    argv = [{"FRESH": fresh, "MOMENT": Path("moment").read_text()}.get(x, x) for x in line]
    output = tempfile.TemporaryFile()  # noqa: SIM115  # finish() closes it
    if child := os.fork():
        return line, child, output
    status = 0
    try:
        os.dup2(os.open("no", os.O_RDONLY), 0)
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
        signal.alarm(WITHIN_S)
        if not {*FORMATS}.isdisjoint(line):  # Perl is slow, and one format is enough
            del os.environ["PERL5LIB"]
        sys.argv = argv
        PROGRAMS[line[0]].main()
    except SystemExit as end:
        status = end.code or 0
    except BaseException:
        traceback.print_exc()
    with suppress(Exception):
        sys.stdout.flush()
    os._exit(status)


def finish(line, child, output):
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    with output:
        output.seek(0)
        said.append({"line": line, "status": status, "text": output.read().decode("latin-1")})


def state_of_tree():
    """Return each path with its content. A lock that was taken and released leaves no trace."""
    paths = (x for x in TREE.rglob("*") if not x.name.startswith(".") and not x.is_symlink())
    return {str(path): path.read_bytes() if path.is_file() else None for path in paths}


def run(*line):
    before = state_of_tree()
    finish(*start([*map(str, line)]))
    said[-1]["changed"] = sorted({path for path, _ in before.items() ^ state_of_tree().items()})
    return said[-1]["text"]


def plant(generation, paths=IN_TREE):
    for root, templates in ((TREE, IN_TREE), (HOST, ON_HOST)):
        for path, content in planted(templates, generation).items():
            file = root / path.lstrip("/")
            if root == HOST or path in paths:
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(content)
    subprocess.run(["sync", TREE], check=True)


def lose_changes():
    """Keep a tree, as if the node had lost a split. Every second file of it is a conflict."""
    others, era, bases = frozenset({NodeId(2)}), os.urandom(8), CommonTreeFiles(DATABASE)
    base = load_undamaged_tree(DATABASE)
    bases.store(StoreCommonTree(others, tuple(base.entries()), (), era))
    plant(3)
    entries, version = tuple(load_undamaged_tree(DATABASE).entries()), base.root.version
    loss = Loss(others, version, Fork(version, version), (), frozenset([era]), (), era)
    KeptTrees(DATABASE).keep(KeepTree(entries, int(time.time()), loss))
    bases.complete(KeptTrees(DATABASE).kept()[-1], entries, loss)
    plant(2)
    plant(4, [*IN_TREE][::2])


def back_up(name):
    Path(name).mkdir(mode=0o700)
    text = run("pmxcfs-ctl", "backup", "--include", HOST, name)
    assert said[-1]["status"] == 0, text
    next(Path(name).glob("*.tar.gz")).rename(f"{name}.tar.gz")
    run("pmxcfs-db", "snapshot", DATABASE, f"{name}.db")


def prepare():
    run("pmxcfs-ctl", "debug", "on")
    plant(1)
    back_up("old")
    plant(2)
    lose_changes()
    run("pmxcfs-ctl", "history")
    time.sleep(1.1)
    Path("moment").write_text(f"@{int(time.time())}")
    plant(5, [*IN_TREE][::2])
    plant(6)
    plant(2, [*IN_TREE][1::2])
    back_up("new")
    Path("damaged.db").write_bytes(Path("old.db").read_bytes()[:-3000])
    conf, key = (TREE / "corosync.conf").read_text(), "c0ffee07" * 20
    for name, line in {
        "new": f"key: {key}",
        "no-colon": f"key {key}",
        "wrapped": f"key: {key}\n{key}",
        "wrong-sign": f"key = {key}:{key}",
    }.items():
        Path(f"{name}.conf").write_text(conf.replace("totem {", f"totem {{\n  {line}"))


def main():
    Path("no").write_text("n\n" * 9)
    Path("moment").write_text("")
    os.environ["EDITOR"] = "true"
    if "PERL5LIB" not in os.environ:
        mock = Path(tempfile.mkdtemp(dir=Path.cwd()))
        os.environ |= {"PERL5LIB": install_perl_mock(mock), "MOCK_FOLDER": str(mock)}
    for module in pkgutil.walk_packages(tools.__path__, "pmxcfs.tools."):
        import_module(module.name)
    gc.freeze()
    found = [
        each
        for name, program in PROGRAMS.items()
        for each in commands(typer.main.get_command(program.app), [name])
    ]
    lines = [line for words, command in found for line in lines_of(words, command)]
    lines += (["pmxcfs-ctl", "diff", path] for path in IN_TREE)
    lines.append(["pmxcfs-ctl", "watch", "/etc/pve", "--run", "sh", "-c", 'env; echo "$@"', "sh"])
    endless = [line for line in lines if "watch" in line or "--follow" in line]
    followers = [start(line) for line in endless]
    prepare()
    for follower in followers:
        os.kill(follower[1], signal.SIGINT)
        finish(*follower)
    # Lines that agree to a change come last, and those that end the cluster after them.
    for line in sorted(lines, key=lambda x: ("--yes" in x, "--dismiss" in x, "cluster" in x)):
        if line not in endless:
            run(*line)
    for report in STATE.glob("*.merge-*/left.txt"):
        said.append({"line": [report.name], "status": 0, "text": report.read_text()})
        for line in report.read_text().splitlines():
            if "diff " in line.split("/")[0] and "/before " in line:  # the advice, as pasted
                text = subprocess.run(line, shell=True, capture_output=True, check=False).stdout
                said.append({"line": ["advice"], "status": 0, "text": text.decode("latin-1")})
    json.dump({"commands": [words for words, _ in found], "said": said}, sys.stdout)


main()
