"""Decides whether this daemon can take over from the running one, for ``preflight``."""

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from pmxcfs.core.advice import Advice, Recipe
from pmxcfs.core.host.proxmox import check_version
from pmxcfs.tools.explain.disk_findings import check_free_space
from pmxcfs.tools.explain.facts import LOGS

OPTIONS_FILE = Path("/etc/default/pmxcfs")


@dataclass(frozen=True, slots=True)
class Takeover:
    """The facts about a host on which the daemon is about to be replaced.

    Attributes:
        version: that of Proxmox's package pve-cluster.
        start_problems: what the daemon's own startup checks have found.
        address_problems: why the C daemon would find no address for this host.
        drop_ins: the content of the unit's drop-ins, by path.
        is_upgrade: whether a release of this daemon is in use.
        members: the content of ``.members``; empty if the mount does not answer.
    """

    node: str
    version: str | None
    options_file: str
    ignored_options: Sequence[str]
    state_dir: str
    free_bytes: int | None
    start_problems: Sequence[Advice]
    address_problems: Sequence[Advice]
    drop_ins: Mapping[str, str]
    is_upgrade: bool
    is_running: bool
    mountpoint: str
    members: str
    has_corosync_conf: bool
    ha_resources: str


def takeover_advice(facts: Takeover) -> tuple[list[Advice], list[Advice]]:
    """Return the obstacles and the warnings."""
    expected = ("other-daemon", "database-busy")
    obstacles = [each for each in facts.start_problems if each.code not in expected]
    obstacles += _forking_drop_in(facts)
    warnings = [*check_version(facts.version), *_remarks(facts)]
    # A new release may be the remedy for a sick node, but a trial needs a healthy one.
    (warnings if facts.is_upgrade else obstacles).extend(_ailments(facts))
    return obstacles, [*warnings, *_ha(facts)]


def _remarks(facts: Takeover) -> Iterator[Advice]:
    if facts.ignored_options:
        details = (*facts.ignored_options, f"correct them in {facts.options_file}")
        yield Advice("options", "pmxcfs will ignore some of its options", details)
    yield from check_free_space(facts.state_dir, facts.free_bytes)
    if any(each.code == "database-busy" for each in facts.start_problems):
        # The C daemon holds no locks, so only a pause in its writes gives a consistent copy.
        sentence = "the database was not checked, because it changes too often to be copied"
        hint = "if the new daemon refuses it, the package starts the C daemon again"
        yield Advice("database-busy", sentence, (hint,))


def _forking_drop_in(facts: Takeover) -> Iterator[Advice]:
    """Report a drop-in that makes systemd wait for a fork, but keeps our unit's command."""
    text = "\n".join(facts.drop_ins.values()).replace("\\\n", " ")
    settings = dict(re.findall(r"^\s*(\w+) *= *(.*)", text, re.MULTILINE))
    if settings.get("Type", "").strip() == "forking" and "ExecStart" not in settings:
        yield Advice(
            "drop-in",
            "a drop-in of pve-cluster.service sets Type=forking, so the start would fail",
            ("remove that line, which the C daemon does not need either, and reload systemd",),
            (f"grep -H Type= {shlex.join(facts.drop_ins)}",),
        )


def _ailments(facts: Takeover) -> Iterator[Advice]:
    if not any(each.code == "no-address" for each in facts.start_problems):
        for advice in facts.address_problems:
            yield replace(advice, details=("the C daemon could not start again for a rollback",))
    if facts.is_running and not facts.members:
        sentence = f"the running daemon does not serve {facts.mountpoint}: repair that first"
        yield Advice("no-answer", sentence, (), (LOGS,))
    elif facts.has_corosync_conf and not re.search(r'"quorate": *1', facts.members):
        yield Advice(
            "no-quorum",
            "this node has no quorum: restore it first",
            (
                "the new daemon would be read-only, so you could not tell whether it works",
                "if pmxcfs was started by hand in local mode (-l), stop it and start the service",
            ),
            ("corosync-quorumtool -s", "ps -C pmxcfs -o pid,args"),
        )


def _ha(facts: Takeover) -> Iterator[Advice]:
    if not facts.is_running:
        yield Advice("not-running", "no daemon is running, so quorum and HA were not checked")
    elif re.search(r"^\w+:", facts.ha_resources, re.MULTILINE):
        yield Advice(
            "ha-active",
            "HA manages guests in this cluster, and resets a node whose /etc/pve is unavailable "
            "for 60 s",
            (
                "replacing the daemon takes a few seconds, like an upgrade of pve-cluster",
                "for a first trial, move the HA guests off this node",
            ),
            recipe=Recipe.SWITCH_DAEMON,
        )
