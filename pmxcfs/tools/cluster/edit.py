"""``cluster edit``: changes corosync.conf safely, while the cluster keeps running.

A new configuration is validated in three steps: by static rules, by a trial run of this host's
corosync, and against the nodes that are online. Only then is it published. It is rolled back if
corosync does not load it.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from pmxcfs.core.advice import Recipe
from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf import editing, this_host
from pmxcfs.core.corosync_conf.editing import encode, parse
from pmxcfs.core.corosync_conf.likely_mistakes import ignored_lines, likely_mistakes
from pmxcfs.core.corosync_conf.parser import (
    Configuration,
    Host,
    settings_of,
    version_of,
    without_bom,
    without_inherited,
)
from pmxcfs.core.corosync_conf.split_brain import split_brain_risks
from pmxcfs.core.corosync_conf.timeouts import risky_timeouts
from pmxcfs.core.errors import CommandError
from pmxcfs.core.host.files import write_atomically
from pmxcfs.core.options import host_name
from pmxcfs.core.terminal.output import join_words, notes, out, printable, quote_argument
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.tools.cluster import conf_update
from pmxcfs.tools.cluster.dry_run import dry_run
from pmxcfs.tools.diff import difference, print_diff, unified
from pmxcfs.tools.executor.dialogue import ask_yes_no, require_confirmation
from pmxcfs.tools.explain.corosync_probes import query_corosync
from pmxcfs.tools.planner import conf_impact as impact
from pmxcfs.tools.system import host
from pmxcfs.tools.system.client import refuses_writes
from pmxcfs.tools.system.host import CONF, TREE_CONF
from pmxcfs.tools.system.proxmox import is_ha_disarmed, is_proxmox_host

EDITOR = "editor"
"""The fallback if $VISUAL and $EDITOR are unset: Debian's link to the default editor."""


@dataclass(frozen=True, slots=True)
class EditOptions:
    """The options of ``cluster edit``; see its ``--help``."""

    file: Path | None
    is_dry_run: bool
    is_local: bool
    assume_yes: bool
    is_forced: bool


@dataclass(slots=True)
class ValidationResult:
    """The result of validating a new corosync.conf. The lists hold sentences for the operator.

    Attributes:
        errors: fatal problems. They cause the configuration to be refused, even with ``--force``.
        dangers: reasons why the configuration may stop the cluster. They need ``--force`` or a
            confirmation on the terminal; ``--yes`` is not enough.
        risks: the settings that allow a split brain. They need the same consent as ``dangers``.
        warnings: milder concerns, which the operator confirms on the terminal or with ``--yes``.
        restarts: reasons why a reload is not enough, so that corosync has to be restarted.
        lost: the online hosts that the configuration would disconnect from the cluster.
    """

    errors: list[str] = field(default_factory=list)
    dangers: list[str] = field(default_factory=list)
    risks: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    restarts: list[str] = field(default_factory=list)
    lost: set[Host] = field(default_factory=set)

    @property
    def harm(self) -> str:
        """What the configuration may do that needs ``--force``; empty if nothing."""
        if self.dangers:
            return "may stop the cluster"
        return "allows a split brain" if self.risks else ""


def edit(options: EditOptions) -> None:
    """Read a new corosync.conf from an editor or a file, validate it, and apply it."""
    before = _current_conf(options)
    if options.file is not None and str(options.file) != "-" and _is_regular_file(options.file):
        after = _read_conf(options.file)
        _apply(before, after, _validate_and_report(before, after, options), options, options.file)
        return
    # Input from an editor or a pipe is saved, so that an error can name a file for --file.
    temporary = Path(tempfile.mkdtemp(prefix="pmxcfs-"), "corosync.conf")
    temporary.write_bytes(encode(before))
    is_kept = False
    try:
        while True:
            if options.file is None:
                _open_editor(temporary)
            else:
                temporary.write_bytes(encode(_read_conf(options.file)))
            after = _read_conf(temporary)
            is_kept = after != before
            review = _validate_and_report(before, after, options)
            may_retry = review.errors and options.file is None and not options.assume_yes
            if not may_retry or not ask_yes_no("Edit it again?"):
                break
        _apply(before, after, review, options, temporary)
        is_kept = is_kept and options.is_dry_run and options.file is None
    finally:
        if is_kept:
            notes.print(f"Your configuration was saved in {temporary}. To reuse it, pass --file.")
        else:
            shutil.rmtree(temporary.parent)


def _is_regular_file(path: Path) -> bool:
    """Whether the path is a regular file, which can be read twice, unlike a pipe or /dev/stdin."""
    return path.is_file() and not path.is_relative_to("/dev")


def _current_conf(options: EditOptions) -> str:
    """Return the corosync.conf to edit; fail at once if this node could not save the result."""
    if options.is_local:
        if not (text := host.conf_text()):
            raise CommandError(f"this host has no {CONF}")
        return text
    text = conf_update.current_conf()
    if not options.is_dry_run and (found := host.status()) and refuses_writes(found):
        raise CommandError(
            f"{host_name()} is read-only. To find out why, run pmxcfs-ctl explain\nIf "
            "corosync.conf is the cause and no node is writable, use pmxcfs-ctl cluster edit "
            "--local"
        )
    return text


def _read_conf(path: Path) -> str:
    try:
        with sys.stdin.buffer if str(path) == "-" else path.open("rb") as file:
            text = file.read(FILE_SIZE_BYTES_MAX + 1)
    except OSError as error:
        raise CommandError(f"cannot read {path}: {error.strerror}") from None
    if len(text) > FILE_SIZE_BYTES_MAX:
        raise CommandError(f"{path} is larger than 1 MiB, the maximum size of a file in /etc/pve")
    return without_bom(text).decode(errors="surrogateescape")


def _open_editor(path: Path) -> None:
    program = os.environ.get("VISUAL") or os.environ.get("EDITOR") or EDITOR
    try:
        status = subprocess.run([*shlex.split(program), str(path)], check=False).returncode
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise CommandError(f"cannot run `{program}`: {reason}. Set EDITOR, or use --file") from None
    if status:
        raise CommandError(f"`{program}` exited with status {status}, so nothing was changed")


def _is_unchanged(before: str, after: str) -> bool:
    """Whether corosync.conf is the same before and after an edit.

    A decrease of config_version alone does not count as a change, because a file that is generated
    from a template often has an outdated version.
    """
    version = version_of(encode(before))
    is_older = 0 <= version_of(encode(after)) < version and not editing.new_problems(after)
    return version > 0 and before == (editing.with_version(after, version) if is_older else after)


def _validate_and_report(before: str, after: str, options: EditOptions) -> ValidationResult:
    """Print the diff, validate the new configuration, and print its errors and warnings."""
    if _is_unchanged(before, after) and not (options.is_dry_run or options.is_local):
        return ValidationResult()
    layout = unified(("in use", "new"), context=2)
    print_diff(difference(b"corosync.conf", encode(before), encode(after), layout))
    review = _validate(before, after, is_local=options.is_local)
    restarts = [f"corosync must be restarted: {each}" for each in review.restarts]
    for kind, sentences in (
        ("Error", review.errors),
        ("Warning", (*review.warnings, *restarts)),
        ("Danger", (*review.dangers, *review.risks)),
    ):
        for sentence in sentences:
            notes.print(f"{kind}: {printable(encode(sentence))}.")
    return review


def _validate(before: str, after: str, *, is_local: bool) -> ValidationResult:
    text = encode(after)
    used = b"" if is_local else this_host.text_in_use(CONF)
    # If the file parses, errors that the current configuration has too are left to the dry run.
    problems = editing.new_problems(after, used.decode(errors="surrogateescape"))
    if problems or not settings_of(text).hosts:
        return ValidationResult(errors=problems or editing.new_problems(after))
    if missing := this_host.missing_on_host(text, CONF.parent, used):
        return ValidationResult(errors=[*map(str, missing)])
    new = parse(after)
    if this_host.own_host(new.hosts) is None:
        tool = "pvecm delnode" if is_proxmox_host() else "pmxcfs-ctl cluster leave"
        remedy = f"to remove this host from the cluster, use {tool}"
        return ValidationResult(
            errors=[f"this host, {host_name()}, is not in the node list; {remedy}"]
        )
    ring = set() if is_local else host.ring()
    old = settings_of(used if ring else b"")
    review = ValidationResult()
    for find in (likely_mistakes, ignored_lines, risky_timeouts):
        review.warnings += map(
            str, without_inherited(find(text), text, find(encode(before)), encode(before))
        )
    risks = _new_risks(encode(before), text)
    review.warnings = [each for each in review.warnings if each not in risks]
    _add_dry_run(review, after, used.decode(errors="surrogateescape") if old.hosts else "")
    if old.hosts and not review.errors:
        _add_impact(review, old, new, ring)
    elif not is_local and not review.errors:
        review.restarts.append(
            "this host's corosync is not running with the cluster's configuration"
        )
    if is_local or review.restarts or review.dangers or review.lost:
        _add_ha(review)
    review.risks = risks
    return review


def _new_risks(before: bytes, after: bytes) -> list[str]:
    """Return the settings that allow a split brain, unless the present file has them too."""
    old, new = (split_brain_risks(settings_of(text)) for text in (before, after))
    return [*map(str, without_inherited(new, after, old, before))]


def _add_ha(review: ValidationResult) -> None:
    """Ask for HA to be stopped before a change that makes nodes read-only."""
    if host.is_writable() and _may_ha_be_active():
        review.dangers.append(
            "HA is active, and resets a node that is read-only for a minute. First follow "
            f"{Recipe.STOP_HA}"
        )


def _may_ha_be_active() -> bool:
    """Whether HA holds a lock. A read-only node does not see that, and assumes the worst."""
    status = host.status()
    if status is None or "ha" not in status:
        return is_proxmox_host()
    ha = status["ha"]
    is_unknown = ha["has_resources"] and not status["writable"]
    has_manager = ha.get("has_manager") and not is_ha_disarmed(status)
    return bool(ha["lock_ages_s"] or has_manager or is_unknown)


def _add_dry_run(review: ValidationResult, after: str, in_use: str) -> None:
    """Dry-run this host's corosync with a new corosync.conf, and add any problems to ``review``.

    ``after`` is the new configuration, and ``in_use`` the current one. Unless ``in_use`` is empty,
    the dry run also tests whether corosync can switch to the new one by a reload.
    """
    trial = dry_run(after, in_use)
    if trial.obstacle:
        notes.print(
            f"The configuration could not be tested with this host's corosync: {trial.obstacle}"
        )
    if trial.failure and trial.is_inherited:
        review.warnings.append(
            f"corosync does not start with the old configuration either: {trial.failure}"
        )
    elif trial.failure:
        review.errors.append(
            f"this host's corosync does not start with the new configuration: {trial.failure}"
        )
    if trial.danger:
        review.dangers.append(
            f"this host's corosync failed a test with the new configuration: {trial.danger}"
        )
    if trial.reload_refusal:
        review.restarts.append(f'corosync refuses the reload with "{trial.reload_refusal}"')


def _add_impact(
    review: ValidationResult, old: Configuration, new: Configuration, ring: set[int]
) -> None:
    """Record in ``review`` how a corosync.conf change would affect the running cluster.

    The change may need a corosync restart, disconnect nodes, or cost the cluster its quorum.
    ``ring`` has the ids of the current corosync members.
    """
    own = this_host.own_host(old.hosts)

    @cache
    def is_unused(owner: Host, address: str) -> bool:
        if owner == own:
            return not this_host.has_address(address)
        return this_host.has_address(address) or host.is_unreachable(address)

    view = impact.ClusterView(
        0 if own is None else own.node_id,
        ring,
        running.down_links(),
        query_corosync().device_votes,
        is_unused,
    )
    if changed := impact.needs_restart(old, new):
        review.restarts.append(f"it reads {join_words(changed)} only at startup")
    if 0 < running.version() < old.version:
        review.restarts.append(
            f"the running corosync has not loaded the previous change (version {old.version})"
        )
    lost = impact.cut_off_hosts(old, new, view)
    review.lost = {*lost}
    review.warnings += [*lost.values(), *impact.changes_to_confirm(old, new)]
    if not lost:
        review.warnings += impact.unused_addresses(old, new, view)
    review.warnings += [
        f"pmxcfs is not running on {name}, so its corosync keeps the old configuration"
        for name in conf_update.nodes_without_daemon().values()
    ]
    if shortfall := impact.quorum_shortfall(old, new, view, review.lost):
        review.dangers.append(f"the cluster would become read-only: {shortfall}")


def _apply(
    before: str, after: str, review: ValidationResult, options: EditOptions, file: Path
) -> None:
    """Apply the edited corosync.conf ``after``, asking first if ``review`` has warnings.

    Nothing is applied in a dry run, if ``review`` has errors, or if the operator declines. ``file``
    holds the edited configuration, so that an error message can give the command for a retry.
    """
    local = ["--local"] if options.is_local else []
    command = shlex.join(["pmxcfs-ctl", "cluster", "edit", *local, "--file", str(file)])
    assume_yes = options.assume_yes or options.is_forced
    if review.errors:
        raise CommandError(
            f"nothing was changed. Correct the errors in {file}, then run: {command}"
        )
    if options.is_dry_run:
        if review.harm and not options.is_forced:
            raise CommandError(f"this configuration {review.harm}, and needs --force")
        if (review.warnings or review.restarts) and not assume_yes:
            raise CommandError(
                f"this configuration has warnings. To use it anyway: {command} --yes"
            )
        out.print("The configuration can be used. Nothing was changed, as this is a dry run.")
        return
    if _is_unchanged(before, after):
        conf_update.free_abandoned_lock()
        out.print("nothing was changed")
        return
    if review.harm and not options.is_forced:
        if options.assume_yes or not ask_yes_no(f"This {review.harm}. Use it anyway?"):
            raise CommandError("nothing was changed: this configuration needs --force")
    elif review.warnings or review.restarts:
        require_confirmation(
            "Use this configuration?", assume_yes=assume_yes, override=f"{command} --yes"
        )
    if options.is_local:
        _write_to_host(after)
    else:
        _publish(before, after, review)


def _publish(before: str, after: str, review: ValidationResult) -> None:
    """Write the edited corosync.conf to /etc/pve, and roll it back if a reload fails unexpectedly.

    Args:
        before: the content before editing. If the file has changed since, nothing is written.
        after: the edited content.
        review: the result of validating ``after``. It tells whether a reload should succeed.
    """
    used = host.conf_text()
    ring = host.ring()
    is_ha_active = _may_ha_be_active()
    staying = ring - {each.node_id for each in review.lost}
    # The operator may have accepted that corosync needs a restart, or that the cluster may stop.
    # A reload is then not expected to succeed, so there is no rollback.
    must_load = not (review.restarts or review.dangers)

    def settle(text: str) -> bool:
        if must_load:
            conf_update.load_or_roll_back(text, used, staying)
        else:
            conf_update.wait_until_on_host(text)
        return must_load

    text = conf_update.publish(before, conf_update.with_next_version(after), settle)
    if not must_load:
        out.print(f"{TREE_CONF} has version {parse(text).version}.")
        if review.restarts:
            present = ring - conf_update.nodes_without_daemon().keys()
            _print_restarts(text, present, is_ha_active=is_ha_active)
        else:
            out.print("If the cluster is now read-only, run pmxcfs-ctl explain")
        return
    out.print(f"corosync uses version {parse(text).version} of {TREE_CONF}.")
    if pending := query_corosync().awaits_restart:
        out.print(
            f"corosync still has to be restarted on all nodes, to apply {join_words(pending)}."
        )
    if absent := _offline_hosts(text, staying):
        out.print("Each offline host needs the new corosync.conf before it can rejoin the cluster:")
        for each in absent:
            out.print(f"    scp {CONF} {_scp_target(each.address)}")


def _scp_target(address: str) -> str:
    return f"{quote_argument(f'[{address}]' if ':' in address else address)}:{CONF.parent}/"


def _offline_hosts(text: str, present: set[int]) -> list[Host]:
    own = this_host.own_host(hosts := parse(text).hosts)
    return [
        each
        for each in hosts
        if each != own and each.node_id not in present and not each.is_invited
    ]


def _print_restarts(text: str, present: set[int], *, is_ha_active: bool) -> None:
    """Print one line that restarts corosync on all hosts with the new corosync.conf ``text``.

    ``present`` holds the ids of the nodes that receive the file through pmxcfs. The others get a
    copy. No corosync is restarted until every host has been reached.
    """
    if is_ha_active:
        out.print(f"HA may be active. To activate the configuration, follow {Recipe.NOT_LOADED}")
        return
    own = this_host.own_host(hosts := parse(text).hosts)
    announced = {each["node_id"]: each["ip"] for each in host.present_members()}
    addresses = {
        each: announced.get(each.node_id) or each.address
        for each in hosts
        if each != own and not each.is_invited
    }
    steps = [
        f"ssh {quote_argument(address)} true"
        if each.node_id in present
        else f"scp {CONF} {_scp_target(address)}"
        for each, address in addresses.items()
    ]
    places = (f"ssh {quote_argument(address)} " for address in addresses.values())
    steps += [f"{place}systemctl restart corosync" for place in ("", *places)]
    out.print(
        "To activate the new configuration, run this line. Omit any host that is powered off. "
        "Nodes may be read-only until corosync has restarted on all of them:"
    )
    out.print(f"    {' && '.join(steps)}")


def _write_to_host(after: str) -> None:
    """Replace corosync.conf in /etc/corosync on this host only, for ``cluster edit --local``.

    The file gets a higher config_version, so that pmxcfs does not overwrite it with the cluster's.
    """
    text = conf_update.with_next_version(after)
    write_atomically(CONF, encode(text), 0o644)
    out.print(f"{CONF} has version {parse(text).version}, on this host only.")
    _print_restarts(text, set(), is_ha_active=_may_ha_be_active())
    out.print(f"Once this node is writable, follow {Recipe.RESTORE_CONF}")
