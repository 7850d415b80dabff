"""The recipes for hooks, and what a restart of the daemon does to other units."""

import pytest

from tests.support.recipes import recipes_in

RECIPES = {each.title: each for each in recipes_in("administration.md", "on machines")}
CRASH = "systemctl kill --signal=KILL pve-cluster"
RESTARTS = (
    "systemctl restart pve-cluster",
    CRASH,
    "systemctl stop pve-cluster && systemctl start pve-cluster",
)
CERTIFICATE = "/etc/pve/nodes/node1/pveproxy-ssl.pem"
IN_WEB = "nsenter --mount --target $(systemctl show --value -p MainPID web)"


def start_web(machine, setting):
    """Start the user's service of the recipes, with one more line in its unit."""
    unit = f"[Service]\nExecStart=sleep infinity\n{setting}\n"
    (machine.disk / "etc/systemd/system/web.service").write_text(unit)
    machine.run("systemctl daemon-reload && systemctl start web")


def restart_daemon(machine, command):
    before = machine.unit("MainPID")
    machine.run(command)
    machine.until(f"pmxcfs-ctl status --json | grep '\"pid\"' | grep -v '\"pid\": {before},'")
    machine.until("systemctl is-active pve-cluster && touch /etc/pve/probe")


def test_a_service_is_reloaded_when_another_node_replaces_its_certificate(site):
    node1, node2 = site.cluster_of(2)
    node2.run(f"mkdir -p /etc/pve/nodes/node1 && echo first >{CERTIFICATE}")
    start_web(node1, f"ExecReload=cp {CERTIFICATE} /run/loaded.pem")
    site.type(RECIPES["Reload a service when its certificate changes"])
    node1.until("grep first /run/loaded.pem")
    node2.run(f"echo second >{CERTIFICATE}")
    node1.until("grep second /run/loaded.pem")
    node1.run("systemctl stop pve-cluster")
    node2.until(f"echo third >{CERTIFICATE}")
    node1.run("systemctl start pve-cluster")
    node1.until("grep third /run/loaded.pem")


def test_explain_names_a_service_with_a_dead_mount_and_the_drop_in_prevents_it(site):
    node = site.add(1)
    node.run("mkdir -p /etc/pve/priv && echo secret >/etc/pve/priv/key")
    start_web(node, "BindReadOnlyPaths=/etc/pve:/mnt\nInaccessiblePaths=/etc/pve/priv")
    is_sandboxed = f"{IN_WEB} sh -c 'cat /mnt/.version && ! cat /etc/pve/priv/key'"
    node.run(is_sandboxed)
    restart_daemon(node, CRASH)
    assert node.try_to(f"{IN_WEB} cat /mnt/.version").returncode != 0
    assert "web.service still has a dead mount" in node.try_to("pmxcfs-ctl explain").stdout

    site.type(RECIPES["Restart a service along with the daemon"])
    for command in RESTARTS:
        restart_daemon(node, command)
        node.until(is_sandboxed)
    assert "web.service" not in node.run("pmxcfs-ctl explain")


@pytest.mark.parametrize(("kind", "lasts_s"), [("oneshot", 0), ("simple", 600)])
def test_the_final_save_arrives_despite_the_start_limit_or_a_running_service(site, kind, lasts_s):
    node = site.add(1)
    units = node.disk / "etc/systemd/system"
    (units / "hook.service").write_text(
        f"[Unit]\nStartLimitIntervalSec=600\nStartLimitBurst=2\n[Service]\nType={kind}\n"
        f"ExecStart=sh -c 'cp /etc/pve/file /run/seen; sleep {lasts_s}'\n"
        "[Install]\nWantedBy=multi-user.target\n"
    )
    (units / "pmxcfs-watch@hook.service.d").mkdir()
    (units / "pmxcfs-watch@hook.service.d/paths.conf").write_text(
        "[Service]\nEnvironment=PATHS=/etc/pve/file\n"
    )
    node.run("systemctl enable hook && systemctl start pmxcfs-watch@hook")
    for number in range(4):
        node.run(f"echo {number} >/etc/pve/file")
        node.until(f"grep {number} /run/seen")
