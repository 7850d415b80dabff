"""Faults that only a cluster's clients meet: a node's port fails, or a lock is taken."""

import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.cluster.recovering import mounted
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, wait_while
from pmxcfs_lab.faults.fault import NodeFault
from pmxcfs_lab.host import ports
from pmxcfs_lab.node.forward import Impairment
from pmxcfs_lab.plan import Plan, port_number

LOCKED_WITHIN_S = 10.0 * PATIENCE
"""As long as Proxmox VE waits for a lock."""

RELEASED_WITHIN_S = 30.0 * PATIENCE

LockName = Annotated[str, Meta(pattern=r"^\w[\w.@:+-]*$", max_length=200)]

TAKE = """
test -e /etc/pve/.version || { echo /etc/pve is not mounted >&2; exit 1; }
mkdir -p /etc/pve/priv/lock /run/held-locks && mkdir "$1" && echo "$3" >"$2" || exit
setsid --fork sh -c "$4" sh "$1" "$2" "$3" </dev/null >/dev/null 2>&1
"""
HOLD = """
turn=0
while read -r order <"$2"; do
    case $order in
    "$3") [ $((turn = (turn + 1) % 40)) != 0 ] || touch -c -d "@$(date +%s)" "$1" ;;
    release) test -e /etc/pve/.version && { test ! -e "$1" || rmdir "$1"; } && exec rm "$2" ;;
    *) exit ;;
    esac
    sleep 0.5
done
"""
"""Renews the lock $1 every 20 s while the file $2 holds the word $3, or releases it on request."""

RELEASE = 'test -e /etc/pve/.version && { test ! -e "$1" || rmdir "$1"; }'


@dataclass(frozen=True, slots=True)
class PortFault(NodeFault):
    """The base class of faults between the host and the forwarded ports of a node."""

    port: int | str = "all"  # "ssh", "api", or the port's number on the node

    @classmethod
    def lacks(cls, plan: Plan) -> str | None:
        if any(map(plan.forwarded, plan.names)):
            return None
        return "This fault needs forwarded ports: use an image, or `ports` in a lab file."

    def touched(self, plan: Plan) -> tuple[str, ...]:
        return ()

    def why_impossible(self, plan: Plan) -> str | None:
        return NodeFault.why_impossible(self, plan) or self.missing_port(plan)

    def missing_port(self, plan: Plan) -> str | None:
        """Say so if the node does not forward the fault's port."""
        forwarded = plan.forwarded(self.node)
        if forwarded and set(self._ports(plan)) <= set(forwarded):
            return None
        return (
            f"The forwarded ports of {self.node} are: {', '.join(map(str, forwarded)) or 'none'}."
        )

    def inject(self, lab: Cluster) -> None:
        how = self.name.removeprefix("port_")
        self._set(lab, Impairment(how=how, ports=self._ports(lab.plan), delay_s=self._delay_s()))

    def lapse(self, lab: Cluster) -> str | None:
        is_set = repr(self) in ports.faults(lab.layout, lab.plan.resolve(self.node))
        return None if is_set else "the ports work again, for example because `up` was run"

    def heal(self, lab: Cluster) -> None:
        self._set(lab, None)

    def _delay_s(self) -> float:
        return 0.0

    def _ports(self, plan: Plan) -> list[int]:
        return [*plan.forwarded(self.node)] if self.port == "all" else [port_number(self.port)]

    def _set(self, lab: Cluster, own: Impairment | None) -> None:
        node = lab.plan.resolve(self.node)
        wanted = {**ports.faults(lab.layout, node), repr(self): own}
        ports.set_faults(lab.layout, node, {key: each for key, each in wanted.items() if each})
        if node in lab.running():
            ports.wait_for_forwarder(lab.layout, node)


@dataclass(frozen=True, slots=True)
class PortRefused(PortFault):
    """A node's forwarded ports refuse new connections, and open ones are reset."""

    name = "port_refused"


@dataclass(frozen=True, slots=True)
class PortSilent(PortFault):
    """A node's forwarded ports accept connections but pass no data, so clients time out.

    After healing, a client that still waits is served.
    """

    name = "port_silent"


@dataclass(frozen=True, slots=True)
class PortSlow(PortFault):
    """Each answer through a node's forwarded ports is delayed by `delay_ms`.

    So is each step of a TLS or ssh handshake.
    """

    name = "port_slow"
    delay_ms: Annotated[float, Meta(gt=0, le=600_000)] = 2000.0

    def _delay_s(self) -> float:
        return self.delay_ms / 1000


@dataclass(frozen=True, slots=True)
class PortReset(PortFault):
    """A node's forwarded ports reset every connection, new or open."""

    name = "port_reset"


@dataclass(frozen=True, slots=True)
class HeldLock(NodeFault):
    """A node holds a cluster lock and renews it, so that other requests for the lock time out.

    `mkdir` of the lock fails, and Proxmox VE reports "got lock request timeout".
    """

    name = "held_lock"
    node: str = "node1"
    lock: LockName = field(default="file-user_cfg", metadata={"is_always_shown": True})

    def touched(self, plan: Plan) -> tuple[str, ...]:
        return ()

    def available(self, lab: Cluster) -> str | None:
        reason = NodeFault.available(self, lab)
        return reason or ("It holds this lock already." if self._taken(lab).exists() else None)

    def inject(self, lab: Cluster) -> None:
        take = ("sh", "-c", TAKE, "sh", self._path, self._orders, secrets.token_hex(8), HOLD)

        def reason() -> str | None:
            done = lab.exec(self.node, *take)
            if done:
                return None
            [row] = lab.quick_statuses(self.node)
            said = done.stderr.decode(errors="replace").strip()
            return "it has no quorum" if row.quorate is False else said

        wait_while(reason, LOCKED_WITHIN_S, f"{self.node} did not get the lock {self.lock}")
        self._taken(lab).touch()

    def lapse(self, lab: Cluster) -> str | None:
        if not self._taken(lab).exists():
            return None
        if not lab.exec(self.node, "test", "-e", self._orders):
            return f"{self.node} has rebooted, so the lock expires"
        if mounted(lab.provider, [self.node]) and not lab.exec(self.node, "test", "-e", self._path):
            return "the lock was removed, or has expired"
        return None

    def heal(self, lab: Cluster) -> None:
        """Release the lock. If no node has quorum, its holder does so as soon as it can."""
        if not self._taken(lab).exists():  # the lock may be somebody else's
            return
        order = "end" if self._release(lab) else "release"
        with suppress(LabError):  # the node is off, or has rebooted
            lab.write(self.node, self._orders, f"{order}\n")
        self._taken(lab).unlink()

    def _release(self, lab: Cluster) -> bool:
        plan = lab.plan
        side = max(lab.groups(), key=len) if plan.is_cluster else (self.node,)
        if plan.is_cluster and 2 * len(side) <= len(plan.names):
            return False

        def reason() -> str | None:
            script = ("sh", "-c", RELEASE, "sh", self._path)
            is_released = any(lab.exec(node, *script) for node in mounted(lab.provider, side))
            return None if is_released else "no node has quorum"

        with suppress(LabError):
            wait_while(reason, RELEASED_WITHIN_S, "The lock was not released")
            return True
        return False

    def _taken(self, lab: Cluster) -> Path:
        return lab.layout.run / f"{lab.plan.node(self.node).node_id}.{self.lock}.held"

    @property
    def _path(self) -> str:
        return f"/etc/pve/priv/lock/{self.lock}"

    @property
    def _orders(self) -> str:
        return f"/run/held-locks/{self.lock}"
