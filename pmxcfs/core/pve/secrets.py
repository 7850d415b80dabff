"""Finds the secrets in a file, so that it can be printed without them.

There are four rules. The first three do not need a file's exact path, so they cover renamed copies:

1. A private file is secret as a whole. So is a file of the host whose format we do not know.
2. In any text, a value is secret if its name says so, or if it has the form of a credential.
3. In a guest's file, and in those that describe other servers, only the values of known keys are
   public. A plugin, a fence agent or a later Proxmox VE may store a secret under any name.
4. People write passwords into free text, in any form. So notes, comments and command lines
   are secret, and so is the text of a file in /etc/pve whose format we do not know.

Source: the schemas of Proxmox VE 9.
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from pmxcfs.core.pve.files import kind_of
from pmxcfs.core.tree.paths import CLUSTER_ID, is_secret

HIDDEN: Final = b"HIDDEN"
HIDDEN_NEW: Final = b"HIDDEN-NEW"
"""Replaces a secret that the older version of the file does not have in the same place."""

_PRIVATE_PATH: Final = re.compile(
    rb"(^|/)(priv|private)([^a-z/][^/]*)?/|[._-]priv/|^sdn/\.lock"
    rb"|(\.(pw|enc|secret|p12|pfx)|keyring|(shadow|token|tfa|wg-keys)\.cfg)([^a-z/][^/]*)?$"
    rb"|(^|/)\.?(authkey|g?shadow|passwords?|secrets?|token|credentials)(?!\.pub)([^a-z/][^/]*)?$"
)
_KNOWN_HOST_FILE: Final = re.compile(
    rb"/etc/(hostname|hosts|resolv\.conf|fstab|timezone|mailname|modules|sysctl\.conf|vzdump\.conf"
    rb"|(sub[ug]id)|network/interfaces(\.d/.*)?|corosync/corosync\.conf|default/(grub|pmxcfs)"
    rb"|kernel/cmdline|(modprobe|modules-load|sysctl)\.d/.*|apt/sources\.list(\.d/.*)?"
    rb"|systemd/network/.*\.link)\Z"
)
_PRIVATE_CONTENT: Final = re.compile(
    rb'PRIVATE KEY( BLOCK)?-----|PuTTY-User-Key-File|AGE-SECRET-KEY-|"(kdf|totp|yubico)"\s*:'
)

# Rule 2

_NAME: Final = re.compile(
    rb"(?<![\w.-])(?P<name>[\w.-]++)[\"']?(?P<sign>[ \t]*+(?:=>?|:|%3[AD])[ \t]*+|[ \t]++)"
)
_PASSWORD_NAME: Final = re.compile(rb"(?i)pass(word|wd|phrase)s?(?![a-z])|secret|psk$")
_KEY_NAME: Final = re.compile(
    rb"(?i)token(?![a-z])|(api|access|auth|private|preshared|account|license)key$"
    rb"|(^|[_.-])(keys?|key\d|pass|pwd?|auth|authorization|credentials?|community|headers)$"
)
_NO_SECRET: Final = re.compile(rb"(?i)(0|1|yes|no|on|off|true|false)\s*")
_PUBLIC_TOKEN: Final = re.compile(  # a timeout of corosync, and a token's entry in user.cfg
    rb"\s*token\w*:(\s*\d{1,6}\s*$|[^\s:]+![^\s:]+:)"
)
_WORD: Final = re.compile(rb""""(\\.|[^"\\])*"(?!\w)|'[^']*'(?!\w)|["'].*|\S*?(?=,[\w-]+=|\s|$)""")
_LOGIN_IN_URL: Final = r"(?<=//)(\S{1,1000})(?=@)"
_CREDENTIALS: Final = tuple(
    re.compile(pattern)
    for pattern in (
        _LOGIN_IN_URL.encode(),
        rb"//[^\s?#]{0,1000}+[?#]([^\s\"']+)",  # the query of a URL
        rb"\buser(?:name)?[= ][^\s,%]{1,200}%(\S+)",  # mount.cifs accepts USER%PASSWORD
        rb"(\$(?:[1567y]|2[abxy]|gy|apr1|argon2\w*)\$[^\s:]+)",  # a password's hash
        rb"![\w.-]{1,100}[ =]([0-9a-f]{8}-[0-9a-f-]{27})",  # an API token
        rb"\b(AQ[A-Za-z0-9+/]{36}==)",  # a key of Ceph
        rb"^\s*+(?=\D*\d)([A-Za-z0-9+][A-Za-z0-9+/]{39,}=*)$",  # a line of an encoded key
        rb"\b(?:Bearer |otpauth://)(\S+)",
        rb"\bsecret,\S{0,200}?\bdata=(\S+)",  # QEMU's -object
        rb"^[#\s]*+(?:env|lxc\.environment[.\w]*)(?:\s*(?:[:=]|%3A)\s*|\s+(?=\w+=))(\S.*)",
        # A user's second factors. An "x" only says that they are in priv/tfa.cfg.
        rb"^(?:[^:]*+:|user)[^:@]*+@(?:[^:]*+:){7}(?!x?(?:![a-z0-9]+)?:?\s*$)(.*[^:\s])",
    )
)

_LONE_WORD: Final = re.compile(rb"(?=\S*[0-9])(?=\S*[A-Za-z])[^\s:]{8,}\s*")
"""A file with nothing else in it may be the copy of a password file."""

# Rule 3

_GUEST_PATH: Final = re.compile(rb"(qemu-server|lxc|openvz)/[^/]+$|(^|/)\.?\d{3,}\.conf[^/]*$")
_GUEST_CONTENT: Final = re.compile(rb"(?m)^(smbios1|vmgenid|rootfs): ")
_GUEST_SETTING: Final = re.compile(rb"\s*([A-Za-z][\w.-]*+)[\s:=]++(\S.*)")
_GUEST_KEYS: Final = """
    acpi affinity agent allow-ksm amd-sev arch args audio autostart balloon bios boot bootdisk cdrom
    cicustom citype ciupgrade ciuser cmode console cores cpu cpulimit cpuunits debug delete
    description dev efidisk entrypoint features fleecing-images force-delete freeze hookscript
    hostname hostpci hotplug hugepages ide intel-tdx ipconfig ivshmem keephugepages keyboard kvm
    localtime lock lxc machine memory meta migrate_downtime migrate_speed mp name nameserver net
    numa onboot ostype parallel parent protection reboot rng rootfs running-nets-host-mtu runningcpu
    runningmachine sata scsi scsihw searchdomain serial shares smbios smp snapstate snaptime sockets
    spice_enhancements sshkeys startdate startup swap tablet tags tdf template timezone tpmstate tty
    uid unprivileged unused usb vcpus vga virtio virtiofs vmgenid vmstate vmstatestorage watchdog
"""

_SERVERS_PATH: Final = re.compile(rb"(storage|status|domains|notifications|ipams|dns)\.cfg[^/]*$")
_SERVERS_CONTENT: Final = re.compile(
    rb"(?m)^(dir|lvmthin|zfspool|pbs|cifs|influxdb|opentelemetry|ldap|ad|openid|webhook|gotify|smtp"
    rb"|netbox|phpipam|powerdns|dns): \S+\s*\n\t"
)
_SERVER_SETTING: Final = re.compile(rb"(?:#?[ \t]+|#?(?=[\w.-]++[ \t]))([\w.-]++)[ \t=:]+(\S.*)")
_SERVER_KEYS: Final = """
    authsupported base blocksize bwlimit comstar_hg comstar_tg content content-dirs create-base-path
    create-subdirs data-pool datastore disable domain export fingerprint format fs-name fuse
    is_mountpoint iscsiprovider krbd lio_tpg master-pubkey max-protected-backups maxfiles mkdir
    monhost mountpoint namespace nocow nodes nowritecache options path pool port portal
    preallocation prune-backups saferemove saferemove-stepsize saferemove_throughput server share
    shared skip-cert-verification smbversion snapshot-as-volume-chain sparse subdir tagged_only
    target thinpool username vgname zfs-base-path

    api-path-prefix bucket influxdbproto max-body-size mtu organization otel-compression
    otel-max-body-size otel-path otel-protocol otel-resource-attributes otel-timeout otel-verify-ssl
    proto timeout verify-certificate

    acr-values audiences autocreate base_dn bind_dn capath case-sensitive cert certkey client-id
    comment default filter group_classes group_dn group_filter group_name_attr groups-autocreate
    groups-claim groups-overwrite issuer-url mode prompt query-userinfo scopes secure sslversion
    sync-defaults-options sync_attributes tfa user_attr user_classes username-claim verify

    author from-address invert-match mailto mailto-user match-calendar match-field match-severity
    method origin reversemaskv reversev6mask section ttl url
"""
_WEBHOOK_URL: Final = re.compile(rb"^[#\s]*+url[\s:=]++(?:\w++://)?(\S.*)")
"""A service accepts a message from anyone who knows its address, so all of that is secret."""

_FENCE_LINE: Final = re.compile(rb"[#\s]*+(?:device\s++\S++\s++\S++|connect\s++\S++|\S*+)")
_FENCE_ARGUMENT: Final = re.compile(rb"""(?:"[^"]*+"?|'[^']*+'?|\\.|\S)++""")
_FENCE_KEY: Final = re.compile(rb"-{0,2}[\w-]++=|--[\w-]++$|-\w")
_FENCE_KEYS: Final = frozenset(
    b"action ip ipaddr ipport lanplus login method node plug port power_wait username".split()
)

_PUBLIC_KEYS: Final = {
    _GUEST_SETTING: frozenset(_GUEST_KEYS.encode().split()),
    _SERVER_SETTING: frozenset(_SERVER_KEYS.encode().split()),
}

# Rule 4

_FREE_TEXT: Final = tuple(
    re.compile(pattern)
    for pattern in (
        rb"(?:#|^\s*+;)\s*+(\S.*)",
        rb'(?:^\s*+|")(?:comment|description|notes-template|args|entrypoint)"?[\s:=]++(\S.*)',
        rb"""\s--?(?:comment|notes-template)[ =]++((?:'[^']*+'?|"[^"]*+"?|\\.|\S)++)""",
        # The commands that a container or a network interface runs
        rb"^\s*+(?:lxc\.hook\.[\w-]++|lxc\.\w++\.cmd|(?:pre-|post-)?(?:up|down))[\s:=]++(\S.*)",
        # The comments in user.cfg
        rb"^\W*+user:(?:[^:]*+:){6}([^:]+)",
        rb"^\W*+token:(?:[^:]*+:){3}([^:]+)",
        rb"^\W*+group:(?:[^:]*+:){2}([^:]+)",
        rb"^\W*+pool:[^:]*+:([^:]+)",
    )
)

_CRON_COMMANDS: Final = (
    re.compile(
        rb"^\s*+(?:@\w++\s++|(?:[\d*]\S*+\s++){2}(?:\S++\s++){3})\S++\s++(?!vzdump\s)(\S.*)"
    ),
    re.compile(rb"(?:&&|\|\|?|;\s)\s*+(\S.*)"),
)
"""Any command in a crontab other than vzdump, such as a call of a monitoring service."""

_ENVIRONMENT: Final = re.compile(rb"(?m)^env: .*")
_HEADING: Final = re.compile(rb"\[.*\]|[\w-]+: \S+(?=\s*\n[ \t])")
_HEADER: Final = re.compile(rb"[\w-]++[ \t:;=]++[\w.-]++")
_INDENTED: Final = re.compile(rb"[ \t]++\S")
_LINE_KEY: Final = re.compile(rb"\s*((?:user|token|group|pool):[^:\s]*+(?=:)|[^\s:=]*)")
_OPENS_BLOCK: Final = re.compile(rb"[:=]\s*([|>][-+]?|[\[{(])?\s*$")


class _Format(NamedTuple):
    """The rules that depend on the kind of file.

    Attributes:
        setting: the form of its settings, if only those with known keys are public.
        patterns: what else is secret in it.
        has_fence_agents: whether its lines end with the arguments of a fence agent.
    """

    setting: re.Pattern[bytes] | None
    patterns: tuple[re.Pattern[bytes], ...]
    has_fence_agents: bool


class _Span(NamedTuple):
    start: int
    end: int


def is_private_file(path: bytes, content: bytes = b"") -> bool:
    """Whether a whole file is secret: a private file, a key, or a copy of one."""
    is_copy = _PRIVATE_PATH.search(path) or _PRIVATE_CONTENT.search(content)
    is_word = _LONE_WORD.fullmatch(content) and not path.startswith((b"/", CLUSTER_ID))
    is_unknown = path.startswith(b"/") and not _KNOWN_HOST_FILE.search(path)
    return is_secret(path, content) or bool(is_copy or is_word or is_unknown)


def has_unknown_format(path: bytes, content: bytes) -> bool:
    """Whether a file in /etc/pve is neither one of Proxmox VE's nor recognisable as a copy."""
    is_known = path.startswith(b"/") or kind_of(path).module or _setting_pattern(path, content)
    return not is_known


def has_secret(path: bytes, content: bytes) -> bool:
    """Whether any part of a file is secret."""
    return masked_copy(path, content) != content if content else is_private_file(path)


def without_login(name: str) -> str:
    """Hide the login in a name, such as that of a disk which is given as a URL."""
    return re.sub(_LOGIN_IN_URL, HIDDEN.decode(), name)


def without_secrets(path: bytes, old: bytes, new: bytes) -> tuple[bytes, bytes]:
    """Replace the secret values in two versions of a file that is not private, line for line.

    The result reveals whether a value has changed, but neither its length nor a hash of it.
    """
    form = _format_of(path, old + b"\n" + new)
    before, after = ([*_pieces(text, form)] for text in (old, new))
    known = set(before)
    return (
        b"".join(text if place is None else HIDDEN for place, text in before),
        b"".join(
            text if place is None else HIDDEN if (place, text) in known else HIDDEN_NEW
            for place, text in after
        ),
    )


def masked_copy(path: bytes, content: bytes) -> bytes | None:
    """Return a file without its secrets; None if a diff would not show any of it."""
    if is_private_file(path, content) or is_binary(content):
        return None
    return None if has_unknown_format(path, content) else without_secrets(path, content, b"")[0]


def is_binary(content: bytes) -> bool:
    """Whether a file is no text. A container's ``env`` separates its variables with NUL bytes."""
    return b"\0" in content and b"\0" in _ENVIRONMENT.sub(b"", content)


def _format_of(path: bytes, content: bytes) -> _Format:
    patterns = []
    if b"webhook" in content or b"notifications" in path:
        patterns.append(_WEBHOOK_URL)
    if b"cron" in path:
        patterns += _CRON_COMMANDS
    return _Format(_setting_pattern(path, content), tuple(patterns), b"fence" in path)


def _setting_pattern(path: bytes, content: bytes) -> re.Pattern[bytes] | None:
    """Return the form of a file's settings, if only those with known keys are public."""
    if _GUEST_PATH.search(path) or _GUEST_CONTENT.search(content):
        return _GUEST_SETTING
    if _SERVERS_PATH.search(path) or _SERVERS_CONTENT.search(content):
        return _SERVER_SETTING
    return None


def _pieces(text: bytes, form: _Format) -> Iterator[tuple[tuple[bytes, bytes] | None, bytes]]:
    """Split a text into public pieces and secrets. A secret comes with its section and key."""
    lines = text.splitlines(keepends=True)
    of_header = form._replace(setting=None) if form.setting is _SERVER_SETTING else form
    heading = b""
    is_in_section = False
    block_indent = None  # of the secret key whose value continues on the following lines
    for line, following in zip(lines, [*lines[1:], b""], strict=False):
        if found := _HEADING.match(line + following[:1]):
            heading = found[0]
        body = line.rstrip()
        indent = len(body) - len(body.lstrip())
        # The line above a section's settings is its header, even if it is mistyped.
        is_header = not is_in_section and _HEADER.fullmatch(body) and _INDENTED.match(following)
        is_in_section = bool(body) and (is_in_section or not body.startswith(b"#"))
        if block_indent is not None and (indent > block_indent or not body):
            spans = [_Span(indent, len(body))]
        else:
            spans, opens_block = _secrets_in(body, of_header if is_header else form)
            block_indent = indent if opens_block else None
        position = 0
        key = _LINE_KEY.match(body) if spans else None
        for start, end in _joined(spans):
            yield None, line[position:start]
            yield (heading, key[1] if key else b""), line[start:end]
            position = end
        yield None, line[position:]


@lru_cache(maxsize=4096)  # the versions of a file share most lines
def _secrets_in(line: bytes, form: _Format) -> tuple[list[_Span], bool]:
    """Return the secrets in a line, and whether the last one continues on the next lines."""
    named = [*_named_secrets(line)]
    is_open = named and named[-1].end == len(line) and _OPENS_BLOCK.search(line[-20:])
    patterns = (*_CREDENTIALS, *_FREE_TEXT, *form.patterns)
    spans = [_Span(*found.span(1)) for each in patterns for found in each.finditer(line)]
    if form.has_fence_agents:
        spans += _fence_secrets(line)
    setting = form.setting
    if setting and (found := setting.match(line)):
        key = found[1].partition(b".")[0].rstrip(b"0123456789")
        if key not in _PUBLIC_KEYS[setting] and not _NO_SECRET.fullmatch(found[2]):
            spans.append(_Span(*found.span(2)))
    return [*named, *spans], bool(is_open)


def _named_secrets(line: bytes) -> Iterator[_Span]:
    """Yield the values whose names are those of secrets."""
    if _PUBLIC_TOKEN.match(line):
        return
    first = len(line) - len(line.lstrip(b" \t#;\xef\xbb\xbf"))
    position = 0
    while found := _NAME.search(line, position):
        name, sign, position = found["name"], found["sign"], found.end()
        is_field = found[0] == name + b":" and found.start() > first and b"#" not in line[:first]
        if is_field:  # as in a volume's name, or in a line of user.cfg
            continue
        is_key = sign.strip() or found.start() == first or name.startswith(b"--")
        if not (_PASSWORD_NAME.search(name) or (is_key and _KEY_NAME.search(name))):
            continue
        is_option = found.start() > first and (sign == b"=" or line.startswith(b'"', position))
        word = _WORD.match(line, position) if is_option else None
        end = word.end() if word else len(line)
        if not _NO_SECRET.fullmatch(line, position, end):
            yield _Span(position, end)
        position = end


def _fence_secrets(line: bytes) -> Iterator[_Span]:
    """Yield a fence agent's arguments, apart from the names of options and some known values."""
    start = _FENCE_LINE.match(line)
    may_be_value = False  # of the option before it, and then it can have any form
    for argument in _FENCE_ARGUMENT.finditer(line, start.end() if start else 0):
        key = _FENCE_KEY.match(argument[0])
        if key is None or may_be_value:
            yield _Span(*argument.span())
        elif key[0].strip(b"-=") not in _FENCE_KEYS:
            yield _Span(argument.start() + key.end(), argument.end())
        may_be_value = key is not None and key[0] == argument[0]


def _joined(spans: list[_Span]) -> list[_Span]:
    """Sort spans, join those that overlap, and drop empty ones."""
    result: list[_Span] = []
    for span in sorted(spans):
        if result and span.start <= result[-1].end:
            result[-1] = _Span(result[-1].start, max(span.end, result[-1].end))
        elif span.start < span.end:
            result.append(span)
    return result
