"""Asks the storage layer of Proxmox VE which volumes exist. No storage is activated or changed."""

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial

from pmxcfs.core.pve.answers import Listing, NodeAnswer, RecordedVolumes, node_answer_of
from pmxcfs.core.terminal.output import join_words, notes, printable
from pmxcfs.tools.system import perl

ANSWER_S_MAX = 20
"""How long a node's storages may take, all at once. One whose server is down never answers."""

QUIET_S = 3
"""After this time, the storages that have not answered yet are named."""

NODES_AT_ONCE_MAX = 64


class VolumeLister:
    """A ``ListVolumes`` that asks each node once, so that a plan made under locks does not wait.

    The storages are those of the given text, so the present storage.cfg may be broken.
    """

    def __init__(self, this_node: str, storage_cfg: bytes) -> None:
        self._this_node = this_node
        self._storage_cfg = storage_cfg
        self._answers: dict[str, NodeAnswer] = {}

    def __call__(self, node: str, storage: bytes) -> Listing:
        """Return a storage's volumes. Another node is not asked again for a shared storage."""
        if not self._has_proxmox:
            return None
        self._answer_of(self._this_node)
        if not any(x[storage].is_shared for x in self._answers.values() if storage in x):
            self._answer_of(node)
        return RecordedVolumes(self._answers)(node, storage)

    def record(self, nodes: Iterable[str]) -> RecordedVolumes | None:
        """Ask this node, and then all others at once; None if there is no Proxmox VE."""
        if not self._has_proxmox:
            return None
        self._answers[self._this_node] = self._ask(self._this_node)
        others = sorted({*nodes} - {self._this_node})
        with ThreadPoolExecutor(NODES_AT_ONCE_MAX) as pool:
            answers = [*pool.map(self._ask, others)]
        return RecordedVolumes({**self._answers, **dict(zip(others, answers, strict=True))})

    @cached_property
    def _has_proxmox(self) -> bool:
        return perl.has_proxmox_modules()

    def _answer_of(self, node: str) -> NodeAnswer:
        if node not in self._answers:
            notes.print(f"asking Proxmox VE for the volumes on {printable(node.encode())} ...")
            self._answers[node] = self._ask(node)
        return self._answers[node]

    def _ask(self, node: str) -> NodeAnswer:
        answers = [*self._answers.values()]
        details = {
            "storage_cfg": self._storage_cfg.decode("latin-1"),
            # Only one node tries a shared storage, or a dead server would delay each of them.
            "known": [name.decode() for answer in answers for name in answer],
            "timeout_s": ANSWER_S_MAX,
            "quiet_s": QUIET_S,
        }
        if node != self._this_node:
            details |= {"node": node, "source": perl.source()}
        timeout_s = ANSWER_S_MAX + perl.START_S_MAX
        try:
            return node_answer_of(perl.ask("volumes", details, timeout_s, partial(_report, node)))
        except ValueError:
            notes.print(f"Proxmox VE on {printable(node.encode())} gave no list of its volumes")
            return {}


def _report(node: str, words: list[bytes]) -> None:
    state, *names = words
    noun = "storage" if len(names) == 1 else "storages"
    storages = f"the {noun} {join_words([*map(printable, names)])} on {printable(node.encode())}"
    if state == b"waiting":
        notes.print(f"waiting for {storages}, at most {ANSWER_S_MAX} s ...")
    else:
        notes.print(f"{storages} gave no answer within {ANSWER_S_MAX} s")
