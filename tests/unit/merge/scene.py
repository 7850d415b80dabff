"""A tree that two sides begin with, and what they do to it."""

from pmxcfs.tree.operations import Create, Delete, Mkdir, Rename
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree
from tests.unit.tree.scene import do, put

GUESTS = "nodes/one/qemu-server"
STORAGE = b"dir: local\n\tpath /var/lib/vz\n\n"


def write(path, content):
    """Save a file as the management tools do: by a draft that replaces it."""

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
