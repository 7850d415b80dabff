"""Describes a problem to an operator, so that whatever they paste does no harm.

People paste what a tool prints, without reading the sentence above it. So advice has three classes:

1. A *check* changes nothing. It may be printed under any finding, also if the cause is unknown.
2. A *fix* changes only this host and can be taken back, or is one of our commands that checks its
   own conditions. It is only advised if its cause was observed.
3. Anything else is never a line to paste. The advice names a *recipe* of the manual instead.
   That is the next step only if its preconditions were observed. Otherwise it is a *choice*, which
   is printed with the question that this node cannot answer.

``Advice`` refuses a command that is not in ``_CHECKS`` or ``_FIXES``. Before you add one, ask what
it does on a healthy node, under HA, and beside a second fault.
"""

import enum
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final, Self

from pmxcfs.core.ids import value

MANUAL_DIR: Final = "/usr/share/doc/pmxcfs/docs"

_CHECKS: Final = (
    r"(cat|df|diff|du|findmnt|getent|grep|head|ls|lsattr|ping|ps|sha256sum|tail|wc)( .*)?",
    r"dpkg --audit",
    r"dmesg|timedatectl|sort -[hn]|fuser -v \S+|find \S+ -size \S+( -ls)?|apt-cache policy \S+",
    r"journalctl( (-[bnu]|--since|--until) \S+)*|systemctl (cat|status) .*",
    r"ip( -s| -brief)? (address|link|route)|tc -s qdisc",
    r"ip6?tables-save -c|nft list ruleset|zfs list -o \S+",
    r"corosync-(cfgtool -[ns]|cpgtool|quorumtool -s|qdevice-tool -s)|(qm|pct) status \d+",
    r"pmxcfs-ctl (status|explain|members|metrics|list-values)( \S+)*",
    r"pmxcfs-ctl diff \S+|pmxcfs-db (check \S+|diff \S+ \S+|files)",
)
_FIXES: Final = (
    r"systemctl ((start|reset-failed) (corosync(-qdevice)?|pve-cluster)|restart pve-cluster)",
    r"apt-get install --reinstall --no-remove [^-\s]\S*|pmxcfs-ctl restore( [^-\s]\S*){2,}",
    r"systemctl (unmask( --runtime)? (corosync|pve-cluster)|start pmxcfs-backup\.timer)",
    r"kill -CONT \d+|ip link set dev \S+ up|modprobe fuse|groupadd --system \S+",
    r"chown root \S+|chmod go-w \S+|mkdir -p /root/\S+|mv --backup=numbered -t /root/\S+ \S+",
    r"find \S+ -xdev -mindepth 1 -maxdepth 1 -exec mv --backup=numbered -t /root/\S+ \{\} \+",
    r"pmxcfs-ctl (debug off|merge|undo( [^-\s]\S*)+|cluster edit)|cp -r \S+ /root/\S+",
    r"pmxcfs-ctl (backup|undo --(before|to) \d+ [^-\s]\S*)|(qm|pct) unlock \d+",
    r"pmxcfs-db extract \S+ /root/\S+",
)
_QUOTED: Final = r"""'[^']*'|"'\""""
_ELSEWHERE: Final = r"^(sudo|ssh -- \S+|ssh [^-\s]\S*) "


class Condition(enum.Enum):
    """What must be true before a recipe is followed, in the words that the operator is asked."""

    OTHERS_HAVE_QUORUM = "the other nodes run, and have quorum without this one"
    OTHERS_HAVE_TREE = "another node runs, and has the files of /etc/pve"
    OTHERS_ARE_OFF = "the missing nodes are switched off, and stay off"
    MAJORITY_RUNS = "most nodes of the cluster run"
    NO_OTHER_NODE = "no other node is left"
    PEER_IS_RIGHT = "corosync runs on another node, with the right key and configuration"
    NO_COROSYNC_RUNS = "corosync runs on no node"
    HAS_NEWEST_CONF = "this node is writable, and no other has a newer corosync.conf"
    HAS_MOVED = "this host was given another address on purpose"
    IS_UNLISTED = "the corosync.conf of the nodes with quorum does not list this host"
    ONE_IS_LEFT_OUT = "a majority of the nodes has trouble with the same node"
    HOLDER_IS_DEAD = "the program that took the lock has exited"
    JOIN_WAS_GIVEN_UP = "that host's join has failed, and you want to go on without it"
    NAME_IS_WRONG = "one of these names resolves to the wrong address, or has done so"
    ALL_ARE_BACK = "all nodes are back"
    DEVICE_IS_GONE = "the QDevice is gone for good"
    RUNS_ONLY_HERE = "the guest runs on no other node"


class Recipe(enum.Enum):
    """A section of the manual. Its value is the page and the heading, and the rest it ``needs``.

    A recipe without preconditions suits every finding that names it.
    """

    _value_: tuple[str, str]
    needs: tuple[Condition, ...]

    def __new__(cls, page: str, heading: str, *needs: Condition) -> Self:
        """Keep the preconditions out of the value."""
        recipe = object.__new__(cls)
        recipe._value_ = (page, heading)
        recipe.needs = needs
        return recipe

    STOP_HA = "recovery.md", "Stop HA first"
    TAKE_OTHERS_COPY = (
        "recovery.md",
        "In a cluster: take the others' copy",
        Condition.OTHERS_HAVE_TREE,
    )
    REPAIR_DATABASE = "recovery.md", "On a single host: repair it", Condition.NO_OTHER_NODE
    RESTORE_DATABASE = "restore.md", "Restore a single host", Condition.NO_OTHER_NODE
    RESTORE_LAST_NODE = "restore.md", "No other node is left", Condition.NO_OTHER_NODE
    BACK_UP = "backup.md", "Back up"
    GET_BACK = "restore.md", "Get a file or a guest back"
    ROLL_BACK = "restore.md", "Roll the whole cluster back"
    ONE_FILE = "recovery.md", "One file from an older state"
    ADD_HOST = "cluster.md", "Add a host"
    MOVE_GUESTS = "recovery.md", "Move its guests", Condition.OTHERS_ARE_OFF
    FETCH_GUEST = "recovery.md", "A guest runs on the wrong node", Condition.RUNS_ONLY_HERE
    MAJORITY_DEAD = "recovery.md", "Too few nodes are left for quorum", Condition.OTHERS_ARE_OFF
    END_FORCED_QUORUM = (
        "recovery.md",
        "End a network partition after forced quorum",
        Condition.OTHERS_HAVE_QUORUM,
    )
    RETURN_DEVICE_VOTE = "recovery.md", "Give the QDevice its vote back", Condition.ALL_ARE_BACK
    REMOVE_DEVICE = "cluster.md", "Remove a QDevice", Condition.DEVICE_IS_GONE
    ABORTED_JOIN = (
        "recovery.md",
        "Take back an aborted join with pvecm delnode",
        Condition.JOIN_WAS_GIVEN_UP,
    )
    CORRECT_NAME = "network.md", "A name has the wrong address", Condition.NAME_IS_WRONG
    END_LOCAL_MODE = "recovery.md", "End local mode", Condition.MAJORITY_RUNS
    FORM_CLUSTER = "cluster.md", "Cluster"
    TWO_NODES = "cluster.md", "Clusters of two nodes"
    RENAME_HOST = "cluster.md", "Rename a host"
    REPLACE_HOST = "cluster.md", "Replace a host"
    REPLACE_KEY = "cluster.md", "Replace the key"
    NEW_ADDRESS = "cluster.md", "One host has another address", Condition.HAS_MOVED
    EDIT_HOST_CONF = "cluster.md", "corosync starts on no node", Condition.NO_COROSYNC_RUNS
    COPY_COROSYNC_FILES = (
        "cluster.md",
        "Copy corosync's files from another node",
        Condition.PEER_IS_RIGHT,
    )
    NEW_COROSYNC_FILES = "cluster.md", "Recreate corosync's files", Condition.NO_OTHER_NODE
    RESTORE_CONF = "cluster.md", "Restore the cluster's corosync.conf", Condition.HAS_NEWEST_CONF
    NOT_LOADED = "cluster.md", "corosync has not loaded a change"
    CORRECT_CONF = "cluster.md", "Take a change back without a history"
    INSTALL_CONF = "cluster.md", "A host has missed a change"
    RESTORE_NAME = "cluster.md", "Restore a host's name"
    REMOVED_HOST = "cluster.md", "A host was removed", Condition.IS_UNLISTED
    NO_STABLE_RING = "network.md", "No stable membership", Condition.ONE_IS_LEFT_OUT
    SWITCH_DAEMON = "upgrade.md", "Upgrade one node at a time"
    FREE_LOCK = "administration.md", "Free a stuck lock", Condition.HOLDER_IS_DEAD
    UPGRADE = "upgrade.md", "From one release to another"

    @property
    def condition(self) -> str:
        """The preconditions, as a clause."""
        return ", and ".join(each.value for each in self.needs)

    def as_json(self) -> dict[str, str]:
        """Return the form that ``--json`` prints."""
        page, heading = self._value_
        return {"page": page, "title": heading}

    def __str__(self) -> str:
        page, heading = self._value_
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
        observed: the preconditions of ``recipe``, which this node has seen. Use ``leading_to``.
        choices: recipes whose preconditions only the operator can check.
    """

    code: str
    sentence: str
    details: tuple[str, ...] = ()
    checks: tuple[str, ...] = ()
    fix: str = ""
    recipe: Recipe | None = None
    observed: tuple[Condition, ...] = ()
    choices: tuple[Recipe, ...] = ()

    def __post_init__(self) -> None:
        for line in self.checks:
            if not is_check(line):
                raise ValueError(f"{self.code}: not known to change nothing: {line}")
        if self.fix and not is_fix(self.fix):
            raise ValueError(f"{self.code}: not known to be harmless, so name a recipe: {self.fix}")
        if self.fix and self.recipe:
            raise ValueError(f"{self.code}: there can only be one next step")
        if self.recipe and not {*self.recipe.needs} <= {*self.observed}:
            raise ValueError(f"{self.code}: it was not observed that {self.recipe.condition}")

    def leading_to(self, *recipes: Recipe, seen: Mapping[Condition, bool]) -> "Advice":
        """Add the first recipe whose preconditions were all seen, or else all as choices."""
        for recipe in recipes:
            if all(seen.get(each) for each in recipe.needs):
                return replace(self, recipe=recipe, observed=recipe.needs)
        return replace(self, choices=recipes)

    @property
    def directions(self) -> tuple[str, ...]:
        """The sentences that name the recipe, or each choice with its preconditions."""
        if self.recipe:
            return (f"follow {self.recipe}",)
        return tuple(f"only if {each.condition}: see {each}" for each in self.choices)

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
            "recipe": self.recipe and self.recipe.as_json(),
            "choices": [each.as_json() | {"if": each.condition} for each in self.choices],
        }

    def __str__(self) -> str:
        step = "; ".join(self.directions) or self.fix or "; ".join(self.checks)
        return f"{self.sentence}: {step}" if step else self.sentence
