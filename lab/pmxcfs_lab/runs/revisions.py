"""Turns the revisions of several nodes' histories into one list of what the programs have done.

A node combines the steps of a save only if they follow each other at once. So under load, or
during a fault at a call, each node has its own account of the same save.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from hashlib import sha256

from pmxcfs.core.history.db_reader import UNKNOWN_DIGEST, Revision
from pmxcfs.core.pve.secrets import is_private_file

SAME_MOMENT_MS = 50
"""Nodes apply one change at slightly different times. Within this, the tree's version decides."""

DRAFT_LIVES_MS = 2000

NO_CONTENT = (None, UNKNOWN_DIGEST, sha256(b"").digest())


@dataclass(slots=True)
class File:
    """One file, under all the names that it has had."""

    is_private: bool = False
    steps: list["Step"] = field(default_factory=list)


@dataclass(slots=True)
class Step:
    """One operation. The `replaced` of a rename is the content that its target has lost, if any."""

    revision: Revision
    file: File
    is_draft: bool = False


def steps_of(revisions: Sequence[Revision], secrets: Iterable[bytes | None] = ()) -> list[Step]:
    """Return each operation once, in order, and a save through a temporary file as one.

    A file is private from its first step if it ever has a private name, or the content of a private
    file. `secrets` has the digests of further such contents.
    """
    private = {*secrets, *(each for one in revisions if _is_private(one) for each in _digests(one))}
    private.difference_update(NO_CONTENT)
    files: dict[bytes, File] = {}
    steps = []
    for time_ms, accounts in _operations(revisions):
        one = _best_account(accounts, files)._replace(time_ms=time_ms)
        file = files.pop(one.path, None) or File()
        file.is_private |= _is_private(one) or not private.isdisjoint(_digests(one))
        if one.target is not None and _is_draft(file, one):
            for step in file.steps:
                step.is_draft = True
            action = "write" if one.replaced else "create"
            one = one._replace(action=action, path=one.target, target=None)
        if overwritten := files.get(one.target or one.path):
            file.is_private |= overwritten.is_private  # the difference would quote it
        if one.action != "delete":
            files[one.target or one.path] = file
        file.steps.append(Step(one, file))
        steps.append(file.steps[-1])
    return [step for step in steps if not step.is_draft]


def _is_private(one: Revision) -> bool:
    return any(map(is_private_file, filter(None, (one.path, one.target))))


def _digests(one: Revision) -> tuple[bytes | None, bytes | None]:
    return one.digest, one.replaced


def _operations(revisions: Iterable[Revision]) -> list[tuple[int, list[Revision]]]:
    """Return the time and all accounts of each operation, by time, or by version if it is close."""
    found: dict[tuple[object, ...], list[Revision]] = {}
    for one in sorted(revisions, key=lambda one: one.time_ms):
        if not one.is_sync and one.action != "missed":
            found.setdefault((one.writer, one.version, one.target or one.path), []).append(one)
    groups: list[list[list[Revision]]] = []
    for accounts in found.values():
        if not groups or accounts[0].time_ms - groups[-1][-1][0].time_ms >= SAME_MOMENT_MS:
            groups.append([])
        groups[-1].append(accounts)
    return [
        (timed[0].time_ms, accounts)
        for group in groups
        for timed, accounts in zip(group, sorted(group, key=lambda x: x[0].version), strict=True)
    ]


def _best_account(accounts: Sequence[Revision], files: dict[bytes, File]) -> Revision:
    """Return the account that continues the steps so far."""
    author = max((one.author for one in accounts), key=lambda each: bool(each.program))
    if rename := next((one for one in accounts if one.target is not None), None):
        lost = next((one.replaced for one in accounts if one.target is None), None)
        return rename._replace(author=author, replaced=lost)
    file = files.get(accounts[0].path)
    present = file.steps[-1].revision.digest if file else None
    return max(accounts, key=lambda one: one.replaced == present)._replace(author=author)


def _is_draft(file: File, rename: Revision) -> bool:
    """Whether a node has only written a file in order to rename it. Its name does not tell."""
    steps = [step.revision for step in file.steps]
    if not steps or steps[0].action != "create":
        return False
    if any((one.writer, one.path) != (rename.writer, rename.path) for one in steps):
        return False
    target = rename.target or b""
    if target.startswith(rename.path) and not target[len(rename.path) :][:1].isalnum():
        return False  # a backup, such as NAME.old
    is_move = target.rpartition(b"/")[2] == rename.path.rpartition(b"/")[2]
    is_prompt = rename.time_ms - steps[0].time_ms < DRAFT_LIVES_MS
    return bool(rename.replaced) or (is_prompt and not is_move)
