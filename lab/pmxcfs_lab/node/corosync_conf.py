"""Generates corosync.conf and /etc/hosts from a lab's list of nodes and its settings."""

from pmxcfs_lab.plan import IN_NESTED_KERNEL, NESTED_KERNEL_NICE, WITNESS, NodePlan, Plan

CONF = "/etc/corosync/corosync.conf"

TEMPLATE = """\
totem {{
  version: 2
  cluster_name: {cluster_name}
  config_version: {version}
  transport: knet
  token: {plan.options.token_ms}
  secauth: {secauth}{totem}
}}

nodelist {{
{nodes}
}}

quorum {{
  provider: corosync_votequorum{quorum}{device}
}}

system {{
  move_to_root_cgroup: no
  allow_knet_handle_fallback: yes{priority}
}}

logging {{
  to_syslog: no
  to_stderr: no
  to_logfile: yes
  logfile: /var/log/corosync/corosync.log
  timestamp: hires
  debug: off
}}
"""

NODE = """\
  node {{
    name: {node.name}
    nodeid: {node.node_id}
    quorum_votes: {node.votes}
{addresses}
  }}"""

DEVICE = """
  device {{
    model: net
    votes: 1
    net {{
      host: {address}
      tls: off
      algorithm: ffsplit
    }}
  }}"""
"""The quorum device's section of corosync.conf. TLS is off, since the lab's network is private."""


def corosync_conf(plan: Plan, config_version: int = 1) -> str:
    """Return the corosync.conf that all nodes of the plan share."""
    settings = dict(plan.options.corosync)
    if (
        IN_NESTED_KERNEL
    ):  # 30 idle rotations of the token after each message would fill its processor
        settings.setdefault("totem.seqno_unchanged_const", "3")  # `explain` warns of fewer
    cluster_name = settings.pop("totem.cluster_name", plan.lab)
    sections = {"totem": "", "quorum": ""}
    for key, value in settings.items():
        section, _, name = key.partition(".")
        sections[section] += f"\n  {name}: {value}"
    return TEMPLATE.format(
        **sections,
        cluster_name=cluster_name,
        priority=f"\n  sched_rr: no\n  priority: {NESTED_KERNEL_NICE}" if IN_NESTED_KERNEL else "",
        plan=plan,
        version=config_version,
        secauth="on" if plan.options.crypto else "off",
        device=DEVICE.format(address=plan.address(WITNESS)) if plan.options.qdevice else "",
        nodes="\n".join(_node(plan, node) for node in plan.nodes),
    )


def hosts(plan: Plan) -> str:
    """Return the content of /etc/hosts, which is the same on all nodes.

    A node's own name resolves to its address on the lab's network, never to 127.x: pmxcfs
    refuses to start otherwise.
    """
    lines = ["127.0.0.1 localhost", "::1 localhost ip6-localhost ip6-loopback"]
    lines += [f"{plan.address(name)} {name}" for name in plan.hosts]
    return "\n".join(lines) + "\n"


SAMPLE = """\
totem {
  version: 2
  cluster_name: debian
  crypto_cipher: none
  crypto_hash: none
}

logging {
  to_syslog: no
  to_logfile: yes
  logfile: /var/log/corosync/corosync.log
}

quorum {
  provider: corosync_votequorum
}

nodelist {
  node {
    name: node1
    nodeid: 1
    ring0_addr: 127.0.0.1
  }
}
"""
"""The sample corosync.conf that Debian's package installs and starts corosync with."""


def _node(plan: Plan, node: NodePlan) -> str:
    links = range(plan.options.links)
    addresses = (f"    ring{link}_addr: {plan.address(node.name, link)}" for link in links)
    return NODE.format(node=node, addresses="\n".join(addresses))
