"""Runs a script of faults on simulated hosts, then heals them and compares their trees."""

import itertools
import random
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio
from trio.testing import MockClock

from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.database import read_database
from pmxcfs.core.tree.operations import Create, Mkdir, Write
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from tests.sim.live.corosync import STARVED_BATCH, STARVED_PAUSE_S, TOKEN_S, Corosync, corosync_conf
from tests.sim.live.disk import FAULTS
from tests.sim.live.host import DEFECTS, EPOCH_S, Host, running_as, simulate
from tests.sim.live.renewals import PERIOD_S, Renewer, file_of, lock_of, status_of
from tests.support.crashed_state import IN_MEMORY

FLOODED, SAVED = b"flooded", b"saved"
FLOOD_PERIOD_S = 0.04


def run_script(node_count, script):
    """Run actions that are separated by commas; return the times of each node's renewals.

    Raises:
        AssertionError: a check has failed.
    """
    with pytest.MonkeyPatch.context() as patch, TemporaryDirectory(dir=IN_MEMORY) as directory:
        simulate(patch)
        # trio's hooks for Hypothesis: they make the order of its tasks repeatable.
        patch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch.setattr("trio._core._run._r", random.Random(script))
        try:
            clock = MockClock(autojump_threshold=0)
            return trio.run(_run, node_count, script, Path(directory), clock=clock)
        except ExceptionGroup as group:
            first = group
            while isinstance(first, ExceptionGroup):
                first = first.exceptions[0]
            raise first from None


async def _run(node_count, script, directory):
    cluster = Cluster(node_count, directory)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.corosync.run)
        nursery.start_soon(cluster.flood)
        for host, renewer in zip(cluster.hosts.values(), cluster.renewers, strict=True):
            nursery.start_soon(host.run, renewer.run)
        try:
            for action in ["wait 7", *script.split(",")]:
                await cluster.perform(action)
            await cluster.heal_and_compare()
        finally:
            for host in cluster.hosts.values():
                host.resume()  # so that it can close its connections
        nursery.cancel_scope.cancel()
    return [renewer.renewed_s for renewer in cluster.renewers]


class Cluster:
    """Hosts that each hold a lock."""

    def __init__(self, node_count, directory):
        node_ids = [NodeId(number + 1) for number in range(node_count)]
        entries = _first_tree(node_ids)
        self.corosync = Corosync(node_ids)
        self.hosts = {
            each: Host(each, directory / str(each), self.corosync, entries) for each in node_ids
        }
        for host in self.hosts.values():
            host.hosts = [*self.hosts.values()]
        self.renewers = [Renewer(host, self.hosts) for host in self.hosts.values()]
        self._flooder, self._flood_began, self._acknowledged = None, trio.Event(), 0
        self._saved = b""

    async def flood(self):
        """Keep writing a rising number on the host that the action ``flood`` has named."""

        def note(number, result):
            if result >= 0:
                self._acknowledged = number

        await self._flood_began.wait()
        for number in itertools.count(1):
            await trio.sleep(FLOOD_PERIOD_S)
            driver = self._flooder and self._flooder.driver
            if driver and driver.is_settled and not driver.replica.gate.pace.held:
                with running_as(self._flooder):
                    driver.begin(Write(FLOODED, 0, b"%d" % number), partial(note, number))

    async def perform(self, action):
        match action.split():
            case ["wait", seconds]:
                await self._wait(float(seconds))
            case ["latency", seconds]:
                self.corosync.latency_s = float(seconds)
            case ["split", *nodes]:
                self.corosync.lose_token()
                await self._wait(TOKEN_S)
                self.corosync.split(map(int, nodes))
            case ["merge"]:
                self.corosync.split(())
            case ["force-quorum", node]:
                self.corosync.force_quorum(int(node))
            case ["end-flood"]:
                self._flooder = None
            case ["reboot-all"]:
                await self._reboot_all()
            case ["reboot-all", "without", node]:
                await self._reboot_all(int(node))
            case ["save", node, ("acknowledged" | "refused") as outcome]:
                await self._save(self.hosts[int(node)], outcome)
            case ["shut-down", node]:
                await self._shut_down(self.hosts[int(node)])
            case ["boot", node]:
                self.hosts[int(node)].defect = None
                self.corosync.start(int(node))
            case [verb, node]:
                await self._perform_on(self.hosts[int(node)], verb)
            case _:
                raise ValueError(f"unknown action: {action}")

    async def _perform_on(self, host, verb):
        if verb in (*FAULTS, "failed"):
            host.disk.set_fault(verb)
        elif verb in DEFECTS:
            host.defect = verb
            host.kill()
        elif verb == "repair":
            host.defect = None
        elif verb == "starve":
            host.starved_s = trio.current_time()
        elif verb == "foreign":
            host.is_foreign = True
            host.stop()
            for each in self.hosts.values():  # all disks are as slow as its reading
                each.disk.commit_s = STARVED_PAUSE_S / STARVED_BATCH
        elif verb == "flood":
            self._flooder = host
            self._flood_began.set()
        elif verb == "expect-writing":
            before = self._acknowledged
            await self._wait(PERIOD_S)
            assert self._acknowledged > before, f"the writer on node {host.node_id} is stuck"
        elif verb == "expect-flood":
            number = int(host.driver.replica.memdb.tree.find(FLOODED).data or 0)
            assert number >= self._acknowledged > 0, (
                f"node {host.node_id} lacks acknowledged changes"
            )
        elif verb == "restart-corosync":
            await self._interrupt_corosync(host, 0)
        elif verb == "kill-corosync":
            await self._interrupt_corosync(host, TOKEN_S)
        elif verb == "power-cut":
            host.cut_power()
            await self._interrupt_corosync(host, TOKEN_S)
        else:
            {"restart": host.stop, "kill": host.kill, "hang": host.hang, "resume": host.resume}[
                verb
            ]()

    async def _save(self, host, expected):
        """Save a file that must survive to the end, or be refused without any effect."""
        content, outcome = b"%f" % trio.current_time(), "refused"
        with suppress(OperationError), running_as(host):
            await host.save(SAVED, content)
            self._saved, outcome = content, "acknowledged"
        assert outcome == expected, f"the save on node {host.node_id} was {outcome}"

    async def _reboot_all(self, absent=None):
        """Kill all daemons, empty their run directories, repair the disks, and start again."""
        for host in self.hosts.values():
            host.defect = "never-starts"
            host.cut_power()
            self.corosync.stop(host.node_id)
        await trio.sleep(0.1)
        for host in self.hosts.values():
            host.disk.set_fault(None)
        await trio.sleep(2)
        for node_id in sorted(self.hosts.keys() - {absent}):
            await self.perform(f"boot {node_id}")

    async def _shut_down(self, host):
        host.defect = "never-starts"
        host.stop()
        await trio.sleep(1)
        host.cut_power()
        self.corosync.stop(host.node_id)

    async def _interrupt_corosync(self, host, unnoticed_s):
        if unnoticed_s:
            self.corosync.lose_token()
            await self._wait(unnoticed_s)
        self.corosync.stop(host.node_id)
        await self._wait(1.5)
        self.corosync.start(host.node_id)

    async def _wait(self, seconds):
        for renewer in self.renewers:
            renewer.hurry()
        await trio.sleep(seconds)
        for renewer in self.renewers:
            renewer.check()

    async def heal_and_compare(self):
        """End all faults. Every node must then renew its lock, and store the same tree."""
        healed_s = trio.current_time()
        await self.perform("latency 0.002")
        await self.perform("merge")
        self._flooder = None
        for host in self.hosts.values():
            host.defect, host.starved_s = None, inf
            host.is_foreign, host.disk.commit_s = False, 0.0
            host.disk.set_fault(None)
            host.resume()
        await self._wait(2 * PERIOD_S - healed_s % PERIOD_S + 1)  # ends between two renewals
        tree = self.hosts[1].tree
        saved = self.hosts[1].driver.replica.memdb.tree.find(SAVED).data
        assert saved == self._saved, "the file differs from its last acknowledged save"
        for host, renewer in zip(self.hosts.values(), self.renewers, strict=True):
            assert max(renewer.renewed_s) >= healed_s, f"node {host.node_id} has not recovered"
            assert host.tree == tree, f"the trees of nodes 1 and {host.node_id} differ"
            host.defect = "never-starts"
            host.stop()
        await trio.sleep(1)
        for host in self.hosts.values():
            stored = {entry.inode: entry for entry in read_database(host.options.database)}
            assert stored == tree, f"the database of node {host.node_id} differs from its tree"


def _first_tree(node_ids):
    memdb = Memdb(Tree.new(), EPOCH_S)
    conf = Create(COROSYNC_CONF), Write(COROSYNC_CONF, 0, corosync_conf(node_ids))
    for operation in (
        *conf,
        Mkdir(b"priv"),
        Mkdir(b"priv/lock"),
        *map(Create, (FLOODED, SAVED)),
        Mkdir(b"nodes"),
    ):
        memdb.apply(operation, node_ids[0], EPOCH_S, EPOCH_S)
    for node_id in node_ids:
        for operation in (
            Mkdir(lock_of(node_id)),
            Mkdir(b"nodes/node%d" % node_id),
            Create(status_of(node_id)),
            Create(file_of(node_id)),
        ):
            memdb.apply(operation, node_id, EPOCH_S, EPOCH_S)
    return tuple(memdb.tree.entries())
