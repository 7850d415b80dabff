"""Checks ``--only`` and ``FILE:ENTRY`` on undo's command line, and finds their last change."""

from collections.abc import Mapping, Sequence
from itertools import takewhile

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.pve.key_changes import changed_values
from pmxcfs.core.terminal.output import join_words, printable
from pmxcfs.tools.paths import entries_named
from pmxcfs.tools.timeline.names import Name
from pmxcfs.tools.timeline.recorded import ABSENT, BeforeRevision, Transition, in_order
from pmxcfs.tools.timeline.steps import recorded_steps
from pmxcfs.tools.undo.commands import Commands
from pmxcfs.tools.undo.proposals.differences import Facts, Request, find_differences
from pmxcfs.tools.undo.proposals.parts import Part


def parts_of(paths: Mapping[Name, Sequence[bytes]], keys: Sequence[str]) -> dict[bytes, Part]:
    """Return the files of which only a part is undone. ``paths`` has those of each name."""
    if keys and (others := [str(name) for name in paths if not name.has_keys]):
        raise CommandError(
            f"--only cannot be used for {others[0]}. Name guests, datacenter.cfg, a node's config, "
            "or sections such as storage.cfg:pbs"
        )
    parts: dict[bytes, Part] = {}
    for name, of_name in paths.items():
        for path in of_name:
            if name.entry and kind_of(path).syntax is Syntax.CRON:
                raise CommandError(f"the entries of {printable(path)} have no names: name the file")
            if name.entry and (keys or not any(x.entry is None and x.covers(path) for x in paths)):
                parts[path] = Part((*parts.get(path, Part()).words, name.entry), keys)
            elif keys:
                parts[path] = Part((), keys)
    return parts


def check_parts(facts: Facts, request: Request) -> None:
    """Fail where "nothing to undo" would be wrong: for a mistyped name, or for another guest."""
    differences = find_differences(Facts(facts.timeline, facts.present, ask=facts.ask), request)
    for path, part in facts.parts.items():
        whole = differences.get(path)
        if whole and whole.content is None:
            continue  # the plan says that the old version is unknown
        texts = [facts.text_at(path), whole.content or b"" if whole else facts.text_at(path)]
        name = printable(path)
        if part.keys and not facts.text_at(path).strip():
            raise CommandError(f"{name} is missing or empty, so undo it without --only")
        if part.keys and whole and whole.goal.state is ABSENT:
            raise CommandError(f"{name} did not exist at that time, so it had none of these keys")
        if whole and whole.guest and whole.guest.is_reused:
            raise CommandError(f"{name} belonged to another guest at that time")
        for word in part.words:
            found = [entries_named(path, [text], word) for text in texts]
            if not (all(found) if part.keys else any(found)):
                when = "both now and" if part.keys else "now or"
                raise CommandError(f"{name} has no entry {printable(word)} {when} at that time")
        known = {each.key for text in texts for each in changed_values(path, b"", text)}
        if unknown := [key for key in part.keys if key not in known]:
            raise CommandError(
                f"{name} has no key {join_words(unknown, 'or')}, now or at that time"
            )


def before_last_change(facts: Facts, request: Request, commands: Commands) -> BeforeRevision:
    """Return the point just before the last change of the one part that was named."""
    if len(request.paths) > 1:
        raise CommandError("for entries or keys of several files, add --since or --before")
    (path,) = request.paths
    timeline = facts.timeline
    places = (path, *timeline.other_paths_of_guest(path))
    changes: list[Transition] = in_order(x for each in places for x in timeline.paths[each])
    for step in reversed([*recorded_steps(path, changes, timeline)]):
        old, new = (timeline.text_of(each.state) for each in (step.old, step.new))
        if step.first and facts.parts[path].differs(path, old, new):
            target = BeforeRevision(_start_of_command(step.first, changes, path, facts).number)
            if step.first.author.is_undo and not request.is_exact:
                again = commands.undo(Request(target, request.paths))
                raise CommandError(
                    f"nothing was changed, because the last change was itself an undo. To revert "
                    f"that: {again}"
                )
            return target
    raise CommandError(
        f"this node's history has no such change. To look in the backups too: "
        f"{commands.history(request.paths)}"
    )


def _start_of_command(
    last: Revision, changes: Sequence[Transition], path: bytes, facts: Facts
) -> Revision:
    """One command may save several times: Proxmox VE disables a user before it deletes it."""
    earlier = [each for each in reversed(changes) if each.revision.number <= last.number]
    *_, first = takewhile(lambda each: each.action == earlier[0].action, earlier)
    old = facts.timeline.text_of(first.before)
    has_effect = old.strip() and facts.parts[path].differs(path, old, facts.text_at(path))
    return first.revision if has_effect else last
