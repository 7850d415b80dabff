"""A firewall is blamed only if the kernel drops the packet."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.tier("release"), pytest.mark.lab_has("namespaces")]

JUDGE = """
import select, socket
from contextlib import suppress
from pmxcfs.core.corosync.running import run_tool
from pmxcfs.tools.explain.firewall import LISTINGS, Flow, dropping_rules

flow = Flow("127.0.0.3", "127.0.0.2", 5405, "lo")
own, peer = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
own.bind((flow.own_address, flow.port))
peer.bind((flow.peer_address, flow.port))

def passes(sender, receiver):
    with suppress(PermissionError):
        sender.sendto(b"x", receiver.getsockname())
    return select.select([receiver], [], [], 0.5)[0] and receiver.recv(1)

is_passed = bool(passes(DIRECTION))
rules = dropping_rules({command[0]: run_tool(*command) for command in LISTINGS}, flow)
assert bool(rules) != is_passed, rules
print(len(rules))
"""


def nft(policy, *rules):
    chain = f"type filter hook input priority 0; policy {policy}; {'; '.join(rules)};"
    others = "set peers { type ipv4_addr; elements = { 127.0.0.2 }; }; chain bad { reject; }"
    return f"nft 'table inet t {{ {others}; chain in {{ {chain} }}; }}'"


def iptables(*commands):
    return "; ".join(f"iptables {command}" for command in commands)


FIREWALLS = {
    nft("drop", "tcp dport 22 accept", "udp dport { 53, 123 } accept", "iifname eth9 accept"): 1,
    nft("drop", "udp dport 5404-5412 accept"): 0,
    nft("drop", "ip saddr @peers accept"): 0,
    nft("accept", "ip saddr @peers accept", "iifname lo counter drop"): 0,
    nft("drop", "ct state vmap { new : accept }"): 0,
    nft("accept", 'ip saddr 127.0.0.0/24 counter drop comment "do not accept"'): 1,
    nft("accept", "udp dport != 53 jump bad"): 1,
    nft("accept", "ip saddr != 127.0.0.2 udp dport 5405 drop", "meta length > 1200 drop"): 0,
    iptables("-P INPUT DROP", "-A INPUT -p tcp --dport 5405 -j ACCEPT"): 1,
    iptables("-P INPUT DROP", "-A INPUT -i l+ -j ACCEPT"): 0,
    iptables("-A INPUT -s 127.0.0.9 -j ACCEPT", "-A INPUT -j REJECT"): 1,
    iptables("-A INPUT -s 127.0.0.2 -j ACCEPT", "-A INPUT -p udp --dport 5405 -j DROP"): 0,
    iptables("-N ban", "-A ban -s 127.0.0.2 -j DROP", "-A INPUT -p tcp -j ban"): 0,
    iptables("-N ban", "-A ban -s 127.0.0.2 -j DROP", "-A INPUT -j ban", "-P INPUT DROP"): 1,
    iptables("-N own", "-A own -p udp -j RETURN", "-A own -j DROP", "-A INPUT -j own"): 0,
    iptables("-P OUTPUT DROP"): 1,
}
"""Scripts that set up a firewall, and how many of its rules and policies drop the packet."""


@pytest.mark.parametrize(("script", "count"), FIREWALLS.items())
def test_the_verdict_is_the_kernels(script, count):
    judge = JUDGE.replace("DIRECTION", "own, peer" if "OUTPUT" in script else "peer, own")
    shell = ["sh", "-ec", f'ip link set lo up; {script}; exec "$@"', "sh"]
    output = subprocess.check_output(["unshare", "--net", *shell, sys.executable, "-c", judge])
    assert int(output) == count
