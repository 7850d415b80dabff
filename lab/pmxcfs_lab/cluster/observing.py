"""Probes the nodes, and waits until they are in sync, have lost quorum, or show equal files."""

import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from pmxcfs_lab.cluster.status import (
    EXITED,
    KILLED,
    NodeStatus,
    Tree,
    compare_trees,
    describe,
    differences,
    read_probe,
    why_not_settled,
)
from pmxcfs_lab.errors import LabError, WaitTimeoutError
from pmxcfs_lab.eventually import PATIENCE, SETTLED_WITHIN_S, eventually, wait_while
from pmxcfs_lab.host.processes import pid_of
from pmxcfs_lab.network.links import cut_pairs
from pmxcfs_lab.node.log_stamps import without_stamps
from pmxcfs_lab.plan import IN_NESTED_KERNEL, Nodes
from pmxcfs_lab.provider import Provider, Service, on_all

COROSYNC_WITHIN_S = 30.0 * PATIENCE
PROBE_WITHIN_S = 8.0 * PATIENCE
TREE_PROBE_WITHIN_S = 60.0 * PATIENCE
PROGRESS_EVERY_S = 15.0
DAY_S = 86_400
TREES_POLL_S = 0.5 * PATIENCE
RESTARTED_WITHIN_S = 10.0 * PATIENCE

CHANGING_TREES = 5
"""A node that has shown so many trees in one wait is receiving changes, and is not stuck."""

COROSYNC_POLL_S = (6.0 if IN_NESTED_KERNEL else 2.0) * PATIENCE
"""How often a wait asks corosync. Each request costs it some 30 ms, at real-time priority."""

MAY_FAIL = "PMXCFS_LAB_MAY_FAIL"
"""The environment variable that lists the services of an image whose failure `up` accepts."""

LOG_TAIL_LINES = 3
FOREIGN_LOG_LINE = re.compile(r"--- lab: |.* systemd\[1\]: |\s*$")
"""Matches the lines in a service's log that are blank, or come from the lab or systemd."""

ProbeResult = Mapping[str, Any] | None
"""The result of `probe.inspect_node` plus the key "services"; None if the node did not respond."""


def statuses(provider: Provider, nodes: Nodes | None = None, **probing: bool) -> list[NodeStatus]:
    """Return the status of each node, and whether its /etc/pve matches that of most nodes.

    The comparison uses the checksums that the daemons report. The C daemon reports none. So if
    checksums are missing, and only on nodes that may run another daemon, the files in
    /etc/pve are read and hashed instead.
    """
    rows = quick_statuses(provider, nodes, **probing)
    if _needs_trees(provider, rows):
        rows = quick_statuses(provider, nodes, with_tree=True, **probing)
    return compare_trees(rows)


def _needs_trees(provider: Provider, rows: Sequence[NodeStatus]) -> bool:
    # Other daemons report no checksum, so all their files must be read, which is slow.
    # This project's daemon reports a checksum shortly after its start.
    unknown = [row.name for row in rows if row.pmxcfs == "up" and row.fingerprint is None]
    return bool(unknown) and all(_may_run_other_daemon(provider, name) for name in unknown)


def quick_statuses(
    provider: Provider, nodes: Nodes | None = None, *, with_tree: bool = False, **probing: bool
) -> list[NodeStatus]:
    """Return a `NodeStatus` for each node.

    `NodeStatus.fingerprint` is a checksum of /etc/pve. By default, the daemon is asked for it,
    which is quick. The C daemon has no such checksum, so the field is None there. With
    `with_tree`, the checksum is computed by reading all files instead. `probing` has further
    arguments of `probe.inspect_node`.
    """
    probes = _probes(provider, nodes, {"with_tree": with_tree, **probing})
    return [read_probe(name, seen) for name, seen in probes.items()]


class Sampler:
    """Returns a node's status again and again.

    In a nested kernel, questions to corosync would take most of the processor. Since corosync logs
    each new ring, it is only asked there when its log has grown.
    """

    def __init__(self, provider: Provider, node: str) -> None:
        self._provider = provider
        self._node = node
        self._log = provider.layout.node_state(node) / "log/corosync/corosync.log"
        self._rings: dict[int, str | None] = {}  # the last answer, by the size of the log

    def __call__(self) -> NodeStatus:
        """Probe the node."""
        if not (IN_NESTED_KERNEL and self._log.exists()):
            return quick_statuses(self._provider, self._node)[0]
        size = self._log.stat().st_size
        [row] = quick_statuses(self._provider, self._node, with_corosync=size not in self._rings)
        self._rings = {size: self._rings.get(size, row.ring)} if row.corosync == "up" else {}
        return replace(row, ring=self._rings.get(size))


def wait(
    provider: Provider,
    nodes: Nodes | None = None,
    *,
    within_s: float = SETTLED_WITHIN_S,
    give_up_on_exit: bool = False,
    busy: bool = False,
    alone: bool = False,
    has_programs: bool = False,
) -> None:
    """Wait until exactly these nodes form a quorate cluster and agree on /etc/pve.

    With `has_programs`, nodes also agree if the user's programs keep changing the tree on all.
    """
    seen_on: dict[str, set[str]] = {}  # the trees of each node, since all have been members
    plan, layout = provider.plan, provider.layout
    local = alone or plan.local or plan.options.sample

    def reason(with_corosync: bool = True) -> str | None:
        if not local and (cut := _separation(provider, plan.select(nodes))):
            flapping = map(pid_of, layout.run.glob(layout.link_process("*").name))
            if layout.timetable.exists() or any(flapping):  # these end a cut by themselves
                return cut
            advice = "Heal the network first, or wait only for the nodes of one side."
            raise LabError(f"The nodes cannot synchronise: {cut}.", advice)
        rows = quick_statuses(
            provider, nodes, **({} if with_corosync else {"with_corosync": False})
        )
        _require_no_exit(provider, rows, local=local, counts_kills=give_up_on_exit)
        if (why := why_not_settled(rows, local=local, busy=True)) or local or busy:
            seen_on.clear()
            return why
        if _needs_trees(provider, rows):
            if not with_corosync:  # the full check follows, so don't read all files twice
                return None
            # A large tree may take as long as the caller allows.
            limit = (
                {"limit_s": round(min(within_s, DAY_S))} if within_s > TREE_PROBE_WITHIN_S else {}
            )
            probes = _probes(provider, nodes, {"with_tree": True, **limit})
            if late := [name for name, seen in probes.items() if seen is None]:
                return f"{late[0]}: its files could not all be read in time, to compare them"
            rows = [read_probe(name, seen) for name, seen in probes.items()]
        for row in rows:
            seen_on.setdefault(row.name, set()).add(f"{row.fingerprint_kind} {row.fingerprint}")
        is_changing = all(len(seen) >= CHANGING_TREES for seen in seen_on.values())
        return why_not_settled(rows, busy=has_programs and is_changing)

    reported = _with_progress(sparing_corosync(reason), provider)
    wait_while(reported, within_s, "The nodes did not synchronise")


def _with_progress(
    reason: Callable[[], str | None], provider: Provider
) -> Callable[[], str | None]:
    """Wrap a reason to wait, so that a long wait says what it waits for."""
    due_s = time.monotonic() + PROGRESS_EVERY_S

    def latest() -> str | None:
        nonlocal due_s
        why = reason()
        if why is not None and time.monotonic() >= due_s:
            provider.say(f"still waiting: {why}")
            due_s = time.monotonic() + PROGRESS_EVERY_S
        return why

    return latest


def _separation(provider: Provider, names: Sequence[str]) -> str | None:
    """Name two of these nodes that the lab keeps apart. corosync may not have noticed that yet."""
    rules = [rule for shape in provider.links().shapes().values() for rule in shape]
    pairs = list(cut_pairs(names, rules, provider.plan.options.links))
    if not pairs:
        return None
    one, other = pairs[0]
    return f"the lab has partitioned {one} from {other}"


def wait_for_quorum_loss(
    provider: Provider, nodes: Nodes, *, within_s: float = SETTLED_WITHIN_S
) -> None:
    """Wait until pmxcfs on each of these nodes has noticed that it has no quorum."""

    def reason(**probing: bool) -> str | None:
        for row in quick_statuses(provider, nodes, **probing):
            _require_no_exit(provider, [row], local=True, counts_kills=False)
            if row.quorate is not False:
                why = "is still quorate" if row.quorate else f"has no mount ({row.pmxcfs})"
                return f"{row.name} {why}"
        return None

    wait_while(sparing_corosync(reason), within_s, "The nodes did not lose quorum")


def wait_for_corosync(provider: Provider, node: str) -> None:
    """Wait until corosync responds on a node, quorate or not; LabError if it fails."""

    def reason() -> str | None:
        [row] = quick_statuses(provider, [node])
        if row.corosync.startswith(EXITED):
            raise _failure(provider, row.name, Service.COROSYNC, row.corosync)
        return None if row.corosync == "up" else "it does not answer"

    wait_while(reason, COROSYNC_WITHIN_S, f"{node}: corosync did not start")


def wait_for_start(provider: Provider, node: str) -> None:
    """Wait until a node's pmxcfs, which was just started, has mounted /etc/pve or has exited."""

    def reason(**probing: bool) -> str | None:
        [row] = quick_statuses(provider, [node], **probing)
        return None if row.pmxcfs == "up" or row.pmxcfs.startswith(EXITED) else row.pmxcfs

    wait_while(sparing_corosync(reason), SETTLED_WITHIN_S, f"{node}: pmxcfs did not start")


def require_services(provider: Provider, nodes: Sequence[str]) -> None:
    """Raise LabError if a service of the nodes' image has failed, and does not recover soon."""
    excused = os.environ.get(MAY_FAIL, "").replace(",", " ").split()

    def reason() -> str | None:
        failures = [
            f"{node}: {unit} has failed"
            for node, units in on_all(nodes, provider.failed_services).items()
            for unit in units
            if not {unit, unit.removesuffix(".service")} & set(excused)
        ]
        return "; ".join(failures) or None

    hint = (
        "`journalctl -u UNIT` on the node shows why. If a unit cannot run in a lab, mask it in "
        f"the image, or name it in ${MAY_FAIL}."
    )
    wait_while(reason, RESTARTED_WITHIN_S, "The image's services did not start", hint, every_s=0.5)


def trees(provider: Provider, nodes: Nodes | None = None) -> dict[str, Tree]:
    """Return all entries of /etc/pve by node; AssertionError if a mount cannot be read."""
    found: dict[str, Tree] = {}
    for name, seen in _probes(provider, nodes, {"with_tree": True}).items():
        assert seen is not None, f"{name} does not respond"
        assert not seen.get("hangs"), f"/etc/pve on {name} does not respond"
        assert seen["tree"] is not None, f"/etc/pve is not mounted on {name}"
        found[name] = seen["tree"]
    return found


def trees_are_equal(
    provider: Provider, nodes: Nodes | None = None, *, within_s: float = SETTLED_WITHIN_S
) -> None:
    """Assert that /etc/pve becomes identical on these nodes within `within_s` seconds.

    The mode, owner, size, mtime and content of every entry must match. So must the checksum of
    /etc/pve in each daemon's status (the C daemon has none). The AssertionError lists the first
    differences.
    """

    def check() -> None:
        lines = differences(trees(provider, nodes))
        assert not lines, describe(lines)
        rows = quick_statuses(provider, nodes)
        checksums = {row.fingerprint for row in rows if row.fingerprint_kind == "checksum"}
        assert len(checksums) <= 1, f"checksums differ: {sorted(map(str, checksums))}"

    try:
        eventually(check, within_s=within_s, every_s=TREES_POLL_S)
    except WaitTimeoutError as error:  # trees that stay different are a finding, not a slow host
        raise AssertionError(str(error)) from error.__cause__


def sparing_corosync(reason: Callable[..., str | None]) -> Callable[[], str | None]:
    """Wrap a reason to wait, so that corosync is only asked now and then, and before success."""
    why: str | None = None
    due_s = 0.0

    def latest() -> str | None:
        nonlocal why, due_s
        if time.monotonic() >= due_s or reason(with_corosync=False) is None:
            why = reason()
            due_s = time.monotonic() + COROSYNC_POLL_S
        return why

    return latest


def _may_run_other_daemon(provider: Provider, node: str) -> bool:
    """Whether the plan, the image or a fault has chosen a node's pmxcfs executable."""
    if provider.plan.node(node).binary or not provider.installs_our_daemon:
        return True
    try:
        started_with = provider.ask(node, "started_with", within_s=PROBE_WITHIN_S)
    except LabError:
        return False
    _, program, _ = started_with.get(Service.PMXCFS, (None, None, None))
    return program is not None


def _probes(
    provider: Provider, nodes: Nodes | None, probing: Mapping[str, Any]
) -> dict[str, ProbeResult]:
    """Probe nodes in parallel, so that a hanging node does not delay the other nodes."""

    def probe(name: str) -> ProbeResult:
        within_s = TREE_PROBE_WITHIN_S if probing["with_tree"] else PROBE_WITHIN_S
        within_s = probing.get("limit_s", within_s)
        try:
            seen: ProbeResult = provider.ask(name, "probe", within_s=within_s, **probing)
        except LabError:
            return None
        return seen

    return on_all(provider.plan.select(nodes), probe)


def _require_no_exit(
    provider: Provider, rows: Sequence[NodeStatus], *, local: bool, counts_kills: bool
) -> None:
    """Raise LabError if a daemon has failed. The error quotes the end of its log.

    Whoever has killed a daemon may be about to start it, so that only counts on request.
    """
    for row in rows:
        for service, word in row.services.items():
            is_needed = service == Service.PMXCFS or not local or counts_kills
            if is_needed and word.startswith(EXITED) and (counts_kills or word != KILLED):
                raise _failure(provider, row.name, service, word)


def _failure(provider: Provider, node: str, service: str, word: str) -> LabError:
    """Return the error for a failed service, with the last lines of its log.

    `word` is the service's state, which the message quotes: "node1: corosync <word>."
    """
    lines: list[str] = []
    for title, log in provider.logs(node).items():
        if title.startswith(service):
            since_start = without_stamps(log.read_text(errors="replace")).rpartition("--- lab: ")
            written = "".join(since_start[1:]).splitlines()
            own = [line for line in written if not FOREIGN_LOG_LINE.match(line)]
            lines += own[-LOG_TAIL_LINES:]
    last = " Its log ends with: " + "\n".join(dict.fromkeys(lines)) if lines else ""
    return LabError(
        f"{node}: {service} {word}.{last}", f"For details, run `pmxcfs-lab logs {node}`."
    )
