"""The language of simulator transcripts: each line is one action.

    write 1 /a v1           a caller on node 1; also mkdir, delete, rename 1 /a /b,
                            touch 1 /a 1700000000
    deliver 2 [3]           node 2 reads one event of the group, or three in one batch
    settle                  all messages are delivered, then all invariants are checked
    isolate 3 [keep 2]      the network; also partition 1,2|3 and heal
    mute 3                  what node 3 sends is lost: it reads its own messages, then is cut off
    quorum 2 off            node 2 is told so; it may be early, late or untrue until it settles
    kill 1, restart 1       the process; stop 1 ends it cleanly, crash 1 [keep 0] with its machine
    disconnect 1, reconnect 1, rejoin 1     its corosync
    busy 2, free 2          its corosync takes no messages; then those that have waited
    announce-again 2        everybody is told once more that node 2 has joined
    doom 1 commit-after     the process dies when it next gets there
    disk 1 busy             also broken and well; retry 1, and lose-patience 1, are the daemon's
    refuse-sends 1 2, wipe 1, verify 1, tick 5, skew 2 -30
    expect 2 /a v1          a file's content; ``-`` for no such file
    answered 3 EACCES       the result of node 3's last request: a count, an errno or ``waiting``

``keep N`` is the number of unread messages that are recovered when rings change. The rest are lost
for the nodes that were separated from their sender. Without ``keep`` nothing is lost.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pmxcfs.core.ids import NodeId
from tests.sim.world.cpg import KEEP_ALL
from tests.sim.world.node import CRASH_POINTS


def perform(world, line):
    """Perform the action in a line.

    Raises:
        ValueError: the line cannot be parsed.
        AssertionError: the line's expectation is not met, or an invariant is violated.
    """
    act, arguments = _parse(world.verbs, line)
    getattr(world, act)(*arguments)


@dataclass(frozen=True, slots=True)
class Verb:
    """An action: a method of a world, and the parsers of its required and optional arguments."""

    act: str
    readers: tuple[Callable[[str], Any], ...] = ()
    optional: int = 0
    takes_keep: bool = False


def _parse(verbs, line):
    name, *words = line.split()
    verb = verbs.get(name)
    if verb is None:
        raise ValueError(f"unknown action: {line}")
    keep = KEEP_ALL
    try:
        if verb.takes_keep and words[-2:-1] == ["keep"]:
            words, keep = words[:-2], int(words[-1])
        arguments = [read(word) for read, word in zip(verb.readers, words, strict=False)]
    except (ValueError, KeyError) as error:
        raise ValueError(f"invalid argument in: {line}") from error
    if not len(verb.readers) - verb.optional <= len(words) <= len(verb.readers):
        raise ValueError(f"wrong number of arguments: {line}")
    return verb.act, [*arguments, keep] if verb.takes_keep else arguments


def node(text):
    return NodeId(int(text))


def sides(text):
    return [[node(number) for number in side.split(",")] for side in text.split("|")]


def one_of(**values):
    return values.__getitem__


VERBS = {
    "write": Verb("write", (node, str, str)),
    "mkdir": Verb("mkdir", (node, str)),
    "delete": Verb("delete", (node, str)),
    "rename": Verb("rename", (node, str, str)),
    "touch": Verb("touch", (node, str, int)),
    "deliver": Verb("deliver", (node, int), optional=1),
    "settle": Verb("settle"),
    "isolate": Verb("isolate", (node,), takes_keep=True),
    "partition": Verb("partition", (sides,), takes_keep=True),
    "heal": Verb("heal", takes_keep=True),
    "quorum": Verb("tell_quorum", (node, one_of(on=True, off=False))),
    "mute": Verb("mute", (node,)),
    "stop": Verb("stop", (node,)),
    "kill": Verb("kill", (node,)),
    "crash": Verb("crash", (node,), takes_keep=True),
    "restart": Verb("restart", (node,), takes_keep=True),
    "disconnect": Verb("disconnect", (node,), takes_keep=True),
    "reconnect": Verb("reconnect", (node,), takes_keep=True),
    "rejoin": Verb("rejoin", (node,)),
    "announce-again": Verb("announce_again", (node,)),
    "busy": Verb("be_busy", (node,)),
    "free": Verb("be_free", (node,)),
    "doom": Verb("doom", (node, one_of(**dict(zip(CRASH_POINTS, CRASH_POINTS, strict=True))))),
    "refuse-sends": Verb("refuse_sends", (node, int)),
    "disk": Verb("set_disk", (node, one_of(well=None, busy="busy", broken="broken"))),
    "retry": Verb("retry_disk", (node,)),
    "lose-patience": Verb("lose_patience", (node,)),
    "wipe": Verb("wipe", (node,)),
    "verify": Verb("verify", (node,)),
    "tick": Verb("tick", (int,)),
    "skew": Verb("skew", (node, int)),
    "expect": Verb("expect", (node, str, str)),
    "answered": Verb("answered", (node, str)),
}
