"""Describes a problem to an operator, so that whatever they paste does no harm.

People paste what a tool prints, without reading the sentence above it. So advice has three classes:

1. A *check* changes nothing. It may be printed under any finding, also if the cause is unknown.
2. A *fix* changes only this host and can be taken back, or is one of our commands that checks its
   own conditions. It is only advised if its cause was observed.
3. Anything else is never a line to paste. The advice names a *recipe* of the manual instead.

``Advice`` refuses a command that is not in ``_CHECKS`` or ``_FIXES``. Before you add one, ask what
it does on a healthy node, under HA, and beside a second fault.
"""

import enum
import re
from typing import Final

from pmxcfs.ids import value

MANUAL_DIR: Final = "/usr/share/doc/pmxcfs/docs"

_CHECKS: Final = (
    r"(cat|df|diff|du|findmnt|getent|grep|head|ls|ping|ps|sha256sum|tail|wc)( .*)?",
    r"dmesg|timedatectl|sort -[hn]|fuser -v \S+|find \S+ -size \S+( -ls)?|apt-cache policy \S+",
    r"journalctl( (-[bnu]|--since|--until) \S+)*|systemctl (cat|status) .*",
    r"ip( -s| -brief)? (address|link|route)|tc -s qdisc",
    r"ip6?tables-save -c|nft list ruleset|zfs list -o \S+",
    r"corosync-(cfgtool -[ns]|cpgtool|quorumtool -s|qdevice-tool -s)|(qm|pct) status \d+",
    r"pmxcfs-ctl (status|explain|diff \S+)|pmxcfs-db (check \S+|diff \S+ \S+|files)",
)
_FIXES: Final = (
    r"systemctl (start (corosync|pve-cluster)|(reset-failed|restart) pve-cluster)",
    r"kill -CONT \d+|ip link set dev \S+ up|modprobe fuse|groupadd --system \S+",
    r"chown root \S+|chmod go-w \S+|mkdir -p /root/\S+|mv --backup=numbered -t /root/\S+ \S+",
    r"find \S+ -xdev -mindepth 1 -maxdepth 1 -exec mv --backup=numbered -t /root/\S+ \{\} \+",
    r"pmxcfs-ctl (debug off|merge|undo( [^-\s]\S*)+|cluster edit)|cp -r \S+ /root/\S+",
    r"pmxcfs-db extract \S+ /root/\S+",
)
_QUOTED: Final = r"""'[^']*'|"'\""""
_ELSEWHERE: Final = r"^(sudo|ssh -- \S+|ssh [^-\s]\S*) "


class Recipe(enum.Enum):
    """A section of the manual, given by its page and its heading."""

    STOP_HA = "recovery.md", "Stop HA first"
    TAKE_OTHERS_COPY = "recovery.md", "In a cluster: take the others' copy"
    REPAIR_DATABASE = "recovery.md", "On a single host: repair it"
    RESTORE_DATABASE = "recovery.md", "On a single host: restore a copy"
    MOVE_GUESTS = "recovery.md", "Move its guests"
    LAST_COPY = "recovery.md", "No other node is left"
    END_FORCED_QUORUM = "recovery.md", "End a network partition after forced quorum"
    END_LOCAL_MODE = "recovery.md", "End local mode"
    FORM_CLUSTER = "cluster.md", "Cluster"
    REPLACE_KEY = "cluster.md", "Replace the key"
    TWO_NODES = "cluster.md", "Clusters of two nodes"
    NEW_ADDRESS = "cluster.md", "One host has another address"
    EDIT_HOST_CONF = "cluster.md", "corosync starts on no node"
    COPY_COROSYNC_FILES = "cluster.md", "Copy corosync's files from another node"
    RESTORE_CONF = "cluster.md", "Restore the cluster's corosync.conf"
    NOT_LOADED = "cluster.md", "corosync has not loaded a change"
    RESTORE_NAME = "cluster.md", "Restore a host's name"
    REMOVED_HOST = "cluster.md", "A host was removed"
    NO_STABLE_RING = "network.md", "No stable membership"
    SWITCH_DAEMON = "upgrade.md", "Upgrade one node at a time"
    FREE_LOCK = "administration.md", "Free a stuck lock"
    UPGRADE = "upgrade.md", "From one release to another"

    def __str__(self) -> str:
        page, heading = self.value
        return f'"{heading}" in {MANUAL_DIR}/{page}'


def is_check(line: str) -> bool:
    """Whether a shell line only reads, on this host or on another."""
    return _consists_of(_CHECKS, [re.sub(_ELSEWHERE, "", each) for each in _split(line, " | ")])


def is_fix(line: str) -> bool:
    """Whether a shell line only has harmless local commands, and stops at the first failure."""
    return _consists_of(_FIXES, _split(line, " && "))


def _split(line: str, operator: str) -> list[str]:
    return re.sub(_QUOTED, "WORD", line).split(operator)


def _consists_of(allowed: tuple[str, ...], commands: list[str]) -> bool:
    return all(
        re.fullmatch("|".join(allowed), each) and not re.search(r"""[;&|<>`$#"'\\\n]""", each)
        for each in commands
    )


@value(frozen=True, slots=True)
class Advice:
    """A problem, its evidence, and at most one next step: a fix or a recipe.

    Attributes:
        code: a stable identifier of the problem. Programs decide by this, never by the wording.
        sentence: what is wrong.
        details: the evidence, and work that no command does. They contain no commands.
        checks: independent lines that change nothing. Quote values with ``shlex.quote``.
        fix: one line, whose commands are chained with ``&&``.
    """

    code: str
    sentence: str
    details: tuple[str, ...] = ()
    checks: tuple[str, ...] = ()
    fix: str = ""
    recipe: Recipe | None = None

    def __post_init__(self) -> None:
        for line in self.checks:
            if not is_check(line):
                raise ValueError(f"{self.code}: not known to change nothing: {line}")
        if self.fix and not is_fix(self.fix):
            raise ValueError(f"{self.code}: not known to be harmless, so name a recipe: {self.fix}")
        if self.fix and self.recipe:
            raise ValueError(f"{self.code}: there can only be one next step")

    @property
    def commands(self) -> tuple[str, ...]:
        """The lines to paste."""
        return (*self.checks, self.fix) if self.fix else self.checks

    @property
    def has_step(self) -> bool:
        """Whether there is a next step."""
        return bool(self.fix or self.recipe)

    def as_json(self) -> dict[str, object]:
        """Return the form that ``--json`` prints."""
        return {
            "code": self.code,
            "sentence": self.sentence,
            "details": self.details,
            "commands": self.commands,
            "fix": self.fix or None,
            "recipe": self.recipe and dict(zip(("page", "title"), self.recipe.value, strict=True)),
        }

    def __str__(self) -> str:
        step = f"follow {self.recipe}" if self.recipe else self.fix or "; ".join(self.checks)
        return f"{self.sentence}: {step}" if step else self.sentence
