"""Applies the executor's plans to files in memory."""

from pmxcfs.tools.planner.plan import DIRECTORY, Snapshot
from pmxcfs.tools.wording import text as wording


def snapshot(files, directories=()):
    """Return files, given as text, with these directories and all that they are in."""
    parents = {path[:at] for path in files for at, letter in enumerate(path) if letter == "/"}
    encoded = {path.encode(): text.encode() for path, text in files.items()}
    return Snapshot(encoded, frozenset(each.encode() for each in (*parents, *directories)))


def applied(present, changes):
    """Return the files and the directories after these changes, as text."""
    tree = {**present.files, **dict.fromkeys(present.directories, DIRECTORY)}
    for change in changes:
        assert tree.pop(change.source or change.path, None) == change.before
        assert change.path not in tree
        tree |= {} if change.after is None else {change.path: change.after}
    files = {path.decode(): text.decode() for path, text in tree.items() if text is not DIRECTORY}
    directories = snapshot(files, (x.decode() for x in tree if tree[x] is DIRECTORY)).directories
    return files, {each.decode() for each in directories}


def said_by(plan):
    """Return the sentences of a plan."""
    return "\n".join(wording.text_of(plan.decisions))


def reasons(decisions):
    """Return the reasons of some decisions by name, as in JSON."""
    return {each.reason.name.lower() for each in decisions}
