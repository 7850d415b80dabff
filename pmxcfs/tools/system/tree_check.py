"""Gathers the evidence with which ``check.present`` judges this host's /etc/pve."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from pathlib import Path

from pmxcfs.core.pve.answers import RecordedVolumes, Verdicts
from pmxcfs.core.pve.files import STORAGES, Syntax, kind_of
from pmxcfs.core.pve.guests import lock_of
from pmxcfs.core.terminal.output import join_words, printable
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check import Context
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.check.present import Damage, Evidence, Harm, PresentTree
from pmxcfs.tools.planner.plan import Files, node_of
from pmxcfs.tools.system.check_facts import CheckFacts
from pmxcfs.tools.system.guest_locks import stale_locks
from pmxcfs.tools.system.keys import public_key_in
from pmxcfs.tools.system.perl import has_proxmox_modules
from pmxcfs.tools.system.volumes import VolumeLister


class TreeCheck:
    """The check of one tree, on the node with this name and mount.

    Attributes:
        damage: without Proxmox VE, none of it is certain: the files may serve another purpose.
        warnings: those of Proxmox's parsers, for each file that they have checked.
    """

    def __init__(
        self,
        files: Files,
        volumes: RecordedVolumes | None,
        members: Collection[str],
        node: str,
        mountpoint: Path,
    ) -> None:
        self.has_proxmox = has_proxmox_modules()
        self._node = node
        self._members = frozenset(members)
        self._lacks_openssl = False
        parsers = CheckFacts(members)(files, files)
        assert parsers.read is not None
        assert parsers.read_warnings is not None
        # Any Proxmox VE has a parser for this file, so an empty result means no answer.
        self.warnings: Verdicts = parsers.read_warnings({STORAGES: b"", **files})
        # Parsers that have hung once are not asked again.
        read = parsers.read if self.warnings else None
        self.context = Context(Inventory(volumes, node), self._members, read=read)
        self._locked = [x for x, text in files.items() if parse_guest_path(x) and lock_of(text)]
        self._stale = stale_locks(mountpoint, node) if self._locked else {}
        stale = frozenset(x.vmid for x in map(parse_guest_path, self._stale or ()) if x)
        self.evidence = Evidence(
            self.context, cache(self._public_key), stale, cache(self._inventory_of)
        )
        self.tree = PresentTree(files, self.evidence)
        self.damage = [
            each._replace(is_certain=each.is_certain and self._is_conclusive(each))
            for each in self.tree.damage()
        ]
        self._unlisted = self.tree.unlisted_storages()

    def confirm(self, later: Files) -> None:
        """Drop the damage whose files have changed since: a program was half-way through them."""

        def is_unchanged(damage: Damage) -> bool:
            paths = {self.tree.path_of(each) for each in (damage.unit, *damage.causes)}
            return all(later.get(path) == self.tree.files.get(path) for path in paths)

        self.damage = [*filter(is_unchanged, self.damage)]

    @property
    def undecided(self) -> set[Harm]:
        """The kinds of damage that may have been missed, because an answer is missing."""
        kinds = set()
        if not self.warnings:
            kinds.add(Harm.INVALID)
        if self._unlisted:
            kinds |= {Harm.VOLUME_MISSING, Harm.FORMAT_UNSUPPORTED, Harm.FRAGMENT, Harm.COPY}
        if self._stale is None:
            kinds.add(Harm.STALE_LOCK)
        return kinds

    def unchecked(self) -> Iterator[str]:
        """Yield what could not be checked, apart from parsers that gave no answer."""
        if not self.has_proxmox:
            if self._unlisted:
                yield "the guests' volumes and the files' syntax, which needs Proxmox VE"
            return
        by_nodes = defaultdict(list)
        for storage, nodes in sorted(self._unlisted.items()):
            by_nodes[join_words(sorted(nodes))].append(storage)
        for on, storages in by_nodes.items():
            yield f"the volumes in {_names(storages)} on {on}"
        unparsed = [
            path
            for path, text in sorted(self.tree.files.items())
            if self.warnings and path not in self.warnings and text.strip() and _has_syntax(path)
        ]
        if unparsed:
            yield f"the syntax of {_names(unparsed)}"
        for node in sorted({node_of(path) for path in self._locked} & self._members):
            if node != self._node:
                yield f"whether tasks hold the locks of guests on {node}: run explain there"
            elif self._stale is None:
                yield "whether tasks hold the locks of guests"
        if self._lacks_openssl:
            yield "the keys, which needs openssl"

    def _is_conclusive(self, damage: Damage) -> bool:
        return self.has_proxmox or damage.harm is Harm.STALE_LOCK

    def _inventory_of(self, entry: bytes) -> Inventory:
        return Inventory(VolumeLister(self._node, entry), self._node)

    def _public_key(self, text: bytes) -> bytes | None:
        found = public_key_in(text)
        self._lacks_openssl |= found is None
        return found


def _has_syntax(path: bytes) -> bool:
    """Whether a file is one of Proxmox's settings, and so should have had a parser."""
    kind = kind_of(path)
    is_named_so = path.endswith((b".cfg", b".conf")) and path != b"corosync.conf"
    return bool(kind.module) and (is_named_so or kind.syntax is Syntax.FIREWALL)


def _names(names: Iterable[bytes]) -> str:
    return join_words([*map(printable, names)])
