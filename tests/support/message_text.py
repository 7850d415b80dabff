"""Formats messages and effects as readable text."""

from dataclasses import fields
from errno import errorcode

from pmxcfs.core.storage.effects import (
    Commit,
    DropCommonTrees,
    KeepTree,
    StoreCommonTree,
    StorePast,
)
from pmxcfs.core.tree.index import Index
from pmxcfs.core.tree.operations import (
    SetMtime,
    Write,
    decode_operation,
    decode_update,
)
from pmxcfs.daemon.replication import events
from pmxcfs.daemon.replication.wire import MessageType, decode_state, decode_verify_request
from tests.support.message_headers import decode_base, decode_normal


def text_of_operation(operation):
    """Return an operation as in a script: ``write f text``."""
    name = type(operation).__name__.lower()
    path = operation.path.decode() or "/"
    if isinstance(operation, Write):
        place = f" at {operation.offset}" if operation.offset else ""
        cut = " and cut" if operation.truncate else ""
        return f"{name} {path}{place} {operation.data.decode(errors='replace')!r}{cut}"
    if isinstance(operation, SetMtime):
        return f"{name} {path} {operation.mtime}"
    target = getattr(operation, "target", None)
    return f"{name} {path}" if target is None else f"{name} {path} {target.decode()}"


def text_of_message(data):
    """Format a message of the tree's group."""
    kind = decode_base(data).type
    if kind == MessageType.NORMAL:
        header, payload = decode_normal(data)
        return f"#{header.count} {text_of_operation(decode_operation(header.subtype, payload))}"
    header, payload = decode_state(data)
    return f"{MessageType(kind).name}{_text_of_payload(kind, payload)}"


def _text_of_payload(kind, payload):
    match kind:
        case MessageType.STATE:
            return f" version {Index.decode(payload).version}, {(len(payload) - 32) // 40} entries"
        case MessageType.UPDATE:
            entry = decode_update(payload)
            return f" {entry.name.decode() or '/'}"
        case MessageType.VERIFY_REQUEST:
            return f" {decode_verify_request(payload)}"
        case MessageType.WAITING:
            return " yes" if any(payload) else " no"
    return ""


def text_of_result(result):
    """Return the result of a request: a number, or the name of an error."""
    return errorcode[-result] if result < 0 else str(result)


def texts_of(effects):
    """Yield a line of text for each effect."""
    for effect in effects:
        match effect:
            case events.Multicast(data):
                yield f"send {text_of_message(data)}"
            case events.MulticastAll(messages):
                yield from (f"send {text_of_message(data)}" for data in messages)
            case events.Answer(ticket, result):
                yield f"answer {ticket}: {text_of_result(result)}"
            case events.RemoveLock(path):
                yield f"remove the lock {path.decode()}"
            case events.LeaveGroup(permanently):
                yield "leave for good" if permanently else "leave"
            case Commit(changes):
                kind = "copy" if effect.is_copy else "own" if effect.is_own else "other"
                yield f"commit {_text_of_changes(changes)} ({kind})"
            case KeepTree(entries, _, loss):
                winners = () if loss is None else loss.winners
                yield f"keep {len(entries)} entries that lose to {_nodes(winners)}"
            case StoreCommonTree(nodes, entries):
                yield f"store {len(entries)} entries common with {_nodes(nodes - {0})}"
            case StorePast():
                yield "store the past"
            case DropCommonTrees(nodes):
                yield f"drop what was common with {_nodes(nodes)}"
            case _:
                values = " ".join(f"{getattr(effect, field.name)}" for field in fields(effect))
                yield f"{type(effect).__name__} {values}".strip()


def _nodes(nodes):
    return ",".join(map(str, sorted(nodes))) or "nobody known"


def _text_of_changes(changes):
    names = []
    for change in changes:
        entry = change.after or change.before
        if entry.name:
            names.append(f"{'-' if change.after is None else ''}{entry.name.decode()}")
    return " ".join(names) or "/"
