"""The rules, applied to facts that were recorded in real labs.

`RECORD=1 make e2e` records them anew, and `RECORD=1 make mixed` those of the C daemon ("stock").
Each file has the codes that its emergency must lead to.
"""

import json
import re
import typing
from collections.abc import Mapping, Sequence
from dataclasses import is_dataclass, replace
from itertools import combinations
from pathlib import Path
from types import UnionType

import pytest

from pmxcfs.core.advice import Advice
from pmxcfs.tools.explain.explain import RULES, findings
from pmxcfs.tools.explain.facts import DamagedUnit, Facts, Guests, Loss, Reset, TreeFacts
from pmxcfs.tools.explain.no_answer import Silence, silence_advice
from pmxcfs.tools.explain.takeover_findings import Takeover, takeover_advice
from pmxcfs.tools.status.report import show_status
from pmxcfs.tools.system.c_daemon.probes import Observation
from pmxcfs.tools.system.c_daemon.report import report_of
from pmxcfs.tools.system.logs import LogLine
from tests.support.pages import blocks

FILES = sorted(Path(__file__).with_name("recorded").glob("*.json"))
RECORDINGS = {path.stem: json.loads(path.read_text()) for path in FILES}


def load(kind, value):
    """Turn JSON into the dataclasses and named tuples that it was made of."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if value is None or (isinstance(value, str | int | float)):
        return value
    if origin in (UnionType, typing.Union):
        return load(arguments[0], value)
    if origin in (Sequence, tuple):
        return tuple(load(arguments[0], each) for each in value)
    if origin is Mapping:
        return {key: load(arguments[1], each) for key, each in value.items()}
    if hasattr(kind, "_fields"):
        return kind(*map(load, typing.get_type_hints(kind).values(), value))
    if is_dataclass(kind):
        hints = typing.get_type_hints(kind)
        return kind(**{name: load(hints[name], each) for name, each in value.items()})
    return value


def facts_of(recording):
    """Beside the C daemon, the report is made anew from what was observed."""
    facts = load(Facts, recording["facts"])
    if seen := recording.get("observation"):
        return replace(facts, status=facts.status | report_of(load(Observation, seen)))
    return facts


FACTS = {name: facts_of(each) for name, each in RECORDINGS.items() if "facts" in each}


def advice_for(facts):
    result = findings(facts)
    return [*result.causes, *result.concerns, *result.notices]


@pytest.mark.parametrize("name", RECORDINGS)
def test_an_emergency_gets_its_findings_and_a_healthy_node_none(name):
    recording = RECORDINGS[name]
    if name in FACTS:
        codes = [each.code for each in advice_for(FACTS[name])]
    elif "takeover" in recording:
        ranks = takeover_advice(load(Takeover, recording["takeover"]))
        codes = [each.code for rank in ranks for each in rank]
    else:
        codes = [silence_advice(load(Silence, recording["silence"])).code]
    assert bool(codes) != name.startswith("healthy")
    assert codes[:1] == recording["codes"][:1]
    assert {*codes} >= {*recording["codes"]}


@pytest.mark.tier("ci")
def test_any_mixture_of_two_emergencies_has_at_most_one_next_step():
    """``Advice`` itself refuses a harmful line, so this also shows that no rule builds one."""
    for one, other in combinations(FACTS.values(), 2):
        mixture = replace(one, corosync=other.corosync, guests=other.guests)
        assert sum(each.has_step for each in advice_for(mixture)) <= 1


@pytest.mark.parametrize("name", [name for name in FACTS if "stock" in name])
def test_beside_the_c_daemon_no_advice_counts_on_ours(name, capsys):
    facts = FACTS[name]
    said = json.dumps(findings(facts).as_json())
    assert not re.search(
        "ctl (undo|merge|diff|history)|be merged|need to restart|EBUSY|retries", said
    )
    show_status(facts, findings(facts))
    screen = capsys.readouterr().out
    assert (screen.count("Not checked"), "None" in screen) == (1, False)


def test_the_manual_shows_the_rows_of_status_and_promises_no_more_of_fsync(capsys):
    facts = FACTS["healthy-cluster-node1"]
    show_status(facts, findings(facts))
    screen = capsys.readouterr().out
    shown = blocks("docs/administration.md", "Check a node")[0]
    labels = re.compile(r"^(?!id )[a-z]+(?=  )", re.M)
    assert {*labels.findall(screen)} <= {*labels.findall(shown)}
    [fsync] = re.findall(r"^fsync .*", screen, re.M)
    assert fsync in shown
    assert "guarantees this node's disk" in fsync


def test_other_nodes_are_reached_by_address():
    lines = {line for facts in FACTS.values() for each in advice_for(facts) for line in each.checks}
    assert {line.split()[1][:3] for line in lines if line.startswith("ssh ")} == {"10."}


def test_a_firewall_is_not_blamed_for_a_stopped_peer():
    facts = FACTS["peer-stopped-behind-a-set-node3"]
    assert "drop" in facts.network.firewalls["nft"]
    assert "firewall" not in [each.code for each in advice_for(facts)]


def logging(*texts, every_s=1):
    """Return the facts of a healthy node whose corosync has just logged these lines."""
    facts = FACTS["healthy-cluster-node1"]
    times = (facts.network.now_s - every_s * age for age in reversed(range(len(texts))))
    log = [LogLine(time_s, "corosync", text) for time_s, text in zip(times, texts, strict=True)]
    statistics = replace(facts.network.statistics, token_age_s=0)
    return replace(facts, network=replace(facts.network, log=log, statistics=statistics))


def reporting(conf=(), name="healthy-cluster-node1", **status):
    """Return recorded facts with other values in the daemon's report."""
    facts = FACTS[name]
    status = facts.status | status | {"corosync_conf": facts.conf | dict(conf)}
    return replace(facts, status=status)


STOPPED = "peer-stopped-behind-a-set-node2"
SAME_RING = ["[QUORUM] Sync members[2]: 1 2", "A new membership (1.9) was formed. Members"]
REPORT = FACTS["healthy-cluster-node1"].status["compatibility"]


def damaged(*damage, facts=None):
    return replace(facts or logging(), tree=TreeFacts(damage, is_checked=True))


CHECKED = TreeFacts(is_checked=True)
RECORD = {"unit": "100", "reason": "volume_missing", "sentence": "x", "since_s": 9, "last_good": ""}
HA = {"has_resources": True, "lock_ages_s": {}, "longest_gap_s": None}
WITH_HA = reporting(ha=HA)
ALTERED = [
    ("mtu", logging(*["Retransmit List: 2a"] * 5)),
    ("mtu", logging("Kernel is reporting MTU: 9000 bytes for host 2 link 0 but the other")),
    ("partial-connectivity", logging(*SAME_RING * 2)),
    ("retransmissions", logging(*(f"Retransmit List: {n}" for n in range(25)))),
    ("unstable", logging(*["host: 2 link: 0 is down", "was not scheduled"] * 4)),
    ("reset", replace(logging(), reset=Reset(9, [LogLine(1, "", "node lost quorum")], []))),
    ("guest-without-conf", replace(logging(), guests=Guests(missing=[100, 101]))),
    ("corosync-conf-newer-elsewhere", replace(logging(), ring_versions=[(3, 99)])),
    (
        "former-nodes",
        replace(logging(), network=replace(logging().network, unlisted_senders=["10.97.0.9"])),
    ),
    ("backup-overdue", reporting(backup={"enabled_s": 1, "last_good_s": 9})),
    (
        "backup-failed",
        reporting(
            backup={"enabled_s": logging().status["now_s"], "last_good_s": 9},
            backup_has_failed=True,
        ),
    ),
    ("backup-overdue", reporting(backup={"enabled_s": 1, "last_good_s": 2**40})),
    ("backup-failed", reporting(backup_skipped=["/srv/large"])),
    ("backup-off", replace(logging(), was_restored=True)),
    ("unstored-changes", replace(logging(), failed_stop=[Advice("unstored-changes", "x")])),
    ("two-node", replace(WITH_HA, corosync=replace(WITH_HA.corosync, flags=("2Node",)))),
    ("aborted-join", replace(logging(), unjoined=["node3"])),
    ("ring-name", replace(FACTS[STOPPED], network=replace(logging().network, resolved={"a": ()}))),
    ("backup-stopped", reporting(backup_timer_is_stopped=True)),
    ("corosync-conf-read-only", replace(logging(), read_only_conf="/etc/corosync")),
    ("guests-removed", replace(logging(), losses=[Loss(9, [100], ["nodes/a/lxc/100.conf"])])),
    ("guests-before-join", replace(logging(), losses=[Loss(9, [100], copy="/a b.sql.gz")])),
    ("invalid-file", damaged(DamagedUnit("user.cfg", "invalid", "x", ["line 2: unknown"]))),
    ("backup-damage", reporting(backup_damage=[RECORD])),
    ("backup-damage-repaired", replace(reporting(backup_damage=[RECORD]), tree=CHECKED)),
    ("files-not-checked", replace(logging(), tree=TreeFacts(has_no_answer=True))),
    ("hosts-address", reporting(foreign_address="10.97.0.33")),
    ("other-address", reporting({"absent_addresses": ["10.98.0.1"]})),
    ("other-cluster", reporting({"other_cluster": "debian", "lists_this_host": False})),
    ("corosync-conf-lack", reporting({"lack": "this host has no user x"})),
    ("corosync-conf-replaced", reporting({"replaced": ["/etc/corosync/x-20260101-120000"]})),
    ("corosync-conf-timeouts", reporting({"timeouts": ["token is only 10 ms"]})),
    ("corosync-dead", reporting({"host_config_version": None}, STOPPED)),
    ("corosync-dead", reporting({"lists_this_host": False}, STOPPED)),
    ("newcomer", reporting(name="interface-down-node3", newcomer={"waits_for": ["node1"]})),
    ("disk-behind", reporting(database=logging().status["database"] | {"behind_s": 40})),
    ("disk-slow", reporting(database=logging().status["database"] | {"answers": False})),
    ("unmerged", reporting(lost_trees=[{"path": "x", "began_s": 1, "ended_s": 9, "is_merged": 0}])),
    ("disk-inodes", reporting(lacks_inodes=True)),
    ("unmerged-elsewhere", reporting(unmerged_elsewhere=["node2"])),
    ("unsaved-elsewhere", reporting(disk_troubles_elsewhere={"node2": ["unsaved"]})),
    ("invalid-leader", reporting(invalid_leader="node2")),
    ("spool", reporting(database=logging().status["database"] | {"spool_error": "full"})),
    ("larger-files", reporting(compatibility=REPORT | {"has_larger_files": True})),
    ("metrics-size", reporting(compatibility=REPORT | {"metrics_bytes": 2**20})),
    ("unapplied-changes", reporting(compatibility=REPORT | {"unapplied_changes": {"node2": "x"}})),
    (
        "unused-graphs",
        replace(reporting(compatibility=REPORT | {"pve_cluster": "8.1.3"}), has_graphs_9=True),
    ),
]
"""Cases that are slow to stage: a recording with one fact changed."""


@pytest.mark.parametrize(("code", "facts"), ALTERED, ids=[code for code, _ in ALTERED])
def test_one_changed_fact_leads_to_its_finding(code, facts):
    assert code in [each.code for each in advice_for(facts)]


@pytest.mark.parametrize("rule", [rule for _, rule in RULES], ids=lambda rule: rule.__name__)
def test_each_rule_is_triggered_by_a_recording(rule):
    assert any(list(rule(facts)) for facts in (*FACTS.values(), *dict(ALTERED).values()))


@pytest.mark.parametrize(
    "name", ["forced-quorum-node3", "wrong-key-node1", "heavy-packet-loss-node1"]
)
def test_no_recipe_is_the_next_step_where_it_could_harm_the_wrong_node(name):
    assert not any(each.has_step for each in advice_for(FACTS[name]))


def test_a_node_in_the_minority_names_itself():
    first, *_ = advice_for(logging(*["[QUORUM] Sync members[1]: 1", SAME_RING[1]] * 2))
    assert first.sentence.endswith("suspect this node first")
    assert not first.has_step


@pytest.mark.parametrize("code", ["wrong-key", "interface-down"])
def test_a_fault_is_also_found_if_links_use_names(code):
    facts = FACTS[f"{code}-node3"]
    hosts = [replace(host, addresses=(host.name,)) for host in facts.network.hosts]
    resolved = {host.name: host.addresses for host in facts.network.hosts}
    network = replace(facts.network, hosts=hosts, resolved=resolved)
    assert advice_for(replace(facts, network=network))[0].code == code


def test_a_peer_that_may_run_the_c_daemon_is_not_asked_with_our_tool():
    first, *_ = advice_for(FACTS["peer-stopped-behind-a-set-node3"])
    assert first.checks == ("ssh 10.97.0.2 systemctl status corosync pve-cluster",)


@pytest.mark.parametrize(("node", "is_alarm"), [("node2", True), ("former", False)])
def test_lost_guests_need_attention_unless_their_node_has_left(node, is_alarm):
    found = findings(replace(logging(), losses=[Loss(9, [100], [f"nodes/{node}/lxc/100.conf"])]))
    assert found.is_healthy != is_alarm


def test_beside_the_c_daemon_the_next_step_restores_the_guests_from_their_archive():
    stock = FACTS["stock-guest-of-ha-removed-node3"]
    in_use = replace(stock, guests=Guests(missing=[100], backups={"/a b.gz": [100]}))
    lost = replace(stock, guests=Guests(), losses=[Loss(9, [100], backup="/a b.gz")])
    for facts in (in_use, lost):
        assert findings(facts).concerns[0].fix == "pmxcfs-ctl restore '/a b.gz' 100"


def test_each_damage_keeps_its_repair_unless_the_node_is_read_only():
    damage = [DamagedUnit(x, "stale_lock", "x", cause=x, fix=f"qm unlock {x}") for x in "12"]
    assert [each.fix for each in advice_for(damaged(*damage))] == ["qm unlock 1", "qm unlock 2"]
    found = findings(damaged(*damage, facts=FACTS["interface-down-node3"]))
    assert found.causes[0].code == "interface-down"
    assert not any(each.fix for each in found.concerns)


def test_recorded_damage_is_not_called_repaired_while_its_storage_is_silent():
    silent = replace(CHECKED, undecided=["volume_missing"])
    found = findings(replace(reporting(backup_damage=[RECORD]), tree=silent))
    assert ([each.code for each in found.concerns], found.notices) == (["backup-damage"], ())


def test_a_full_tree_is_said_to_refuse_saves():
    first, *_ = advice_for(reporting(tree=logging().status["tree"] | {"bytes": 2**27 - 10}))
    assert first.sentence.endswith("writes of more than 10 bytes fail")
