"""Asks the IPC service for the answers that Proxmox's workers cache, each with its counter.

This module runs on the nodes, so it may only import the standard library.

Source: docs/formats.md, "Caching by counters".
"""

import hashlib
import json
from random import Random
from typing import NamedTuple

from pmxcfs_lab.runs.session import IpcClient, padded

GET_VERSION, GET_MEMBERS, GET_GUESTS, SET_STATUS, GET_STATUS, GET_FILE = range(1, 7)
"""The numbers of IPC requests. Source: docs/formats.md."""


class _Question(NamedTuple):
    name: str
    counter: int
    request: int
    payload: bytes = b""


def poll(service: IpcClient, chance: Random) -> dict[str, tuple[int, int, str]]:
    """Ask one question of each kind. Return the daemon's start, the counter and a digest, by name.

    An answer is left out if its counter is 0, which clients don't cache, or has changed meanwhile.
    """
    started_s, kinds = _questions(service)
    chosen = [chance.choice(kind) for kind in kinds if kind]
    digests = {each: _digest(service, each) for each in chosen if each.counter}
    _, kinds = _questions(service)  # a restart in between would have ended the connection
    return {
        each.name: (started_s, each.counter, digests[each])
        for kind in kinds
        for each in kind
        if each in digests
    }


def _questions(service: IpcClient) -> tuple[int, list[list[_Question]]]:
    """Return the daemon's start time, and the questions of each kind."""
    counters = json.loads(service.ask(GET_VERSION))
    started_s = counters.pop("starttime")
    members = _Question(".members", counters.pop("clinfo"), GET_MEMBERS)
    guest_list = _Question(".vmlist", counters.pop("vmlist"), GET_GUESTS)
    values = [
        _Question(f"{key} of {node}", counter, GET_STATUS, padded(key) + padded(node))
        for node, table in counters.pop("kvstore").items()
        for key, counter in table.items()
    ]
    files = [_file(path, counter) for path, counter in counters.items()]
    guests = []
    for vmid, guest in json.loads(service.ask(GET_GUESTS)).get("ids", {}).items():
        folder = "qemu-server" if guest["type"] == "qemu" else guest["type"]
        guests.append(_file(f"nodes/{guest['node']}/{folder}/{vmid}.conf", guest["version"]))
    return started_s, [[members], [guest_list], values, files, guests]


def _file(path: str, counter: int) -> _Question:
    return _Question(path, counter, GET_FILE, path.encode() + b"\0")


def _digest(service: IpcClient, question: _Question) -> str:
    try:
        return hashlib.sha256(service.ask(question.request, question.payload)).hexdigest()[:8]
    except FileNotFoundError:
        return "absent"
