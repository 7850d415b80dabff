"""Edits the version, nodes and votes in a corosync.conf, and preserves all other lines."""

import re
from collections.abc import Sequence

from pmxcfs.core.corosync_conf.parser import Configuration, ConfProblem, Section, host_of, read
from pmxcfs.core.corosync_conf.rules import problems
from pmxcfs.core.errors import CommandError

_WORD = re.compile(r"[^\s{}#]+")

_TEMPLATE = """\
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


class ConfError(CommandError):
    """A corosync.conf cannot be read, or the requested edit is not possible."""


def template(name: str, uuid: str) -> str:
    """Return the corosync.conf of a new cluster, with an empty node list."""
    if not _WORD.fullmatch(name):
        raise ConfError(f"{name!r} is not a valid cluster name: use a single word")
    return _TEMPLATE.format(name=name, uuid=uuid)


def encode(text: str) -> bytes:
    """Convert corosync.conf text back to bytes, as UTF-8 with ``surrogateescape``."""
    return text.encode(errors="surrogateescape")


def parse(text: str) -> Configuration:
    """Parse a corosync.conf; raise ConfError on a syntax error."""
    found = read(encode(text))
    if isinstance(found, ConfProblem):
        raise ConfError(f"corosync.conf cannot be read: {found}")
    return found


def new_problems(text: str, in_use: str = "") -> list[str]:
    """Return the fatal problems of a new corosync.conf that the current one does not have.

    ``text`` is the new content, and ``in_use`` the current content.
    """
    return [str(problem) for problem in problems(encode(text), encode(in_use))]


def raise_version(text: str, above: int = 0) -> str:
    """Return the corosync.conf ``text`` with config_version set to ``max(old, above) + 1``.

    Pass as ``above`` the config_version of another copy that the result must supersede.
    """
    return with_version(text, max(parse(text).version, above) + 1)


def with_version(text: str, version: int) -> str:
    """Return the configuration with the given config_version."""
    found = parse(text)
    setting = found.settings.get("totem.config_version")
    if setting is not None:
        return _replace_setting(text, setting.line, f"config_version: {version}")
    totem = next((each for each in found.root.sections if each.path == "totem"), None)
    if totem is None:
        raise ConfError("corosync.conf has no totem section")
    return _insert(text, totem.line, [f"  config_version: {version}"])


def with_node(
    text: str, name: str, addresses: Sequence[str], *, is_invited: bool = False, node_id: int = 0
) -> str:
    """Return the configuration with a node added under ``node_id``, or else an unused id.

    With ``is_invited``, the node is marked as not yet joined, and gets no vote.
    """
    hosts = parse(text).hosts
    for host in hosts:
        if taken := set(host.addresses) & set(addresses):
            raise ConfError(f"{host.name} already has the address {min(taken)}")
    links = hosts[0].links if hosts else (0,)
    if len(addresses) != len(links):
        count = "1 link" if len(links) == 1 else f"{len(links)} links"
        raise ConfError(f"the cluster has {count}: specify one address per link for {name}")
    for word in (name, *addresses):
        if not _WORD.fullmatch(word):
            raise ConfError(f"{word!r} is not a valid host name or address")
    node_id = node_id or max((host.node_id for host in hosts), default=0) + 1
    lines = [
        "  node {",
        f"    name: {name}",
        f"    nodeid: {node_id}",
        *(["    quorum_votes: 0", "    invited: yes"] if is_invited else ["    quorum_votes: 1"]),
        *(f"    ring{link}_addr: {each}" for link, each in zip(links, addresses, strict=True)),
        "  }",
    ]
    lists = [each for each in parse(text).root.sections if each.path == "nodelist"]
    if not lists:
        raise ConfError("corosync.conf has no nodelist")
    return _insert(text, lists[-1].last_line - 1, lines)


def without_node(text: str, name: str) -> str:
    """Return the configuration with the named node removed."""
    section = _section_of(text, name)
    lines = text.split("\n")
    del lines[section.line - 1 : section.last_line]
    return "\n".join(lines)


def without_device(text: str) -> str:
    """Return the configuration without its quorum device (QDevice)."""
    lines = text.split("\n")
    for section in reversed([*parse(text).root.walk()]):
        if section.path == "quorum.device":
            del lines[section.line - 1 : section.last_line]
    return "\n".join(lines)


def with_votes(text: str, name: str, votes: int) -> str:
    """Return the corosync.conf ``text`` with the votes of the node ``name`` set to ``votes``.

    This also removes the node's line ``invited: yes``, with which ``pmxcfs-ctl cluster invite``
    marks a node that has not joined yet.
    """
    marks = {each.line for each in _section_of(text, name).settings if each.key == "invited"}
    text = "\n".join(line for at, line in enumerate(text.split("\n"), start=1) if at not in marks)
    section = _section_of(text, name)
    for setting in reversed(section.settings):
        if setting.key == "quorum_votes":
            return _replace_setting(text, setting.line, f"quorum_votes: {votes}")
    return _insert(text, section.line, [f"    quorum_votes: {votes}"])


def _section_of(text: str, name: str) -> Section:
    for section in parse(text).root.walk():
        values = {setting.key: setting.value for setting in section.settings}
        is_node = section.path == "nodelist.node"
        if is_node and host_of(values).name == name:
            return section
    raise ConfError(f"corosync.conf does not list {name}")


def _replace_setting(text: str, number: int, words: str) -> str:
    lines = text.split("\n")
    old = lines[number - 1]
    lines[number - 1] = old[: len(old) - len(old.lstrip())] + words
    return "\n".join(lines)


def _insert(text: str, after: int, new: Sequence[str]) -> str:
    lines = text.split("\n")
    lines[after:after] = new
    return "\n".join(lines)
