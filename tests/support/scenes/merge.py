"""A merge base, the edits of two sides, and the plan that merges them."""

from typing import NamedTuple

from pmxcfs.core.three_way.files import ThreeTrees
from pmxcfs.core.three_way.results import Removals
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.check import ask_nothing
from pmxcfs.tools.merge.planning import plan_merge
from pmxcfs.tools.planner.decisions import Kind
from pmxcfs.tools.planner.plan import DIRECTORY
from tests.support.scenes.tree import do, put

GUESTS = "nodes/one/qemu-server"
STORAGE = b"dir: local\n\tpath /var/lib/vz\n\n"


def write(path, content):
    """Save a file as the management tools do: by a temporary file that replaces it."""

    def edit(memdb):
        for count in range(1, path.count("/") + 1):
            directory = "/".join(path.split("/")[:count]).encode()
            if memdb.tree.find(directory) is None:
                do(memdb, Mkdir(directory))
        draft = f"{path}.tmp.1"
        do(memdb, Create(draft.encode()))
        put(memdb, draft, content if isinstance(content, bytes) else content.encode())
        do(memdb, Rename(draft.encode(), path.encode()))

    return edit


def move(path, target):
    def edit(memdb):
        for count in range(1, target.count("/") + 1):
            directory = "/".join(target.split("/")[:count]).encode()
            if memdb.tree.find(directory) is None:
                do(memdb, Mkdir(directory))
        do(memdb, Rename(path.encode(), target.encode()))

    return edit


def remove(path):
    return lambda memdb: do(memdb, Delete(path.encode()))


def base():
    memdb = Memdb(Tree.new(), now_s=0)
    for path, content in {
        "storage.cfg": STORAGE,
        "datacenter.cfg": b"keyboard: de\n",
        "corosync.conf": b"totem {}\n",
        "ha/manager_status": b"{}",
        "nodes/one/lrm_status": b"{}",
        "nodes/one/pve-ssl.key": b"key 1\n",
        "nodes/one/pve-ssl.pem": b"pem 1\n",
        "nodes/two/notes": b"of two\n",
        "priv/token.cfg": b"",
        f"{GUESTS}/100.conf": b"cores: 1\nmemory: 512\nname: a\nnet0: x\n",
        f"{GUESTS}/101.conf": b"meta: ctime=1\nname: b\n",
    }.items():
        write(path, content)(memdb)
    return memdb


def copied(memdb):
    return Memdb(Tree.from_entries(memdb.tree.entries()), now_s=0)


def edited(memdb, *edits):
    side = copied(memdb)
    for edit in edits:
        edit(side)
    return side


class Outcome(NamedTuple):
    """A merge's plan, sorted into the parts that tests ask about."""

    changes: tuple
    directories: tuple
    emptied: tuple
    conflicts: tuple
    skipped: tuple
    has_base: bool


def merge_trees(bases, kept, current, removals=Removals.LEAVE, ask=ask_nothing):
    trees = ThreeTrees(bases, kept, current)
    plan, conflicts = plan_merge(trees, removals, ask=ask)
    return Outcome(
        tuple(each for each in plan.changes if DIRECTORY not in (each.before, each.after)),
        tuple(each.path for each in plan.changes if each.after is DIRECTORY),
        tuple(each.path for each in plan.changes if each.before is DIRECTORY),
        tuple(conflicts),
        tuple(each.subject for each in plan.of_kind(Kind.KEPT)),
        trees.has_base,
    )


def merged(there, here, before=(), removals=Removals.LEAVE, ask=ask_nothing):
    """Return the plan after both sides of a partition have made their edits."""
    common = edited(base(), *before)
    current = edited(common, write("priv/lock/of-the-cluster", ""), *here)
    return merge_trees([common.tree], edited(common, *there).tree, current.tree, removals, ask)


def is_empty(plan):
    return not (plan.changes or plan.directories or plan.conflicts)


def changes(plan):
    """Return the resulting content by path, for a plan without conflicts."""
    assert plan.conflicts == ()
    return {
        change.path.decode(): change.after.decode()
        for change in plan.changes
        if change.after is not None
    }


def reasons(plan):
    return {conflict.versions.path.decode(): conflict.reason for conflict in plan.conflicts}


def merged_file(path, before, there, here):
    plan = merged([write(path, there)], [write(path, here)], [write(path, before)])
    return [change.after.decode() for change in plan.changes], [
        conflict.name.decode() for conflict in plan.conflicts
    ]
