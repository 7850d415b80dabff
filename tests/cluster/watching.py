"""A process that watches quorum and the configuration map, for tests: one JSON object a report."""

import json
import logging
import subprocess
import sys

import trio

from pmxcfs.daemon.corosync import reconnecting
from pmxcfs.daemon.corosync.cmap import NODE_PREFIX, ClusterMapWatch, CmapHandle
from pmxcfs.daemon.corosync.quorum import QuorumWatch


def main():
    logging.basicConfig(level=logging.DEBUG)
    reconnecting.TICK_S, reconnecting.GAP_S, reconnecting.CLOSE_S_MAX = 0.1, 0.2, 1.0
    if "--reload-during-read" in sys.argv:
        _reload_during_first_read()
    trio.run(_watch)


def _reload_during_first_read():
    get = CmapHandle._get

    def reload_and_get(self, handle_id, key):
        if key.startswith(NODE_PREFIX):
            CmapHandle._get = get
            subprocess.run(["corosync-cfgtool", "-R"], check=True, capture_output=True)
        return get(self, handle_id, key)

    CmapHandle._get = reload_and_get


async def _watch():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(QuorumWatch(_say_quorate, on_ring=_say_ring).run)
        nursery.start_soon(ClusterMapWatch(_say_cluster).run)
        async for _ in trio.lowlevel.FdStream(sys.stdin.fileno()):
            pass  # end of input is the only command
        nursery.cancel_scope.cancel()


def _say_quorate(is_quorate):
    _say(quorate=is_quorate)


def _say_ring(ring):
    _say(ring=sorted(ring))


def _say_cluster(info):
    nodes = [[node.node_id, node.name] for node in info.nodes]
    _say(cluster={"name": info.name, "version": info.config_version, "nodes": nodes})


def _say(**what):
    print(json.dumps(what), flush=True)


if __name__ == "__main__":
    main()
