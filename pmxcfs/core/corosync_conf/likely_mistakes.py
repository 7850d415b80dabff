"""Finds likely mistakes in a corosync.conf: lines that corosync accepts, but look unintended.

The daemon does not refuse such a file. ``pmxcfs-ctl explain`` reports the lines, and ``cluster
edit`` asks for confirmation.
"""

import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import lru_cache
from itertools import chain, islice

from pmxcfs.core.corosync_conf.parser import (
    Configuration,
    ConfProblem,
    addresses_of,
    as_number,
    excerpt,
    settings_of,
)
from pmxcfs.core.corosync_conf.split_brain import split_brain_mistakes
from pmxcfs.core.corosync_conf.value_rules import CHOICE_KEYS, LINKS_MAX, NUMBER_RANGES, UINT8_MAX

SIMILARITY_MIN = 0.8
"""The difflib similarity at which an unknown name counts as a misspelling of a known name."""

FINDINGS_MAX = 50

_OTHER_KEYS: Mapping[str, str] = {
    "totem": "cluster_name cluster_uuid secauth keyfile key clear_node_high_bit ip_dscp "
    "block_unlisted_ips cancel_token_hold_on_retransmit",
    "totem.interface": "bindnetaddr mcastaddr broadcast knet_transport",
    "quorum": "auto_tie_breaker_node cancel_wait_for_all",
    "quorum.device": "model",
    "nodelist": "",
    "nodelist.node": "name invited " + " ".join(f"ring{link}_addr" for link in range(LINKS_MAX)),
    "logging": "logfile",
    "system": "priority state_dir",
    "": "",
}
_KEYS = {
    section: {*keys.split()}
    | {
        path.rpartition(".")[2]
        for path in (*NUMBER_RANGES, *CHOICE_KEYS)
        if path.rpartition(".")[0] == section
    }
    for section, keys in _OTHER_KEYS.items()
}
"""The keys that corosync reads, by the path of their section."""

_SECTIONS = (
    *filter(None, _KEYS),
    *("totem.interface.member", "quorum.device.net", "quorum.device.heuristics", "uidgid"),
    *("logging.logger_subsys", "logging.logging_daemon", "resources", "nozzle", "pload"),
)
_REMEDY_FOR_UNKNOWN = "delete it, unless a newer corosync or another program reads it"

_OBSOLETE_KEYS = re.compile(r"rrp_.*|vsftype")
"""The keys of corosync 2, which the files of old clusters still have."""

_DSCP = re.compile(r"cs[0-7]|af[1-4][1-3]|ef|[1-5]?[0-9]|6[0-3]|0[0-7]{1,2}|0[xX][0-3]?[0-9a-fA-F]")

_SAFE_RANGES = {"totem.netmtu": (576, 65536), "totem.window_size": (1, 16_000)}
"""Far outside of these ranges corosync crashes or stalls, since its buffers have fixed sizes."""


def likely_mistakes(text: bytes) -> list[ConfProblem]:
    """Return the lines of a corosync.conf that probably do not have the intended effect."""
    return [problem for problem, is_harmless in _findings(text) if not is_harmless]


def ignored_lines(text: bytes) -> list[ConfProblem]:
    """Return the harmless settings and sections that corosync ignores, such as obsolete options.

    Ignored lines that look misspelt or misplaced are reported by ``likely_mistakes`` instead.
    """
    return [problem for problem, is_harmless in _findings(text) if is_harmless]


@lru_cache(maxsize=4)
def _findings(text: bytes) -> list[tuple[ConfProblem, bool]]:
    """Return a corosync.conf's questionable lines in order, as (problem, is_harmless) pairs.

    A harmless line is merely ignored, like an obsolete option. The others are probably mistakes,
    like a misspelt key.
    """
    found = settings_of(text)
    mistakes = chain(
        _check_hosts(found), _check_quorum(found), _check_links(found), _check_values(found)
    )
    every = chain(((each, False) for each in mistakes), _check_sections(found), _check_keys(found))
    return sorted(islice(every, FINDINGS_MAX), key=lambda each: each[0].line or 0)


def _check_sections(configuration: Configuration) -> Iterator[tuple[ConfProblem, bool]]:
    """Report sections that corosync ignores or misreads."""
    for section in configuration.root.walk():
        parent, _, name = section.path.rpartition(".")
        if section.path in ("", *_SECTIONS) or parent not in _KEYS:
            continue
        parents = {path.rpartition(".")[2]: path.rpartition(".")[0] for path in _SECTIONS}
        sentence = f"corosync ignores the section `{excerpt(name)}` {_in_section(parent)}"
        if name in parents:
            yield (
                ConfProblem(section.line, sentence, f"move it {_into_section(parents[name])}"),
                False,
            )
        elif near := get_close_matches(name.lower(), parents, n=1, cutoff=SIMILARITY_MIN):
            yield ConfProblem(section.line, sentence, f"write `{near[0]} {{`"), False
        elif parent == "nodelist":
            yield ConfProblem(section.line, sentence, "write `node {`"), False
        else:
            yield ConfProblem(section.line, sentence, _REMEDY_FOR_UNKNOWN), True
    lists = [each for each in configuration.root.sections if each.path == "nodelist"]
    if len(lists) > 1:
        sentence = "a second nodelist overwrites entries of the first one"
        yield ConfProblem(lists[1].line, sentence, "put all nodes in a single nodelist { }"), False


def _in_section(section: str) -> str:
    return f"in {section.rpartition('.')[2]} {{ }}" if section else "at the top level"


def _into_section(section: str) -> str:
    return f"into {section.rpartition('.')[2]} {{ }}" if section else "to the top level"


def _check_hosts(configuration: Configuration) -> Iterator[ConfProblem]:
    names = {host.name for host in configuration.hosts}
    seen = set()
    for node, host in zip(configuration.nodes, configuration.hosts, strict=True):
        if host.name in seen and "name" in node:
            sentence = f"two nodes have the name {excerpt(host.name)}"
            yield ConfProblem(
                node["name"].line, sentence, "set each node's `name` to its own host name"
            )
        seen.add(host.name)
        for address in addresses_of(node).values():
            if address.value in names and address.value != host.name:
                sentence = f"the address of {excerpt(host.name)} is the name of another node"
                yield ConfProblem(address.line, sentence, "use the node's own address")


def _check_quorum(configuration: Configuration) -> Iterator[ConfProblem]:
    """Report a QDevice without a server, and settings that allow a split brain."""
    model = configuration.settings.get("quorum.device.model")
    if model and model.value == "net" and not configuration.value("quorum.device.net.host"):
        sentence = "the quorum device has no `host`, so it never casts its vote"
        yield ConfProblem(model.line, sentence, "write `host: ADDRESS` in device { net { } }")
    yield from split_brain_mistakes(configuration)


def _check_links(configuration: Configuration) -> Iterator[ConfProblem]:
    """Report ``interface`` sections whose settings end up on another link than intended."""
    seen = set()
    for section in configuration.root.walk():
        if section.path != "totem.interface":
            continue
        settings = {setting.key: setting for setting in section.settings}
        link, ring = settings.get("linknumber"), settings.get("ringnumber")
        number = (as_number(link.value) if link else 0) or 0
        if ring and not link and as_number(ring.value):
            sentence = "corosync ignores `ringnumber`, and applies this section to link 0"
            yield ConfProblem(ring.line, sentence, f"write `linknumber: {excerpt(ring.value)}`")
            continue
        if number in seen:
            sentence = f"a second `interface` section for link {number} overwrites the first one"
            yield ConfProblem(section.line, sentence, "give each section its own `linknumber`")
        seen.add(number)


def _check_values(configuration: Configuration) -> Iterator[ConfProblem]:
    """Report values that make corosync fail only in some of its versions, or only under load."""
    settings = configuration.settings
    if (dscp := settings.get("totem.ip_dscp")) and not _DSCP.fullmatch(dscp.value):
        sentence = f"corosync 3.1.10 does not start with ip_dscp: {excerpt(dscp.value)}"
        yield ConfProblem(
            dscp.line, sentence, "use a number from 0 to 63, or a lower-case name such as af41"
        )
    for link in configuration.links.values():
        count = link.get("knet_pong_count")
        if count and count.value.isdecimal() and int(count.value) > UINT8_MAX:
            sentence = f"corosync 3.1.8 and later may not start with knet_pong_count: {count.value}"
            yield ConfProblem(count.line, sentence, f"use a number from 1 to {UINT8_MAX}")
    for path, (least, most) in _SAFE_RANGES.items():
        if (number := configuration.number(path)) and not least <= number <= most:
            sentence = f"corosync may crash or stall with {settings[path].key}: {number}"
            yield ConfProblem(settings[path].line, sentence, f"use a number from {least} to {most}")
    if (secauth := settings.get("totem.secauth")) and secauth.value not in ("on", "off"):
        sentence = f"corosync treats `secauth: {excerpt(secauth.value)}` as off"
        yield ConfProblem(secauth.line, sentence, "write `secauth: on` or `secauth: off`")


def _check_keys(configuration: Configuration) -> Iterator[tuple[ConfProblem, bool]]:
    for section in configuration.root.walk():
        if section.path in _KEYS:
            for setting in section.settings:
                key = setting.key
                known = _KEYS[section.path]
                sentence = f"corosync ignores `{excerpt(key)}`"
                if (section.path, key) == ("totem.interface", "ringnumber"):
                    if any(each.key == "linknumber" for each in section.settings):
                        yield ConfProblem(setting.line, sentence, "delete this line"), True
                    elif not as_number(setting.value):  # _check_links reports the others
                        yield ConfProblem(setting.line, sentence, "write `linknumber: 0`"), True
                elif why := _why_unused(section.path, key, configuration):
                    yield ConfProblem(setting.line, f"{sentence} {why}", "delete this line"), True
                elif key in known:
                    continue
                elif right_section := next(
                    (path for path, keys in _KEYS.items() if key in keys), None
                ):
                    sentence += f" {_in_section(section.path)}"
                    yield (
                        ConfProblem(
                            setting.line, sentence, f"move it {_into_section(right_section)}"
                        ),
                        False,
                    )
                elif near := get_close_matches(key.lower(), known, n=1, cutoff=SIMILARITY_MIN):
                    yield ConfProblem(setting.line, sentence, f"write `{near[0]}`"), False
                else:
                    yield ConfProblem(setting.line, sentence, _REMEDY_FOR_UNKNOWN), True


def _why_unused(section: str, key: str, configuration: Configuration) -> str | None:
    """Return why corosync ignores a valid option in this configuration; None if it is used."""
    transport = configuration.transport
    if _OBSOLETE_KEYS.fullmatch(key) or (section, key) == ("totem", "nodeid"):
        return "since version 3"
    if key not in _KEYS[section]:
        return None
    if key == "bindnetaddr" and any(host.addresses for host in configuration.hosts):
        return "when the nodelist specifies node addresses"
    is_for_knet = key.startswith("knet_") or key == "link_mode"
    if (is_for_knet and transport != "knet") or (key == "mcastaddr" and transport != "udp"):
        return f"with the {transport} transport"
    if key == "two_node" and configuration.number("quorum.auto_tie_breaker"):
        return "together with auto_tie_breaker"
    if key == "votes" and section == "quorum":
        return "if there is a nodelist"
    return None
