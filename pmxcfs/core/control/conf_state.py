"""Reports the state of both copies of corosync.conf for ``pmxcfs-ctl``.

The replicated copy is /etc/pve/corosync.conf. The local copy is /etc/corosync/corosync.conf.
"""

from collections.abc import Sequence
from pathlib import Path

from pmxcfs.core.control.node_report import ConfReport, RefusedConf
from pmxcfs.core.corosync_conf.likely_mistakes import ignored_lines, likely_mistakes
from pmxcfs.core.corosync_conf.parser import (
    Configuration,
    ip_of,
    settings_of,
    version_of,
    without_bom,
)
from pmxcfs.core.corosync_conf.rules import problems
from pmxcfs.core.corosync_conf.this_host import (
    KEPT_INFIX,
    has_address,
    is_listed,
    missing_on_host,
    own_host,
)
from pmxcfs.core.corosync_conf.timeouts import risky_timeouts
from pmxcfs.core.ids import value

DIFFERENCES_MAX = 8


@value(frozen=True, slots=True)
class HostConf:
    """The content of /etc/corosync/corosync.conf, and the results of checks on this host.

    Attributes:
        text: the content of that file; None if it is missing, or the disk did not respond.
        absent_addresses: the IP addresses that the file lists for this host, but that none
            of its network interfaces has.
        kept: the paths of the backups of earlier versions of the file.
        is_listed: whether /etc/pve/corosync.conf lists this host.
        lack: describes a key file, user account or directory that /etc/pve/corosync.conf needs,
            but that is missing on this host; None if nothing is missing.
        peers: the names of the other hosts in /etc/pve/corosync.conf.
    """

    text: bytes | None = None
    absent_addresses: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    is_listed: bool = True
    lack: str | None = None
    peers: tuple[str, ...] = ()


def read_host_conf(path: Path, tree_text: bytes | None) -> HostConf:
    """Read the host's corosync.conf at ``path``, and check the host against the configuration.

    For example, find IP addresses that the file assigns to this host, but that the host lacks.
    ``tree_text`` is the content of /etc/pve/corosync.conf, or None if there is none. The call
    blocks if the disk hangs.
    """
    try:
        text = path.read_bytes()
    except OSError:
        text = None
    own = own_host(settings_of(text or b"").hosts, may_resolve=False)
    # DNS may not respond, so only literal IP addresses are checked.
    literals = [each for each in (own.addresses if own else ()) if ip_of(each) is not None]
    lacks = missing_on_host(without_bom(tree_text or b""), path.parent)
    listed = settings_of(tree_text or b"").hosts
    this = own_host(listed, may_resolve=False)
    return HostConf(
        text=text,
        peers=tuple(host.name for host in listed if host != this),
        lack=next(map(str, lacks), None),
        absent_addresses=tuple(each for each in literals if not has_address(each)),
        kept=tuple(sorted(map(str, path.parent.glob(f"{path.name}{KEPT_INFIX}*")))),
        is_listed=tree_text is None or is_listed(tree_text, may_resolve=False),
    )


def conf_state(
    tree_text: bytes | None,
    host: HostConf,
    refused: RefusedConf | None,
    other_cluster: str | None = None,
) -> ConfReport:
    """Build the part of the node's status report that describes corosync.conf.

    Args:
        tree_text: the content of /etc/pve/corosync.conf; None if it does not exist.
        host: the facts about /etc/corosync/corosync.conf.
        refused: the last rejected attempt to save a new /etc/pve/corosync.conf, if any.
        other_cluster: the name of the cluster that corosync runs, if the daemon refuses to join it.
    """
    text = without_bom(tree_text or b"")
    on_host = settings_of(host.text or b"")
    in_tree = settings_of(text)
    is_cluster = bool(in_tree.hosts) and not in_tree.is_sample
    used = b"" if on_host.is_sample else host.text or b""
    return {
        "tree_config_version": None if tree_text is None else version_of(tree_text),
        "tree_flaw": None if tree_text is None else next(map(str, problems(text, used)), None),
        "doubts": [*map(str, likely_mistakes(text))],
        "ignored": [*map(str, ignored_lines(text))],
        "lack": host.lack,
        "host_config_version": None if host.text is None else version_of(host.text),
        "host_flaw": None if host.text is None else next(map(str, problems(host.text)), None),
        "differences": differences(host.text or b"", tree_text or b""),
        "absent_addresses": host.absent_addresses,
        "lists_this_host": host.is_listed,
        "replaced": host.kept,
        "has_device": on_host.has_device,
        "is_sample": on_host.is_sample,
        "tree_cluster": (in_tree.value("totem.cluster_name") or "") if is_cluster else None,
        "other_cluster": other_cluster,
        "peers": host.peers,
        "timeouts": [*map(str, risky_timeouts(text))],
        "refused": refused,
    }


def differences(host_text: bytes, tree_text: bytes) -> Sequence[str]:
    """Return the settings that differ between corosync.conf in /etc/corosync and in /etc/pve."""
    if host_text == tree_text or not host_text or not tree_text:
        return ()
    here, there = (_flatten(settings_of(text)) for text in (host_text, tree_text))
    changed = [key for key in {**here, **there} if here.get(key) != there.get(key)]
    lines = [
        f"{key}: {here.get(key, 'missing')}, not {there.get(key, 'missing')}" for key in changed
    ]
    more = len(lines) - DIFFERENCES_MAX
    return lines if more <= 0 else [*lines[:DIFFERENCES_MAX], f"{more} more"]


def _flatten(configuration: Configuration) -> dict[str, str]:
    """Flatten a parsed corosync.conf into one dict, with keys such as ``node1 ring0_addr``."""
    found = {path: each.value for path, each in configuration.settings.items()}
    for link, settings in configuration.links.items():
        found |= {f"interface {link} {key}": each.value for key, each in settings.items()}
    for host, node in zip(configuration.hosts, configuration.nodes, strict=True):
        found |= {f"{host.name} {key}": each.value for key, each in node.items()}
    return found
