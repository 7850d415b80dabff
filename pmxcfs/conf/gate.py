"""Refuses a new corosync.conf where it is made, and remembers why.

Only callers on this node are refused. What another node has made is applied, as all members must,
but it reaches no host either.
"""

import time
from errno import EINVAL
from pathlib import Path

from pmxcfs.conf.rules import addresses_of, exchange, problems
from pmxcfs.conf.text import Configuration, ConfProblem, Node, read, visible, without_mark
from pmxcfs.conf.this_host import lack_of_host
from pmxcfs.errors import OperationError
from pmxcfs.ids import value
from pmxcfs.log import get_logger

log = get_logger("dcdb")

HOST_DIRECTORY = Path("/etc/corosync")


@value(frozen=True, slots=True)
class Refusal:
    """A text that was refused.

    Attributes:
        path: of the draft.
        problems: why, in the order of its lines.
        time_s: when, in UNIX seconds.
        in_use: the version of the entry that stays in use; 0 if there is none.
        is_anothers: whether it is another cluster's, and not one with which corosync cannot work.
    """

    path: str
    problems: tuple[ConfProblem, ...]
    time_s: int
    in_use: int
    is_anothers: bool = False


class ConfGate:
    """Checks each new corosync.conf of the tree.

    Attributes:
        refusal: the last one. It matters until the file's entry has another version.
        is_alone: whether this host is in no cluster. A text with other hosts would then make it
            join their cluster, whose tree might be replaced by this host's.
    """

    def __init__(self) -> None:
        self.refusal: Refusal | None = None
        self.is_alone = False
        self._own: list[Node] = []  # the last hosts of the tree's file, which may be cut off now

    def check(self, path: bytes, text: bytes, in_use: int, present: bytes = b"") -> None:
        """Accept a draft, or refuse it.

        Args:
            path: of the draft.
            text: what it says. An empty one changes no host.
            in_use: the version of the present file's entry, 0 without one.
            present: what the present file says.

        Raises:
            OperationError: EINVAL, as corosync could not work with the text, or it is another
                cluster's.
        """
        self.check_hosts(path, text, in_use, present)
        text = without_mark(text)
        found = problems(text) if text else []
        if not found and text:
            others = lack_of_host(text, HOST_DIRECTORY), exchange(without_mark(present), text)
            found = [problem for problem in others if problem is not None]
        if found:
            self._refuse(path, found, in_use)

    def check_hosts(self, path: bytes, text: bytes, in_use: int, present: bytes) -> None:
        """Refuse a text with other hosts if this one is in no cluster; also one written in place.

        Args: as for ``check``.

        Raises:
            OperationError: EINVAL.
        """
        if not self.is_alone:
            return
        self._own = _hosts_in(present) or self._own
        hosts = _hosts_in(text)
        if len(hosts) < 2 or any(_is_same(own, host) for own in self._own for host in hosts):
            return
        names = ", ".join(visible(_name_of(host)) for host in hosts)
        sentence = f"this host is in no cluster, and its files could replace those of {names}"
        remedy = "use pmxcfs-ctl cluster join, or pvecm add on Proxmox VE"
        self._refuse(path, [ConfProblem(None, sentence, remedy)], in_use, is_anothers=True)

    def _refuse(
        self, path: bytes, found: list[ConfProblem], in_use: int, *, is_anothers: bool = False
    ) -> None:
        draft = path.decode(errors="replace")
        self.refusal = Refusal(draft, tuple(found), int(time.time()), in_use, is_anothers)
        why = "it is another cluster's" if is_anothers else "corosync could not work with it"
        log.warning(
            f"refused a new corosync.conf, as {why}",
            draft=draft,
            reason=str(found[0]),
            more=len(found) - 1,
        )
        raise OperationError(EINVAL)


def _hosts_in(text: bytes) -> list[Node]:
    configuration = read(without_mark(text))
    return list(configuration.nodes) if isinstance(configuration, Configuration) else []


def _name_of(host: Node) -> str:
    known = host.get("name") or host.get("ring0_addr")
    return "?" if known is None else known.value


def _is_same(one: Node, other: Node) -> bool:
    """Whether a host of a cluster that grows is the one that began it."""
    ours, theirs = ({each.value for each in addresses_of(host).values()} for host in (one, other))
    return _name_of(one) == _name_of(other) and bool(ours & theirs)
