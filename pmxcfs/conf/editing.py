"""Edits the text of a corosync.conf, and keeps all other lines as they are."""

from collections.abc import Sequence
from dataclasses import dataclass

from pmxcfs.conf.rules import problems
from pmxcfs.conf.text import Configuration, ConfProblem, Section, read

TEMPLATE = """\
totem {{
  version: 2
  cluster_name: {name}
  cluster_uuid: {uuid}
  config_version: 1
  crypto_cipher: aes256
  crypto_hash: sha256
}}

nodelist {{
}}

quorum {{
  provider: corosync_votequorum
}}

logging {{
  to_syslog: yes
}}
"""


class ConfError(Exception):
    """The text cannot be used, or not be changed in this way; the text says why."""


@dataclass(frozen=True, slots=True)
class Node:
    """A host in the list."""

    name: str
    node_id: int
    votes: int
    addresses: tuple[str, ...]


def parsed(text: str) -> Configuration:
    """Return the settings of a text.

    Raises:
        ConfError: it cannot be read.
    """
    found = read(text.encode(errors="surrogateescape"))
    if isinstance(found, ConfProblem):
        raise ConfError(f"corosync.conf cannot be read: {found}")
    return found


def flaws(text: str) -> list[str]:
    """Return why corosync could not work with a text; nothing if it can."""
    return [str(problem) for problem in problems(text.encode(errors="surrogateescape"))]


def nodes_in(text: str) -> list[Node]:
    """Return the listed hosts."""
    nodes = []
    for node in parsed(text).nodes:
        values = {key: setting.value for key, setting in node.items()}
        links = sorted(key for key in values if key.startswith("ring") and key.endswith("_addr"))
        addresses = tuple(values[key] for key in links)
        name = values.get("name", addresses[0] if addresses else "")
        votes = int(values.get("quorum_votes", "1"))
        nodes.append(Node(name, int(values.get("nodeid", "0")), votes, addresses))
    return nodes


def node_called(text: str, name: str) -> Node | None:
    """Return a listed host by its name."""
    return next((node for node in nodes_in(text) if node.name == name), None)


def raised(text: str, above: int = 0) -> str:
    """Return the text with a new config_version, higher than its own and than ``above``."""
    found = parsed(text)
    version = max(found.version, above) + 1
    setting = found.settings.get("totem.config_version")
    if setting is not None:
        return _replaced(text, setting.line, f"config_version: {version}")
    totem = next((each for each in found.text.sections if each.path == "totem"), None)
    if totem is None:
        raise ConfError("corosync.conf has no totem section")
    return _inserted(text, totem.line, [f"  config_version: {version}"])


def with_node(text: str, name: str, addresses: Sequence[str], votes: int) -> str:
    """Return the text with another host, which gets an unused id."""
    nodes = nodes_in(text)
    for node in nodes:
        if taken := set(node.addresses) & set(addresses):
            raise ConfError(f"{node.name} has the address {min(taken)} already")
    links = _links(text)
    if len(addresses) != len(links):
        raise ConfError(f"the cluster has {len(links)} links: give {name} an address for each")
    node_id = max((node.node_id for node in nodes), default=0) + 1
    lines = [
        "  node {",
        f"    name: {name}",
        f"    nodeid: {node_id}",
        f"    quorum_votes: {votes}",
        *(f"    {link}: {address}" for link, address in zip(links, addresses, strict=True)),
        "  }",
    ]
    lists = [each for each in parsed(text).text.sections if each.path == "nodelist"]
    if not lists:
        raise ConfError("corosync.conf has no nodelist")
    return _inserted(text, _end_of(text, lists[-1]) - 1, lines)


def without_node(text: str, name: str) -> str:
    """Return the text without a host."""
    section = _section_of(text, name)
    lines = text.split("\n")
    del lines[section.line - 1 : _end_of(text, section)]
    return "\n".join(lines)


def with_votes(text: str, name: str, votes: int) -> str:
    """Return the text with another number of votes for a host."""
    section = _section_of(text, name)
    for setting in section.settings:
        if setting.key == "quorum_votes":
            return _replaced(text, setting.line, f"quorum_votes: {votes}")
    return _inserted(text, section.line, [f"    quorum_votes: {votes}"])


def only_at_start(before: str, after: str) -> list[str]:
    """Return which changes a running corosync refuses, or ignores until it is restarted."""
    found = []
    old, new = parsed(before), parsed(after)
    for path in ("totem.transport", "totem.cluster_name", "totem.ip_version"):
        if old.value(path) != new.value(path):
            found.append(f"{path.partition('.')[2]} only changes when all corosyncs are restarted")
    places = {node["nodeid"].value: node for node in old.nodes if "nodeid" in node}
    for node in new.nodes:
        earlier = places.get(node["nodeid"].value) if "nodeid" in node else None
        for key in node.keys() & (earlier or {}).keys():
            is_address = key.startswith("ring") and key.endswith("_addr")
            if is_address and earlier is not None and earlier[key].value != node[key].value:
                found.append(
                    f"{key} {earlier[key].value} is in use, and cannot change: add the new address "
                    "as another link to all nodes first, then remove this one"
                )
    return found


def _links(text: str) -> list[str]:
    """Return the keys of addresses that every host has."""
    found = parsed(text).nodes
    keys = found[0].keys() if found else {"ring0_addr"}
    return sorted(key for key in keys if key.startswith("ring") and key.endswith("_addr"))


def _section_of(text: str, name: str) -> Section:
    for section in parsed(text).text.everything():
        values = {setting.key: setting.value for setting in section.settings}
        is_node = section.path == "nodelist.node"
        if is_node and values.get("name", values.get("ring0_addr")) == name:
            return section
    raise ConfError(f"corosync.conf lists no {name}")


def _end_of(text: str, section: Section) -> int:
    """Return the number of the line that ends a section."""
    depth = 0
    for number, line in enumerate(text.split("\n")[section.line - 1 :], start=section.line):
        words = line.strip()
        if not words.startswith("#"):
            depth += ("{" in words) - (words == "}")
        if depth == 0:
            return number
    raise ConfError("a section of corosync.conf has no end")


def _replaced(text: str, number: int, words: str) -> str:
    lines = text.split("\n")
    old = lines[number - 1]
    lines[number - 1] = old[: len(old) - len(old.lstrip())] + words
    return "\n".join(lines)


def _inserted(text: str, after: int, new: Sequence[str]) -> str:
    lines = text.split("\n")
    lines[after:after] = new
    return "\n".join(lines)
