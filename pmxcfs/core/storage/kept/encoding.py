"""Encodes undo records, and what is needed to keep a tree after a crash."""

import json
from collections.abc import Iterable
from struct import Struct
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.storage.effects import KeepTree, Loss
from pmxcfs.core.tree.comparison import Fork, Undo
from pmxcfs.core.tree.entry import Entry, Inode
from pmxcfs.core.tree.operations import decode_update, encode_update

_UNDO: Final = Struct("<QQI")
_ERA_BYTES: Final = 8


def encode_undos(era: bytes, undos: Iterable[Undo]) -> bytes:
    """Encode an ``.undo`` file, with which a snapshot of /etc/pve can be rolled back a few changes.

    The file starts with ``era``, the 8-byte id of the period of the tree's history that begins at
    the snapshot. One record per change follows: tree version, inode, size of the old entry, old
    entry.
    """
    parts = [era]
    for undo in undos:
        before = b"" if undo.before is None else encode_update(undo.before)
        parts += [_UNDO.pack(undo.version, undo.inode, len(before)), before]
    return b"".join(parts)


def decode_undos(data: bytes) -> tuple[bytes, list[Undo]]:
    """Decode the result of ``encode_undos``; raise ProtocolError if the bytes are damaged."""
    place = _ERA_BYTES
    undos = []
    while place < len(data):
        if place + _UNDO.size > len(data):
            raise ProtocolError("the last undo record is truncated")
        version, inode, size_bytes = _UNDO.unpack_from(data, place)
        place += _UNDO.size + size_bytes
        before = decode_update(data[place - size_bytes : place]) if size_bytes else None
        undos.append(Undo(version, Inode(inode), before))
    return data[:_ERA_BYTES], undos


def encode_keeping(keeping: KeepTree) -> bytes:
    """Encode a ``KeepTree`` without its entries: a line of JSON, then the undo records."""
    loss = keeping.loss
    facts: dict[str, object] = {"now_s": keeping.now_s}
    if loss is None:
        return json.dumps(facts).encode()
    facts |= {
        "winners": sorted(loss.winners),
        "winner_version": loss.winner_version,
        "fork": None if loss.fork is None else [loss.fork.certain, loss.fork.possible],
        "eras": sorted(era.hex() for era in loss.eras),
        "paths": [path.hex() for path in loss.paths],
        "branch": loss.branch.hex(),
    }
    return json.dumps(facts).encode() + b"\n" + encode_undos(bytes(_ERA_BYTES), loss.undos)


def decode_keeping(data: bytes, entries: tuple[Entry, ...]) -> KeepTree:
    """Decode the result of ``encode_keeping``; raise ProtocolError if the bytes are damaged."""
    text, _, undos = data.partition(b"\n")
    try:
        facts = json.loads(text)
        if not undos:
            return KeepTree(entries, facts["now_s"])
        loss = Loss(
            frozenset(facts["winners"]),
            facts["winner_version"],
            None if facts["fork"] is None else Fork(*facts["fork"]),
            tuple(decode_undos(undos)[1]),
            frozenset(map(bytes.fromhex, facts["eras"])),
            tuple(map(bytes.fromhex, facts["paths"])),
            bytes.fromhex(facts["branch"]),
        )
        return KeepTree(entries, facts["now_s"], loss)
    except (ValueError, KeyError, TypeError) as error:
        raise ProtocolError(f"the description of a kept tree is malformed: {error}") from error
