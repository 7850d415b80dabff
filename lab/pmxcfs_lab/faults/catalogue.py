"""The registry of fault kinds. It also parses, formats and randomly generates faults."""

import types
from collections.abc import Mapping, Sequence
from dataclasses import MISSING, asdict, fields
from random import Random
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults import disks, flapping, links, services, split_brain, stale_winner, stalls
from pmxcfs_lab.faults.fault import ALL_NODES, NODE_FIELDS, Fault
from pmxcfs_lab.plan import Plan, node_name

KINDS: tuple[type[Fault], ...] = (
    links.Isolate,
    links.Halves,
    links.Partition,
    links.MajorityRing,
    links.Bridge,
    links.OneWayLoss,
    links.LinkQuality,
    services.Kill,
    services.Stop,
    services.Hang,
    services.RestartStorm,
    services.StandaloneEdit,
    disks.DiskFull,
    disks.DiskErrors,
    disks.DiskSlow,
    disks.BitFlips,
    disks.LostWrites,
    disks.TornWrites,
    disks.PowerOff,
    services.ClockSkew,
    services.OtherBinary,
    services.OldConfiguration,
)
"""The fault kinds that `draw` chooses from by default. Any change alters the faults of a seed."""

MORE_KINDS: tuple[type[Fault], ...] = (
    split_brain.ForcedQuorum,
    links.Mute,
    services.RestartAll,
    stale_winner.StaleWinner,
    stalls.DiskStall,
    stalls.SlowSyncs,
    stalls.RootFreeze,
    stalls.ColdCache,
    flapping.Flap,
)
"""Fault kinds that are only generated at random if a scenario names them. Add new kinds here."""

CATALOGUE: Mapping[str, type[Fault]] = types.MappingProxyType(
    {kind.name: kind for kind in (*KINDS, *MORE_KINDS)}
)
"""All fault classes by name."""


def to_json(fault: Fault) -> dict[str, Any]:
    """Serialise a fault as {"name": kind, field: value, ...}."""
    return {"name": fault.name, **asdict(fault)}


def from_json(value: Mapping[str, Any]) -> Fault:
    """Deserialise a fault from the output of `to_json`."""
    given = dict(value)
    return _construct(str(given.pop("name", None)), given, strict=True)


def from_words(name: str, words: Sequence[str]) -> Fault:
    """Parse a fault from command-line arguments, such as `kill node=2 service=corosync`.

    List items are separated by commas, and nested lists by slashes: `partition groups=1,2/3`.
    """
    hints = get_type_hints(kind_named(name))
    pairs = [word.partition("=") for word in words]
    return _construct(
        name, {key: _parse_value(hints.get(key), key, text) for key, _, text in pairs}
    )


def _construct(name: str, given: Mapping[str, Any], *, strict: bool = False) -> Fault:
    kind = kind_named(name)
    if unknown := given.keys() - {field.name for field in fields(kind)}:
        raise LabError(f'The fault {name} has no field "{min(unknown)}".', usage(kind))
    try:
        return msgspec.convert(given, kind, strict=strict)
    except msgspec.ValidationError as error:
        raise LabError(f"Invalid settings for the fault {name}: {error}.", usage(kind)) from None


def to_words(fault: Fault) -> str:
    """Format a fault in the command-line syntax of `from_words`, omitting default values."""
    values = [(field, getattr(fault, field.name)) for field in fields(fault)]
    words = [
        f"{field.name}={_format_value(item)}" for field, item in values if item != field.default
    ]
    return " ".join([fault.name, *words])


def draw(chance: Random, plan: Plan, kinds: Sequence[str] | None = None) -> Fault:
    """Return a random fault that can be injected into the cluster described by `plan`.

    `kinds` restricts the choice to these fault names, and defaults to the list KINDS. The same
    `plan` and the same state of the random generator `chance` always give the same fault.
    """
    rest = [kind_named(name) for name in kinds or [kind.name for kind in KINDS]]
    while rest:
        kind = rest.pop(chance.randrange(len(rest)))
        fault = None if kind.lacks(plan) else kind.draw(chance, plan)
        if fault is not None:
            return fault
    raise LabError(f'None of the requested faults is possible in lab "{plan.lab}".')


def kind_named(name: str) -> type[Fault]:
    """Return the fault class with this name; LabError if there is none."""
    kind = CATALOGUE.get(name)
    if kind is None:
        raise LabError(f'There is no fault "{name}".', f"Known: {', '.join(CATALOGUE)}.")
    return kind


def usage(kind: type[Fault]) -> str:
    """Return the usage line of a kind of fault, such as `stop node=... [service=all|pmxcfs]`.

    The default value of each optional field is listed first.
    """
    parts = []
    for field in fields(kind):
        values = [_format_value(field.default), *_choices(get_type_hints(kind)[field.name])]
        text = f"[{field.name}={'|'.join(dict.fromkeys(values))}]"
        parts.append(f"{field.name}=..." if field.default is MISSING else text)
    return " ".join([kind.name, *parts])


def _choices(hint: object) -> tuple[str, ...]:
    if get_origin(hint) is tuple:
        return _choices(get_args(hint)[0])
    return get_args(hint) if get_origin(hint) is Literal else ()


def _format_value(value: object) -> str:
    if isinstance(value, tuple):
        separator = "/" if any(isinstance(item, tuple) for item in value) else ","
        return separator.join(_format_value(item) for item in value)
    return str(value)


def _parse_value(hint: object, key: str, text: str) -> object:
    if get_origin(hint) is tuple:
        (item_hint, *_) = get_args(hint)
        separator = "/" if get_origin(item_hint) is tuple else ","
        return [_parse_value(item_hint, key, item) for item in text.split(separator)]
    return node_name(text) if key in NODE_FIELDS and text != ALL_NODES else text
