"""Computes corosync's timeouts, and finds risky values that corosync accepts.

An operator may have chosen a risky value on purpose. So ``pmxcfs-ctl cluster edit`` asks for
confirmation instead of refusing it, and ``pmxcfs-ctl explain`` only lists it.

Source: corosync.conf(5), and the defaults in corosync's exec/totemconfig.c.
"""

from collections.abc import Iterator, Mapping

from pmxcfs.core.corosync_conf.parser import (
    Configuration,
    ConfProblem,
    addresses_of,
    as_number,
    settings_of,
)

FAILOVER_MS_MAX = 45_000
"""The longest safe time for corosync to form a new membership after a node fails.

Proxmox's HA renews its watchdog every 10 s, and fences a node after 60 s.
"""

TOKEN_MS_MIN = 1000
"""The lowest safe token timeout (corosync 2's default). Below it, load peaks look like failures."""

UNUSUAL_FACTOR = 10

_DEFAULTS: Mapping[str, int] = {
    "totem.token_retransmits_before_loss_const": 4,
    "totem.join": 50,
    "totem.merge": 200,
    "totem.downcheck": 1000,
    "totem.fail_recv_const": 2500,
    "totem.seqno_unchanged_const": 30,
    "totem.max_network_delay": 50,
    "totem.window_size": 50,
    "totem.max_messages": 17,
    "totem.miss_count_const": 5,
    "totem.knet_pmtud_interval": 30,
    "quorum.last_man_standing_window": 10_000,
    "quorum.device.timeout": 10_000,
    "quorum.device.sync_timeout": 30_000,
}
"""corosync's defaults for the settings that do not depend on the token timeout."""


def timeouts_of(configuration: Configuration) -> dict[str, int]:
    """Return the totem timeouts that corosync would use, in milliseconds, by setting name.

    Some defaults are derived from other timeouts, such as ``consensus`` from ``token``. In the
    result, a derived timeout comes after those on which it depends.
    """

    def number(key: str, default: float | None = None) -> int:
        path = f"totem.{key}"
        return configuration.number(path) or int(_DEFAULTS[path] if default is None else default)

    members = sum(0 in addresses_of(node) for node in configuration.nodes)
    token_ms = number("token", 3000)
    if members > 2:
        token_ms += (members - 2) * configuration.number("totem.token_coefficient", 650)
    retransmits = number("token_retransmits_before_loss_const")
    retransmit_ms = number("token_retransmit", token_ms / (retransmits + 0.2))
    return {
        "token": token_ms,
        "token_retransmit": retransmit_ms,
        "hold": number("hold", retransmit_ms * 0.8 - 10),
        "join": number("join"),
        "consensus": number("consensus", 1.2 * token_ms),
        **{key: number(key) for key in ("merge", "downcheck", "max_network_delay")},
    }


def risky_timeouts(text: bytes) -> list[ConfProblem]:
    """Report timeouts that make corosync detect failures too late, or evict healthy nodes."""
    configuration = settings_of(text)
    times_ms = timeouts_of(configuration)
    found = [
        *_check_failover(configuration, times_ms),
        *_check_shorter_than_token(configuration, times_ms["token"]),
        *_check_unusual(configuration),
    ]
    return sorted(found, key=lambda problem: problem.line or 0)


def _check_failover(
    configuration: Configuration, times_ms: Mapping[str, int]
) -> Iterator[ConfProblem]:
    token_ms, consensus_ms = times_ms["token"], times_ms["consensus"]
    if token_ms + consensus_ms > FAILOVER_MS_MAX:
        keys = [f"totem.{key}" for key in ("token", "consensus", "token_coefficient")]
        yield ConfProblem(
            configuration.line(max(keys, key=configuration.number)),
            f"when a node fails, writes block for {(token_ms + consensus_ms) // 1000} s (token "
            "plus consensus timeout); after 60 s, Proxmox HA fences even the healthy nodes",
            "lower token, token_coefficient or consensus, so that the token and consensus "
            f"timeouts add up to at most {FAILOVER_MS_MAX // 1000} s",
        )
    if 0 < (written_ms := configuration.number("totem.token")) < TOKEN_MS_MIN:
        yield ConfProblem(
            configuration.line("totem.token"),
            f"token is only {written_ms} ms, so a busy node can be mistaken for a failed one",
            f"write `token: {TOKEN_MS_MIN}` or more",
        )
    if consensus_ms < token_ms:
        yield ConfProblem(
            configuration.line("totem.consensus"),
            f"consensus ({consensus_ms} ms) is below the token timeout ({token_ms} ms), which "
            "makes the membership of three or more nodes unstable",
            "delete this line to use the default, which is 1.2 times the token timeout",
        )


def _check_shorter_than_token(configuration: Configuration, token_ms: int) -> Iterator[ConfProblem]:
    """Report timers that must be shorter than corosync's token timeout, but are not."""
    paths = (f"totem.{key}" for key in ("token_retransmit", "hold", "join", "send_join"))
    settings = [configuration.settings.get(path) for path in paths]
    for link in configuration.links.values():
        interval, timeout = link.get("knet_ping_interval"), link.get("knet_ping_timeout")
        settings += [interval, timeout]
        if interval and timeout and 0 < _ms(timeout.value) <= _ms(interval.value):
            sentence = "knet_ping_timeout must exceed knet_ping_interval, or the link will flap"
            yield ConfProblem(timeout.line, sentence, "delete both lines")
    for setting in filter(None, settings):
        if _ms(setting.value) >= token_ms:
            sentence = (
                f"{setting.key} ({setting.value} ms) is not shorter than the token timeout "
                f"({token_ms} ms), so corosync may declare healthy nodes failed"
            )
            yield ConfProblem(setting.line, sentence, "delete this line")


def _ms(value: str) -> int:
    return as_number(value) or 0


def _check_unusual(configuration: Configuration) -> Iterator[ConfProblem]:
    for path, default in _DEFAULTS.items():
        number = configuration.number(path)  # 0 stands for the default
        if number and not default / UNUSUAL_FACTOR <= number <= default * UNUSUAL_FACTOR:
            setting = configuration.settings[path]
            sentence = f"{setting.key}: {number} is far from corosync's default of {default}"
            yield ConfProblem(
                setting.line, sentence, "check the setting's unit in the corosync.conf(5) man page"
            )
