"""The subcommands that list, inject and heal faults."""

import inspect
import warnings
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict
from random import Random
from textwrap import wrap
from typing import Annotated

import typer

from pmxcfs.core.terminal.output import notes
from pmxcfs_lab.cli import view
from pmxcfs_lab.cli.nodes import wait_for_mount
from pmxcfs_lab.cli.view import (
    AsJson,
    WithinOption,
    answer,
    open_selected_lab,
)
from pmxcfs_lab.cluster.cluster import PARTITION
from pmxcfs_lab.cluster.status import EXITED
from pmxcfs_lab.errors import LabError, LabWarning
from pmxcfs_lab.faults import catalogue
from pmxcfs_lab.faults.applying import Active, describe, settle, wait_for_effect, why_unused
from pmxcfs_lab.faults.calls import CALLED_WITHIN_S, CallFault, StaleLock
from pmxcfs_lab.faults.clients import HeldLock, PortFault
from pmxcfs_lab.faults.fault import Fault, resolved
from pmxcfs_lab.faults.links import LinkQuality
from pmxcfs_lab.faults.services import OtherBinary
from pmxcfs_lab.lab import Lab

NoWait = Annotated[
    bool, typer.Option("--no-wait", help="Return before the nodes have noticed the fault.")
]


def partition(
    context: typer.Context,
    groups: Annotated[
        list[str], typer.Argument(metavar="GROUP...", help="Comma-separated nodes, such as 1,2.")
    ],
    only: Annotated[
        str | None,
        typer.Option(metavar="corosync|PORT", help="Cut only this, and let other traffic pass."),
    ] = None,
    no_wait: NoWait = False,
    as_json: AsJson = False,
) -> None:
    """Partition the network into groups of nodes.

    Any nodes that you do not list form one more group. The command returns when all nodes have
    noticed the partition. To reconnect the groups, run `heal`.
    """
    opened = open_selected_lab(context)
    with warnings.catch_warnings(action="error", category=LabWarning):
        try:
            asked = opened.partition(*groups, only=only, wait=not no_wait)
        except LabWarning:
            message = "This would cut no link, since all nodes are in one group."
            raise LabError(message, "Separate the groups by spaces, as in 1,2 3.") from None
    # An active fault can split these groups further.
    sides = max(asked, opened.groups(), key=len)
    scope = "" if only is None else f" (only {only})"
    answer(as_json, {"groups": sides}, view.partition_text(sides) + scope)


def fault(
    context: typer.Context,
    kind: Annotated[
        str, typer.Argument(metavar="KIND", help="A kind that `faults` lists, or FILE.py:NAME.")
    ],
    values: Annotated[
        list[str] | None,
        typer.Argument(metavar="[FIELD=VALUE]...", help="The fault's settings, such as node=2."),
    ] = None,
    no_wait: NoWait = False,
    as_json: AsJson = False,
) -> None:
    """Inject a fault, which lasts until you run `heal`.

    The command returns when the fault has taken effect: all nodes have noticed which nodes they
    have lost, and whether they still have quorum.
    """
    chosen = catalogue.from_words(*_kind_and_fields([kind, *(values or ())]))
    lab = open_selected_lab(context)
    chosen = resolved(chosen, lab.plan)
    active = Active(lab)
    was_active = active.has(chosen)
    is_possible = chosen.available(lab) is None
    if is_possible and chosen.disturbs_cluster:
        settle(lab)
    try:
        active.inject(chosen, waits=False)
    except LabError:
        # The lock is taken, or the programs cannot be traced.
        if is_possible and not was_active and isinstance(chosen, HeldLock | CallFault | StaleLock):
            active.heal(chosen, waits=False)
        raise
    if not no_wait:
        wait_for_effect(chosen, lab)
    if isinstance(chosen, OtherBinary):
        wait_for_mount(lab, chosen.node)
        if (state := lab.quick_statuses(chosen.node)[0].pmxcfs) != "up":
            notes.print(
                f"note: {chosen.program} is not serving ({state}): see `logs {chosen.node}`"
            )
    text = f"Fault injected: {describe(chosen)}. `heal` ends it."
    answer(as_json, {"fault": view.fault_json(lab, chosen)}, text)


def faults(
    context: typer.Context,
    kind: Annotated[
        str | None, typer.Argument(metavar="[KIND]", help="Describe this kind and its fields.")
    ] = None,
    is_long: Annotated[bool, typer.Option("--all", help="Describe all kinds.")] = False,
    as_json: AsJson = False,
) -> None:
    """List the kinds of faults, and the active faults.

    If the lab exists, the list also shows which kinds it does not support.
    """
    lab = open_selected_lab(context)
    exists = lab.layout.record.exists()
    kinds = []
    for each in [catalogue.kind_named(kind)] if kind else catalogue.CATALOGUE.values():
        reason = _why_unsupported(lab, each) if exists else None
        support = {"supported": reason is None if exists else None, "reason": reason}
        described = {"usage": catalogue.usage(each), "about": catalogue.about(each)}
        kinds.append({"name": each.name, **described, **support})
    if kind:
        chosen = catalogue.kind_named(kind)
        described_by = [chosen, CallFault] if issubclass(chosen, CallFault) else [chosen]
        lines = [catalogue.usage(chosen), *(f"\n{inspect.getdoc(each)}" for each in described_by)]
        lines += [f"\nNot possible in this lab: {reason}"] if reason else []
    elif is_long:
        lines = [line for each in kinds for line in _description(each)]
    else:
        lines = _overview({str(each["name"]) for each in kinds if each["reason"]})
    active = [view.fault_json(lab, each) for each in Active(lab).faults()]
    lines += [f"active fault: {each['words']}" for each in active]
    answer(as_json, {"kinds": kinds, "faults": active}, *lines)


def _overview(unsupported: Collection[str]) -> list[str]:
    """Return the names of all kinds, by what they break."""
    lines = []
    for subject, modules in catalogue.SUBJECTS.items():
        names = [
            f"({name})" if name in unsupported else name
            for name, kind in catalogue.CATALOGUE.items()
            if inspect.getmodule(kind) in modules
        ]
        lines += wrap(
            " ".join(names), 80, initial_indent=f"{subject:<12}", subsequent_indent=" " * 12
        )
    if unsupported:
        lines.append("This lab does not support the kinds in parentheses.")
    return [*lines, "`faults KIND` describes a kind and its fields, and `faults --all` all kinds."]


def _description(kind: Mapping[str, object]) -> list[str]:
    limit = [f"    Not possible in this lab: {kind['reason']}"] if kind["reason"] else []
    return [str(kind["usage"]), f"    {kind['about']}", *limit]


def heal(
    context: typer.Context,
    which: Annotated[
        list[str] | None,
        typer.Argument(metavar="[KIND [FIELD=VALUE]...]", help="The fault to end. Default: all."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """End one fault, or end all faults and reconnect the network.

    To end one fault, specify its kind and enough fields to identify it. Without arguments, all
    faults are ended: the newest first, and a forced quorum last. Services that you stopped with the
    subcommands `kill` or `stop` are listed, but stay down until you run `start`.

    Healing `call_held` releases its calls. If a fault at a call has hit none, the status is 1.
    """
    lab = open_selected_lab(context)
    words = which or []
    active = Active(lab)
    is_partitioned = PARTITION in lab.links().shapes()
    ends_partition = is_partitioned and words in ([], [PARTITION])  # that of the subcommand
    unused = []
    if not words:
        unused = active.unused()
        healed = active.heal_all(waits=False)
    elif ends_partition:
        lab.links().shape(PARTITION, ())
        lab.note("healed the partition")
        healed = []
    else:
        healed = [_active_fault(lab, words)]
        unused = list(filter(None, [why_unused(healed[0], lab)]))
        active.heal(healed[0], waits=False)
    if ends_partition or any(each.disturbs_cluster for each in healed):
        settle(lab, busy=not healed)  # scripts may keep writing during the subcommand `partition`
    if unused:
        raise LabError("\n".join(unused), "It is healed nevertheless.")
    stopped = _stopped_services(lab)
    groups = lab.groups()
    lines = [*(f"{describe(each)}: healed" for each in healed), view.partition_text(groups)]
    lines += [f"still active: {describe(each)}" for each in active.faults()]
    lines += [
        f"{node} is still not running {' and '.join(services)}: run "
        f"`{f'start {node}' if node in lab.running() else 'up'}`."
        for node, services in stopped.items()
    ]
    result = {
        "healed": [view.fault_json(lab, each) for each in healed],
        "faults": [view.fault_json(lab, each) for each in active.faults()],
        "healed_partition": ends_partition,
        "groups": groups,
        "stopped": stopped,
    }
    answer(as_json, result, *lines)


def wait_for_call(
    context: typer.Context,
    which: Annotated[
        list[str] | None,
        typer.Argument(metavar="[KIND [FIELD=VALUE]...]", help="The fault, if several are active."),
    ] = None,
    within: WithinOption = CALLED_WITHIN_S,
    as_json: AsJson = False,
) -> None:
    """Wait until a fault at a call has hit one, and print that call.

    \b
    Example:
      pmxcfs-lab fault call_held node=1 op=rename path=user.cfg
      pmxcfs-lab exec 1 -- ./add-user ann &
      pmxcfs-lab wait-for-call
      pmxcfs-lab exec 2 -- ./add-user bob
      pmxcfs-lab heal call_held
    """
    lab = open_selected_lab(context)
    active = [_active_fault(lab, which)] if which else Active(lab).faults()
    found = [each for each in active if isinstance(each, CallFault)]
    if len(found) != 1:
        how_many = "Several faults at a call are" if found else "No fault at a call is"
        hint = f"Active: {'; '.join(map(describe, Active(lab).faults())) or 'none'}."
        raise LabError(f"{how_many} active.", hint)
    call = found[0].wait_for_call(lab, within)
    text = f"{call.op} of {call.path} by {call.program} (PID {call.pid})"
    answer(as_json, {"call": asdict(call)}, text)


def _kind_and_fields(words: Sequence[str]) -> tuple[str, list[str]]:
    """Accept a fault as one argument too, as in the `words` of its JSON."""
    kind, *fields = words[0].split() if len(words) == 1 and "=" in words[0] else words
    return kind, fields


def _active_fault(lab: Lab, words: Sequence[str]) -> Fault:
    """Return the only active fault of a kind that has these values."""
    active = Active(lab).faults()
    name, fields = _kind_and_fields(words)
    kind = catalogue.kind_named(name)
    given = catalogue.settings_in(kind, fields)
    found = [
        each
        for each in active
        if each.name == kind.name
        and each == resolved(catalogue.from_settings(type(each), asdict(each) | given), lab.plan)
    ]
    found = [each for each in found if describe(each) == " ".join(words)] or found
    if len(set(map(describe, found))) != 1:
        how_many = "Several active faults match" if found else "No active fault matches"
        hint = f"Active: {'; '.join(map(describe, active)) or 'none'}."
        raise LabError(f'{how_many} "{" ".join(words)}".', hint)
    return found[0]


def _stopped_services(lab: Lab) -> dict[str, list[str]]:
    """Return the services that should run but do not, by node."""
    plan = lab.plan
    running = lab.running()
    stopped: dict[str, list[str]] = {}
    if not plan.options.bare:
        for row in lab.quick_statuses():
            for service, state in row.services.items():
                is_down = state == "down" or state.startswith(EXITED) or row.name not in running
                if is_down and not (plan.local and service == "corosync"):
                    stopped.setdefault(row.name, []).append(service)
    return stopped


def _why_unsupported(lab: Lab, kind: type[Fault]) -> str | None:
    if reason := kind.why_unsupported(lab.provider) or kind.lacks(lab.plan):
        return reason
    if issubclass(kind, PortFault):  # a random node may have no ports
        return None
    late = LinkQuality(delay_ms=50)  # needs netem, unlike packet loss
    example = late if kind is LinkQuality else kind.draw(Random(0), lab.plan)
    return example.available(lab) if example else None
