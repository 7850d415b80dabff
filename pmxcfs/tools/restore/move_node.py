"""``pmxcfs-ctl move-node``: its options, facts and question."""

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.author_lookup import MOVE_NAME
from pmxcfs.core.options import (
    RRD_DIR,
    RUN_DIR,
)
from pmxcfs.core.terminal.output import AsJson, RunDir, ShowSecrets
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.executor.invocation import (
    AssumeYes,
    DryRun,
    node_name,
    running,
)
from pmxcfs.tools.executor.run import Job
from pmxcfs.tools.planner.decisions import Kind, Reason
from pmxcfs.tools.planner.plan import Plan
from pmxcfs.tools.system.client import status_of
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.proxmox import is_proxmox_host


def move_node(
    old: Annotated[
        str,
        typer.Argument(
            metavar="OLD", parser=node_name, help="The node that is dead, or this host's old name."
        ),
    ],
    new: Annotated[
        str,
        typer.Argument(
            metavar="NEW", parser=node_name, help="The node that takes over the guests."
        ),
    ],
    is_rename: Annotated[
        bool, typer.Option("--rename", help="This host was renamed from OLD to NEW.")
    ] = False,
    is_dead: Annotated[
        bool, typer.Option("--dead", help="OLD is powered off, and will stay off.")
    ] = False,
    takes_all: Annotated[
        bool,
        typer.Option(
            "--all", help="With --dead, also move guests whose disks are not available on NEW."
        ),
    ] = False,
    is_dry_run: DryRun = False,
    assume_yes: AssumeYes = False,
    as_json: AsJson = False,
    run_dir: RunDir = RUN_DIR,
    _show_secrets: ShowSecrets = False,
) -> None:
    """Move the guests of a renamed or dead node to another node.

    With --rename, the node's own files are moved too, and references to it in storages,
    replication, backup jobs, HA and device mappings are updated. With --dead, only the shared
    storages and replication jobs of the moved guests are updated, and guests that HA recovers are
    left to HA. A guest is not moved if NEW has neither its disks nor a replica. The plan shows
    where each guest can run, and everything that is not moved.

    The command refuses to run if OLD shows any sign of life. However, a host that is cut off from
    the network looks dead, and still runs its guests: check that it is powered off. --yes
    skips the question about this, unless this host has no route to OLD, or no address for it.

    If the command is interrupted, run it again. It prints a command that reverts the move, unless
    it has moved a replicated guest. Such a guest can only be moved back by migrating it.

    \b
    Examples:
      pmxcfs-ctl move-node --rename --dry-run pve pve1
      pmxcfs-ctl move-node --dead --dry-run pve3 pve1
    """
    if is_rename == is_dead:
        raise typer.BadParameter(
            f"use either --rename, if this host was called {old}, or --dead, if {old} is off"
        )
    if old == new:
        raise typer.BadParameter("OLD and NEW are the same")
    with running(Dialogue(as_json, assume_yes, is_dry_run)) as dialogue:
        _move(old, new, run_dir, dialogue, is_rename=is_rename, takes_all=takes_all)


def _move(
    old: str, new: str, run_dir: Path, dialogue: Dialogue, *, is_rename: bool, takes_all: bool
) -> None:
    from pmxcfs.tools.restore import guards
    from pmxcfs.tools.restore.procedure import (
        WhileRunning,
        Wording,
        carry_out,
        keep_restore_point,
    )
    from pmxcfs.tools.restore.proposals.moving import plan_move
    from pmxcfs.tools.restore.proposals.revert import is_revertible
    from pmxcfs.tools.system.check_facts import CheckFacts

    status = status_of(run_dir)
    guards.require_writable(status)
    mount = Mount(Path(status["mountpoint"]), run_dir)
    ask = CheckFacts({old, new, *(each["name"] for each in status["members"])})

    def make_plan(*, probes: bool = False) -> Plan:
        status = status_of(run_dir)
        guards.check_move(status, old, new, is_rename=is_rename)
        unchecked = guards.check_silent(status, mount.text(COROSYNC_CONF), old) if probes else []
        present = mount.snapshot()
        guards.refuse_outdated_members(status, present.files.get(COROSYNC_CONF, b""), old)
        plan = plan_move(present, old, new, is_rename=is_rename, takes_all=takes_all, ask=ask)
        guards.refuse_giving_away(plan, status["node"])
        if is_rename and unchecked:
            unchecked = [Kind.UNCHECKED.of(old, Reason.WAS_THIS_HOST)]
        plan.decisions += unchecked
        return plan

    plan = make_plan(probes=True)
    guards.refuse_unasked(plan.decisions, dialogue)
    for path in sorted(RRD_DIR.glob(f"*/{old}")):
        plan.decisions.append(Kind.NOTE.of(bytes(path), Reason.GRAPHS_STAY, old=old))
    if is_rename and is_proxmox_host():
        plan.decisions.append(Kind.NOTE.of(None, Reason.RENEW_CERTIFICATES))
    result = mount.snapshot().after(plan.changes).files
    can_revert = is_revertible(result, plan.changes, is_ha_armed=guards.is_ha_armed(status))
    prepare = partial(
        keep_restore_point, database=Path(status["database"]["path"]), is_revertible=can_revert
    )
    # The node may boot while the operator reads the plan.
    job = Job(MOVE_NAME, partial(make_plan, probes=not dialogue.assume_yes), make_plan)
    question = f"Was this host called {old}?" if is_rename else f"Is {old} switched off?"
    wording = Wording(
        "move",
        f"{question} If not, its guests could run twice.",
        f"{new} has taken over from {old}",
        advice="The notes above say where each can run" if plan.of_kind(Kind.KEPT) else "",
        repeats_revert=can_revert,
    )
    carry_out(plan, WhileRunning(job, mount, prepare), wording, dialogue)
    home = mount.root / "nodes" / old
    is_member = any(each["name"] == old for each in status["members"])
    if not (plan.changes or is_member or mount.call(home.exists)):
        raise CommandError(
            f"there is no {home}: it has already been moved, or the name is misspelt"
        )
