"""Storages, jobs, HA and users get their plain settings back, and references follow the guest."""

import pytest

from pmxcfs.tools.plans.evidence import Writer
from tests.support.scenes.plans import reasons, said_by
from tests.unit.tools.hosts.scene import DISK, STORAGES, VM, another_vm, past, restored, vm

HA, USERS, JOBS = "ha/resources.cfg", "user.cfg", "jobs.cfg"
NEWER = {"nodes/pve/qemu-server/101.conf": another_vm(101)}
NAS = "\nnfs: nas\n\texport /x\n\tserver nas\n"


def job(**settings):
    return "vzdump: nightly\n" + "".join(f"\t{key} {x}\n" for key, x in settings.items())


@pytest.mark.parametrize("is_exact", [False, True])
def test_no_ha_resource_returns_without_its_guest(is_exact):
    backup = {VM: vm(), HA: "vm: 100\n\tstate started\n"}
    files, plan = restored({HA: ""}, backup, HA, is_exact=is_exact)
    assert files[HA] == ""
    assert plan.failures


def test_a_guest_that_is_refused_gets_no_ha_resource():
    files, _ = restored({HA: ""}, {VM: vm(), HA: "vm: 100\n"}, volumes={})
    assert (VM in files, files[HA]) == (False, "")


def test_a_later_guest_with_the_same_vmid_neither_gains_nor_loses_anything():
    users = "user:ann@pve:1:0::::::\nuser:bob@pve:1:0::::::\n\n"
    backup = {
        VM: vm(),
        USERS: f"{users}pool:anns::100::\n\nacl:1:/vms/100:ann@pve:PVEVMUser:\n",
        JOBS: job(all=1, exclude=100),
        HA: "vm: 100\n",
        "firewall/100.fw": "[RULES]\nIN ACCEPT\n",
    }
    present = {
        VM: another_vm(),
        USERS: f"{users}pool:anns::::\n\nacl:1:/vms/100:bob@pve:PVEVMAdmin:\n",
        JOBS: job(all=1),
        HA: "",
    }
    _, plan = restored(present, backup)
    assert plan.failures == []
    assert [each.path for each in plan.changes] == [b"firewall"]


@pytest.mark.parametrize(
    ("present", "backup", "wanted"),
    [
        (job(vmid="101"), job(vmid="100"), job(vmid="100,101")),
        (job(all=1, exclude="100,101"), job(all=1), job(all=1, exclude="101")),
        (job(all=1), job(vmid="100"), job(all=1)),
        (job(schedule="1:00", vmid="101,100"), job(vmid="100"), job(vmid="101,100")),
        ("", job(vmid="100,102"), job(vmid="100")),
    ],
)
def test_a_job_only_gains_or_loses_guests_that_the_backup_knows(present, backup, wanted):
    files, _ = restored({VM: vm(), JOBS: present, **NEWER}, {VM: vm(), JOBS: backup})
    assert files[JOBS] == wanted


def test_a_lost_job_whose_only_vmid_was_reused_is_a_failure():
    _, plan = restored({VM: another_vm()}, {VM: vm(), JOBS: job(vmid=100)})
    assert reasons(plan.failures) == {"job_left_out"}


def test_an_unknown_field_of_a_storage_stays():
    backup = f"{STORAGES}\tapi_key revoked\n\tbwlimit 1\n"
    present = f"{STORAGES}\tapi_key renewed\n\tbwlimit 2\n"
    files, plan = restored({"storage.cfg": present}, {"storage.cfg": backup}, "storage.cfg")
    assert files["storage.cfg"] == present.replace("bwlimit 2", "bwlimit 1")
    assert "thin in storage.cfg (api_key)" in said_by(plan)


def test_a_renamed_storage_is_not_defined_twice():
    present = {
        "storage.cfg": STORAGES.replace(": tank", ": fast"),
        VM: vm().replace("tank", "fast"),
    }
    _, plan = restored(present, {VM: vm()})
    assert (plan.changes, reasons(plan.failures)) == ([], {"duplicate_storage"})


@pytest.mark.parametrize(
    "damaged",
    [
        "",
        STORAGES[:20],
        STORAGES[:-4],
        STORAGES.replace("\n\n", "\n"),
        STORAGES.replace("\t", ""),
        STORAGES.replace("zfspool:", "zfspool"),
        STORAGES.replace("zfspool:", "zfspol:"),
        STORAGES.replace(": tank", ": tnak"),
        STORAGES.replace("\tpool tank\n", ""),
        STORAGES.replace("\tpool", "\tpol"),
        STORAGES.replace("pool tank", "pool tnak"),
        f"{STORAGES}oops\n",
    ],
)
def test_a_broken_storage_cfg_is_repaired_in_one_command(damaged):
    volumes = {} if "pool tnak" in damaged else {DISK: 0}
    files, plan = restored({"storage.cfg": damaged, VM: vm()}, {VM: vm()}, volumes=volumes)
    assert (files["storage.cfg"], plan.failures) == (STORAGES, [])


@pytest.mark.parametrize(
    ("volumes", "failures"), [({DISK: 0}, set()), (None, {"location_differs"})]
)
def test_a_storage_does_not_go_back_to_a_location_that_may_be_outdated(volumes, failures):
    present = {"storage.cfg": STORAGES.replace("pool tank", "pool newer"), VM: vm()}
    _, plan = restored(present, {VM: vm()}, volumes=volumes)
    assert (plan.changes, reasons(plan.failures)) == ([], failures)


def test_a_newer_storage_returns_from_the_history_and_is_missed_without_one():
    present = {"storage.cfg": "", VM: vm(scsi0="nas:100/vm-100-disk-0.raw")}
    history = {b"storage.cfg": past("storage.cfg", STORAGES, STORAGES + NAS, "")}
    files, plan = restored(present, {VM: vm()}, "storage.cfg", files=history)
    assert (files["storage.cfg"], plan.failures) == (STORAGES + NAS, [])
    files, plan = restored(present, {VM: vm()}, "storage.cfg")
    assert (files["storage.cfg"], reasons(plan.failures)) == (STORAGES, {"storage_unavailable"})


@pytest.mark.parametrize("old", ["\t", ":"])
def test_a_newer_storage_survives_a_lost_indentation_or_colon(old):
    good = f"{STORAGES}\nzfspool: fast\n\tpool fast\n"
    files, plan = restored({"storage.cfg": good.replace(old, "")}, {})
    assert (files["storage.cfg"], plan.failures) == (good, [])


@pytest.mark.parametrize(
    ("path", "old", "newer"),
    [
        ("storage.cfg", STORAGES, NAS.replace("nfs: ", "nfs;;")),
        (USERS, "user:ann@pve:1:0::::::\n", "acl;1:/vms/101:ann@pve:PVEVMUser:\n"),
    ],
)
def test_a_broken_entry_that_no_version_has_stays_and_is_a_failure(path, old, newer):
    files, plan = restored({path: old + newer}, {path: old})
    assert (newer in files[path], reasons(plan.failures)) == (True, {"still_damaged"})


def test_a_typo_in_a_newer_storage_is_repaired_from_the_history_or_is_a_failure():
    damaged = STORAGES + NAS.replace("server", "sevrer")
    history = {b"storage.cfg": past("storage.cfg", STORAGES, STORAGES + NAS, damaged)}
    assert restored({"storage.cfg": damaged}, {}, files=history)[0]["storage.cfg"] == STORAGES + NAS
    assert reasons(restored({"storage.cfg": damaged}, {})[1].failures) == {"still_damaged"}


def test_a_resource_that_is_cut_off_is_a_failure():
    _, plan = restored({VM: vm(), HA: "vm: 100\n\nct: 1"}, {VM: vm(), HA: "vm: 100\n"})
    assert reasons(plan.failures) == {"orphaned_resource", "still_damaged"}


@pytest.mark.parametrize("last", ["pool:", "pool:lab:", "pool:lab::100"])
def test_a_line_of_user_cfg_that_is_cut_off_defines_nothing(last):
    old = "user:ann@pve:1:0::::::\n"
    assert restored({"user.cfg": old + last}, {"user.cfg": old})[0]["user.cfg"] == old


def test_a_job_that_is_cut_off_within_a_key_is_a_failure():
    _, plan = restored({JOBS: f"{job(enabled=1).rstrip()}\n\tv"}, {JOBS: job(all=1, enabled=1)})
    assert reasons(plan.failures) == {"still_damaged"}


def test_a_newer_entry_that_proxmox_has_removed_does_not_return():
    versions = (job(all=1), f"{job(all=1)}\nvzdump: other\n\tall 1\n", job(all=1, enabled=0))
    history = {JOBS.encode(): past(JOBS, *versions, last=Writer.PROXMOX)}
    assert restored({JOBS: versions[2]}, {JOBS: versions[0]}, files=history)[0][JOBS] == versions[0]


def test_an_emptied_user_cfg_gets_the_newer_users_and_their_permissions_from_the_history():
    old = "user:ann@pve:1:0::::::\n"
    newer = f"{old}user:bob@pve:1:0::::::\n\n\n\n\nacl:1:/vms/101:bob@pve:PVEVMUser:\n"
    history = {USERS.encode(): past(USERS, old, newer, "")}
    assert restored({USERS: "", **NEWER}, {USERS: old}, files=history)[0][USERS] == newer


def test_a_permission_that_was_granted_since_is_removed_and_named():
    old = "user:ann@pve:1:0::::::\n"
    files, plan = restored({USERS: f"{old}acl:1:/:ann@pve:Administrator:\n"}, {USERS: old})
    assert files[USERS] == old
    assert "permissions that are removed: role Administrator of ann@pve on /" in said_by(plan)


def test_the_options_of_the_datacenter_go_back_except_for_unknown_ones():
    present, backup = (f"keyboard: {x}\nvendor: {x}\n" for x in ("fr", "de"))
    files, _ = restored({"datacenter.cfg": f"{present}oops\n"}, {"datacenter.cfg": backup})
    assert files["datacenter.cfg"] == "keyboard: de\nvendor: fr\n"


def test_a_newer_security_group_stays_in_the_clusters_firewall():
    path, group = "firewall/cluster.fw", "\n[group web] # newer\n\nIN HTTP(ACCEPT)\n"
    present, backup = (f"[OPTIONS]\n\nenable: {x}\n" for x in "01")
    assert restored({path: present + group}, {path: backup})[0][path] == backup + group
