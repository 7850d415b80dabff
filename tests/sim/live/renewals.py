"""Renews a lock on each node as Proxmox HA does, and checks how long that takes.

Source of the bounds: docs/guarantees.md.
"""

from contextlib import suppress
from math import inf

import trio

from pmxcfs.core.errors import OperationError
from pmxcfs.core.tree.operations import SetMtime, Write
from pmxcfs.daemon.node.timer import next_tick_s
from tests.sim.live.host import now_s

PERIOD_S, RETRY_S = 10.0, 5.0
BOUND_S = 10.0
BOUND_WITH_HANG_S = 30.0
BOUND_WITH_TWO_HANGS_S = 43.0
"""If a daemon hangs after each restart, a second fault can make a renewal fail just before the
moment between two hangs. The retry then waits for the next one."""
BOUND_WITH_STARTUP_WAIT_S = 17.0
"""From a node's start or quorum, if the daemon of a reachable host is missing."""
STALL_S_MAX = 300.0
"""How long a node keeps working when its own disk is stalled."""


def lock_of(node_id):
    return b"priv/lock/ha_agent_node%d_lock" % node_id


def status_of(node_id):
    return b"nodes/node%d/lrm_status" % node_id


def file_of(node_id):
    return b"file%d" % node_id


class Renewer:
    """The HA agent of one host.

    Attributes:
        renewed_s: the times of all successful renewals.
    """

    def __init__(self, host, hosts):
        self.renewed_s = []
        self._host, self._hosts = host, hosts
        self._due_s = None
        self._is_waiting = False
        self._pause = trio.CancelScope()

    def hurry(self):
        """Renew now, so that a change meets the fault that has just begun."""
        self._pause.cancel()

    async def run(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_saving)
            await self._keep_renewing()

    async def _keep_saving(self):
        """Another program saves a file, which may have to wait for the disk."""
        while True:
            await trio.sleep_until(next_tick_s(PERIOD_S))
            await self._host.awake.wait()
            await trio.lowlevel.checkpoint()  # a daemon that was killed in its hang ends here
            with suppress(OperationError):
                await self._host.save(file_of(self._host.node_id), b"%d" % now_s())

    async def _keep_renewing(self):
        host, driver = self._host, self._host.driver
        while True:
            await host.awake.wait()
            with suppress(OperationError):
                await self._renew(driver)
                await driver.submit(Write(status_of(host.node_id), 0, b"%d" % now_s()))
            period_s = PERIOD_S if self._due_s is None else RETRY_S
            with trio.move_on_at(next_tick_s(period_s)) as self._pause:
                await trio.sleep_forever()

    async def _renew(self, driver):
        if self._due_s is None:
            self._due_s = trio.current_time()
        began_s, self._is_waiting = trio.current_time(), True
        try:
            await driver.submit(SetMtime(lock_of(self._host.node_id), now_s()))
            if trio.current_time() - began_s > 2 * self._host.corosync.latency_s:
                self.check()  # otherwise the node was ready, and this agent was pausing
        except OperationError:
            self.check()
            raise
        finally:
            self._is_waiting = False
        self._due_s = None
        self.renewed_s.append(trio.current_time())

    def check(self):
        """Fail if a healthy node is still waiting for a renewal that is overdue."""
        host, corosync, time_s = self._host, self._host.corosync, trio.current_time()
        if not (self._is_waiting and self._is_healthy()):
            return
        since_s = max(
            self._due_s, corosync.changed_s, host.started_s, host.woke_s, host.disk.changed_s
        )
        deadline_s = since_s + BOUND_S
        was_disturbed = max(corosync.changed_s, host.started_s) > self._due_s - BOUND_S
        for node_id in corosync.ring_of(host.node_id) - {host.node_id}:
            other = self._hosts[node_id]
            if other.defect == "hangs-at-join" and was_disturbed:
                deadline_s = max(deadline_s, since_s + BOUND_WITH_TWO_HANGS_S)
            elif not other.awake.is_set() or other.woke_s >= since_s:
                deadline_s = max(deadline_s, since_s + BOUND_WITH_HANG_S)
            elif other.is_starved:  # an exception in docs/guarantees.md
                deadline_s = inf
            elif other.driver is None or other.defect:
                began_s = max(host.started_s, corosync.quorate_since_s[host.node_id])
                deadline_s = max(deadline_s, began_s + BOUND_WITH_STARTUP_WAIT_S)
        replica = host.driver.replica
        assert time_s <= deadline_s, (
            f"node {host.node_id} could not renew its lock from {since_s:.1f} s to {time_s:.1f} s: "
            f"{replica.mode.name}, errno {replica.refusal}, waits for {replica.monitor.culprits}"
        )

    def _is_healthy(self):
        host, disk = self._host, self._host.disk
        is_tolerated = disk.is_blocking and trio.current_time() - disk.changed_s < STALL_S_MAX
        return (
            host.driver is not None
            and host.awake.is_set()
            and not host.is_starved
            and host.defect is None
            and host.node_id in host.corosync.quorate_since_s
            and (disk.fault is None or is_tolerated)
        )
