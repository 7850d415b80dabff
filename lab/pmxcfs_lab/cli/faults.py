"""The subcommands that list, inject and heal faults."""

import warnings
from collections.abc import Sequence
from dataclasses import asdict
from random import Random
from typing import Annotated

import typer

from pmxcfs.core.terminal.output import notes
from pmxcfs_lab.cli import view
from pmxcfs_lab.cli.nodes import wait_for_mount
from pmxcfs_lab.cli.view import (
    AsJson,
    answer,
    make_table,
    open_selected_lab,
    show,
)
from pmxcfs_lab.cluster.cluster import PARTITION
from pmxcfs_lab.cluster.status import EXITED
from pmxcfs_lab.errors import LabError, LabWarning
from pmxcfs_lab.faults import catalogue
from pmxcfs_lab.faults.applying import Active, describe, settle, wait_for_effect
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
            asked = opened.partition(*groups, wait=not no_wait)
        except LabWarning:
            message = "This would cut no link, since all nodes are in one group."
            raise LabError(message, "Separate the groups by spaces, as in 1,2 3.") from None
    # An active fault can split these groups further.
    sides = max(asked, opened.groups(), key=len)
    answer(as_json, {"groups": sides}, view.partition_text(sides))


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
    if is_possible := chosen.available(lab) is None:
        settle(lab)
    try:
        active.inject(chosen, waits=False)
    except LabError:
        if is_possible and isinstance(chosen, HeldLock):  # somebody else has the lock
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


def faults(context: typer.Context, as_json: AsJson = False) -> None:
    """List all kinds of faults, and the active faults.

    Each kind has a description. If the lab exists, the list also shows which kinds it does not
    support.
    """
    lab = open_selected_lab(context)
    exists = lab.layout.record.exists()
    kinds = []
    table = make_table("kind and fields", "what it does", *(["supported here"] if exists else []))
    for kind in catalogue.CATALOGUE.values():
        usage = catalogue.usage(kind)
        about = catalogue.about(kind)
        reason = _why_unsupported(lab, kind) if exists else None
        support = {"supported": reason is None if exists else None, "reason": reason}
        kinds.append({"name": kind.name, "usage": usage, "about": about, **support})
        table.add_row(usage, f"{about}\n", *([reason or "yes"] if exists else []))
    if not as_json:
        show(table)
    active = [view.fault_json(lab, each) for each in Active(lab).faults()]
    lines = [f"active fault: {each['words']}" for each in active]
    answer(as_json, {"kinds": kinds, "faults": active}, *lines)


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
    """
    lab = open_selected_lab(context)
    words = which or []
    active = Active(lab)
    is_partitioned = PARTITION in lab.links().shapes()
    ends_partition = is_partitioned and words in ([], [PARTITION])  # that of the subcommand
    if not words:
        healed = active.heal_all(waits=False)
    elif ends_partition:
        lab.links().shape(PARTITION, ())
        lab.note("healed the partition")
        healed = []
    else:
        healed = [_active_fault(lab, words)]
        active.heal(healed[0], waits=False)
    if healed or ends_partition:
        settle(lab, busy=not healed)  # scripts may keep writing during the subcommand `partition`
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
    if reason := kind.lacks(lab.plan):
        return reason
    if issubclass(kind, PortFault):  # a random node may have no ports
        return None
    late = LinkQuality(delay_ms=50)  # needs netem, unlike packet loss
    example = late if kind is LinkQuality else kind.draw(Random(0), lab.plan)
    return example.available(lab) if example else None
