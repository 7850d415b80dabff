"""Builds runs by hand from a few calls, faults, observations and the nodes' final state."""

import hashlib

from pmxcfs_lab.runs import text
from pmxcfs_lab.runs.run_data import Call, FaultInterval, Finding, Recording
from pmxcfs_lab.runs.run_format import FinalNodeState, FinalState, Observation, Run
from pmxcfs_lab.runs.validators.catalogue import BY_NAME

END_S = 300.0


class Story:
    """The events of a three-node run. Times are in seconds."""

    def __init__(self):
        self.names = ("node1", "node2", "node3")
        self.calls = []
        self.spans = []
        self.looks = []
        self.exits = []
        self.trees = {name: {} for name in self.names}
        self.views = {name: {} for name in self.names}
        self.daemons_since = {}
        self.rows = dict.fromkeys(self.names, "same")
        self.kept = {}
        self.unmerged = dict.fromkeys(self.names, ())
        self.logs = {name: {} for name in self.names}
        self.binaries = {}
        self.not_settled = None

    def call(
        self,
        name,
        path,
        began_s,
        ended_s,
        *,
        client="c1",
        node="node1",
        outcome="ok",
        value="",
        errno=None,
    ):
        number = len(self.calls)
        self.calls.append(
            Call(number, client, node, name, path, began_s, ended_s, outcome, errno, value)
        )

    def update(self, number, began_s, outcome="ok"):
        """Record an update of a file; return the token of its content."""
        token = text.token("c1", number, 3)
        self.call("update", "f", began_s, began_s + 0.1, value=token, outcome=outcome)
        return token

    def read(self, token, began_s, client="r1", node="node2"):
        self.call("read", "f", began_s, began_s + 0.01, client=client, node=node, value=token)

    def fault(self, began_s, ended_s, name, **fields):
        self.spans.append(FaultInterval(began_s, ended_s, {"name": name, **fields}))

    def look(self, t, node, *, quorate=True, sync="synced"):
        up = {"corosync": True, "pmxcfs": True}
        self.looks.append(Observation(t, node, (1, 2, 3), quorate, sync, 1, 1, up))

    def ends_with(self, token, *nodes):
        """Set the file's final content, on these nodes or on all."""
        digest = hashlib.sha256(text.content(token)).hexdigest()
        for name in nodes or self.names:
            self.trees[name]["f"] = {"sha256": digest}

    def keeps(self, token, node="node1"):
        """Record a kept tree with this content on a node, which all nodes report."""
        digest = hashlib.sha256(text.content(token)).hexdigest()
        self.kept[node] = {"config.db.lost-1": {"f": digest}}
        self.unmerged = dict.fromkeys(self.names, (node,))

    def facts(self):
        nodes = {
            name: FinalNodeState(
                self.trees[name],
                self.views[name],
                self.daemons_since.get(name),
                self.rows[name],
                self.kept.get(name, {}),
                self.unmerged[name],
            )
            for name in self.names
        }
        run = Run(1, self.names, "namespaces", "", 0.0, self.binaries, duration_s=END_S)
        final = FinalState(END_S, nodes, tuple(self.exits), self.not_settled)
        calls = sorted(self.calls, key=lambda call: call.began_s)
        logs = self.logs
        return Recording(run, calls, self.looks, self.spans, final, logs)

    def finding(self, validator):
        finding = Finding(validator)
        BY_NAME[validator](self.facts(), finding)
        return finding

    def violations(self, validator):
        return self.finding(validator).violations

    def complaint(self, validator):
        """Return the text of the only violation."""
        (violation,) = self.violations(validator)
        return violation.text
