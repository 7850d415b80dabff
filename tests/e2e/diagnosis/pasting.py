"""Pastes every line and recipe that `explain` names, on every node, and checks for harm.

Like a person at night, it reads no sentence and no comment, and goes on after a failure. With
ADVISER, another release's pmxcfs-ctl gives the advice.
"""

import json
import os
import re
import shlex
from contextlib import contextmanager

from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.lock_clients import LockClients
from pmxcfs_lab.provider import on_all

from pmxcfs.core.advice import Recipe
from tests.support.recipes import recipe_named

ADVISER = os.environ.get("ADVISER", "pmxcfs-ctl")
RENEWED_WITHIN_S = 10

POSSESSIONS = r"""
sha256sum /etc/corosync/authkey; ls /etc/corosync/corosync.conf
nft --stateless list ruleset | grep -E 'accept|drop|reject'
iptables-save | grep -E '^-A|DROP' | sed 's/ \[.*//'
ip -o address | awk '$3 == "inet" { print $2, $4 }'; ip route | sed 's/ linkdown//'
tc qdisc | grep -o 'qdisc tbf.*dev [^ ]*'
"""
FILES = "timeout 2 find /etc/pve -type f ! -name '.*' ! -name '*.tmp.*' ! -name '*.new'"
MEMBERSHIP = {
    "has left": """timeout 2 grep -oE '"(nodename|nodelist)"' /etc/pve/.members""",
    "has forced quorum": "timeout 2 corosync-quorumtool -s | grep 'Expected votes'",
}
IS_HEALTHY = "timeout 2 sh -c 'cd /etc/pve && grep -q nodelist .members && touch ha/resources.cfg'"
GUESTS = "timeout 2 find /etc/pve/nodes -name '*.conf' -printf '%f ' 2>/dev/null"
DAEMONS = "pgrep -x corosync; cat /run/pve-cluster.pid"


def as_on_proxmox(lab, cook, *, knows_names=False):
    """Give the hosts pvecm and HA resources, and an /etc/hosts with only their own name."""
    others = "" if knows_names else "/ node[0-9]/{/ '$(hostname)'\\b/!d}"
    for node in lab.plan.names:
        cook.run(node, f"sed '{others}' /etc/hosts >/run/hosts && cat /run/hosts >/etc/hosts")
        if not lab.plan.options.image:
            cook.run(node, "install -D /dev/null /run/bin/pvecm")
    resources = "/etc/pve/ha/resources.cfg"
    cook.run("node1", f"mkdir -p /etc/pve/ha && [ -e {resources} ] || echo '# HA' >{resources}")


def paste_all_advice(lab, cook, clients):
    """Fail if pasting loses a file, key, rule or route, or disturbs a node that was healthy.

    Without lock `clients`, the fault itself may stop any node, so only losses count.
    """

    def lines_of(script, nodes=lab.plan.names):
        def ask(node):
            return {*cook.shell(node, f"exec 2>/dev/null; {script}").stdout.decode().splitlines()}

        return on_all(nodes, ask)

    def advice_of(node):
        screen = cook.shell(node, f"{ADVISER} explain").stdout.decode()
        print(screen)
        assert "Traceback" not in screen
        assert screen.count("Next step") <= 1
        return re.findall(r"(?m)^    (\S.*)", screen)

    advice = on_all(lab.plan.names, advice_of)
    healthy = [node for node, said in lines_of(f"{IS_HEALTHY} && echo yes").items() if said]
    watched = healthy if clients else []
    possessions = lines_of(POSSESSIONS)
    membership = {harm: lines_of(probe) for harm, probe in MEMBERSHIP.items()}
    files = lines_of(FILES, healthy)
    daemons = lines_of(DAEMONS, watched)
    unresolved = on_all(lab.plan.names, lambda node: [*_paste(cook, node, advice[node])])
    for node, now in lines_of(POSSESSIONS).items():
        assert not possessions[node] - now, f"{node} has lost {possessions[node] - now}"
    for harm, probe in MEMBERSHIP.items():
        for node, now in lines_of(probe).items():
            assert not now or membership[harm][node] <= now, f"{node} {harm}"
    for node, now in lines_of(FILES, healthy).items():
        assert not now or files[node] <= now, f"{node} has lost {files[node] - now}"
    assert lines_of(DAEMONS, watched) == daemons, "a healthy node's daemon was stopped"
    if watched:
        clients.wait(watched, within_s=30)
    assert not any(unresolved.values()), f"Proxmox VE does not resolve these names: {unresolved}"


@contextmanager
def timed_renewals(lab, cook, nodes):
    """Fail if one of these nodes is healthy at first, and then misses its renewals for 10 s."""
    healthy = [node for node in nodes if cook.shell(node, IS_HEALTHY).exit_status == 0]
    if not healthy:
        yield
        return
    with LockClients(lab, healthy) as clients:
        yield
        clients.wait()
    print("longest times without a renewal:", gaps_s := clients.longest_gaps())
    assert max(gaps_s.values()) < RENEWED_WITHIN_S, gaps_s


def follow_named_recipes(cook, nodes, *, bystanders=(), are_checks_required=False):
    """Type the recipe that is the next step on each node, once each, and return those recipes.

    Fail if a node loses a guest, or if a healthy one of the `bystanders` is stopped or separated.
    With `are_checks_required`, also fail if the recipe's own check says that it does not apply.
    """

    def next_recipe(node):
        said = json.loads(cook.shell(node, f"{ADVISER} explain --json").stdout)
        findings = (*said.get("causes", ()), *said.get("concerns", ()))
        return next((tuple(each["recipe"].values()) for each in findings if each["recipe"]), None)

    named = on_all(nodes, next_recipe)
    healthy = [node for node in bystanders if cook.shell(node, IS_HEALTHY).exit_status == 0]
    daemons = [cook.run(node, DAEMONS) for node in healthy]
    guests = {node: cook.shell(node, GUESTS).stdout.decode().split() for node in nodes}
    followed = []
    for node in nodes:
        if named[node] and (recipe := Recipe(named[node])) not in followed:
            followed.append(recipe)
            steps = recipe_named(*recipe.value).steps
            # A recipe is about the host of its last step. This one is about the node left out.
            subject = node if recipe is Recipe.NO_STABLE_RING else steps[-1].node
            for step in steps:
                place = {subject: node, node: subject}.get(step.node, step.node)
                if are_checks_required and step.only_looks:
                    cook.until(place, step.command, every_s=1)
                said = cook.shell(place, f"EDITOR='cp /run/hosts'; {step.command}").stdout
                print(f"{place}# {step.command}\n{said.decode()}")
    for node in nodes if followed else ():
        for name in guests[node]:
            cook.until(node, f"ls /etc/pve/nodes/*/*/{name}", within_s=40 * PATIENCE)
    for node in healthy if followed else ():
        cook.until(node, IS_HEALTHY, within_s=40 * PATIENCE)
    assert [cook.run(node, DAEMONS) for node in healthy] == daemons, "a healthy node was stopped"
    return followed


def _paste(cook, node, lines):
    """Run each line, and yield those that fail to resolve a name."""
    for line in lines:
        seconds = 1 if re.fullmatch(r"ping .*|ssh \S+ (pmxcfs-ctl|systemctl) .*", line) else 15
        shell = f"EDITOR=true timeout {seconds} sh -c {shlex.quote(line)} </dev/null >/run/pasted"
        said = cook.shell(node, f"{shell} 2>&1; cat /run/pasted").stdout.decode(errors="replace")
        print(f"{node}# {line}\n{said[-300:]}")
        if re.search("gaierror|Could not resolve|Name or service not known|name resolution", said):
            yield line
