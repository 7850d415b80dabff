"""Finds what corosync accepts in a corosync.conf, but hardly anybody means.

Such a text is used, since it is valid, but ``pmxcfs-ctl explain`` reports it.
"""

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import lru_cache

from pmxcfs.conf.text import Configuration, ConfProblem, read, visible
from pmxcfs.conf.values import KNOWN_NUMBERS, KNOWN_WORDS

SIMILAR = 0.8
"""How alike a key has to be to a known one to be a misspelling of it."""

_OTHER_KEYS: Mapping[str, str] = {
    "totem": "cluster_name cluster_uuid secauth keyfile key clear_node_high_bit vsftype rrp_mode "
    "block_unlisted_ips cancel_token_hold_on_retransmit interface",
    "totem.interface": "bindnetaddr mcastaddr broadcast knet_transport ringnumber member",
    "quorum": "auto_tie_breaker_node cancel_wait_for_all device",
    "quorum.device": "model net heuristics",
    "nodelist.node": "name " + " ".join(f"ring{link}_addr" for link in range(8)),
}


@lru_cache(maxsize=2)
def likely_mistakes(text: bytes) -> tuple[ConfProblem, ...]:
    """Return the lines of a sound text that probably do not do what they were written for."""
    configuration = read(text)
    if isinstance(configuration, ConfProblem):
        return ()
    return (*_of_two_node(configuration), *_of_keys(configuration))


def _of_two_node(configuration: Configuration) -> Iterator[ConfProblem]:
    """Corosync says that it ignores the option then, but does not once the network is cut."""
    count = len(configuration.nodes)
    if count > 2 and configuration.number("quorum.two_node"):
        sentence = f"with two_node and {count} nodes, each part of a cut network can be writable"
        line = configuration.settings["quorum.two_node"].line
        yield ConfProblem(line, sentence, "delete the line")


def _of_keys(configuration: Configuration) -> Iterator[ConfProblem]:
    for section in configuration.text.everything():
        if section.path not in _OTHER_KEYS:
            continue
        prefix = f"{section.path}."
        known = {*_OTHER_KEYS[section.path].split()}
        known |= {
            path.removeprefix(prefix)
            for path in (*KNOWN_NUMBERS, *KNOWN_WORDS)
            if path.startswith(prefix)
        }
        for setting in section.settings:
            if setting.key in known:
                continue
            if near := get_close_matches(setting.key.lower(), known, n=1, cutoff=SIMILAR):
                sentence = f"corosync does not know `{visible(setting.key)}`"
                yield ConfProblem(setting.line, sentence, f"write `{near[0]}`")
