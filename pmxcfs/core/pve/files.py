"""The table of Proxmox VE's files. A new kind of file is one new row."""

import re
from enum import Enum
from functools import cache, lru_cache
from typing import Final, NamedTuple

from pmxcfs.core.tree.entry import is_private


class Role(Enum):
    """What a file is, which decides whether it may go back to an older content."""

    SETTING = "a setting"
    SECRET = "a password, a key or a certificate that is in use"
    IDENTITY = "part of the cluster's identity"
    STATE = "state that only moves forward"
    RUNTIME = "the state of a running service"


class Syntax(Enum):
    """The format of a file. An opaque file is only replaced as a whole."""

    OPAQUE = "opaque"
    TEXT = "lines"
    SECTIONS = "sections"
    OPTIONS = "options"
    GUEST = "guest"
    FIREWALL = "firewall"
    CRON = "crontab"
    USERS = "users"
    PASSWORDS = "passwords"
    TOKENS = "tokens"
    FACTORS = "second factors"
    AUTHORIZED_KEYS = "ssh keys"
    KNOWN_HOSTS = "ssh hosts"
    ID_RANGES = "id ranges"


class Claim(NamedTuple):
    """What a section takes for itself, so that only one side of a merge may change it.

    A conflict is reported as ``what``, followed by the text that ``pattern`` captures.
    """

    what: str
    pattern: str


class Kind(NamedTuple):
    """A row of the table. Lists are separated by spaces.

    Attributes:
        paths: in each, ``*`` stands for any part of one name.
        module: the Perl module below ``PVE::`` in which the row was read; empty if unknown.
        locks: directories in ``priv/lock``, or absolute paths for flock. ``file`` is the name that
            ``cfs_lock_file`` derives from the path, and ``*`` is the path's last ``*``.
        defines: what each section is.
        prefix: what other files put before a section's name when they refer to it.
        is_global: whether every firewall can use the aliases, IP sets and groups of this one.
        owner: what the path's last ``*`` names.
        nodes: the fields that name a node. ``map.node`` is a member of a property string.
        guests: the fields that name a guest. ``id`` is the section's name.
        storages: the fields that name a storage.
        pools: the fields that name a pool.
        ha_resources: the fields that name an HA resource.
        needs: the fields that name another entry, as ``KIND:FIELD``, or as ``zone`` if both have
            that name. An underscore in ``KIND`` stands for a space.
        secrets: the fields that are a secret, or belong to one.
        mention: a pattern for references to ``NODE`` that only the owner can change.
        claims: what no two sections may have.
        independent: the fields of one section or user that a merge may take from different sides.
            Those joined by ``+`` must fit each other. Leave out what identifies the object, such as
            a storage's path: once that has changed, the other side's edit is for another storage.
        suboptions: a pattern for options that Proxmox VE reads or checks together with another
            option, whose name it captures.
        reverts: what may go back although the operator has not named it: ``*`` for everything,
            ``TYPE:`` for the sections of a type, or else the keys in which a section may differ.
            Only add what the test oracle generates.
        group: the name of the files that only work together, and so only go back together.
        is_journal: whether the file records an operation, and is deleted on purpose after it. An
            old copy would make the next operation resume the finished one.
    """

    paths: str
    module: str
    role: Role = Role.SETTING
    syntax: Syntax = Syntax.OPAQUE
    locks: str = ""
    defines: str = ""
    prefix: str = ""
    is_global: bool = False
    owner: str = ""
    nodes: str = ""
    guests: str = ""
    storages: str = ""
    pools: str = ""
    ha_resources: str = ""
    needs: str = ""
    secrets: str = ""
    mention: str = ""
    claims: Claim | None = None
    independent: str = ""
    suboptions: str = ""
    reverts: str = ""
    group: str = ""
    is_journal: bool = False

    @property
    def description(self) -> str:
        """What the file is, to follow "it is"."""
        return self.role.value if self.module else "an unknown file that may hold a key in use"


ROOT_CERTIFICATE: Final = b"pve-root-ca.pem"
ROOT_KEY: Final = b"priv/pve-root-ca.key"
WEB_KEY: Final = b"pve-www.key"
STORAGES: Final = b"storage.cfg"
REPLICATION: Final = b"replication.cfg"
USED_GUEST_IDS: Final = b"virtual-guest/used-guest-ids"
SDN: Final = "sdn"
SDN_LOCK: Final = b"sdn/.lock"
SDN_SUBNETS: Final = b"sdn/subnets.cfg"
SDN_ZONES: Final = b"sdn/zones.cfg"
SDN_VNETS: Final = b"sdn/vnets.cfg"
SDN_FABRICS: Final = b"sdn/fabrics.cfg"
WIREGUARD_KEYS: Final = b"priv/wg-keys.cfg"
HA_RESOURCES: Final = b"ha/resources.cfg"
HA_RULES: Final = b"ha/rules.cfg"
HA_STATUS: Final = b"ha/manager_status"
LOGIN_SECRETS: Final = (b"priv/shadow.cfg", b"priv/tfa.cfg", b"priv/token.cfg")
TICKET_KEY: Final = (b"priv/authkey.key", b"authkey.pub")
"""The key pair that signs login tickets. Proxmox VE rotates it daily."""

HA_LOCK: Final = "domain-ha"
GUEST_IDENTITY_LOCK: Final = "domain-guest-identity"
"""Held while a guest adopts a ``uid``, which no other may have. Source: PVE::GuestIdentity."""

RULES_OF_GUEST: Final = "the HA rules of guest"
PLACEMENT_OF_GUEST: Final = "the location or replication of guest"

_SDN: Final = "domain-sdn"
_ROOT_CA: Final = "domain-pve-root-ca"
_CEPH_KEYS: Final = "cephx-key-migration"
_SETTING: Final = Role.SETTING
_SECRET: Final = Role.SECRET
_IDENTITY: Final = Role.IDENTITY
_STATE: Final = Role.STATE
_RUNTIME: Final = Role.RUNTIME
_SECTIONS: Final = Syntax.SECTIONS

# fmt: off
TABLE: Final = (
    # Guests
    Kind("nodes/*/qemu-server/*.conf", "QemuConfig", _SETTING, Syntax.GUEST,
         "/run/lock/qemu-server/lock-*.conf", reverts="*"),
    Kind("nodes/*/lxc/*.conf nodes/*/openvz/*.conf", "LXC::Config", _SETTING, Syntax.GUEST,
         "/run/lock/lxc/pve-config-*.lock", reverts="*"),
    Kind("virtual-guest/used-guest-ids", "GuestID", _STATE, Syntax.ID_RANGES, "file"),
    Kind("virtual-guest/cpu-models.conf", "QemuServer::CPUConfig", _SETTING, _SECTIONS, "file",
         "CPU model", prefix="custom-"),
    Kind("virtual-guest/profiles.cfg", "Cluster", _SETTING, _SECTIONS, "file"),
    Kind("mapping/pci.cfg", "Mapping::PCI", _SETTING, _SECTIONS, "file", "PCI mapping",
         nodes="map.node"),
    Kind("mapping/usb.cfg", "Mapping::USB", _SETTING, _SECTIONS, "file", "USB mapping",
         nodes="map.node"),
    Kind("mapping/directory.cfg", "Mapping::Dir", _SETTING, _SECTIONS, "file", "directory mapping",
         nodes="map.node"),
    # The cluster and its nodes
    Kind("cluster-id", "Cluster", _IDENTITY),
    Kind("corosync.conf", "Corosync", _IDENTITY, locks="file", mention=r"_addr:\s*NODE"),
    Kind("datacenter.cfg", "DataCenterConfig", _SETTING, Syntax.OPTIONS, "file",
         suboptions=r"(migration)_unsecure", reverts="*"),
    Kind("nodes/*/config", "NodeConfig", _SETTING, Syntax.OPTIONS, "/run/lock/pvenode.lock",
         mention=r"^acme.*[ =;]NODE\.", suboptions=r"(acme)domain\d+"),
    Kind("status.cfg", "Status::Plugin", _SETTING, _SECTIONS, "file", "metric server",
         secrets="token otel-headers"),
    Kind("priv/metricserver/*.pw", "Status::InfluxDB", _SECRET, locks="file-status_cfg",
         owner="metric server"),
    Kind("notifications.cfg", "Notify", _SETTING, _SECTIONS, "file", needs="target",
         mention=r"hostname=NODE", reverts="matcher:"),
    Kind("priv/notifications.cfg", "Notify", _SECRET, _SECTIONS, "file"),
    # Storage and jobs
    Kind("storage.cfg", "Storage::Plugin", _SETTING, _SECTIONS, "file", "storage",
         nodes="nodes",
         reverts="bwlimit content disable nodes preallocation sparse",
         secrets="username fingerprint encryption-key master-pubkey",
         independent="content nodes disable shared bwlimit format preallocation prune-backups "
         "max-protected-backups sparse krbd fuse nocow nowritecache tagged_only is_mountpoint "
         "mkdir+create-base-path+create-subdirs options+smbversion "
         "fingerprint+skip-cert-verification saferemove+saferemove_throughput+saferemove-stepsize"),
    Kind("priv/storage/*.master.pem priv/storage/*.pw priv/storage/*.enc", "Storage::PBSPlugin",
         _SECRET, locks="file-storage_cfg", owner="storage"),
    Kind("priv/ceph/*.keyring priv/ceph/*.secret priv/ceph/*.conf", "CephConfig", _SECRET,
         locks=f"file-storage_cfg {_CEPH_KEYS}", owner="storage"),
    Kind("priv/*.keyring ceph/*.keyring", "Ceph::Tools", _SECRET, locks=_CEPH_KEYS),
    Kind("priv/cephx-key-migration.json", "Ceph::KeyMigration", _STATE, locks=_CEPH_KEYS,
         is_journal=True),
    Kind("priv/zfs/*", "Storage::ZFSPlugin", _SECRET),
    Kind("ceph.conf", "CephConfig", _STATE, Syntax.TEXT, "file",
         mention=r"^\s*(\[(mon|mds|mgr)\.|host\s*=\s*)NODE"),
    Kind("multipath.cfg", "Multipath::Config", _SETTING, _SECTIONS, "file", nodes="nodes"),
    Kind("multipath-overrides.conf", "Multipath::Config", locks="file"),
    Kind("replication.cfg", "ReplicationConfig", _SETTING, _SECTIONS, "file",
         nodes="source target", guests="id", claims=Claim(PLACEMENT_OF_GUEST, r"^\w+: *(\d+)-"),
         independent="comment disable rate schedule"),
    Kind("jobs.cfg", "Jobs", _SETTING, _SECTIONS, "file", nodes="node", guests="vmid exclude",
         storages="storage fleecing.storage", pools="pool", reverts="vzdump:",
         independent="comment enabled schedule repeat-missed mode bwlimit ionice fleecing "
         "performance notes-template vmid+all+exclude+pool+node compress+pigz+zstd "
         "mailto+mailnotification+notification-mode "
         # Retention settings meant for another storage would delete the wrong backups.
         "storage+dumpdir+prune-backups+maxfiles+remove+protected"),
    Kind("vzdump.cron", "VZDump::Common", _SETTING, Syntax.CRON, "file", nodes="node"),
    Kind("vzdump.conf", "Cluster", _SETTING, Syntax.TEXT, "file"),
    Kind("priv/jobs/*", "Jobs::RealmSync", _STATE, locks="domain-realm-sync"),
    # HA
    Kind("ha/resources.cfg", "HA::Config", _SETTING, _SECTIONS, HA_LOCK, "HA resource",
         guests="id", reverts="*",
         independent="comment state group failback max_restart max_relocate"),
    Kind("ha/groups.cfg", "HA::Config", _SETTING, _SECTIONS, HA_LOCK, "HA group",
         nodes="nodes",
         independent="comment nofailback nodes+restricted"),
    Kind("ha/rules.cfg", "HA::Config", _SETTING, _SECTIONS, HA_LOCK, nodes="nodes",
         guests="resources", ha_resources="resources", reverts="*",
         claims=Claim(RULES_OF_GUEST, r"^[ \t]+resources[ \t]+(.*\S)")),
    Kind("ha/fence.cfg", "HA::Config", locks=HA_LOCK, mention=r"\bnode=NODE"),
    Kind("ha/manager_status ha/crm_commands nodes/*/lrm_status", "HA::Config", _RUNTIME,
         locks=HA_LOCK, mention=r'[" ]NODE'),
    # Logins
    Kind("user.cfg", "AccessControl", _SETTING, Syntax.USERS, "file",
         mention=r"^acl:\d:/nodes/NODE", reverts="*",
         # An enabled account and a later expiry could together allow a login that neither side has.
         independent="enable+expire+keys firstname lastname email comment"),
    Kind("domains.cfg", "Auth::Plugin", _SETTING, _SECTIONS, "file", "realm", secrets="client-key",
         claims=Claim("the realm that is the", r"^[ \t]+(default)[ \t]+1")),
    Kind("priv/realm/*.pw priv/ldap/*.pw", "Auth::LDAP", _SECRET, locks="file-domains_cfg",
         owner="realm"),
    Kind("priv/shadow.cfg", "Auth::PVE", _SECRET, Syntax.PASSWORDS, "file"),
    Kind("priv/token.cfg", "TokenConfig", _SECRET, Syntax.TOKENS, "file"),
    Kind("priv/tfa.cfg", "AccessControl", _SECRET, Syntax.FACTORS, "file"),
    # Keys and certificates
    Kind("authkey.pub authkey.pub.old priv/authkey.key", "AccessControl", _SECRET, locks="authkey"),
    Kind("pve-root-ca.pem priv/pve-root-ca.key", "Cluster::Setup", _SECRET, locks=_ROOT_CA),
    Kind("priv/pve-root-ca.srl", "Cluster::Setup", _STATE, locks=_ROOT_CA),
    Kind("pve-www.key", "Cluster::Setup", _SECRET),
    Kind("nodes/*/pve-ssl.*", "CertHelpers", _SECRET, locks=f"{_ROOT_CA} /run/lock/pve-certs.lock"),
    Kind("nodes/*/pveproxy-ssl.*", "CertHelpers", _SECRET, locks="/run/lock/pve-certs.lock"),
    Kind("nodes/*/ssh_known_hosts", "SSHInfo", _SECRET),
    Kind("priv/authorized_keys", "Cluster::Setup", _SECRET, Syntax.AUTHORIZED_KEYS),
    Kind("priv/known_hosts", "Cluster::Setup", _SECRET, Syntax.KNOWN_HOSTS),
    Kind("priv/acme/plugins.cfg", "API2::ACMEPlugin", _SECRET, _SECTIONS, "file", nodes="nodes"),
    Kind("priv/acme/*", "API2::ACMEAccount", _SECRET, locks="acme-*"),
    # The firewall
    Kind("firewall/cluster.fw", "Firewall", _SETTING, Syntax.FIREWALL, "firewall-cluster",
         is_global=True),
    Kind("firewall/*.fw", "Firewall::Helpers", _SETTING, Syntax.FIREWALL, "firewall-vm-*",
         owner="guest"),
    Kind("nodes/*/host.fw", "Firewall", _SETTING, Syntax.FIREWALL, "firewall-host-*"),
    Kind("sdn/firewall/*.fw", "Firewall::Helpers", _SETTING, Syntax.FIREWALL, "firewall-vnet-*"),
    # SDN. Its changes wait until they are applied, together with whatever else is pending.
    Kind("sdn/zones.cfg", "Network::SDN::Zones", _SETTING, _SECTIONS, _SDN, "zone",
         needs="controller controller:secondary-controllers fabric IPAM:ipam "
         "DNS_server:dns DNS_server:reversedns",
         mention=r"^\s+(nodes|exitnodes|exitnodes-primary)\s(.*[,; ])?NODE",
         independent="mtu nodes advertise-subnets disable-arp-nd-suppression "
         "dns+reversedns+dnszone", group=SDN),
    Kind("sdn/vnets.cfg", "Network::SDN::Vnets", _SETTING, _SECTIONS, _SDN, "vnet", needs="zone",
         claims=Claim("tag", r"^[ \t]+tag[ \t]+(.*\S)"), group=SDN),
    Kind("sdn/controllers.cfg", "Network::SDN::Controllers", _SETTING, _SECTIONS, f"{_SDN} file",
         "controller", needs="fabric route_map:route-map-in route_map:route-map-out",
         mention=r"^\s+nodes?\s(.*[,; ])?NODE", group=SDN),
    Kind("sdn/ipams.cfg", "Network::SDN::Ipams", _SETTING, _SECTIONS, _SDN, "IPAM",
         secrets="token", group=SDN),
    Kind("sdn/dns.cfg", "Network::SDN::Dns", _SETTING, _SECTIONS, _SDN, "DNS server",
         secrets="key", group=SDN),
    Kind("sdn/fabrics.cfg", "Network::SDN::Fabrics", _SETTING, _SECTIONS, _SDN, "fabric",
         needs="zone prefix_list:route_filter route_map:route_map_in route_map:route_map_out "
         "route_map:redistribute.route-map",
         mention=r"^\w+_node:.*_NODE", group=SDN),
    Kind("sdn/subnets.cfg", "Network::SDN::Subnets", _SETTING, _SECTIONS, _SDN, needs="vnet",
         group=SDN),
    Kind("sdn/route-maps.cfg", "Network::SDN::RouteMaps", _SETTING, _SECTIONS, _SDN, "route map",
         needs="route_map:call", group=SDN),
    Kind("sdn/prefix-lists.cfg", "Network::SDN::PrefixLists", _SETTING, _SECTIONS, _SDN,
         "prefix list", group=SDN),
    Kind("priv/wg-keys.cfg", "Network::SDN::WireGuard", _SECRET, locks=_SDN, group=SDN),
    Kind("sdn/.running-config", "Network::SDN", _STATE, locks=_SDN, group=SDN),
    Kind("sdn/.lock", "Network::SDN", _RUNTIME, locks=_SDN),
    Kind("sdn/pve-ipam-state.json priv/ipam.db", "Network::SDN::Ipams::PVEPlugin", _STATE,
         locks="file", group=SDN),
    Kind("sdn/mac-cache.json priv/macs.db", "Network::SDN::Ipams", _STATE, locks="file",
         group=SDN),
)
"""The first row that matches a path applies."""
# fmt: on

_UNKNOWN: Final = Kind("", "", mention=r"(?<![\w@/.-])NODE")
_KEY: Final = re.compile(rb"(.*?)\.(key|pem|crt|pub|csr)(\.old)?", re.DOTALL)


def kind_of(path: bytes) -> Kind:
    """Return the row for a path."""
    return _find(path)[0]


def owner_of(path: bytes) -> tuple[str, bytes] | None:
    """Return what a whole file belongs to, such as ``("guest", b"100")``."""
    kind, name = _find(path)
    return (kind.owner, name) if kind.owner else None


def guest_owning(path: bytes) -> int | None:
    """Return the VMID whose firewall is at a path."""
    what, name = (owner_of(path) if path.endswith(b".fw") else None) or ("", b"")
    return int(name) if what == "guest" and name.isdigit() else None


def locks_of(path: bytes) -> list[str]:
    """Return the locks that Proxmox VE holds while it changes a file."""
    kind, name = _find(path)
    own = b"file-" + re.sub(rb"[./]", b"_", path)
    names = (
        own if each == b"file" else each.replace(b"*", name) for each in kind.locks.encode().split()
    )
    return [each.decode(errors="surrogateescape") for each in names]


def node_with_locks_of(path: bytes) -> str:
    """Return the node on which a file's flocks are taken; nothing if it has none."""
    has_flock = path.startswith(b"nodes/") and any(x.startswith("/") for x in locks_of(path))
    return path.split(b"/")[1].decode(errors="surrogateescape") if has_flock else ""


def pair_of(path: bytes) -> bytes | None:
    """Return the stem that identifies a key pair; None if ``path`` is no key or certificate.

    For example, both ``priv/authkey.key`` and ``authkey.pub`` give ``authkey``.
    """
    found = _KEY.fullmatch(path.removeprefix(b"priv/"))
    return found[1] if found is not None else None


def is_ticket_key(path: bytes) -> bool:
    """Whether a file is a part of the present or the previous key that signs login tickets."""
    return pair_of(path) == pair_of(TICKET_KEY[0])


@lru_cache(maxsize=2**16)
def _find(path: bytes) -> tuple[Kind, bytes]:
    for pattern, kind in _patterns():
        if found := pattern.fullmatch(path):
            return kind, found[found.lastindex or 0]
    return _UNKNOWN._replace(role=Role.SECRET if is_private(path) else Role.SETTING), b""


@cache
def _patterns() -> list[tuple[re.Pattern[bytes], Kind]]:
    patterns = ("|".join(map(re.escape, kind.paths.split())) for kind in TABLE)
    compiled = (re.compile(each.replace(r"\*", "([^/]+)").encode()) for each in patterns)
    return [*zip(compiled, TABLE, strict=True)]
