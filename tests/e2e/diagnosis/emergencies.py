"""Emergencies to stage on node3 of three, with what `explain` must find, and what ends them."""

from dataclasses import dataclass, field

from pmxcfs.core.advice import Recipe

MEND = "nft delete table inet broken"
WRITE = "(head -c 50000 /dev/zero >/etc/pve/large) >/dev/null 2>&1 &"
KEEP_WRITING = "while sleep .3; do head -c 9000 /dev/zero >/etc/pve/f; done >/dev/null 2>&1 &"
DISMISS = "sleep 3; for n in 1 2 3; do ssh 10.97.0.$n pmxcfs-ctl merge --dismiss --yes; done"
RENAME = "sed s/node3/pve3/g /run/hosts >/etc/hosts; hostname pve3; systemctl restart pve-cluster"
TAKE_OVER = """
cd /etc/pve; until mkdir -p nodes/node3/lxc; do sleep 1; done
for lock in priv/lock/ha_agent_node[12]_lock; do rmdir $lock; mkdir $lock; done
mv nodes/node1/lxc/100.conf nodes/node3/lxc; for i in $(seq 500); do echo $i >notes; done
"""
"""Takes the others' locks and guests, as HA does on a lone node, in a tree that wins."""


def drop(packets):
    chain = "add chain inet broken in { type filter hook input priority 0; }"
    return f"nft 'add table inet broken; {chain}; add rule inet broken in {packets} drop'"


def repeat(packets, is_noticed):
    """Return a script that drops packets four times, each time until corosync has noticed."""
    once = (
        f"{drop(packets)}; until {is_noticed}; do sleep 0.2; done; sleep 1; "
        f"{MEND}; while {is_noticed}; do sleep 0.2; done; sleep 1"
    )
    return [once] * 4


def edit_conf(script):
    """Return a script that changes corosync.conf by hand, as Proxmox's manual describes."""
    sed = f"sed -z '{script}; s/config_version: /&1/' corosync.conf >corosync.conf.new"
    return f"cd /etc/pve; {sed}; mv corosync.conf.new corosync.conf"


@dataclass
class Emergency:
    """Scripts that break node3, and a part of the first finding on some nodes.

    After everything has been pasted, the recipes that `explain` names are followed, and then the
    rest of `recipes`. The first is one that the first finding names or offers, or None.
    `repair` stands for work that no command does, as on a cable.
    With `under_ha`, it is also staged on machines with HA, where that script runs last.
    """

    scripts: list[str]
    findings: dict[str, str]
    recipes: tuple[Recipe | None, ...] = ()
    detail: str = ""
    repair: str = ""
    links: int = 1
    alerts: set[str] = field(default_factory=set)
    is_remembered: bool = False
    under_ha: str | None = None
    patience: int = 1
    knows_names: bool = False


EMERGENCIES = {
    "one-link-dead": Emergency(
        [drop("iifname eth1"), "ip route add blackhole 10.98.0.0/25"],
        {"node1": "link 1 to node3 has been down since", "node3": "link 1 to node1 and node2"},
        repair=f"{MEND}; ip route flush type blackhole",
        links=2,
        alerts={"PmxcfsLinkDown"},
    ),
    "wrong-key": Emergency(
        ["corosync-keygen; systemctl restart corosync"],
        {"node3": "different keys", "node1": "cannot decrypt the packets of node3"},
        recipes=(Recipe.COPY_COROSYNC_FILES,),
        under_ha="",
    ),
    "empty-key": Emergency(
        [": >/etc/corosync/authkey; systemctl restart corosync || true"],
        {"node3": "corosync is not running"},
        recipes=(Recipe.COPY_COROSYNC_FILES,),
    ),
    "corosync-cannot-store-its-state": Emergency(
        [
            "systemctl stop corosync; mount -t tmpfs -o size=4k full /var/lib/corosync",
            "cat /dev/zero >/var/lib/corosync/filler; systemctl start corosync || true",
            # A container has a process of that name too.
            "cp /bin/sleep /run/corosync; unshare -pf /run/corosync 600 >/dev/null 2>&1 &",
        ],
        {"node3": "it has exited with an error"},
        detail="No space left on device",
        repair="umount /var/lib/corosync; systemctl start corosync",
    ),
    "interface-down": Emergency(["ip link set eth0 down"], {"node3": "the interface eth0"}),
    "interface-renamed": Emergency(
        [
            "systemctl stop corosync; ip address flush dev eth0; ip link set eth0 down",
            "ip link set eth0 name enp2s0; systemctl start corosync || true",
        ],
        {"node3": "lists 10.97.0.3 for this node, but no interface"},
        detail="may have renamed its interface",
        repair="ip link set enp2s0 down; ip link set enp2s0 name eth0 up; "
        "ip address add 10.97.0.3/24 dev eth0; systemctl restart corosync",
    ),
    "port-blocked": Emergency(
        [drop("udp dport 5405")],
        {
            "node3": "a firewall rule on this host",
            "node1": "link 0 to node3 works in one direction",
        },
        repair=MEND,
    ),
    "port-blocked-by-iptables": Emergency(
        [
            "iptables -A INPUT -p udp -m multiport --dports 53,5404:5412 "
            "-m comment --comment 'a b' -j REJECT"
        ],
        {"node3": "a firewall rule on this host"},
        repair="iptables -F",
    ),
    "peers-banned": Emergency(
        ["iptables -A INPUT -s 10.97.0.1,10.97.0.2 -j DROP"],
        {"node3": "a firewall rule on this"},
        repair="iptables -F",
    ),
    "default-policy-drops": Emergency(
        ["iptables -A INPUT -p tcp -j ACCEPT; iptables -P INPUT DROP"],
        {"node3": "a firewall rule on this host drops corosync's packets on link 0 to node1 and"},
        repair="iptables -P INPUT ACCEPT",
    ),
    "corosync-conf-outdated": Emergency(
        [
            "systemctl stop corosync",
            f'ssh 10.97.0.1 "{edit_conf("")}"',
            "systemctl start corosync || true",
        ],
        {"node3": "another node has a newer corosync.conf"},
        recipes=(Recipe.COPY_COROSYNC_FILES,),
    ),
    "etc-corosync-read-only": Emergency(
        ["mount -o bind,ro /etc/corosync /etc/corosync", edit_conf("")],
        {"node3": "/etc/corosync is read-only"},
        repair="umount /etc/corosync",
    ),
    "wrong-netmask": Emergency(
        ["ip address flush dev eth1; ip address add 10.98.0.3/32 dev eth1"],
        {"node3": "link 1 to node1 and node2"},
        detail="packets to 10.98.0.1 are routed through the gateway",
        repair="ip route add 10.98.0.0/24 dev eth1",
        links=2,
    ),
    "stray-routes": Emergency(
        ["ip route add 10.98.0.1 via 10.97.0.99; ip route add blackhole 10.98.0.2"],
        {"node3": "link 1 to node1 and node2: it sends to 10.98.0.1 through 10.97.0.99"},
        repair="ip route del 10.98.0.1; ip route flush type blackhole",
        links=2,
    ),
    "duplicate-address": Emergency(
        ["ip address add 10.98.0.2/24 dev eth1"],
        {"node3": "address 10.98.0.2 is also on this host's eth1"},
        repair="ip address del 10.98.0.2/24 dev eth1",
        links=2,
    ),
    "rate-limit": Emergency(
        [
            "tc qdisc add dev eth0 root tbf rate 64kbit burst 4k latency 800ms",
            f"true; {KEEP_WRITING}",
        ],
        {"node3": "a rate limit (tc tbf) throttles eth0"},
        repair="tc qdisc del dev eth0 root",
        is_remembered=True,
    ),
    "host-conf-is-newer": Emergency(
        ["sed -i 's/config_version: /&1/' /etc/corosync/corosync.conf; systemctl restart corosync"],
        {"node3": "this host has a newer corosync.conf", "node1": "corosync on node3 runs with"},
        recipes=(Recipe.RESTORE_CONF,),
    ),
    "mtu-differs": Emergency(
        [
            f'ssh 10.97.0.1 "{drop("iifname eth1 meta length > 1200")}"',
            "systemctl restart corosync",
        ],
        {"node3": "link 1 to node1 drops large frames"},
        repair=f"ssh 10.97.0.1 {MEND}",
        patience=5,  # with encryption, path MTU discovery is slow to give up
        links=2,
    ),
    "large-frames-dropped": Emergency(
        [drop("meta length > 1200"), f"ssh 10.97.0.1 '{WRITE}'"],
        {"node1": "MTU"},
        detail="eth0 (link 0) has MTU 1500 here",
        repair=MEND,
        is_remembered=True,
    ),
    "packet-loss": Emergency(
        [
            drop("meta length > 600 numgen random mod 5 0"),
            f"ssh 10.97.0.1 '{KEEP_WRITING}'",
        ],
        {"node1": "loses packets"},
        repair=MEND,
    ),
    "node-drops-out": Emergency(
        repeat("ip protocol udp", "! corosync-quorumtool -s | grep -q 'Quorate: *Yes'"),
        {"node1": "lost contact with node3 4 times", "node3": "network is unstable"},
        is_remembered=True,
    ),
    "link-flaps": Emergency(
        repeat("iifname eth1", "corosync-cfgtool -s | grep -q disconnected"),
        {"node1": "link 1 to node3 went down 4 times"},
        links=2,
        under_ha="",
        is_remembered=True,
    ),
    "wrong-address-in-hosts": Emergency(
        [
            "sed 's/3 node3/33 node3/' /run/hosts >/etc/hosts",
            "systemctl restart pve-cluster",
        ],
        {"node3": "node3 in /etc/hosts"},
        recipes=(Recipe.RESTORE_NAME,),
        under_ha="",
    ),
    "forced-quorum": Emergency(
        [
            drop("ip protocol udp"),
            "until corosync-quorumtool -s | grep 'Quorate: *No'; do sleep 1; done",
            "corosync-quorumtool -e 1",
        ],
        {"node3": "quorum is forced"},
        recipes=(Recipe.END_FORCED_QUORUM,),
        under_ha=TAKE_OVER,
        repair=MEND,
    ),
    "corosync-conf-deleted": Emergency(
        ["rm /etc/pve/corosync.conf; systemctl restart pve-cluster"],
        {"node3": "runs standalone", "node1": "no corosync.conf in /etc/pve"},
        recipes=(Recipe.END_LOCAL_MODE, Recipe.RESTORE_CONF),
        repair=DISMISS,
        under_ha=TAKE_OVER,
    ),
    "local-mode": Emergency(
        ["systemctl stop pve-cluster; pmxcfs -l </dev/null >/dev/null 2>&1"],
        {"node3": "local mode"},
        recipes=(Recipe.END_LOCAL_MODE,),
        repair=DISMISS,
        under_ha=TAKE_OVER,
    ),
    "removed-host-boots": Emergency(
        [
            "systemctl stop pve-ha-lrm || true",
            "systemctl stop corosync",
            f'ssh 10.97.0.1 "{edit_conf("s/node {[^}]*node3[^}]*}//")}"',
            "sleep 3; systemctl start corosync",
        ],
        {"node3": "no quorum"},
        detail="nothing has arrived on link 0 to node1 and node2 since corosync started",
        recipes=(None, Recipe.REMOVED_HOST),
        under_ha="systemctl start pve-ha-lrm",
    ),
    "renamed-host-is-cut-off": Emergency(
        [drop("ip protocol udp"), "systemctl restart corosync", RENAME, "sleep 15"],
        {"node3": "a firewall rule on this host"},
        recipes=(None, Recipe.RESTORE_NAME),
        repair=MEND,
        knows_names=True,
        under_ha="",
    ),
    "peer-stopped-behind-a-set": Emergency(
        [
            "nft 'add table inet fw; add set inet fw peers { type ipv4_addr; }; "
            "add element inet fw peers { 10.97.0.1, 10.97.0.2 }; "
            "add chain inet fw in { type filter hook input priority 0; }; "
            "add rule inet fw in ip saddr @peers accept; add rule inet fw in iifname eth0 drop'",
            "ssh 10.97.0.2 systemctl stop corosync",
        ],
        {"node3": "do not take part in replication: node2", "node2": "corosync is not running"},
    ),
    "jumbo-frames-on-two-nodes": Emergency(
        [
            "for n in 2 3; do ssh 10.97.0.$n 'ip link set eth0 mtu 9000'; done",
            "for n in 2 3; do ssh 10.97.0.$n systemctl restart corosync; done",
            f"true; {KEEP_WRITING}",
        ],
        {"node3": "corosync does not answer"},
        detail="has MTU 9000 here",
        repair="for n in 2 3; do ssh 10.97.0.$n 'ip link set eth0 mtu 1500'; done",
        is_remembered=True,
    ),
    "heavy-packet-loss": Emergency(
        [drop("ip protocol udp numgen random mod 5 0"), f"ssh 10.97.0.1 '{KEEP_WRITING}'"],
        {"node1": "loses packets, so corosync cannot keep a stable membership"},
        repair=f"{MEND}; systemctl start corosync",
        is_remembered=True,
    ),
    "database-edited-by-sql": Emergency(
        [
            "systemctl stop pve-cluster",
            "ssh 10.97.0.1 'echo missed >/etc/pve/notes'",  # or the edit would discard nothing
            'sqlite3 /var/lib/pve-cluster/config.db "UPDATE tree SET version = version + 99999 '
            "WHERE inode = 0; UPDATE tree SET data = 'edited' WHERE name = '100.conf'\"",
            "systemctl start pve-cluster",
        ],
        {"node1": "run pmxcfs-ctl merge"},
        detail="direct edit of that node's database",
        repair=DISMISS,
    ),
    "address-of-a-link-changed": Emergency(
        ["ip address flush dev eth1; ip address add 10.98.0.33/24 dev eth1"],
        {"node3": "lists 10.98.0.3 for this node, but no interface"},
        repair="ip address add 10.98.0.3/24 dev eth1; systemctl restart corosync",
        links=2,
        under_ha="",
    ),
    "typo-in-an-address": Emergency(
        [edit_conf("s/10.97.0.3/10.97.0.33/")],
        dict.fromkeys(("node1", "node3"), "address of node3 from 10.97.0.3 to 10.97.0.33"),
        recipes=(Recipe.NOT_LOADED,),
    ),
    "running-node-removed": Emergency(
        [edit_conf("s/node {[^}]*node3[^}]*}//")],
        {"node3": "this host was removed"},
        recipes=(None, Recipe.NOT_LOADED, Recipe.COPY_COROSYNC_FILES),
        under_ha="",
    ),
    "corosync-directory-emptied": Emergency(
        ["systemctl stop corosync; rm -r /etc/corosync/*"],
        {"node3": "/etc/corosync/corosync.conf is missing"},
        recipes=(Recipe.COPY_COROSYNC_FILES,),
    ),
    "host-renamed": Emergency(
        [RENAME],
        {"node3": "this host is called pve3"},
        recipes=(Recipe.RESTORE_NAME,),
        under_ha="",
    ),
    "guest-of-ha-removed": Emergency(
        ["cd /etc/pve; echo 'ct: 100' >ha/resources.cfg; rm -r nodes/node1"],
        {"node3": "the configuration of guest 100 is missing"},
        repair="pmxcfs-ctl undo --yes '/etc/pve/nodes/*/*/100.conf'",
    ),
    "running-guest-moved": Emergency(
        [
            "cd /etc/pve/nodes/node1; mkdir qemu-server /run/qemu-server; : >qemu-server/101.conf",
            "qemu-system-x86_64 -S -machine none -display none -daemonize "
            "-pidfile /run/qemu-server/101.pid",
        ],
        {"node3": "guest 101 runs on this node, but its configuration is on node1"},
        recipes=(Recipe.FETCH_GUEST,),
    ),
}
