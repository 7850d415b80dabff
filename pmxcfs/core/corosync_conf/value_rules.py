"""Finds the values in a corosync.conf that every supported version of corosync rejects.

Source: docs/compatibility.md, "Validation of corosync.conf".
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches

from pmxcfs.core.corosync_conf.parser import (
    KEY,
    Configuration,
    ConfProblem,
    Section,
    Setting,
    as_number,
    excerpt,
)

LINKS_MAX = 8
UINT8_MAX, UINT16_MAX, UINT32_MAX, UINT64_MAX = (2**bits - 1 for bits in (8, 16, 32, 64))


def _ranges(section: str, keys: str, most: int, least: int = 0) -> dict[str, tuple[int, int]]:
    return {f"{section}.{key}": (least, most) for key in keys.split()}


NUMBER_RANGES: Mapping[str, tuple[int, int]] = {
    **_ranges(
        "totem",
        "version nodeid threads token token_coefficient token_retransmit token_warning hold "
        "token_retransmits_before_loss_const join send_join consensus merge downcheck "
        "fail_recv_const seqno_unchanged_const heartbeat_failures_allowed max_network_delay "
        "window_size max_messages miss_count_const knet_pmtud_interval knet_mtu "
        "knet_compression_threshold netmtu",
        UINT32_MAX,
    ),
    **_ranges("totem", "knet_compression_level", 2**31 - 1, -(2**31)),
    **_ranges("totem", "config_version", UINT64_MAX, -UINT64_MAX),
    **_ranges("totem.interface", "mcastport", UINT16_MAX),
    **_ranges("totem.interface", "linknumber ttl knet_link_priority", UINT8_MAX),
    **_ranges(
        "totem.interface",
        "knet_ping_interval knet_ping_timeout knet_ping_precision knet_pong_count",
        UINT32_MAX,
    ),
    **_ranges("nodelist.node", "nodeid quorum_votes", UINT32_MAX),
    **_ranges(
        "quorum", "expected_votes votes last_man_standing_window leaving_timeout", UINT32_MAX
    ),
    **_ranges(
        "quorum",
        "two_node expected_votes_tracking allow_downscale wait_for_all auto_tie_breaker "
        "last_man_standing",
        UINT8_MAX,
    ),
    **_ranges("quorum.device", "timeout sync_timeout votes", UINT32_MAX),
    **_ranges("quorum.device", "master_wins", UINT8_MAX),
    **_ranges("pload", "count size", UINT32_MAX),
    **_ranges("resources", "watchdog_timeout", UINT32_MAX),
    **_ranges("resources", "system.poll_period system.memory_used.poll_period", UINT64_MAX),
    **_ranges("resources", "process.poll_period process.memory_used.poll_period", UINT64_MAX),
}
"""The valid range of each numeric key. corosync checks it even if a later line overrides it."""

_MILLISECOND_KEYS = (
    *("token", "token_coefficient", "token_retransmit", "hold", "join", "send_join", "consensus"),
    *("merge", "downcheck", "max_network_delay", "knet_ping_interval", "knet_ping_timeout"),
    *("last_man_standing_window", "timeout", "sync_timeout"),
)

_CHOICES_CHECKED_PER_LINE: Mapping[str, Sequence[str]] = {
    "totem.ip_version": ("ipv4", "ipv6", "ipv6-4", "ipv4-6"),
    "totem.crypto_cipher": ("none", "aes256", "aes192", "aes128"),
    "totem.crypto_hash": ("none", "md5", "sha1", "sha256", "sha384", "sha512"),
    "totem.crypto_model": ("nss", "openssl", "gcrypt"),
    "totem.knet_compression_model": ("zlib", "lz4", "lz4hc", "lzo2", "lzma", "bzip2", "zstd"),
    "system.qb_ipc_type": ("native", "shm", "socket"),
    "system.sched_rr": ("yes", "no"),
    "system.move_to_root_cgroup": ("yes", "no", "auto"),
    "system.allow_knet_handle_fallback": ("yes", "no"),
}
"""The allowed values of keys that corosync checks even if a later line overrides them."""

_CHOICES: Mapping[str, Sequence[str]] = {
    "totem.transport": ("knet", "udpu", "udp"),
    "totem.link_mode": ("passive", "active", "rr"),
    "quorum.provider": ("corosync_votequorum", "corosync_ykd"),
    "logging.fileline": ("on", "off"),
    "logging.function_name": ("on", "off"),
    "logging.timestamp": ("on", "off", "hires"),
    "logging.blackbox": ("on", "off"),
}
"""The allowed values of keys that corosync checks only after parsing the whole file."""

_SWITCH = ("yes", "no", "on", "off")
_PRIORITIES = (
    *("info", "notice", "warning", "error", "debug", "crit", "alert", "emerg"),
    *("err", "none", "panic", "warn"),
)
_LOGGING_CHOICES: Mapping[str, Sequence[str]] = {
    **dict.fromkeys(("to_stderr", "to_syslog", "to_file", "to_logfile"), _SWITCH),
    **dict.fromkeys(("syslog_level", "syslog_priority", "logfile_priority"), _PRIORITIES),
    "syslog_facility": (
        *("daemon", "auth", "authpriv", "cron", "ftp", "kern", "lpr", "mail", "news"),
        *("syslog", "user", "uucp", *(f"local{number}" for number in range(8))),
    ),
    "debug": ("on", "off", "trace"),
}
"""The allowed values of the logging keys, both in general and for each subsystem."""

CHOICE_KEYS = (
    *_CHOICES_CHECKED_PER_LINE,
    *_CHOICES,
    *(f"logging.{key}" for key in _LOGGING_CHOICES),
)
"""The full paths of all keys that have a fixed set of allowed values."""


def value_problems(configuration: Configuration) -> Iterator[ConfProblem]:
    """Yield the lines that corosync rejects, regardless of the rest of the file."""
    for section in configuration.root.walk():
        yield from _check_section(section)
        for setting in section.settings:
            path = f"{section.path}.{setting.key}"
            if path in NUMBER_RANGES:
                yield from _check_number(setting, *NUMBER_RANGES[path])
            elif path in _CHOICES_CHECKED_PER_LINE:
                yield from _check_choice(setting, _CHOICES_CHECKED_PER_LINE[path])
    for path, setting in configuration.settings.items():
        if path in _CHOICES:
            yield from _check_choice(setting, _CHOICES[path])
        elif path.startswith("logging.") and setting.key in _LOGGING_CHOICES:
            yield from _check_choice(setting, _LOGGING_CHOICES[setting.key])
        elif path == "system.priority" and setting.value not in ("", "max", "min"):
            number = as_number(setting.value)
            if number is None or abs(number + 0.5) > 2**31:
                sentence = f"priority must be max, min or a number, not `{excerpt(setting.value)}`"
                yield ConfProblem(setting.line, sentence, "write `priority: max`")
    for link in configuration.links.values():
        if "knet_transport" in link:
            yield from _check_choice(link["knet_transport"], ("udp", "sctp"))


def _check_number(setting: Setting, least: int, most: int) -> Iterator[ConfProblem]:
    number = as_number(setting.value)
    if number is not None and least <= number <= most:
        return
    sentence = f"{setting.key} must be a number from {least} to {most}"
    begin = re.match(r"([0-9]+) *(?:ms|(s|sec|seconds))?\s*(?:[#;]|$)", setting.value)
    is_time = setting.key in _MILLISECOND_KEYS
    if is_time:
        sentence = f"{setting.key} must be a number of milliseconds"
    remedy = f"write `{setting.key}: NUMBER`, with decimal digits only"
    if begin is not None and number is None:
        meant = int(begin[1]) * (1000 if is_time and begin[2] else 1)
        remedy = f"write `{setting.key}: {meant}`, with nothing after the number"
    yield ConfProblem(setting.line, f"{sentence}, not `{excerpt(setting.value)}`", remedy)


def _check_choice(setting: Setting, known: Sequence[str]) -> Iterator[ConfProblem]:
    value = setting.value.lower() if known is _PRIORITIES else setting.value
    if value not in known:
        near = get_close_matches(value.lower(), known, n=1) or known[:1]
        words = ", ".join(known)
        sentence = f"{setting.key} must be one of {words}, not `{excerpt(setting.value)}`"
        yield ConfProblem(setting.line, sentence, f"write `{setting.key}: {near[0]}`")


def _check_section(section: Section) -> Iterator[ConfProblem]:
    """Yield a problem for each missing, forbidden or malformed key in a corosync.conf section.

    Only the logging sections, ``uidgid`` and ``member`` (inside ``interface``) are checked, since
    corosync has such rules only for them.
    """
    keys = {setting.key for setting in section.settings}
    match section.path:
        case path if (
            path.startswith("logging")
            and "logfile" in keys
            and not all(setting.value for setting in section.settings if setting.key == "logfile")
        ):
            remedy = "write `logfile: /var/log/corosync/corosync.log`"
            yield ConfProblem(section.line, "logfile is empty", remedy)
        case "logging.logger_subsys" if "subsys" not in keys:
            yield ConfProblem(
                section.line, "logger_subsys has no subsys", "write `subsys: NAME` in it"
            )
        case "logging.logging_daemon" if "name" not in keys:
            yield ConfProblem(
                section.line, "logging_daemon has no name", "write `name: corosync` in it"
            )
        case "logging.logger_subsys" | "logging.logging_daemon":
            for setting in section.settings:
                if setting.key in ("subsys", "name") and not KEY.fullmatch(setting.value or "x"):
                    sentence = f"{setting.key} must be a single word"
                    yield ConfProblem(setting.line, sentence, f"write `{setting.key}: NAME`")
        case "uidgid" | "totem.interface.member" as path:
            known = ("uid", "gid") if path == "uidgid" else ("memberaddr",)
            for setting in section.settings:
                if setting.key not in known:
                    sentence = f"{path} can only have {' and '.join(known)}"
                    yield ConfProblem(setting.line, sentence, "delete this line")
