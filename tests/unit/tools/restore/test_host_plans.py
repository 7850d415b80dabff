"""Whose backup it is, and what a host gets when its database is replaced."""

from dataclasses import replace

import pytest

from pmxcfs.core.corosync_conf.parser import settings_of, version_of
from pmxcfs.core.errors import CommandError
from pmxcfs.core.pve.answers import Complaint
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.check import Context, Finding
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.decisions import Kind, Reason
from pmxcfs.tools.restore.proposals.installations import Source, ThisHost, check_same_cluster
from pmxcfs.tools.restore.proposals.whole_host import plan_host_revert, plan_rejoin, plan_restore
from tests.support.accident_model import corosync_conf
from tests.support.scenes.plans import applied, said_by, snapshot
from tests.unit.tools.restore.scene import DISK, STORAGES, lister, vm

CLUSTER = {"corosync.conf": corosync_conf(["a", "b"])}
OURS, OTHER = ({"priv/pve-root-ca.key": key} for key in ("ours", "other"))
OLD_KEY, PRESENT_KEY, SPARE_KEY = (letter * 256 for letter in (b"o", b"p", b"s"))
PASSWORD = "priv/storage/pbs.pw"


def host(files, **facts):
    conf = files.get("corosync.conf", "").encode()
    return replace(ThisHost("a", snapshot(files), True, conf, b"", {}), **facts)


def backup(files, **facts):
    return replace(Source(Tree.new(), snapshot(files), b"", {}, []), **facts)


@pytest.mark.parametrize(
    ("here", "source", "verdicts"),
    [
        (host(OURS), backup(OURS | {"nodes/earlier/config": ""}), "safe safe"),
        (host(OURS), backup(OTHER), "refused refused"),
        (host(OURS), backup(OTHER, is_own=True), "safe safe"),
        (host(OURS), backup(OURS | CLUSTER), "refused refused"),
        (host(OURS), backup(OTHER | CLUSTER, is_own=True), "refused refused"),
        (host(OURS | CLUSTER), backup(OURS), "refused safe"),
        (host(OURS | CLUSTER), backup(OTHER, is_own=True), "refused refused"),
        (host({}), backup({"nodes/a/config": ""}), "unchecked unchecked"),
        (host({}), backup({"nodes/b/config": ""}), "refused refused"),
        (host({"pve-root-ca.pem": "1"}), backup({"pve-root-ca.pem": "2"}), "unchecked unchecked"),
    ],
)
def test_whose_backup_may_be_written_whole_and_in_part(here, source, verdicts):
    def verdict(is_partial):
        try:
            doubts = check_same_cluster(here, source, is_partial=is_partial)
        except CommandError:
            return "refused"
        return "unchecked" if doubts else "safe"

    assert [*map(verdict, (False, True))] == verdicts.split()


@pytest.mark.parametrize(
    ("marks", "is_sound", "text"), [(OURS, True, "new"), (OURS, False, "old"), (OTHER, True, "old")]
)
def test_only_the_same_sound_installation_keeps_a_changed_password(marks, is_sound, text):
    here = host(marks | {PASSWORD: "new", "notes": ""}, is_sound=is_sound)
    source = backup(OURS | {PASSWORD: "old", "ha/manager_status": ""})
    plan = plan_restore(here, source, "a", {}, b"")
    assert applied(source.snapshot, plan.changes)[0] == OURS | {PASSWORD: text}
    assert ("restore --rollback" in said_by(plan)) == (text == "new")
    assert (
        applied(source.snapshot, plan_host_revert(here, source, b"").changes)[0][PASSWORD] == text
    )


@pytest.mark.parametrize(
    ("old", "present", "written"),
    [(OLD_KEY, PRESENT_KEY, OLD_KEY), (b"", PRESENT_KEY, b""), (b"", b"", SPARE_KEY)],
    ids=["restored", "kept", "new"],
)
def test_a_last_node_has_a_key_a_newer_conf_and_only_its_own_guests(old, present, written):
    conf = CLUSTER["corosync.conf"].replace("config_version: 1", "config_version: 7")
    here = host({"corosync.conf": conf}, name="c", key=present)
    source = backup(CLUSTER | {"nodes/a/lxc/100.conf": "", "nodes/b/lxc/200.conf": ""}, key=old)
    plan = plan_restore(here, source, "b", {0: "10.97.0.9"}, SPARE_KEY)
    files, _ = applied(source.snapshot, plan.changes)
    assert {*files} == {"corosync.conf", "nodes/a/lxc/100.conf", "nodes/c/lxc/200.conf"}
    result = plan.replacement
    assert (result.key, result.own_guests, result.conf.decode()) == (
        written,
        {200},
        files["corosync.conf"],
    )
    [node] = settings_of(result.conf).hosts
    assert (node.name, node.node_id, node.address, version_of(result.conf)) == (
        "c",
        2,
        "10.97.0.9",
        8,
    )


@pytest.mark.parametrize("is_revert", [False, True])
@pytest.mark.parametrize(
    ("volumes", "verdicts", "kind", "findings"),
    [
        ([DISK], [], Kind.WARNING, set()),
        ([], [Complaint(1, "no")], Kind.WARNING, {Finding.ASSET_DELETED, Finding.REJECTED}),
        (None, None, Kind.UNCHECKED, {Finding.STORAGE_NOT_ASKED, Finding.PARSER_NOT_ASKED}),
    ],
    ids=["safe", "objections", "no answer"],
)
def test_a_whole_host_is_checked_and_replaced_anyway(volumes, verdicts, kind, findings, is_revert):
    def read(files):
        return {} if verdicts is None else dict.fromkeys(files, verdicts)

    def ask(_present, _after):
        return Context(Inventory(lister(volumes)), read=read)

    here, source = host({}), backup({"storage.cfg": STORAGES, "nodes/a/qemu-server/100.conf": vm()})
    if is_revert:
        plan = plan_host_revert(here, source, b"", ask)
    else:
        plan = plan_restore(here, source, "a", {}, b"", ask)
    found = {(x.kind, x.reason) for x in plan.decisions if isinstance(x.reason, Finding)}
    assert found == {(kind, each) for each in findings}
    assert (plan.changes, plan.failures) == ([], [])


@pytest.mark.parametrize(
    ("volumes", "reasons"),
    [([DISK], []), ([], [Reason.LOCAL_DISKS_GONE]), (None, [Reason.LOCAL_DISKS_MAY_BE_GONE])],
)
def test_a_host_that_rejoins_is_asked_for_its_local_disks(volumes, reasons):
    source = backup(CLUSTER | {"storage.cfg": STORAGES, "nodes/a/qemu-server/100.conf": vm()})
    plan = plan_rejoin(host({}), source, lambda *_: Context(Inventory(lister(volumes))))
    assert [each.reason for each in plan.decisions if each.subject == 100] == reasons


def test_a_host_that_rejoins_brings_no_tree():
    result = plan_rejoin(host({}), backup(CLUSTER, key=OLD_KEY)).replacement
    assert (result.tree, result.key, version_of(result.conf)) == (None, OLD_KEY, 0)


@pytest.mark.parametrize("stopgaps", [{}, {"pve-www.key": "new"}], ids=["some keys", "all keys"])
def test_the_keys_that_proxmox_has_made_after_a_wipe_give_way_to_the_backups(stopgaps):
    keys = ("priv/authkey.key", "priv/authorized_keys")
    old = dict.fromkeys((*keys, "pve-www.key", "priv/pve-root-ca.key"), "old")
    old |= {"cluster-id": "same", "storage.cfg": "dir: a\n\tpath /a\n"}
    here = host(dict.fromkeys(keys, "new") | stopgaps | {"cluster-id": "same", "vzdump.cron": ""})
    source = backup(old)
    assert applied(source.snapshot, plan_restore(here, source, "a", {}, b"").changes)[0] == old
