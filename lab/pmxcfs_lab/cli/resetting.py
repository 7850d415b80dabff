"""Brings a lab back to the state after its first `up`, for `pmxcfs-lab reset`."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

import msgspec

from pmxcfs_lab import api_token
from pmxcfs_lab.cluster import contents, own_services
from pmxcfs_lab.cluster.log_reader import StoredLogReader
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host.record import require_record
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.labfile.starting import ORIGIN, origin_of, sharing
from pmxcfs_lab.plan import Plan
from pmxcfs_lab.provider import ProgressCallback
from pmxcfs_lab.repairing import node_states, repair

BASELINE = "baseline"
EXITS = "exits.json"
CLUSTER_ID = re.compile(r"^cluster-id$")  # read-only, so a new lab keeps its own
KEYS = re.compile(CLUSTER_ID.pattern + r"|(\.(key|pem|pub|srl)|known_hosts|authorized_keys)$")


@dataclass(frozen=True, slots=True)
class Baseline:
    """The state of a new lab."""

    plan: Plan
    hosts: dict[str, bytes]  # see `node_states`
    trees: dict[str, bytes]  # see `contents.pack`


def remember(lab: Lab) -> None:
    """Store the present state as the one to return to, unless the lab has one."""
    if not (lab.folder / BASELINE).exists():
        trees = {node: contents.pack(lab.provider, node) for node in contents.holders(lab.provider)}
        _store(lab, BASELINE, msgspec.msgpack.encode(Baseline(lab.plan, node_states(lab), trees)))


def earlier_exits(lab: Lab) -> list[str]:
    """Return the unexpected exits of the user's programs that resets have found."""
    path = lab.folder / EXITS
    return list(json.loads(path.read_bytes())) if path.exists() else []


def keep_exits(lab: Lab, exits: Sequence[str]) -> None:
    """Store these for `earlier_exits`, so that a reset does not hide them from `with`."""
    if exits:
        _store(lab, EXITS, json.dumps(exits).encode())


def reset(lab: Lab, say: ProgressCallback, within_s: float) -> bool:
    """Repair a lab and restore its files, or else create it anew. Return whether it is new."""
    record = require_record(lab.layout)
    if not (lab.folder / BASELINE).exists():
        advice = "`pmxcfs-lab up` records the current state."
        raise LabError(f'Lab "{lab.name}" has no recorded state to return to.', advice)
    baseline = msgspec.msgpack.decode((lab.folder / BASELINE).read_bytes(), type=Baseline)
    try:
        _restore(lab, baseline, within_s, say)
    except LabError as error:
        say(f"creating the lab anew: {error}")
    else:
        api_token.restore(lab)
        _mark_logs(lab)
        own_services.start(lab.provider, lab.plan.names)
        return False
    origin = origin_of(lab)
    services = own_services.stored(lab.provider)
    with sharing(*origin.spec.mounts):
        lab.down()
        lab.up(baseline.plan, within_s=within_s)
    replace(require_record(lab.layout), is_owned=record.is_owned).write(lab.layout.record)
    _store(lab, ORIGIN, msgspec.json.encode(origin))
    # The image's services have made new keys, which belong to the new machines.
    _restore_files(lab, baseline, within_s, KEYS if baseline.plan.options.image else CLUSTER_ID)
    remember(lab)
    _mark_logs(lab)
    own_services.install(lab.provider, services)
    return True


def _mark_logs(lab: Lab) -> None:
    lab.mark_logs()
    StoredLogReader(lab.layout).mark(lab.provider)


def _restore(lab: Lab, baseline: Baseline, within_s: float, say: ProgressCallback) -> None:
    if lab.plan.options.bare:
        raise LabError("Bare machines cannot be restored.")
    if lab.plan != baseline.plan:
        raise LabError("Nodes have joined or left.")
    repair(lab, within_s, lambda line: say(f"killed a process that was left running on {line}"))
    if node_states(lab) != baseline.hosts:
        raise LabError("A node's configuration has changed, or it has a kept tree.")
    _restore_files(lab, baseline, within_s)


def _restore_files(
    lab: Lab, baseline: Baseline, within_s: float, kept: re.Pattern[str] | None = None
) -> None:
    for node, archive in baseline.trees.items():
        wanted, found = contents.unpack(archive), contents.unpack(contents.pack(lab.provider, node))
        if kept:
            wanted = {**wanted, **{path: found[path] for path in filter(kept.search, found)}}
        added = [
            path
            for path in found
            if path not in wanted or type(found[path]) is not type(wanted[path])
        ]
        contents.remove(lab.provider, node, added)
        contents.write(lab.provider, node, dict(wanted.items() - found.items()))
        lab.wait(within_s=within_s)


def _store(lab: Lab, name: str, content: bytes) -> None:
    new = lab.folder / f"{name}.new"
    new.touch(mode=0o600)
    new.write_bytes(content)
    new.rename(lab.folder / name)
