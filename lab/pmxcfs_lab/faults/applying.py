"""Injects and heals faults, and checks the lab's health before and after doing so.

The active faults are recorded in a file, so that a later command can heal them.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, Literal, Self

from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.cluster.daemons import add_simulated_disk, strictness_lapses
from pmxcfs_lab.cluster.noticing import wait_until_noticed
from pmxcfs_lab.cluster.status import EXITED, NodeStatus
from pmxcfs_lab.errors import LabError, UnusedFaultError, warn
from pmxcfs_lab.faults import catalogue, own_kinds
from pmxcfs_lab.faults.calls import CALLED_WITHIN_S, Call, CallFault
from pmxcfs_lab.faults.catalogue import from_json, to_json, to_words
from pmxcfs_lab.faults.databases import DamagedDatabase
from pmxcfs_lab.faults.disks import LostWrites, PowerOff, TornWrites
from pmxcfs_lab.faults.fault import Fault, Origin, resolved
from pmxcfs_lab.faults.links import LinkFault
from pmxcfs_lab.faults.services import ClockSkew, Hang, Kill, OtherBinary, RestartAll, Stop
from pmxcfs_lab.host.locking import locked
from pmxcfs_lab.provider import Service, services_named

Entry = dict[str, Any]
"""A fault in the file: its JSON, or for a class of another project that and its `Origin`."""

ENDED_ON_PURPOSE = ("down", f"{EXITED}137")

NOTICED_LATER = (
    *(LinkFault, Kill, Stop, Hang, LostWrites, TornWrites, PowerOff),
    *(ClockSkew, OtherBinary, RestartAll),
)
"""The faults that change the cluster's membership, which takes the nodes a few seconds."""


@dataclass(frozen=True, slots=True)
class _Unloadable(Fault):
    """Stands in for an active fault whose class this process cannot load."""

    name = "unknown"
    entry: Entry
    why: str

    def heal(self, lab: Cluster) -> None:
        advice = "Heal it in the program that has injected it, or run `pmxcfs-lab down`."
        raise LabError(f"The fault {self.entry['words']} cannot be healed. {self.why}", advice)


def describe(fault: Fault) -> str:
    """Return an active fault as it is written on the command line."""
    return str(fault.entry["words"]) if isinstance(fault, _Unloadable) else to_words(fault)


class Active:
    """Injects and heals the faults of a lab, and tracks which of them are active."""

    def __init__(self, lab: Cluster) -> None:
        self._lab = lab

    def faults(self) -> list[Fault]:
        """Return the active faults, the oldest first."""
        return [_fault_of(entry) for entry in self._read()]

    def has(self, fault: Fault) -> bool:
        """Whether a fault is active."""
        return _entry_of(resolved(fault, self._lab.plan)) in self._read()

    def since(self, fault: Fault) -> str | None:
        """Return when an active fault was injected, as an ISO 8601 time, if that is known."""
        times = {
            what: time for time, _, what in (line.partition(" ") for line in self._lab.events())
        }
        return times.get(f"injected {describe(fault)}")

    def lapses(self) -> list[str]:
        """Return a line for each partition, fault or strict node that is no longer in force."""
        lines = [
            f"network faults: {node} has lost its rules, for example after a firewall reload"
            for node in self._lab.links().lapsed()
        ]
        for fault in self.faults():
            with suppress(LabError):  # the status shows a node that does not answer
                if reason := fault.lapse(self._lab):
                    lines.append(f"{to_words(fault)}: {reason}")
        return lines + strictness_lapses(self._lab.provider)

    def unused(self) -> list[str]:
        """Return a sentence for each fault at a call that has not hit one."""
        return [line for fault in self.faults() if (line := why_unused(fault, self._lab))]

    def inject(self, fault: Fault, *, waits: bool = True) -> None:
        """Inject a fault.

        If `waits` is true and no other fault is active, first wait until all nodes are in sync.

        Raises LabError if that wait times out, if the lab does not support the fault, if it would
        change nothing, or if a service exits on a node that the fault should not affect.
        """
        self._lab.before_use()
        active = self._read()
        fault = resolved(fault, self._lab.plan)
        reason = _flaw_of(fault) or fault.available(self._lab)
        if not isinstance(reason, str | None):
            raise LabError(f"`available` of {fault.name} must return a reason or None: {reason!r}.")
        if reason is not None:
            raise LabError(f"The fault {fault.name} is not possible in this lab: {reason}")
        from_json(to_json(fault), type(fault))  # an invalid field would make the file unreadable
        if self._is_in_force(fault):
            raise LabError(f"The fault {to_words(fault)} is active already.")
        require_effect(fault, self._lab)
        if waits and not active and len(self._lab.groups()) == 1:
            self._lab.wait()
        others = [
            name for name in self._lab.plan.names if name not in fault.touched(self._lab.plan)
        ]
        if not fault.disturbs_cluster:
            others = []
        before = self._lab.quick_statuses(others)
        self._record(fault, active)
        fault.inject(self._lab)
        for was, row in zip(before, self._lab.quick_statuses(others), strict=True):
            for service, word in row.services.items():
                if was.services[service] == "up" and (word == "down" or word.startswith(EXITED)):
                    raise LabError(
                        f"{service} on {row.name} has exited ({word}), "
                        f"although the fault {fault.name} should not affect that node."
                    )

    def heal(self, fault: Fault, *, waits: bool = True) -> None:
        """Heal a fault. If `waits` is true and no other is active, wait until all are in sync.

        A fault with `heals_last` is refused, and stays in force, while a disk is stalled.
        """
        fault = resolved(fault, self._lab.plan)
        if not self.has(fault):
            raise LabError(f'This fault is not active in lab "{self._lab.name}": {to_json(fault)}.')
        stalled = [name for name in self._lab.plan.names if self._lab.layout.is_stalled(name)]
        if fault.heals_last and stalled:
            raise LabError(
                f"Healing {fault.name} needs all nodes, but the disk of {stalled[0]} is stalled.",
                "Heal the disk first, or use `heal_all`.",
            )
        fault.heal(self._lab)
        self._forget(fault)
        if waits and not self._read() and len(self._lab.groups()) == 1:
            self._lab.wait()

    def heal_all(self, *, waits: bool = True) -> list[Fault]:
        """Heal all faults, the newest first, and reconnect the network. Return the healed faults.

        Faults with `heals_last` follow the others. If `waits` is true and any fault was active,
        wait until all nodes are in sync.
        """
        healed = self.faults()[::-1]
        healed.sort(key=lambda fault: (isinstance(fault, _Unloadable), fault.heals_last))
        try:
            for fault in healed:
                fault.heal(self._lab)
                self._forget(fault)
        finally:
            self._lab.reconnect()
        if healed and waits:
            self._lab.wait()
        return healed

    def note_recovery(self, nodes: Sequence[str]) -> None:
        """Record that the databases of these nodes are no longer damaged."""
        for fault in self.faults():
            if isinstance(fault, DamagedDatabase) and fault.node in nodes:
                self._lab.layout.intact_database(fault.node).unlink(missing_ok=True)
                self._forget(fault)

    def _is_in_force(self, fault: Fault) -> bool:
        if not (self.has(fault) and fault.is_lasting()):
            return False
        return not (fault.lapse(self._lab) or self._lab.links().lapsed())

    def _record(self, fault: Fault, earlier: list[Entry]) -> None:
        """Add a fault. Other commands may have changed the file since it had `earlier`."""
        entry = _entry_of(fault)
        with locked(self._lab.layout.active_faults):
            active = self._read()
            if fault.is_lasting() and active.count(entry) > earlier.count(entry):
                raise LabError(f"The fault {to_words(fault)} is active already.")
            self._write([*active, entry])
            self._lab.note(f"injected {describe(fault)}")

    def _forget(self, fault: Fault) -> None:
        with locked(self._lab.layout.active_faults), suppress(ValueError):
            active = self._read()
            active.remove(_entry_of(fault))
            self._write(active)
            self._lab.note(f"healed {describe(fault)}")

    def _read(self) -> list[Entry]:
        try:
            return list(json.loads(self._lab.layout.active_faults.read_text()))
        except FileNotFoundError:
            return []

    def _write(self, active: Sequence[Entry]) -> None:
        path = self._lab.layout.active_faults
        new = path.with_suffix(".new")
        new.write_text(json.dumps(active))
        new.rename(path)


class InjectedFault:
    """A fault that `Lab.fault` has injected. `heal` ends it, and so does a `with` block."""

    def __init__(self, lab: Cluster, fault: Fault) -> None:
        self.fault = fault
        self._lab = lab
        self._active = Active(lab)
        self._calls: list[Call] | None = None  # once it is healed

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            self.heal()
            return
        try:
            self.heal()
        except UnusedFaultError as unused:
            error.add_note(str(unused))
        except Exception as other:  # the block's own error is the one to report
            error.add_note(f"Healing {to_words(self.fault)} then failed too: {other}")

    def heal(self) -> None:
        """End the fault. If nothing else is broken on purpose, wait until all nodes are in sync.

        This releases the calls that `call_held` holds. It raises LabError if a fault at a call has
        hit none.
        """
        self._lab.end_fault(self._heal)

    def wait_for_call(self, *, within_s: float = CALLED_WITHIN_S) -> Call:
        """Wait until a fault at a call has hit one, and return the first such call."""
        if self._calls:
            return self._calls[0]
        return self._call_fault().wait_for_call(self._lab, within_s)

    def calls(self) -> list[Call]:
        """Return the calls that a fault at a call has hit, also after it was healed."""
        return self._call_fault().calls(self._lab) if self._calls is None else self._calls

    def _call_fault(self) -> CallFault:
        if not isinstance(self.fault, CallFault):
            raise LabError(f"The fault {self.fault.name} is not a fault at a call.")
        return self.fault

    def _heal(self) -> None:
        if self not in self._lab.injected:
            return
        self._lab.injected.remove(self)
        if not self._active.has(self.fault):
            return
        lapse = unused = None
        with suppress(LabError):
            unused = why_unused(self.fault, self._lab)
            lapse = self.fault.lapse(self._lab)
        if isinstance(self.fault, CallFault):
            self._calls = self.fault.calls(self._lab)
        try:
            self._active.heal(self.fault, waits=False)
        except BaseException:
            self._lab.injected.append(self)  # so that healing can be tried again
            raise
        if self.fault.disturbs_cluster:
            settle(self._lab)
        if unused:
            raise UnusedFaultError(unused)
        if lapse:
            warn(f"The fault {to_words(self.fault)} had ended before it was healed: {lapse}.")


def inject(
    lab: Cluster,
    kind: str | type[Fault] | Fault,
    settings: Mapping[str, object],
    *,
    waits: bool = True,
) -> InjectedFault:
    """Implement `Lab.fault`."""
    lab.before_use()
    fault = resolved(_fault_from(kind, settings), lab.plan)
    if reason := fault.why_unsupported(lab.provider):
        raise LabError(reason)
    if fault.needs_disk and not lab.plan.options.disk:
        for node in lab.plan.select(fault.touched(lab.plan) or None):
            add_simulated_disk(lab.provider, node)
    if fault.disturbs_cluster:
        settle(lab)
    if Active(lab).has(fault):
        raise LabError(f"The fault {to_words(fault)} is active already.")
    injected = InjectedFault(lab, fault)
    lab.injected.append(injected)
    try:
        Active(lab).inject(fault, waits=False)
        if waits:
            wait_for_effect(fault, lab)
    except BaseException as error:
        injected.__exit__(None, error, None)  # it may be partly in force
        raise
    return injected


def wait_for_effect(fault: Fault, lab: Cluster) -> None:
    """Wait until the nodes have noticed a fault. Most kinds are in effect once `inject` returns."""
    if isinstance(fault, NOTICED_LATER):
        frozen: dict[str, set[str]] = {}
        for each in Active(lab).faults():
            if isinstance(each, Hang) and each.service in (*Service, "all"):
                frozen.setdefault(each.node, set()).update(services_named(each.service))
        wait_until_noticed(lab.provider, frozen)


def why_unused(fault: Fault, lab: Cluster) -> str | None:
    """Return a sentence if an active fault has not had the effect that it must have."""
    reason = fault.why_unused(lab)
    return reason and f"The fault {describe(fault)} had no effect: {reason}"


def require_use(fault: Fault, lab: Cluster) -> None:
    """Raise LabError if an active fault has not had the effect that it must have."""
    if unused := why_unused(fault, lab):
        raise UnusedFaultError(unused)


def require_effect(fault: Fault, lab: Cluster) -> None:
    """Raise LabError if injecting a fault now would change nothing."""
    if reason := fault.why_ineffective(lab):
        raise LabError(f"The fault {to_words(fault)} would change nothing: {reason}")


def _fault_from(kind: object, settings: Mapping[str, object]) -> Fault:
    if isinstance(kind, str):
        return catalogue.from_line(kind, settings)
    if isinstance(kind, type) and issubclass(kind, Fault):
        return catalogue.from_settings(kind, settings)
    if isinstance(kind, Fault):
        return (
            catalogue.from_settings(type(kind), {**asdict(kind), **settings}) if settings else kind
        )
    raise LabError(f"{kind!r} is not a fault.", "Pass a name, or a subclass of Fault or NodeFault.")


def settle(lab: Cluster, *, busy: bool = False) -> None:
    """Wait until all nodes are in sync, unless a fault, a partition or a stop prevents that."""
    plan = lab.plan
    is_disturbed = any(fault.disturbs_cluster for fault in Active(lab).faults())
    if is_disturbed or len(lab.groups()) > 1 or set(plan.names) - set(lab.running()):
        return
    for row in lab.quick_statuses():
        if row.pmxcfs in ENDED_ON_PURPOSE or (row.corosync in ENDED_ON_PURPOSE and not plan.local):
            return
        if any(_is_frozen(lab, row, service) for service in ("corosync", "pmxcfs")):
            return
    lab.wait(busy=busy, give_up_on_exit=True)


def _is_frozen(lab: Cluster, row: NodeStatus, service: Literal["corosync", "pmxcfs"]) -> bool:
    is_silent = row.services[service] in ("no answer", "no mount")
    with suppress(LabError):  # the wait reports a node that does not answer
        if is_silent and lab.services(row.name)[service]["pid"]:
            return Hang(row.name, service).lapse(lab) is None
    return False


def _flaw_of(fault: Fault) -> str | None:
    """Return why a class of another project could be injected, but not healed, or the reverse."""
    kind = type(fault)
    if kind.inject is Fault.inject or kind.heal is Fault.heal:
        return f"Its class {kind.__name__} needs the methods `inject` and `heal`."
    return None


def _entry_of(fault: Fault) -> Entry:
    if isinstance(fault, _Unloadable):
        return fault.entry
    entry = to_json(fault)
    if hasattr(fault, "origin"):
        entry = {"fault": entry, "origin": asdict(fault.origin), "words": to_words(fault)}
    return dict(json.loads(json.dumps(entry, default=str)))


def _fault_of(entry: Entry) -> Fault:
    if "name" in entry:
        return from_json(entry)
    try:
        return from_json(entry["fault"], own_kinds.load(Origin(**entry["origin"])))
    except LabError as error:
        return _Unloadable(entry, str(error))
