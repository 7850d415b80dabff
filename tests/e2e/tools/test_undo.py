"""Undo on a cluster: the model test with real tools, and cases that need several nodes."""

import json
import re
import shutil
import time
from contextlib import closing

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.services import ClockSkew
from pmxcfs_lab.provider import Service

from tests.e2e.tools.undo_model import TOOLS, Model
from tests.support.login_shell import CTL, Shell
from tests.support.scenes.history import printed_commands

pytestmark = [pytest.mark.lab_has("namespaces"), pytest.mark.usefixtures("nodes")]


@pytest.mark.tier("release")
@pytest.mark.parametrize(("is_calm", "rounds"), [(True, 3), (False, 4)])
def test_undo_restores_an_earlier_tree_or_reports_the_differences(lab, is_calm, rounds):
    assert all(map(shutil.which, TOOLS)), f"make setup installs {TOOLS}"
    with closing(Model(lab, seed=rounds, is_calm=is_calm)) as model:
        model.play(rounds)
        assert model.tally["paths restored"]
        if not is_calm:
            model.judge_names()


def last_change(shell, path):
    return json.loads(shell.run(f"{CTL} history --json {path}")[1].splitlines()[-1])


def test_author_is_known_on_other_nodes_after_the_origin_node_dies(lab):
    with (
        closing(Shell(lab, "node1", "bin")) as there,
        closing(Shell(lab, "node2", "daemon")) as here,
    ):
        there.run("echo rights | tee dead.cfg")

        def is_named():
            assert last_change(here, "dead.cfg")["person"] == "bin"

        eventually(is_named, within_s=20)
        lab.kill("node1", [Service.PMXCFS])
        lab.wait(["node2", "node3"])
        assert re.search(r"node1 .* dead.cfg\b.* by bin \(tee\)", here.run(f"{CTL} history")[1])


def test_web_interface_user_is_shown_as_probable_author_on_every_node(lab):
    request = '10.0.0.9 - {} [$(date "+%d/%m/%Y:%H:%M:%S %z")] \\"PUT /api2/x HTTP/1.1\\" {} 9'
    worker = "perl -e '$0 = q(pvedaemon worker); open F, q(>web.cfg); print F 1; close F'"
    with closing(Shell(lab, "node1", "bin")) as there, closing(Shell(lab, "node2", "bin")) as here:
        log = "/var/log/pveproxy/access.log"
        lines = (request.format("ann@pve", 200), request.format("eve@pve", 403))
        logged = "; ".join(f'echo "{line}" >>{log}' for line in lines)
        there.run(f"mkdir -p /var/log/pveproxy; {worker}; {logged}")

        def is_guessed():
            assert last_change(here, "web.cfg")["person"] == "probably ann@pve"

        eventually(is_guessed, within_s=20)


def test_a_node_that_was_offline_reports_the_gap_and_prints_a_command(lab):
    with closing(Shell(lab, "node1", "bin")) as there, closing(Shell(lab, "node3", "bin")) as here:
        there.run("echo good >away.cfg")
        lab.trees_are_equal()
        lab.stop("node3", [Service.PMXCFS])
        there.run("echo better >away.cfg; sed -i s/better/bad/ away.cfg")
        lab.start("node3")
        lab.wait()
        status, said = here.run(f"{CTL} undo --yes away.cfg")
        assert (status, here.run("cat away.cfg")[1]) == (1, "bad\n")
        assert "node1 may have recorded" in said
        assert here.run_printed(printed_commands(said)[0])[0] == 0
        assert here.run("cat away.cfg")[1] == "good\n"


def test_undo_can_restore_a_state_from_before_a_clean_stop(lab):
    with closing(Shell(lab, "node1", "bin")) as there, closing(Shell(lab, "node3", "bin")) as here:
        there.run("echo good >stop.cfg; sync stop.cfg")
        lab.trees_are_equal()
        moment_s = time.time()
        lab.stop("node3", [Service.PMXCFS])
        there.run("echo bad >stop.cfg")
        lab.start("node3")
        lab.wait()
        status, said = here.run(f"{CTL} undo --yes --since @{moment_s:.3f} stop.cfg")
        assert (status, here.run("cat stop.cfg")[1]) == (0, "good\n"), said


def test_a_node_that_lost_a_partition_does_not_revert_the_winners_earlier_changes(lab):
    with closing(Shell(lab, "node1", "bin")) as there, closing(Shell(lab, "node3", "bin")) as here:
        there.run("echo old >won.cfg")
        lab.trees_are_equal()
        lab.stop("node3", [Service.PMXCFS])
        there.run("for i in $(seq 20); do echo wanted >won.cfg; done; rm won.cfg")
        moment_s = time.time()
        lab.start("node3", [Service.PMXCFS], local=True)

        def writes():
            assert here.run("echo lost >lost.cfg")[0] == 0

        eventually(writes, within_s=30)
        lab.stop("node3", [Service.PMXCFS])
        lab.start("node3")
        lab.wait()
        status, said = here.run(f"{CTL} undo --yes --since @{moment_s:.3f} won.cfg")
        assert (status, here.run("test -e won.cfg")[0]) == (1, 1), said
        assert "unknown" in said
        here.run("rm /var/lib/pve-cluster/config.db.lost-*")


def test_after_a_wrong_clock_is_corrected_older_changes_are_not_reverted(lab):
    skew = ClockSkew("node3", 7200)
    skew.inject(lab)
    lab.wait()
    with closing(Shell(lab, "node3", "bin")) as here:
        here.run("echo old >clock.cfg; echo wanted >clock.cfg")
        skew.heal(lab)
        lab.wait()
        moment_s = time.time()
        here.run("sleep 0.1; echo bad >clock.cfg")
        status, said = here.run(f"{CTL} undo --yes --since @{moment_s:.3f} clock.cfg")
        assert (status, here.run("cat clock.cfg")[1]) == (0, "wanted\n"), said


def test_corosync_conf_is_only_undone_when_named_and_reaches_every_host(lab, nodes):
    with closing(Shell(lab, "node1", "bin")) as shell:
        edit = "s/config_version: 1/config_version: 2/; $a# a mistake"
        assert shell.run(f"sed -i '{edit}' corosync.conf")[0] == 0
        said = shell.run(f"{CTL} undo --yes /etc/pve")[1]
        assert "leave    corosync.conf" in said
        assert shell.run_printed(printed_commands(said)[0])[0] == 0

    def has_arrived():
        text = nodes["node2"].file("/etc/corosync/corosync.conf").content_string
        assert "config_version: 3" in text
        assert "a mistake" not in text

    eventually(has_arrived, within_s=20)
