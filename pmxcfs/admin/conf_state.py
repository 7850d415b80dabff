"""What is known of corosync.conf, in the tree and on the host, for ``pmxcfs-ctl``."""

from collections.abc import Sequence
from pathlib import Path

from pmxcfs.admin.node_report import ConfFlaw, ConfReport, RefusedConf
from pmxcfs.conf.device import has_device
from pmxcfs.conf.gate import Refusal
from pmxcfs.conf.likely_mistakes import likely_mistakes
from pmxcfs.conf.rules import addresses_of, problems
from pmxcfs.conf.text import Configuration, Node, read, version_of, without_mark
from pmxcfs.conf.this_host import (
    KEPT_INFIX,
    has_address,
    is_debians_sample,
    is_listed,
    lack_of_host,
    own_node,
)
from pmxcfs.ids import value

DIFFERENCES_MAX = 8


@value(frozen=True, slots=True)
class HostConf:
    """The host's corosync.conf, and what the host lacks for the tree's.

    Attributes:
        text: of the file; None if there is none, or the disk did not answer.
        absent_addresses: this host's addresses in it that no interface has.
        kept: files beside it, with texts that were replaced.
        is_listed: whether the tree's text has this host.
        lack: what this host lacks for the tree's text.
    """

    text: bytes | None = None
    absent_addresses: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    is_listed: bool = True
    lack: str | None = None


def look_at_host(path: Path, tree_text: bytes | None) -> HostConf:
    """Read the host's file and test its addresses; blocks as long as the disk does."""
    try:
        text = path.read_bytes()
    except OSError:
        text = None
    configuration = read(text or b"")
    nodes = configuration.nodes if isinstance(configuration, Configuration) else []
    own = own_node(nodes, may_resolve=False) or {}
    addresses = [each.value for each in addresses_of(own).values()]
    lack = lack_of_host(tree_text or b"", path.parent)
    return HostConf(
        text=text,
        lack=None if lack is None else str(lack),
        absent_addresses=tuple(
            each for each in addresses if not has_address(each, may_resolve=False)
        ),
        kept=tuple(sorted(map(str, path.parent.glob(f"{path.name}{KEPT_INFIX}*")))),
        is_listed=tree_text is None or is_listed(tree_text, may_resolve=False),
    )


def conf_state(
    tree_text: bytes | None, in_use: int, host: HostConf, refusal: Refusal | None
) -> ConfReport:
    """Return the state of both files.

    Args:
        tree_text: the tree's; None if there is none.
        in_use: the version of its entry.
        host: the host's.
        refusal: the last new text that was refused here.
    """
    return {
        "tree_config_version": None if tree_text is None else version_of(tree_text),
        "tree_flaw": None if tree_text is None else _flaw_of(without_mark(tree_text)),
        "doubts": [str(each) for each in likely_mistakes(without_mark(tree_text or b""))],
        "lack": host.lack,
        "host_config_version": None if host.text is None else version_of(host.text),
        "host_flaw": None if host.text is None else _flaw_of(host.text),
        "differences": differences(host.text or b"", tree_text or b""),
        "absent_addresses": host.absent_addresses,
        "lists_this_host": host.is_listed,
        "replaced": host.kept,
        "has_device": has_device(host.text or b""),
        "is_sample": is_debians_sample(host.text or b""),
        "refused": _refused(refusal) if refusal and refusal.in_use == in_use else None,
    }


def _flaw_of(text: bytes) -> str | None:
    return next(map(str, problems(text)), None)


def _refused(refusal: Refusal) -> RefusedConf:
    found: list[ConfFlaw] = [
        {"line": each.line, "sentence": each.sentence, "remedy": each.remedy}
        for each in refusal.problems
    ]
    return {
        "draft": refusal.path,
        "time_s": refusal.time_s,
        "problems": found,
        "is_anothers": refusal.is_anothers,
    }


def differences(host_text: bytes, tree_text: bytes) -> Sequence[str]:
    """Return the settings that differ between the host's file and the tree's."""
    if host_text == tree_text or not host_text or not tree_text:
        return ()
    here, there = (_flat(read(without_mark(text))) for text in (host_text, tree_text))
    changed = [key for key in {**here, **there} if here.get(key) != there.get(key)]
    said = [
        f"{key}: {here.get(key, 'missing')}, not {there.get(key, 'missing')}" for key in changed
    ]
    more = len(said) - DIFFERENCES_MAX
    return said if more <= 0 else [*said[:DIFFERENCES_MAX], f"{more} more"]


def _flat(configuration: object) -> dict[str, str]:
    """Return all values by a name for people; nothing for a text that cannot be read."""
    if not isinstance(configuration, Configuration):
        return {}
    found = {path: each.value for path, each in configuration.settings.items()}
    for link, settings in configuration.links.items():
        found |= {f"interface {link} {key}": each.value for key, each in settings.items()}
    for place, node in enumerate(configuration.nodes, start=1):
        found |= {f"{_name_of(node, place)} {key}": each.value for key, each in node.items()}
    return found


def _name_of(node: Node, place: int) -> str:
    known = node.get("name") or node.get("nodeid")
    return f"node {place}" if known is None else known.value
