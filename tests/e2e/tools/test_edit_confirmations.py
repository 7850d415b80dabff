"""`cluster edit` confirms risky changes, a dry run reports them, and the override works."""

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.plan import Options

from tests.e2e.diagnosis.judge import judge
from tests.e2e.recipes import SETTLED_WITHIN_S, Cook
from tests.support.recipes import recipes_in

pytestmark = pytest.mark.lab_has("namespaces")

ASCII = "LC_ALL=C PYTHONUTF8=0 PYTHONCOERCECLOCALE=0"


@pytest.fixture(scope="module")
def lab(make_lab):
    """Two hosts that form a cluster over IPv6, as the manual says."""
    lab = make_lab(2, options=Options(sample=True))
    for number in (1, 2):
        Cook(lab).run(f"node{number}", f"ip address add fd00:97::{number}/64 dev eth0 nodad")
    [recipe] = recipes_in("cluster.md", "with IPv6")
    Cook(lab).carry_out(recipe)
    return lab


def edit(lab, script, options="", environment=""):
    command = f"{environment} pmxcfs-ctl cluster edit --file - {options}"
    ended = Cook(lab).shell("node1", f"sed '{script}' /etc/pve/corosync.conf | {command}")
    return ended.exit_status, ended.stdout.decode()


@pytest.mark.parametrize(
    ("script", "words", "option"),
    [
        ("/cluster_name/a token: 300000", "HA fences", "--yes"),
        ("/cluster_name/a link_mode: active", "reads link_mode only at startup", "--yes"),
        ("s/fd00:97::2/fd00:97::22/", "does not have the address fd00:97::22", "--force"),
    ],
)
def test_a_dry_run_fails_if_the_real_run_would_ask(lab, script, words, option):
    status, said = edit(lab, script, "--dry-run")
    assert (status, words in said, "can be used" in said) == (1, True, False), said
    assert said.strip().endswith(option)
    assert "corosync.conf --force" not in said, "what may stop the cluster is no line to paste"


@pytest.mark.parametrize("setting", ["expected_votes: 1", "two_node: 1"])
def test_settings_that_allow_a_split_brain_are_refused(lab, setting):
    status, said = edit(lab, f"/provider:/a {setting}", "--yes")
    assert (status, said.count("split brain"), "needs --force" in said) == (1, 1, True), said
    assert setting not in Cook(lab).run("node1", "cat /etc/pve/corosync.conf").decode()


def test_printed_override_command_works_in_any_locale(lab):
    script = "/cluster_name/a consensus: 2000\\n# café"
    status, said = edit(lab, script, "--show-secrets", environment=ASCII)  # comments are hidden
    assert (status, "caf\\xe9" in said) == (1, True), said
    cook = Cook(lab)
    assert b"corosync uses version" in cook.run("node1", said.partition("To confirm: ")[2])
    assert "# café" in cook.run("node2", "cat /etc/corosync/corosync.conf").decode()


@pytest.mark.tier("release")
def test_documented_cluster_shutdown_and_startup_works(lab):
    [recipe] = recipes_in("cluster.md", "in a cluster of two")
    Cook(lab, after_change=judge).carry_out(recipe)
    eventually(lambda: Cook(lab).run("node2", "pmxcfs-ctl status"), within_s=SETTLED_WITHIN_S)
