"""Searches for an order of the calls of a round that explains all their results.

A call takes effect after all calls of earlier phases, and after all calls of its node that had
ended when it began. A change also follows such calls of other nodes. The model allows what
docs/system-calls.md lists under "Races", and nothing else.
"""

import os
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple


@dataclass(eq=False)
class Call:
    phase: int
    node: int
    kind: str
    arguments: dict
    result: object
    failure: str | None
    began_ns: int
    ended_ns: int

    def __getitem__(self, name):
        return self.arguments.get(name, 0)

    def precedes(self, other):
        if self.phase != other.phase:
            return self.phase < other.phase
        return self.node == other.node and self.ended_ns < other.began_ns

    @property
    def truncates(self):
        return self.kind == "truncate" or bool(self["flags"] & os.O_TRUNC)

    def __str__(self):
        result = self.failure or self.result
        if isinstance(self.result, str):
            result = " ".join(f"{len(list(run))}*{ord(fill)}" for fill, run in groupby(result))
        times = f"{self.began_ns // 1000 % 10**7}-{self.ended_ns // 1000 % 10**7} us"
        return f"{self.phase} {times} node {self.node}: {self.kind} {self.arguments} -> {result}"


class File(NamedTuple):
    content: str = ""
    is_private: bool = False
    """In a cluster: it was written after its removal, which other programs need not see."""


class Descriptor(NamedTuple):
    """Once another node has taken a file from a name, it may go over to a later file there."""

    node: int
    files: frozenset
    names: frozenset = frozenset()

    def following(self, name, old, new, is_remote):
        names = self.names | {name} if is_remote and old in self.files else self.names
        files = self.files | {new} if new and name in names else self.files
        return Descriptor(self.node, files, names)


class Model:
    """A state is a dict of names, descriptors, files, and the progress of unfinished calls."""

    def __init__(self, calls, *, is_cluster):
        self.calls = sorted(calls, key=lambda call: call.ended_ns)
        self.is_cluster = is_cluster
        self.before = {call: {one for one in calls if one.precedes(call)} for call in calls}
        self.ended = {c: {one for one in calls if one.ended_ns < c.began_ns} for c in calls}

    def unexplained(self):
        """Return the calls at which the longest valid order ends; nothing if it is complete."""
        stack, seen, longest, stuck = [(frozenset(), {})], set(), -1, []
        while stack:
            done, state = stack.pop()
            ready = [call for call in self.calls if call not in done and self.before[call] <= done]
            if not ready:
                return []
            if len(done) > longest:
                longest, stuck = len(done), ready
            moves = [
                (call, after)
                for call in ready
                for after in self.steps(call, state)
                if (self.ended[call] <= done or tree_of(after) == tree_of(state))
            ]
            # A call that changes nothing can take effect as soon as it fits.
            for call, after in [move for move in moves if move[1] is state][:1] or moves[::-1]:
                now_done = done if ("next", call) in after else done | {call}
                key = now_done, frozenset(after.items())
                if key not in seen:
                    seen.add(key)
                    stack.append((now_done, after))
        return stuck

    def steps(self, call, state):
        """Return the states that a call's next step can lead to, given the call's result."""
        after = self.step(call, state)
        return [one for one in (after if isinstance(after, list) else [after]) if one is not None]

    def step(self, call, state):
        if ("next", call) in state:
            method, *arguments = state["next", call]
            return method(call, without(state, ("next", call)), *arguments)
        if call.failure:
            return state if self.explains_failure(call, state) else None
        return getattr(self, call.kind)(call, state)

    def explains_failure(self, call, state):
        exists, creates = ("name", call["name"]) in state, call["flags"] & os.O_CREAT
        if call.failure == "EEXIST":
            return self.is_cluster and creates and exists
        if self.is_cluster and call.failure == "ENOENT":  # another node has removed the file
            if call.kind in ("append", "write", "truncate"):
                return not state["handle", call["handle"]].files <= names_in(state).keys()
            creates = creates and not call.truncates
        by_name = call.kind in ("open", "rename", "remove")
        return call.failure == "ENOENT" and by_name and not creates and not exists

    # Names

    def open(self, call, state):
        name, handle = ("name", call["name"]), ("handle", call["handle"])
        if name in state:
            truncation = {("next", call): (self.change,)} if call.truncates else {}
            return state | {handle: Descriptor(call.node, frozenset([state[name]]))} | truncation
        if call["flags"] & os.O_CREAT:
            new = {handle: Descriptor(call.node, frozenset([call])), ("file", call): File()}
            return named(call, state | new, {call["name"]: call})
        return None

    def save(self, call, state):
        file = File(chr(call["fill"]) * call["size"])
        return named(call, state | {("file", call): file}, {call["name"]: call})

    def remove(self, call, state):
        name = "name", call["name"]
        return named(call, state, {call["name"]: None}) if name in state else None

    def rename(self, call, state):
        file = state.get(("name", call["name"]))
        if file is None:
            return None
        left = {("file", (call, "left")): state["file", file]}  # for other nodes' descriptors
        for key, one in state.items():
            if key[0] == "handle" and one.node != call.node and file in one.files:
                files = one.files - {file} | {(call, "left")}
                left[key] = Descriptor(one.node, files, one.names | {call["name"]})
        return named(call, state | left, {call["name"]: None, call["target"]: file})

    def list(self, call, state):
        return state if call.result == sorted(names_in(state).values()) else None

    # Content

    def change(self, call, state):
        return [self.send(call, state, file) for file in state["handle", call["handle"]].files]

    def send(self, call, state, file):
        """A node chooses the path and the offset. Only other nodes' changes can then go first."""
        offset = len(state["file", file].content) if call.kind == "append" else call["offset"]
        name = names_in(state).get(file)
        if not self.is_cluster or name is None:
            return self.changed(call, state, file, offset)
        sending = "sending", (call.node, name)
        if sending in state:
            return None
        return state | {sending: True, ("next", call): (self.deliver, name, offset)}

    append = write = truncate = change

    def deliver(self, call, state, name, offset):
        if ("name", name) not in state:  # the node would try again, which is another order
            return None
        file, own = state["name", name], state["handle", call["handle"]].files
        is_contested = any(one.node != call.node and one.phase == call.phase for one in self.calls)
        if file not in own and not is_contested:
            return None
        return self.changed(call, without(state, ("sending", (call.node, name))), file, offset)

    def changed(self, call, state, file, offset):
        old, size = state["file", file], call["size"]
        if call.truncates:
            content = old.content[:size].ljust(size, "\0")
        else:
            head, tail = old.content[:offset].ljust(offset, "\0"), old.content[offset + size :]
            content = head + chr(call["fill"]) * size + tail
        if not self.is_cluster:
            return state | {("file", file): File(content)}
        new = File(content, file not in names_in(state))
        return state | {("file", file): new}

    def read(self, call, state):
        files = [state["file", file] for file in state["handle", call["handle"]].files]
        return state if any(call.result == one.content or one.is_private for one in files) else None


def named(call, state, files):
    """Return the state in which these names lead to these files, or to None."""
    after = dict(state)
    for name, file in files.items():
        old = after.pop(("name", name), None)
        if file is not None:
            after["name", name] = file
        for key, descriptor in state.items():
            if key[0] == "handle":
                after[key] = after[key].following(name, old, file, descriptor.node != call.node)
    return after


def names_in(state):
    return {file: name for (kind, name), file in state.items() if kind == "name"}


def tree_of(state):
    return {name: state["file", file] for file, name in names_in(state).items()}


def without(state, key):
    return {other: value for other, value in state.items() if other != key}
