"""The registry of fault kinds. It also parses, formats and randomly generates faults."""

import inspect
import types
from collections.abc import Mapping, Sequence
from dataclasses import MISSING, asdict, fields
from itertools import chain
from pathlib import PurePath
from random import Random
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from pmxcfs_lab.errors import LabError, did_you_mean
from pmxcfs_lab.faults import (
    calls,
    clients,
    databases,
    disks,
    flapping,
    links,
    own_kinds,
    services,
    split_brain,
    stale_winner,
    stalls,
)
from pmxcfs_lab.faults.fault import ALL_NODES, NODE_FIELDS, OWN_KINDS, Fault, with_names
from pmxcfs_lab.plan import Plan, reference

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

FaultKind = Literal[
    "isolate",
    "halves",
    "partition",
    "majority_ring",
    "bridge",
    "one_way_loss",
    "link_quality",
    "kill",
    "stop",
    "hang",
    "restart_storm",
    "edit_alone",
    "disk_full",
    "disk_errors",
    "disk_slow",
    "bit_flips",
    "lost_writes",
    "torn_writes",
    "power_off",
    "clock_skew",
    "other_binary",
    "old_configuration",
    "forced_quorum",
    "mute",
    "restart_all",
    "stale_winner",
    "disk_stall",
    "slow_syncs",
    "root_freeze",
    "cold_cache",
    "flap",
    "damaged_database",
    "port_refused",
    "port_silent",
    "port_slow",
    "port_reset",
    "held_lock",
    "stale_lock",
    "call_fails",
    "call_uncertain",
    "call_held",
]
"""The names of the lab's own faults. A new one is registered by adding its name here."""

SUBJECTS = {
    "calls": (calls,),
    "clients": (clients,),
    "network": (links, flapping),
    "services": (services,),
    "disks": (disks, stalls, databases),
    "divergence": (split_brain, stale_winner),
}
"""The modules that define faults, by what their faults are about."""


def _class_named(name: str) -> type[Fault]:
    for module in chain(*SUBJECTS.values()):
        for _, kind in inspect.getmembers(module, inspect.isclass):
            if issubclass(kind, Fault) and vars(kind).get("name") == name:
                return kind
    raise LookupError(f"none of the catalogue's modules defines the fault {name}")


CATALOGUE: Mapping[str, type[Fault]] = types.MappingProxyType(
    {name: _class_named(name) for name in get_args(FaultKind)}
)
"""All fault classes by name."""

MORE_KINDS = tuple(kind for kind in CATALOGUE.values() if kind not in KINDS)
"""Fault kinds that are only generated at random if a scenario names them."""


def about(kind: type[Fault]) -> str:
    """Return what a kind of fault does: the first paragraph of its docstring."""
    return " ".join((kind.__doc__ or "").partition("\n\n")[0].split())


def to_json(fault: Fault) -> dict[str, Any]:
    """Serialise a fault as {"name": kind, field: value, ...}."""
    # An optional field is left out while it is unset, so that earlier recordings stay comparable.
    unset = {field.name for field in fields(fault) if field.metadata.get("is_optional")}
    values = [(key, it) for key, it in asdict(fault).items() if it is not None or key not in unset]
    return {
        "name": fault.name,
        **{key: str(value) if isinstance(value, PurePath) else value for key, value in values},
    }


def from_json(value: Mapping[str, Any], kind: type[Fault] | None = None) -> Fault:
    """Deserialise the output of `to_json`. By default, its name selects `kind`."""
    given = dict(value)
    name = str(given.pop("name", None))
    return _construct(kind or kind_named(name), given, strict=True)


def from_words(name: str, words: Sequence[str]) -> Fault:
    """Parse a fault from command-line arguments, such as `kill node=2 service=corosync`.

    List items are separated by commas, and nested lists by slashes: `partition groups=1,2/3`.
    """
    kind = kind_named(name)
    return from_settings(kind, settings_in(kind, words))


def from_line(line: str, settings: Mapping[str, object] | None = None) -> Fault:
    """Parse a line such as "kill node=2", which `settings` may complete."""
    name, *words = line.split() or [""]
    kind = kind_named(name)
    return from_settings(kind, {**settings_in(kind, words), **(settings or {})})


def from_settings(kind: type[Fault], settings: Mapping[str, object]) -> Fault:
    """Make a fault from values of its fields, each either as Python or as on the command line."""
    _require_fields(kind, settings)
    hints = get_type_hints(kind)
    given = {
        key: _parse_value(hints.get(key), key, value)
        if isinstance(value, str)
        else with_names(key, value)
        for key, value in settings.items()
    }
    return _construct(kind, given)


def settings_in(kind: type[Fault], words: Sequence[str]) -> dict[str, str]:
    """Split words such as node=2 into fields and their texts."""
    settings: dict[str, str] = {}
    for word in words:
        key, is_pair, text = word.partition("=")
        if not key or not is_pair:
            message = f'"{word}" is not FIELD=VALUE. Write it like node=2, without spaces.'
            raise LabError(message, usage(kind))
        if key in settings:
            raise LabError(f'The field "{key}" is given twice.', usage(kind))
        settings[key] = text
    return settings


def _require_fields(kind: type[Fault], given: Mapping[str, object]) -> None:
    if unknown := given.keys() - {field.name for field in fields(kind)}:
        guess = did_you_mean(min(unknown), [field.name for field in fields(kind)])
        why = guess if "__dataclass_fields__" in vars(kind) else " Its class lacks @dataclass."
        raise LabError(f'The fault {kind.name} has no field "{min(unknown)}".{why}', usage(kind))


def _construct(kind: type[Fault], given: Mapping[str, Any], *, strict: bool = False) -> Fault:
    _require_fields(kind, given)
    try:
        plain = msgspec.to_builtins(given, enc_hook=str)
        return msgspec.convert(plain, kind, strict=strict, dec_hook=lambda make, text: make(text))
    except msgspec.ValidationError as error:
        message = f"Invalid settings for the fault {kind.name}: {error}."
        for key, hint in get_type_hints(kind).items():
            if f"$.{key}" in message:
                message += did_you_mean(str(given.get(key)), _choices(hint))
        raise LabError(message, usage(kind)) from None


def to_words(fault: Fault) -> str:
    """Format a fault in the command-line syntax of `from_words`, omitting default values."""
    values = [(field, getattr(fault, field.name)) for field in fields(fault)]
    words = [
        f"{field.name}={_format_value(item)}"
        for field, item in values
        if item != field.default or field.metadata.get("is_always_shown")
    ]
    return " ".join([fault.name, *words])


def draw(
    chance: Random,
    plan: Plan,
    kinds: Sequence[str] | None = None,
    programs: Mapping[str, Sequence[str]] | None = None,
) -> Fault:
    """Return a random fault that can be injected into the cluster described by `plan`.

    `kinds` restricts the choice to these fault names, and defaults to the list KINDS. The same
    `plan` and the same state of the random generator `chance` always give the same fault. With
    `programs`, from `Lab.programs`, half of the kills, stops and hangs hit one of those.
    """
    rest = [kind_named(name) for name in kinds or [kind.name for kind in KINDS]]
    while rest:
        kind = rest.pop(chance.randrange(len(rest)))
        fault = None if kind.lacks(plan) else kind.draw(chance, plan)
        if fault is not None:
            return services.aimed_at(programs or {}, fault, chance)
    raise LabError(f'None of the requested faults is possible in lab "{plan.lab}".')


def kind_named(name: str) -> type[Fault]:
    """Return the fault class with this name; LabError if there is none."""
    kind = CATALOGUE.get(name) or own_kinds.named(name)
    if kind is None:
        names = [*dict.fromkeys([*CATALOGUE, *(each.name for each in OWN_KINDS)])]
        guess = did_you_mean(name, names)
        advice = f"Known: {', '.join(names)}. Specify a custom fault as FILE.py:NAME."
        raise LabError(f'There is no fault "{name}".{guess}', advice)
    return kind


def usage(kind: type[Fault]) -> str:
    """Return the usage line of a kind of fault, such as `stop node=... [service=all|pmxcfs]`.

    The default value of each optional field is listed first.
    """
    parts = []
    for field in fields(kind):
        values = [_format_value(field.default), *_choices(get_type_hints(kind)[field.name])]
        shown = field.metadata.get("usage") or "|".join(dict.fromkeys(values)) or "..."
        text = f"[{field.name}={shown}]"
        parts.append(f"{field.name}=..." if field.default is MISSING else text)
    return " ".join([kind.name, *parts])


def _choices(hint: object) -> tuple[str, ...]:
    if get_origin(hint) is tuple:
        return _choices(get_args(hint)[0])
    if get_origin(hint) is Union:
        return _choices(get_args(hint)[0])
    return get_args(hint) if get_origin(hint) is Literal else ()


def _format_value(value: object) -> str:
    if isinstance(value, tuple):
        separator = "/" if any(isinstance(item, tuple) for item in value) else ","
        return separator.join(_format_value(item) for item in value)
    return str(value).lower() if isinstance(value, bool) else str(value)


def _parse_value(hint: object, key: str, text: str) -> object:
    if get_origin(hint) is tuple:
        (item_hint, *_) = get_args(hint)
        separator = "/" if get_origin(item_hint) is tuple else ","
        return [_parse_value(item_hint, key, item) for item in text.split(separator)]
    return reference(text) if key in NODE_FIELDS and text != ALL_NODES else text
