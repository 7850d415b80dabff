"""Generates random actions from a seed: mostly requests, sometimes a fault.

Each world has its own weights (swarm testing): some actions never occur, and others often. With
fixed weights, two rare faults would almost never coincide.
"""

from pathlib import PurePosixPath

from tests.sim.world.node import CRASH_POINTS, Node

PATHS = ("/a", "/b", "/c", "/d/a", "/d/b", "/e/a")
DIRECTORIES = ("/d", "/e", "/d/f")
GUESTS = ("/nodes/n1/qemu-server/7.conf", "/nodes/n2/qemu-server/7.conf", "/nodes/n2/lxc/7.conf")
CONFIGURATION = "/corosync.conf"
CLUSTER = "nodelist{;node{;nodeid:1;ring0_addr:a1;};};quorum{;provider:corosync_votequorum;};"
LOCKS = ("/priv/lock/a", "/priv/lock/b")

FACTORS = (0, 0.5, 1, 1, 1, 3)
"""The factors by which a world's weights differ from the default weights."""

LOCK_FACTORS = {"mkdir": 2, "touch": 3, "tick": 3, "skew": 4, "write": 0.5, "rename": 0.5}
"""Additional factors for the weights in worlds that use locks."""

STEADY = frozenset(["deliver", "write", "tell_quorum", "restart", "rejoin", "reconnect"])
"""The actions that occur in every world."""

WEIGHTS = {
    "deliver": 60,
    "write": 12,
    "mkdir": 2,
    "delete": 2,
    "rename": 1.5,
    "touch": 1.5,
    "tell_quorum": 10,
    "rejoin": 3,
    "settle": 1.5,
    "tick": 2,
    "split": 0.8,
    "heal": 1.2,
    "mute": 0.5,
    "kill": 0.4,
    "stop": 0.3,
    "crash": 0.5,
    "wipe": 0.1,
    "restart": 3,
    "disconnect": 0.4,
    "reconnect": 2,
    "announce_again": 0.3,
    "doom": 0.9,
    "refuse_sends": 0.3,
    "disk": 0.3,
    "mend": 2,
    "retry": 4,
    "lose_patience": 1,
    "verify": 0.5,
    "skew": 0.2,
}

BUSY_WEIGHTS = {"busy": 0.6, "free": 3}
"""Additional weights for runs in which corosync is sometimes busy. Other runs are unaffected."""


class ActionGenerator:
    """Generates random actions, each a line of ``tests.sim.world.actions``."""

    def __init__(self, rng, *, is_busy=False, weights=WEIGHTS):
        self.rng = rng
        self._texts = 0
        self._weights = {
            name: weight if name in STEADY else weight * rng.choice(FACTORS)
            for name, weight in weights.items()
        }
        if is_busy:
            self._weights.update(BUSY_WEIGHTS)
        self._makers = self._choices()
        self._files, self._directories = list(PATHS), list(DIRECTORIES)
        self._first_lines, self._claimed = [], []
        if rng.random() < 0.4:
            self._files += GUESTS
            self._claimed += GUESTS
            self._first_lines += lines_to_make(GUESTS)
        if rng.random() < 0.4:
            self._directories += LOCKS
            self._claimed += LOCKS
            self._first_lines += lines_to_make(LOCKS)
            for name, factor in LOCK_FACTORS.items():
                if name in weights:
                    self._weights[name] *= factor
        if rng.random() < 0.3:
            self._files.append(CONFIGURATION)

    def next_line(self, world):
        """Return a random action that is possible in this world."""
        if self._first_lines:
            return self._first_lines.pop(0)
        names, weights = list(self._weights), list(self._weights.values())
        while True:
            line = self._makers[self.rng.choices(names, weights)[0]](world)
            if line is not None:
                return line

    def _choices(self):
        return {name: getattr(self, f"_{name}") for name in self._weights}

    def _deliver(self, world):
        node = self._pick(world, Node.has_unread)
        if node is None:
            return None
        batch = self.rng.choice((1, 1, 1, 2, 5))
        return f"deliver {node.node_id}" + (f" {batch}" if batch > 1 else "")

    def _write(self, world):
        self._texts += 1
        path, text = self.rng.choice(self._files), f"v{self._texts}"
        if path == CONFIGURATION:
            text = f"config_version:{self.rng.randrange(10)};key:{text}"
            if self.rng.random() < 0.9:  # the others are broken: corosync could not read them
                text = f"{CLUSTER}totem{{;version:2;{text};}}"
        return self._ask(world, f"write {{}} {path} {text}")

    def _mkdir(self, world):
        return self._ask(world, f"mkdir {{}} {self.rng.choice(self._directories)}")

    def _delete(self, world):
        return self._ask(world, f"delete {{}} {self.rng.choice(self._files + self._directories)}")

    def _rename(self, world):
        source, target = self.rng.sample(self._files, 2)
        return self._ask(world, f"rename {{}} {source} {target}")

    def _touch(self, world):
        mtime = self.rng.choice((0, 0, world.now_s))
        path = self.rng.choice(self._files + self._directories)
        return self._ask(world, f"touch {{}} {path} {mtime}")

    def _tell_quorum(self, world):
        node = self._pick(world, lambda node: self._is_misled(world, node))
        if node is None:
            return None
        return f"quorum {node.node_id} {'on' if world.is_quorate(node.node_id) else 'off'}"

    def _rejoin(self, world):
        return self._ask(world, "rejoin {}", lambda node: world.may_rejoin(node.node_id))

    def _settle(self, world):
        return "settle"

    def _tick(self, world):
        return f"tick {self.rng.choice((1, 1, 5, 130))}"

    def _split(self, world):
        sides = {}
        for node_id in world.nodes:
            sides.setdefault(self.rng.randrange(3), []).append(node_id)
        text = "|".join(",".join(map(str, side)) for side in sides.values())
        return f"partition {text}{self._keep()}"

    def _heal(self, world):
        return "heal" if len(world.sides) > 1 else None

    def _kill(self, world):
        return self._ask(world, "kill {}")

    def _stop(self, world):
        return self._ask(world, "stop {}")

    def _mute(self, world):
        """Isolate a node just after a caller has submitted a new request there."""
        node = self._pick(world, lambda node: node.running.replica.refusal is None)
        if node is None:
            return None
        self._first_lines.append(f"mute {node.node_id}")
        path = self.rng.choice(self._claimed or PATHS)
        if path in LOCKS:
            return f"mkdir {node.node_id} {path}"
        self._texts += 1
        return f"write {node.node_id} {path} v{self._texts}"

    def _crash(self, world):
        node = self._pick(world)
        return None if node is None else f"crash {node.node_id}{self._keep()}"

    def _wipe(self, world):
        """Erase the disk of a node that is down."""
        down = [node for node in world.nodes.values() if node.process is None]
        return f"wipe {self.rng.choice(down).node_id}" if down else None

    def _restart(self, world):
        down = [node for node in world.nodes.values() if node.process is None]
        return f"restart {self.rng.choice(down).node_id}" if down else None

    def _disconnect(self, world):
        node = self._pick(world, lambda node: node.node_id in world.cpg.nodes)
        return None if node is None else f"disconnect {node.node_id}{self._keep()}"

    def _reconnect(self, world):
        return self._ask(world, "reconnect {}", lambda node: node.node_id not in world.cpg.nodes)

    def _doom(self, world):
        node = self._pick(world)
        point = self.rng.choice(CRASH_POINTS)
        return None if node is None else f"doom {node.node_id} {point}"

    def _announce_again(self, world):
        return self._ask(world, "announce-again {}")

    def _refuse_sends(self, world):
        return self._ask(world, f"refuse-sends {{}} {self.rng.choice((1, 1, 3))}")

    def _disk(self, world):
        """Make a disk fail; a daemon that gave up on it is restarted sooner or later."""
        return self._ask(world, f"disk {{}} {self.rng.choice(('busy', 'busy', 'busy', 'broken'))}")

    def _mend(self, world):
        return self._ask(world, "disk {} well", lambda node: node.disk_fault is not None)

    def _retry(self, world):
        return self._ask(world, "retry {}", Node.is_in_trouble)

    def _lose_patience(self, world):
        return self._ask(world, "lose-patience {}", Node.is_in_trouble)

    def _verify(self, world):
        return self._ask(world, "verify {}")

    def _skew(self, world):
        return self._ask(world, f"skew {{}} {self.rng.choice((-60, 0, 0, 60))}")

    def _busy(self, world):
        return self._ask(world, "busy {}")

    def _free(self, world):
        return self._ask(world, "free {}", lambda node: world.cpg.is_busy(node.node_id))

    def _ask(self, world, line, is_fit=lambda _: True):
        node = self._pick(world, is_fit)
        return None if node is None else line.replace("{}", str(node.node_id), 1)

    def _pick(self, world, is_fit=lambda _: True):
        fit = [node for node in world.nodes.values() if node.process and is_fit(node)]
        return self.rng.choice(fit) if fit else None

    def _is_misled(self, world, node):
        return node.running.quorum_news != world.is_quorate(node.node_id)

    def _keep(self):
        return self.rng.choice(("", "", " keep 0", " keep 1", " keep 3"))


def lines_to_make(paths):
    """Return the actions that create the parent directories of these paths."""
    parents = {str(parent) for path in paths for parent in PurePosixPath(path).parents}
    return [*(f"mkdir 1 {parent}" for parent in sorted(parents - {"/"})), "settle"]
