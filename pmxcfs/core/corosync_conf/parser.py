"""Parses a corosync.conf into sections, keys and values, each with its line number.

The result has the settings as corosync stores them in its configuration map: a later value replaces
an earlier one, and nodes are numbered by position. Nothing here depends on the host.

Source: docs/compatibility.md, "corosync.conf".
"""

import codecs
import ipaddress
import re
import socket
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache

from pmxcfs.core.ids import value

LINE_BYTES_MAX = 510
"""The longest line that corosync accepts, not counting the line feed."""

PATH_CHARACTERS_MAX = 253
FIRST_PORT = 5405
_BLANKS = " \t\udca0"
"""The characters that count as blank. corosync skips the non-breaking space from 3.1.8 on."""

_RING = re.compile(r"ring([0-9]+)_addr")
KEY = re.compile(r"[A-Za-z0-9._/:-]+")
_VERSION = re.compile(rb"^[ \t]*config_version[ \t]*:[ \t]*([0-9]{1,20})", re.MULTILINE)


@value(frozen=True, slots=True)
class ConfProblem:
    """An error or a likely mistake in a corosync.conf, with its remedy.

    Attributes:
        line: the line number, from 1; None if the problem concerns the whole file.
        sentence: the description of the problem.
        remedy: what to do instead, as an instruction.
    """

    line: int | None
    sentence: str
    remedy: str

    def __str__(self) -> str:
        place = "" if self.line is None else f"line {self.line}: "
        return f"{place}{self.sentence}; {self.remedy}"


@value(frozen=True, slots=True)
class Setting:
    """One ``key: value`` line of a corosync.conf."""

    key: str
    value: str
    line: int


@dataclass(slots=True)
class Section:
    """A section ``name { ... }`` of a corosync.conf, from ``line`` to ``last_line``.

    Its ``path`` joins its name to those of the enclosing sections with dots. The whole file is a
    section with an empty path.
    """

    path: str
    line: int
    last_line: int = 0
    settings: list[Setting] = field(default_factory=list)
    sections: "list[Section]" = field(default_factory=list)

    def walk(self) -> "Iterator[Section]":
        """Yield this section and, recursively, all sections nested in it."""
        yield self
        for section in self.sections:
            yield from section.walk()


Node = dict[str, Setting]
"""The settings of one ``node`` section, by key. Unlike a ``Host``, they have line numbers."""


@value(frozen=True, slots=True)
class Host:
    """A host in the node list of a corosync.conf.

    Attributes:
        name: its ``name``, or else its first address.
        node_id: its ``nodeid``, or 0 if it has none.
        addresses: IP addresses or names, one for each of its links.
        links: the numbers of its links.
        is_invited: whether it has ``invited: yes`` and no vote. ``pmxcfs-ctl cluster invite`` lists
            a host like that until it joins.
    """

    name: str
    node_id: int
    addresses: tuple[str, ...]
    votes: int = 1
    links: tuple[int, ...] = (0,)
    is_invited: bool = False

    @property
    def address(self) -> str:
        """The address of the host's first corosync link; empty if the host has no address."""
        return self.addresses[0] if self.addresses else ""

    @property
    def by_link(self) -> dict[int, str]:
        """The host's addresses, by corosync link number."""
        return dict(zip(self.links, self.addresses, strict=True))

    @property
    def is_loopback(self) -> bool:
        """Whether the host's first address is a loopback address, as in Debian's sample file."""
        address = ip_of(self.address)
        return self.address == "localhost" if address is None else address.is_loopback


def host_of(values: Mapping[str, str]) -> Host:
    """Build a ``Host`` from one node's settings in a corosync.conf or in a running corosync."""
    found = {int(ring[1]): values[key] for key in values if (ring := _RING.fullmatch(key))}
    links = tuple(sorted(found))
    addresses = tuple(found[link] for link in links)
    votes = as_number(values.get("quorum_votes", "1")) or 0
    return Host(
        values.get("name") or next(iter(addresses), ""),
        as_number(values.get("nodeid", "")) or 0,
        addresses,
        votes,
        links,
        values.get("invited") == "yes" and not votes,
    )


def addresses_of(node: Node) -> dict[int, Setting]:
    """Return a node's ``ringN_addr`` settings, by link number N."""
    return {int(ring[1]): node[key] for key in node if (ring := _RING.fullmatch(key))}


def ip_of(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse a literal IP address with the same rules as libc; return None for a host name."""
    with suppress(ValueError):
        literal = ipaddress.ip_address(address)
        return getattr(literal, "ipv4_mapped", None) or literal
    if re.fullmatch(r"[0-9][0-9a-fA-FxX.]*", address):  # such as 10.1, or 010.0.0.1
        with suppress(OSError):
            return ipaddress.IPv4Address(socket.inet_aton(address))
    return None


@value(frozen=True, slots=True)
class Configuration:
    """The settings of a corosync.conf, as corosync stores them.

    Attributes:
        root: the whole file as a tree of sections, in the order in which they are written.
        settings: all settings except those of nodes and links, by dotted path, like
            ``totem.token``.
        node_lists: one mapping for each ``nodelist`` section, from a node's position in that
            section to its settings.
        links: the settings of ``totem { interface { } }``, by link number.
        nodes: the settings of each node that corosync uses. If there are several ``nodelist``
            sections, later settings override those of the node at the same position in earlier
            ones.
        hosts: the same nodes as ``Host`` values, in the same order.
    """

    root: Section
    settings: Mapping[str, Setting]
    node_lists: Sequence[Mapping[int, Node]]
    links: Mapping[int, Mapping[str, Setting]]
    nodes: Sequence[Node]
    hosts: Sequence[Host]

    def value(self, path: str) -> str | None:
        """Return a setting's value; None if the setting is absent."""
        found = self.settings.get(path)
        return None if found is None else found.value

    def line(self, path: str) -> int | None:
        """Return a setting's line number; None if the setting is absent."""
        found = self.settings.get(path)
        return None if found is None else found.line

    def number(self, path: str, default: int = 0) -> int:
        """Return a setting's value if it is a number, else the default."""
        number = as_number(self.value(path) or "")
        return default if number is None else number

    def port(self, link: int) -> int:
        """Return the UDP port of a link."""
        setting = self.links.get(link, {}).get("mcastport")
        return (setting and as_number(setting.value)) or FIRST_PORT + link

    def host(self, name: str) -> Host | None:
        """Return the host with this name from the node list; None if there is none."""
        return next((host for host in self.hosts if host.name == name), None)

    @property
    def version(self) -> int:
        """The ``config_version``, 0 if there is none."""
        return self.number("totem.config_version")

    @property
    def transport(self) -> str:
        """The transport protocol: ``knet``, ``udpu`` or ``udp``."""
        return self.value("totem.transport") or "knet"

    @property
    def encryption(self) -> tuple[str, str]:
        """The cipher and the hash algorithm in effect; each may be ``none``."""
        is_secure = self.value("totem.secauth") == "on"
        return (
            self.value("totem.crypto_cipher") or ("aes256" if is_secure else "none"),
            self.value("totem.crypto_hash") or ("sha256" if is_secure else "none"),
        )

    @property
    def is_encrypted(self) -> bool:
        """Whether traffic is encrypted or authenticated, so that corosync needs a key."""
        return self.encryption != ("none", "none")

    @property
    def has_device(self) -> bool:
        """Whether there is a quorum device."""
        return bool(self.value("quorum.device.model"))

    @property
    def device_votes(self) -> int:
        """The number of votes that the quorum device (QDevice) casts when it is available."""
        return self.number("quorum.device.votes", len(self.hosts) - 1) if self.has_device else 0

    @property
    def is_sample(self) -> bool:
        """Whether all hosts have loopback addresses, as in the sample that Debian installs."""
        return is_sample(self.hosts)


def is_sample(hosts: Iterable[Host]) -> bool:
    """Whether all these hosts have loopback addresses, as in the sample that Debian installs."""
    return {host.is_loopback for host in hosts} == {True}


def as_number(value: str) -> int | None:
    """Parse a decimal integer as corosync does; None unless the whole value is such a number."""
    return int(value) if re.fullmatch(r"[ \t\r\v\f]*[+-]?[0-9]+", value, re.ASCII) else None


@lru_cache(maxsize=4)  # all checks and status reports parse the same few files
def read(text: bytes) -> Configuration | ConfProblem:
    """Parse a corosync.conf; return its settings, or the first syntax error."""
    problem = _encoding_problem(text)
    if problem is not None:
        return problem
    root = _parse_sections(text)
    return root if isinstance(root, ConfProblem) else _build_configuration(root)


def settings_of(text: bytes) -> Configuration:
    """Parse a corosync.conf and return its settings; the result is empty on a syntax error."""
    found = read(without_bom(text))
    return found if isinstance(found, Configuration) else _build_configuration(Section("", 1))


def without_inherited(
    found: Iterable[ConfProblem], text: bytes, known: Iterable[ConfProblem], in_use: bytes
) -> list[ConfProblem]:
    """Return the problems of a new corosync.conf, except those that the current one already has.

    Two problems match if they have the same description and their lines have the same text.

    Args:
        found: the problems of the new file.
        text: the content of the new file.
        known: the problems of the current file.
        in_use: the content of the current file.
    """

    def match_key(problem: ConfProblem, lines: Sequence[bytes]) -> tuple[str, bytes]:
        return problem.sentence, lines[problem.line - 1].strip() if problem.line else b""

    lines, lines_in_use = text.split(b"\n"), in_use.split(b"\n")
    inherited = {match_key(problem, lines_in_use) for problem in known}
    new = (problem for problem in found if match_key(problem, lines) not in inherited)
    return sorted(new, key=lambda problem: problem.line or 0)


def without_bom(text: bytes) -> bytes:
    """Strip the UTF-8 byte-order mark that some editors add."""
    return text.removeprefix(codecs.BOM_UTF8)


def version_of(text: bytes) -> int:
    """Return the ``config_version`` of a corosync.conf, or 0 if it has none.

    This also works on an invalid file. Comment lines are skipped.
    """
    configuration = read(without_bom(text))
    if isinstance(configuration, Configuration):
        return configuration.version
    found = _VERSION.findall(text)
    return int(found[-1]) if found else 0


def _encoding_problem(text: bytes) -> ConfProblem | None:
    """Return a problem if corosync cannot read the file's encoding or line endings."""
    if text.startswith(codecs.BOM_UTF8):
        return ConfProblem(
            None,
            "the file begins with a byte-order mark",
            "save it as UTF-8 without a byte-order mark",
        )
    if text.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"t\0o\0t\0e\0m\0" in text:
        return ConfProblem(None, "the file is encoded as UTF-16", "save it as UTF-8")
    if b"\r" in text and b"\n" not in text:
        return ConfProblem(
            None, "the lines end in CR (carriage return)", "save the file with LF line endings"
        )
    return None


def _parse_sections(text: bytes) -> Section | ConfProblem:
    open_sections = [Section("", 1)]
    for number, line in enumerate(text.split(b"\n"), start=1):
        if b"\0" in line:
            return ConfProblem(number, "the line contains a NUL byte", "delete that character")
        if len(line) > LINE_BYTES_MAX:
            sentence = f"the line is longer than {LINE_BYTES_MAX} bytes"
            return ConfProblem(number, sentence, "shorten or split it")
        words = line.removesuffix(b"\r").decode(errors="surrogateescape").strip(_BLANKS)
        if not words or words.startswith("#"):
            continue
        item = _parse_line(words, open_sections[-1], number)
        if isinstance(item, ConfProblem):
            return item
        if isinstance(item, Setting):
            open_sections[-1].settings.append(item)
        elif isinstance(item, Section):
            open_sections[-1].sections.append(item)
            open_sections.append(item)
        else:
            open_sections.pop().last_line = number
    if len(open_sections) > 1:
        last = open_sections[-1]
        name = last.path.rpartition(".")[2]
        return ConfProblem(
            last.line,
            f"section `{name}` is not closed",
            "add `}` on its own line at the end of the section",
        )
    return open_sections[0]


def _parse_line(words: str, within: Section, line: int) -> Setting | Section | ConfProblem | None:
    """Parse one line into a setting, a new section or a problem; None for a closing brace."""
    prefix = f"{within.path}." if within.path else ""
    name, opening, rest = words.partition("{")
    if opening:
        name = name.strip(_BLANKS).rstrip(f"{_BLANKS}:{{") or name.strip(_BLANKS)
        if not name:
            return ConfProblem(line, "this section has no name", "write `name {`")
        if rest.strip(_BLANKS):
            return ConfProblem(line, "there is text after `{`", "move that text to the next line")
        if len(prefix + name) > PATH_CHARACTERS_MAX:
            return ConfProblem(line, "the section's name is too long", "shorten it")
        return Section(prefix + name, line)
    key, colon, value = words.partition(":")
    if colon:
        key, value = key.strip(_BLANKS), value.strip(_BLANKS)
        if not key and not prefix:  # inside a section, only corosync 3.1.10 refuses this
            return ConfProblem(line, "this value has no key", "write `key: value`")
        if not KEY.fullmatch(prefix + key) or not 3 <= len(prefix + key) <= PATH_CHARACTERS_MAX:
            sentence = f"`{excerpt(prefix)}{_without_key(key)}` is not a valid key"
            return ConfProblem(
                line, sentence, "use only letters, digits, `_` and `-` before the colon"
            )
        return Setting(key, value, line)
    if words == "}":
        if not within.path:
            return ConfProblem(line, "this `}` has no matching `{`", "delete this `}`")
        return None
    if "}" in words:
        return ConfProblem(
            line, "there is other text on the same line as `}`", "put `}` on a line of its own"
        )
    remedy = "each line must be `name {`, `key: value`, `}` or a comment starting with `#`"
    return ConfProblem(line, f"corosync cannot read `{_without_key(words)}`", remedy)


def _without_key(words: str) -> str:
    """Quote a malformed line, without what may be the cluster's key or a part of it."""
    return excerpt(re.sub(r"(?i)(?<=key[ \t=]).+|[A-Za-z0-9+/=]{32,}.*", "HIDDEN", words))


def excerpt(words: str) -> str:
    """Return the beginning of a string, escaped so that it is safe to print."""
    shown = words.encode(errors="surrogateescape").decode(errors="backslashreplace")
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in shown[:60])


def _build_configuration(root: Section) -> Configuration:
    settings: dict[str, Setting] = {}
    node_lists: list[dict[int, Node]] = []
    links: dict[int, dict[str, Setting]] = {}
    for section in root.walk():
        match section.path:
            case "totem.interface":
                _add_link(section, links)
            case "logging.logger_subsys" | "logging.logging_daemon":
                settings |= _subsystem_settings(section)
            case "nodelist":
                node_lists.append(_nodes(section))
            case path if path.startswith("nodelist.node"):
                pass
            case path:
                prefix = f"{path}." if path else ""
                settings |= {prefix + each.key: each for each in section.settings}
    merged: dict[int, Node] = {}
    for listed in node_lists:
        for place, node in listed.items():
            merged.setdefault(place, {}).update(node)
    nodes = [merged[place] for place in sorted(merged)]
    hosts = [host_of({key: each.value for key, each in node.items()}) for node in nodes]
    return Configuration(root, settings, node_lists, links, nodes, hosts)


def _add_link(section: Section, links: dict[int, dict[str, Setting]]) -> None:
    """Add the settings of an ``interface`` section to ``links``; the default link number is 0."""
    found = {each.key: each for each in section.settings}
    number = as_number(found.pop("linknumber").value) if "linknumber" in found else 0
    if found:
        links.setdefault(number or 0, {}).update(found)


def _subsystem_settings(section: Section) -> dict[str, Setting]:
    """Return one corosync subsystem's logging settings; if a key repeats, the first value wins."""
    found = {each.key: each for each in reversed(section.settings)}
    place = "logging."
    if "subsys" in found:
        place += f"logger_subsys.{found['subsys'].value}."
    return {place + key: each for key, each in found.items()}


def _nodes(nodelist: Section) -> dict[int, Node]:
    """Return the settings of each node in a ``nodelist`` section, by the node's index.

    This reproduces a quirk of corosync: the index is incremented at every closing brace. So
    settings that follow a subsection inside a ``node`` section are assigned to the next node.
    """
    nodes: dict[int, Node] = {}
    place = 0

    def add(section: Section) -> None:
        nonlocal place
        items: list[Setting | Section] = [*section.settings, *section.sections]
        for item in sorted(items, key=lambda item: item.line):
            if isinstance(item, Setting):
                nodes.setdefault(place, {})[item.key] = item
            else:
                add(item)
        place += 1

    for section in nodelist.sections:
        if section.path == "nodelist.node":
            add(section)
    return nodes
