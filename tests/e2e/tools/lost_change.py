"""Runs on a node: keeps a tree with a guest and a storage, as if the node had lost a split."""

import os
import time
from pathlib import Path

from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.effects import KeepTree, Loss, StoreCommonTree
from pmxcfs.core.storage.kept.merge_bases import CommonTreeFiles
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.tree.comparison import Fork
from pmxcfs.core.tree.state import Memdb
from pmxcfs.tools.offline.check import load_undamaged_tree
from pmxcfs.tools.offline.guests import add

DATABASE, OTHERS = Path("/var/lib/pve-cluster/config.db"), frozenset({NodeId(2)})

tree, era, bases = load_undamaged_tree(DATABASE), os.urandom(8), CommonTreeFiles(DATABASE)
version, memdb = tree.root.version, Memdb(tree, 0)
bases.store(StoreCommonTree(OTHERS, tuple(tree.entries()), (), era))
add(memdb, b"nodes/node1/lxc/100.conf", b"rootfs: nas:1\n", 1)
add(memdb, b"storage.cfg", b"nfs: nas\n\tnodes old,node1\n", 1)
loss = Loss(OTHERS, version, Fork(version, version), (), frozenset([era]), (), era)
KeptTrees(DATABASE).keep(KeepTree(tuple(tree.entries()), int(time.time()), loss))
bases.complete(KeptTrees(DATABASE).kept()[-1], tuple(tree.entries()), loss)
