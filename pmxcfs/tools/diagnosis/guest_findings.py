"""Finds guests that are in use, but whose configuration is missing or on another node."""

import json
import re
import shlex
import subprocess
from collections.abc import Iterator

from pmxcfs.admin.node_report import NodeReport
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.corosync.running import ANSWER_S_MAX
from pmxcfs.tools.diagnosis.proxmox_advice import KILL_GUEST, uses_ha
from pmxcfs.tools.output import join_words
from pmxcfs.tools.proxmox import guests_running_here, managed_guests
from pmxcfs.tools.status.cluster_view import quote_argument

UNCHECKED = "guests-unchecked"
"""The code of the only finding here that is a notice."""


def guest_findings(status: NodeReport) -> Iterator[Advice]:
    """Compare the guests that run on this host, and those of HA, with their configurations."""
    try:
        yield from _compare(status)
    except OSError as error:
        sentence = "the guests in use could not be compared with their configurations"
        yield Unclassified(UNCHECKED, sentence, (str(error),))


def _compare(status: NodeReport) -> Iterator[Advice]:
    running, mount = guests_running_here(), status["mountpoint"]
    if not status["writable"] or not (running or uses_ha(status)):
        return
    if not (listing := _read(f"{mount}/.vmlist")):
        return
    guests = {int(vmid): each for vmid, each in json.loads(listing).get("ids", {}).items()}
    names = {status["node"], *(each["name"] for each in status["members"] if each["is_this_node"])}
    for vmid in sorted(running & guests.keys()):
        if guests[vmid]["node"] not in names:
            yield from _check_misplaced(status, vmid, guests[vmid]["node"], guests[vmid]["type"])
    managed = managed_guests(_read(f"{mount}/ha/resources.cfg") or b"")
    if missing := sorted((running | managed) - guests.keys()):
        patterns = (f"{mount}/nodes/*/*/{vmid}.conf" for vmid in missing)
        yield Unclassified(
            "guest-without-conf",
            f"the configuration of guest {join_words([*map(str, missing)])} is missing, although "
            "it runs here or HA manages it",
            ("undo shows who removed it and what else, and asks before it restores anything",),
            (shlex.join(["pmxcfs-ctl", "undo", *patterns]),),
        )


def _check_misplaced(status: NodeReport, vmid: int, owner: str, kind: str) -> Iterator[Advice]:
    folder, tool = ("qemu-server", "qm") if kind == "qemu" else (kind, "pct")
    theirs, ours = (f"{status['mountpoint']}/nodes/{n}/{folder}" for n in (owner, status["node"]))
    kill = KILL_GUEST.get(kind, KILL_GUEST["lxc"]).replace("VMID", str(vmid))
    conf = f"{theirs}/{vmid}.conf"
    # A migrating guest has a process on both nodes, and its file may have moved by now.
    if (content := _read(conf)) is None or re.search(rb"^lock: *migrate", content, re.MULTILINE):
        return
    yield Unclassified(
        "guest-misplaced",
        f"guest {vmid} runs on this node, but its configuration is on {owner}, where it can be "
        "started a second time",
        ("if it runs on both nodes, stop one of them at once: they write to the same disks",),
        (
            f"ssh {quote_argument(owner)} {tool} status {vmid}",
            f"{kill}   # only if it runs there too",
            f"mkdir -p {shlex.quote(ours)} && {shlex.join(['mv', conf, ours])}   # only if it "
            "does not run there",
        ),
    )


def _read(path: str) -> bytes | None:
    """Read a file in a child process, since the mount may hang; None if it does not exist."""
    try:
        cat = subprocess.run(
            ["cat", "--", path], capture_output=True, timeout=ANSWER_S_MAX, check=False, env={}
        )
    except subprocess.TimeoutExpired:
        raise TimeoutError(f"{path}: no answer within {ANSWER_S_MAX:.0f} s") from None
    if cat.stderr.endswith(b"No such file or directory\n"):
        return None
    if cat.returncode:
        raise OSError(cat.stderr.decode(errors="replace").strip().removeprefix("cat: "))
    return cat.stdout
