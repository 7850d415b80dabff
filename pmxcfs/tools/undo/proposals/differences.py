"""Finds the paths that differ from their state at an undo's target, and the facts about each.

This module decides nothing. ``cases`` and ``plan`` read its records.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from hashlib import sha256
from typing import NamedTuple

from pmxcfs.core.corosync_conf.editing import ConfError, raise_version
from pmxcfs.core.corosync_conf.parser import version_of
from pmxcfs.core.pve.files import STORAGES, Role, Syntax, kind_of
from pmxcfs.core.pve.guests import lock_of, with_uid_of
from pmxcfs.core.pve.kept_on_rollback import united_ids
from pmxcfs.core.pve.references import local_disks
from pmxcfs.core.pve.sections import by_name
from pmxcfs.core.pve.succession import Succession
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import CLUSTER_ID, COROSYNC_CONF
from pmxcfs.tools.check import Ask, ask_nothing
from pmxcfs.tools.planner import plan
from pmxcfs.tools.settling.substitutes import Orphans
from pmxcfs.tools.settling.vmids import last_creation
from pmxcfs.tools.timeline.recorded import (
    ABSENT,
    DIRECTORY,
    UNKNOWN,
    ActionId,
    State,
    Target,
    TargetState,
    Timeline,
    Transition,
    in_order,
)
from pmxcfs.tools.undo.proposals.parts import Part


@dataclass(frozen=True)
class Request:
    """The arguments of an undo command. ``paths`` are the files and directories to undo."""

    target: Target
    paths: Sequence[bytes]
    is_exact: bool = False
    is_forced: bool = False

    @cached_property
    def named(self) -> frozenset[bytes]:
        """The paths that the operator has given."""
        return frozenset(self.paths)

    def covers(self, path: bytes) -> bool:
        """Whether a path is at or below one of the given paths."""
        return not self.named.isdisjoint({b"", path, *plan.parents_of([path])})


@dataclass(frozen=True)
class Facts:
    """Everything that an undo knows: the history, the present files, and the guests in use.

    Attributes:
        objection: returns why the guest at a path must keep its configuration, for example because
            it is running. The answer can take seconds, so it is only requested when it matters.
        ask: gives the result check the answers of the storages, and of Proxmox's parsers.
        parts: the files of which no plan of this run may undo more than some entries or keys.
        planned: the paths that another plan is about to write. ``present`` has their new content.
    """

    timeline: Timeline
    present: plan.Snapshot
    objection: Callable[[bytes], str | None] = field(default=lambda path: None)
    ask: Ask = ask_nothing
    parts: Mapping[bytes, Part] = field(default_factory=dict)
    planned: frozenset[bytes] = frozenset()

    def text_at(self, path: bytes) -> bytes:
        """Return the present content of a file; empty if there is no file."""
        return self.present.files.get(path, b"")

    def state_at(self, path: bytes) -> State:
        """Return the present state of a path, in the form that the history uses."""
        if path in self.present.files:
            return sha256(self.present.files[path]).digest()
        return DIRECTORY if not path or path in self.present.directories else ABSENT

    @cached_property
    def orphans(self) -> Orphans:
        """The volumes that no configuration would name."""
        return Orphans(self.present.files, lambda: self.ask(self.present.files, {}).inventory)

    @cached_property
    def members(self) -> set[str]:
        """The nodes in corosync.conf. A standalone host has none."""
        return plan.members_of(self.present.files)

    @property
    def has_other_nodes(self) -> bool:
        """Whether another node may have a history too, even if corosync.conf is lost."""
        had_cluster = COROSYNC_CONF in self.timeline.paths and not self.members
        return len(self.members) > 1 or had_cluster


class GuestPast(NamedTuple):
    """What happened to a VMID in the period that is undone.

    Attributes:
        changes: the changes of its configuration on all nodes, oldest first.
        is_reused: whether the old and the latest configuration belong to different guests.
        now_at: the present path of this VMID, if that is not the path to undo.
        came_from: the guest's old path, if it has moved to the path to undo.
        move: the action that gave it to another node without a migration, if that is the oldest
            change to undo.
        can_move_back: whether nothing has happened since that move, and no disk has followed it.
    """

    vmid: int
    changes: Sequence[Transition]
    is_reused: bool
    now_at: bytes | None = None
    came_from: bytes | None = None
    move: ActionId | None = None
    can_move_back: bool = False


@dataclass(frozen=True, slots=True)
class Difference:
    """A path whose present state is not the one that it had at the target.

    Attributes:
        text: the present content; empty if there is no file.
        last_text: the present content, or the last one before the file was removed or emptied.
        content: the content to write; None if the history has not kept it.
        is_recorded: whether the history contains the path's latest change.
        only_advances: whether the path is the cluster's id, a service's live state, or a list of
            used ids that lacks none of the old ones.
    """

    goal: TargetState
    present: State
    text: bytes
    last_text: bytes
    content: bytes | None
    is_recorded: bool
    only_advances: bool
    guest: GuestPast | None

    @property
    def path(self) -> bytes:
        """The path that differs."""
        return self.goal.path

    @property
    def source(self) -> bytes | None:
        """The present path of a guest that is restored by moving it back."""
        return self.guest.now_at if self.guest and self.guest.can_move_back else None

    @property
    def has_only_gained_uid(self) -> bool:
        """Whether a guest differs from its old version only in the ``uid``, which it keeps."""
        is_unmoved = self.guest is not None and not self.guest.came_from
        return (
            is_unmoved and self.goal.gap is None and bool(self.text) and self.content == self.text
        )

    @property
    def changes_type(self) -> bool:
        """Whether a directory would replace a file, or a file a directory."""
        states = (self.goal.state, self.present)
        return DIRECTORY in states and ABSENT not in states

    @property
    def displaced_guest(self) -> bytes | None:
        """The path of a guest that the undo would remove, replace, or put on another node."""
        if self.guest is None:
            return None
        if self.source:
            return self.source
        if self.present is ABSENT:
            is_displaced = self.guest.changes[-1].path != self.path
        else:
            is_displaced = self.goal.state is ABSENT or self.guest.is_reused
        return self.path if is_displaced else None

    @property
    def change(self) -> plan.FileChange:
        """The change that restores the path."""
        if self.source:
            return plan.FileChange(self.path, self.content, self.content, self.source)
        no_file: dict[State, plan.Content] = {ABSENT: None, DIRECTORY: plan.DIRECTORY}
        before = no_file.get(self.present, self.text)
        return plan.FileChange(self.path, before, no_file.get(self.goal.state, self.content))


def find_differences(facts: Facts, request: Request) -> dict[bytes, Difference]:
    """Return the differences at or below the requested paths, sorted by path."""
    differences = {}
    for goal in facts.timeline.goals(request.paths, request.target):
        if facts.state_at(goal.path) == goal.state:
            continue
        difference = _describe(goal, facts, request.target)
        if goal.path in facts.parts and difference.content is not None:
            difference = _narrowed(difference, difference.content, facts)
            if difference.content == difference.text:
                continue
        if difference.has_only_gained_uid:
            continue
        if not difference.only_advances or goal.path in request.named:
            differences[goal.path] = difference
    # Moving a guest back also removes it from its present path.
    sources = {each.source for each in differences.values()}
    return {path: each for path, each in differences.items() if path not in sources}


def _describe(own_goal: TargetState, facts: Facts, target: Target) -> Difference:
    path = own_goal.path
    present = facts.state_at(path)
    text = facts.text_at(path)
    # An undo does not revert a migration. The guest gets its old configuration on its present node.
    former = _goal_on_former_node(own_goal, facts, target)
    goal = own_goal
    if former is not None:
        goal = TargetState(path, former.state, guest_changes(former, facts.timeline), former.gap)
    last_text = text if text.strip() else _last_content(goal, facts.timeline)
    last_state = own_goal.undone[-1].after
    guest = _guest_past(goal, former, last_text, facts)
    content = _content_to_write(goal, text, last_text, facts.timeline)
    if content and guest and not guest.is_reused and not guest.now_at:
        content = with_uid_of(last_text, content)
    return Difference(
        goal=goal,
        present=present,
        text=text,
        last_text=last_text,
        content=content,
        is_recorded=last_state in (present, UNKNOWN) or path in facts.planned,
        only_advances=_only_advances(goal, present, text, facts.timeline),
        guest=guest,
    )


def _narrowed(whole: Difference, old: bytes, facts: Facts) -> Difference:
    """Return the difference in a part of a file, with only the changes that concern it."""
    path, part, text_of = whole.path, facts.parts[whole.path], facts.timeline.text_of
    content = part.taken_from(old, path, whole.text)
    goal = whole.goal
    undone = [
        change
        for change in goal.undone
        if part.taken_from(text_of(change.before), path, whole.text)
        != part.taken_from(text_of(change.after), path, whole.text)
    ]
    state = sha256(content).digest() if goal.state is ABSENT else goal.state  # the file stays
    goal = goal._replace(state=state, undone=undone or goal.undone)
    return replace(whole, goal=goal, content=content)


def _only_advances(goal: TargetState, present: State, text: bytes, timeline: Timeline) -> bool:
    kind = kind_of(goal.path)
    if kind.syntax is Syntax.ID_RANGES and text:
        return united_ids(text, timeline.text_of(goal.state)) == text
    return goal.path == CLUSTER_ID or (kind.role is Role.RUNTIME and present is not ABSENT)


def _last_content(goal: TargetState, timeline: Timeline) -> bytes:
    """Return the newest content that a file had before one of the changes to undo."""
    texts = (timeline.text_of(change.before) for change in reversed(goal.undone))
    return next((text for text in texts if text.strip()), b"")


def _content_to_write(
    goal: TargetState, text: bytes, last_text: bytes, timeline: Timeline
) -> bytes | None:
    if goal.state in (ABSENT, DIRECTORY):
        return b""
    old = timeline.content_of(goal.state) if isinstance(goal.state, bytes) else None
    if old is None:
        return None
    if kind_of(goal.path).syntax is Syntax.ID_RANGES and text.strip():
        return united_ids(text, old)  # no used id is forgotten
    if goal.path == COROSYNC_CONF and old != last_text:
        with suppress(ConfError, UnicodeError):  # the mount will reject it with a reason
            return raise_version(old.decode(), version_of(last_text)).encode()
    return old


# Guests


def _guest_past(
    goal: TargetState, former: TargetState | None, last_text: bytes, facts: Facts
) -> GuestPast | None:
    guest = parse_guest_path(goal.path)
    if guest is None:
        return None
    changes = guest_changes(goal, facts.timeline)
    old = facts.timeline.text_of(goal.state)
    others = facts.timeline.other_paths_of_guest(goal.path)
    now_at = None
    if facts.state_at(goal.path) is ABSENT:
        now_at = next((other for other in others if other in facts.present.files), None)
    if now_at is None:
        is_reused = bool(old) and _is_reused(goal, goal.path, last_text, facts.timeline)
        came_from = None if former is None else former.path
        return GuestPast(guest.vmid, changes, is_reused, came_from=came_from)
    first = goal.undone[0]
    # A file that was only moved into the directory of the other type is still the same guest.
    later_path = goal.path if first.revision.target == now_at else now_at
    is_reused = _is_reused(goal, later_path, facts.text_at(now_at), facts.timeline)
    # A migration locks the guest before it renames the file. move-node and mv only rename it.
    if first.revision.target != now_at or is_reused or lock_of(old):
        return GuestPast(guest.vmid, changes, is_reused, now_at)
    can_move_back = (
        first.revision == changes[-1].revision
        and facts.state_at(now_at) == goal.state
        and not _may_leave_disks(now_at, goal.path, facts)
    )
    return GuestPast(guest.vmid, changes, is_reused, now_at, None, first.action, can_move_back)


def _may_leave_disks(path: bytes, target: bytes, facts: Facts) -> bool:
    """Whether a guest's local disks may be on its present node. A renamed host has only one."""
    node = plan.node_of(path)
    if len({node, plan.node_of(target)} & facts.members) < 2:
        return False
    disks = local_disks(facts.text_at(path), by_name(facts.text_at(STORAGES)))
    inventory = facts.ask(facts.present.files, {}).inventory
    return inventory.has_proxmox and any(inventory.has(node, x.volume) is not False for x in disks)


def _goal_on_former_node(goal: TargetState, facts: Facts, target: Target) -> TargetState | None:
    """If a guest has moved to this path since the target, return the state of its old path."""
    if goal.state is not ABSENT:
        return None
    timeline = facts.timeline
    for former in timeline.goals(timeline.other_paths_of_guest(goal.path), target):
        if former.state is ABSENT:
            continue
        if not _is_reused(former, goal.path, facts.text_at(goal.path), timeline):
            return former
    return None


def changes_of_vmid(path: bytes, timeline: Timeline) -> list[Transition]:
    """Return all changes of a guest's VMID on all nodes, oldest first."""
    places = [path, *timeline.other_paths_of_guest(path)]
    return in_order(each for place in places for each in timeline.paths[place])


def guest_changes(goal: TargetState, timeline: Timeline) -> list[Transition]:
    """Return the changes of a VMID on all nodes, from the oldest change to undo onwards."""
    changes = changes_of_vmid(goal.path, timeline)
    return [each for each in changes if each.revision.number >= goal.undone[0].revision.number]


def _is_reused(old: TargetState, path: bytes, text: bytes, timeline: Timeline) -> bool:
    """Whether the guest that has ``text`` at ``path`` is another one than that of the target."""
    was_created = last_creation(timeline, guest_changes(old, timeline)) > 0
    return Succession(old.path, timeline.text_of(old.state), path, text, was_created).is_reused
