"""An entry gets a whole version, newer ones stay, and sensitive ones only return by name."""

import json
import re
import shlex

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.tools.restore.proposals.evidence import LastChange
from tests.support.scenes.plans import reasons, said_by
from tests.unit.tools.restore.scene import (
    CT,
    DISK,
    STORAGES,
    TANK,
    VM,
    advised,
    another_vm,
    past,
    restored,
    vm,
)

PBS = "pbs: pbs\n\tdatastore d\n\tserver s\n\tusername a@pbs\n\n"
USB = "dir: usb\n\tpath /usb\n\n"
ROOT = "user:root@pam:1:0::::::\n"
ANN = "user:ann@pve:1:0:::::x:\ntoken:ann@pve!ci:0:1::\n"
LOGINS = {
    "user.cfg": f"{ANN}{ROOT}group:ops:ann@pve::\nacl:1:/:ann@pve:Administrator:\n",
    "priv/shadow.cfg": "ann:$5$hash:\n",
    "priv/token.cfg": "ann@pve!ci secret\n",
    "priv/tfa.cfg": json.dumps({"users": {"ann@pve": {"totp": [1]}}}),
}
WITHOUT_ANN = {
    "user.cfg": f"{ROOT}group:ops:::\n",
    "priv/shadow.cfg": "",
    "priv/token.cfg": "",
    "priv/tfa.cfg": '{"users": {}}',
}


def test_a_matcher_goes_back_whole():
    old = "matcher: m\n\tmatch-field exact:type=vzdump\n\tmatch-severity error\n\tmode any\n"
    present = {"notifications.cfg": "matcher: m\n\tmatch-severity error\n\tmode all\n"}
    files, plan = restored(present, {"notifications.cfg": old}, "notifications.cfg")
    assert (files["notifications.cfg"], plan.failures) == (old, [])


def test_a_later_guest_gets_nothing_that_was_made_for_its_vmid():
    job = "vzdump: job\n\tall 1\n"
    backup = {
        VM: vm(),
        "user.cfg": f"{ROOT}pool:p::100::\nacl:1:/vms/100:root@pam:NoAccess:\n",
        "jobs.cfg": f"{job}\texclude 100\n",
        "firewall/100.fw": "[RULES]\n",
        "ha/resources.cfg": "vm: 100\n",
    }
    present = {VM: another_vm(), "user.cfg": f"{ROOT}pool:p::::\n", "jobs.cfg": job}
    files, plan = restored(present | {"ha/resources.cfg": "", "firewall/cluster.fw": ""}, backup)
    assert (plan.changes, bool(plan.failures)) == ([], True)
    assert files[VM] == another_vm()


def test_a_fragment_that_stays_may_be_a_later_guest_and_gets_no_references():
    backup = {VM: vm(), "firewall/100.fw": "[RULES]\n", "ha/resources.cfg": "vm: 100\n"}
    present = {VM: "cores: 1\n", "ha/resources.cfg": "", "firewall/cluster.fw": ""}
    _, plan = restored(present, backup, volumes=[])
    assert (plan.changes, "meant_for_another" in reasons(plan.failures)) == ([], True)


def test_a_later_guest_gets_nothing_from_the_last_revision_of_an_emptied_file():
    history = {b"ha/resources.cfg": past("ha/resources.cfg", "vm: 100\n", changed=3)}
    facts = {"files": history, "guests": {100: past(VM, "", created=5)}}
    assert restored({VM: another_vm(), "ha/resources.cfg": ""}, {}, **facts)[1].changes == []


@pytest.mark.parametrize(
    "use", [{"unused0": "usb:100/a.raw"}, {"sections": "\n[old]\nsata0: usb:100/a.raw\n"}]
)
def test_a_storage_stays_available_for_an_unused_disk_and_for_a_snapshot(use):
    old = f"{TANK}dir: usb\n\tpath /usb\n\tcontent iso\n"
    present = {VM: vm(**use), "storage.cfg": old.replace("iso", "images,iso")}
    _, plan = restored(present, {"storage.cfg": old}, "storage.cfg")
    assert (plan.changes, reasons(plan.failures)) == ([], {"storage_taken"})


def test_a_storage_keeps_the_content_type_that_a_newer_container_needs():
    old = TANK.replace("\n\n", "\n\tcontent images\n")
    present = {
        "storage.cfg": old.replace("images", "images,rootdir"),
        CT: "rootfs: tank:subvol-100-disk-0\n",
    }
    _, plan = restored(present, {"storage.cfg": old}, "storage.cfg")
    assert (plan.changes, reasons(plan.failures)) == ([], {"storage_taken"})


def test_a_guest_does_not_end_up_in_two_node_affinity_rules():
    other = "nodes/pve/qemu-server/101.conf"
    common = {VM: vm(), other: another_vm(101), "ha/resources.cfg": "vm: 100\n\nvm: 101\n"}
    rule = "node-affinity: {}\n\tnodes pve\n\tresources {}\n\n".format
    present = common | {"ha/rules.cfg": rule("a", "vm:101") + rule("b", "vm:100")}
    _, plan = restored(present, common | {"ha/rules.cfg": rule("a", "vm:100,vm:101")})
    assert (plan.changes, reasons(plan.failures)) == ([], {"rules_conflict"})


@pytest.mark.parametrize("names", [[], ["user.cfg"], ["user.cfg", "priv"]])
@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("token:ann@pve!ci:0:1::\n", "", "ann@pve!ci"),
        ("ann@pve:1:0", "ann@pve:0:0", "ann@pve"),
        ("ann@pve:1:0", "ann@pve:1:5", "ann@pve"),
        ("ops:ann@pve:", "ops::", "group:ops:ann@pve"),
        ("acl:1:/:ann@pve:Administrator:\n", "", "acl:/:ann@pve:Administrator"),
    ],
)
def test_revoked_access_only_returns_by_name(old, new, name, names):
    present = LOGINS | {"user.cfg": LOGINS["user.cfg"].replace(old, new)}
    if "!" in name:
        present["priv/token.cfg"] = ""
    _, plan = restored(present, LOGINS, *names)
    assert (plan.changes, reasons(plan.failures)) == ([], {"sensitive"})
    assert advised(plan) == [shlex.join(["restore", "B", f"user.cfg:{name}"])]
    files, plan = restored(present, LOGINS, f"user.cfg:{name}")
    assert (LOGINS.items() <= files.items(), plan.failures) == (True, [])


def test_a_revoked_token_stays_revoked_if_the_history_has_the_lost_file():
    last = LOGINS["user.cfg"].replace("token:ann@pve!ci:0:1::\n", "")
    history = {b"user.cfg": past("user.cfg", last)}
    files, _ = restored(LOGINS | {"user.cfg": ""}, LOGINS, files=history)
    assert files["user.cfg"] == last


def test_no_command_is_offered_for_a_disabled_user_whom_the_history_has_restored():
    last = LOGINS["user.cfg"].replace("ann@pve:1:0", "ann@pve:0:0")
    history = {b"user.cfg": past("user.cfg", last)}
    files, plan = restored(LOGINS | {"user.cfg": None}, LOGINS, files=history)
    assert (files["user.cfg"], plan.failures, advised(plan)) == (last, [], [])


@pytest.mark.parametrize("name", ["user.cfg", "user.cfg:root@pam"])
def test_naming_is_not_advised_for_the_permission_of_a_replaced_guest(name):
    backup = {VM: vm(), "user.cfg": f"{ROOT}acl:1:/vms/100:root@pam:PVEVMAdmin:\n"}
    _, plan = restored({VM: another_vm(), "user.cfg": ROOT}, backup, name)
    assert (plan.changes, reasons(plan.failures)) == ([], {"meant_for_another"})
    assert all("--dry-run" in command for command in advised(plan))


@pytest.mark.parametrize("name", ["user.cfg", "user.cfg:acl:/vms/100", "firewall/100.fw"])
def test_what_a_removed_guest_left_in_the_backup_does_not_pass_to_a_later_guest(name):
    left = {
        "user.cfg": f"{ROOT}acl:1:/vms/100:root@pam:PVEVMAdmin:\n",
        "firewall/100.fw": "[RULES]",
    }
    _, plan = restored({VM: another_vm(), "user.cfg": ROOT}, left, name)
    assert (plan.changes, reasons(plan.failures)) == ([], {"meant_for_another"})


def test_without_a_history_the_last_token_stays_revoked_although_its_file_is_lost():
    files, plan = restored(LOGINS | {"user.cfg": None, "priv/token.cfg": ""}, LOGINS, "user.cfg")
    assert (files["user.cfg"], files["priv/token.cfg"]) == (LOGINS["user.cfg"], "")
    assert advised(plan) == ["restore B 'user.cfg:ann@pve!ci'"]
    for name in ("user.cfg:ann@pve!ci", "priv/token.cfg"):
        assert LOGINS.items() <= restored(files, LOGINS, name)[0].items()


def test_the_secret_of_the_last_token_does_not_return_from_the_history():
    history = {b"priv/token.cfg": past("priv/token.cfg", LOGINS["priv/token.cfg"])}
    _, plan = restored(WITHOUT_ANN, WITHOUT_ANN | {"priv/token.cfg": None}, files=history)
    assert (plan.changes, "history" in said_by(plan)) == ([], False)


def test_a_deleted_user_returns_whole_with_the_printed_command():
    _, plan = restored(WITHOUT_ANN, LOGINS, "user.cfg")
    assert plan.changes == []
    [command] = advised(plan)
    files, plan = restored(WITHOUT_ANN, LOGINS, *shlex.split(command)[2:])
    assert (LOGINS.items() <= files.items(), plan.failures) == (True, [])


def test_a_named_user_returns_with_its_secrets_and_its_permissions_are_offered():
    files, plan = restored(WITHOUT_ANN, LOGINS, "user.cfg:ann@pve")
    assert files["user.cfg"].split() == [ROOT.strip(), *ANN.split(), "group:ops:ann@pve::"]
    assert all(files[path] == LOGINS[path] for path in LOGINS if path != "user.cfg")
    assert advised(plan) == ["restore B user.cfg:acl:/:ann@pve:Administrator"]
    assert reasons(plan.failures) == {"sensitive"}


@pytest.mark.parametrize(("name", "is_exact"), [("user.cfg:ann@pve", False), ("user.cfg", True)])
def test_the_only_user_returns_with_the_secrets_that_the_history_has_too(name, is_exact):
    emptied = ("priv/shadow.cfg", "priv/token.cfg")
    history = {path.encode(): past(path, LOGINS[path]) for path in emptied}
    files, _ = restored(WITHOUT_ANN, LOGINS, name, files=history, is_exact=is_exact)
    assert [files[path] for path in emptied] == [LOGINS[path] for path in emptied]


@pytest.mark.parametrize("options", [{"is_exact": True}, {}])
def test_no_user_returns_without_its_second_factor(options):
    present = WITHOUT_ANN | ({} if options else {"user.cfg": None})
    files, _ = restored(present, LOGINS, "user.cfg", **options)
    assert (files["user.cfg"], files["priv/tfa.cfg"]) == (
        LOGINS["user.cfg"],
        LOGINS["priv/tfa.cfg"],
    )


def test_a_rotated_key_and_a_newer_job_stay():
    job = "0 2 * * * root vzdump --all 1\n"
    backup = {"certs/app.key": "old", "vzdump.cron": job}
    present = {"certs/app.key": "new", "vzdump.cron": job + job.replace("2", "3")}
    _, plan = restored(present, backup)
    assert (plan.changes, advised(plan)) == ([], ["restore B certs/app.key"])
    assert restored(present, backup, "certs/app.key")[0]["certs/app.key"] == "old"


def test_a_lost_key_returns_as_it_was_last_and_a_removed_draft_does_not():
    history = {x.encode(): past(x, "new") for x in ("certs/app.key", "storage.cfg.bak")}
    files, plan = restored({}, {"certs/app.key": "old"}, files=history)
    assert (files, plan.failures) == ({"storage.cfg": STORAGES, "certs/app.key": "new"}, [])


def test_an_edited_job_of_vzdump_cron_does_not_run_twice():
    job = "0 2 * * * root vzdump --all 1\n"
    _, plan = restored({"vzdump.cron": job.replace("2", "3")}, {"vzdump.cron": job})
    assert (plan.changes, reasons(plan.failures)) == ([], {"may_be_edited_job"})


def test_one_entry_returns_with_its_password_and_no_other_changes():
    pruned = USB.replace("\n\n", "\n\tprune-backups keep-last=9\n\n")
    backup = {"storage.cfg": USB + PBS, "priv/storage/pbs.pw": "hush"}
    files, plan = restored({"storage.cfg": pruned}, backup, "storage.cfg:pbs")
    assert (files, plan.failures) == (backup | {"storage.cfg": pruned + PBS}, [])


def test_an_entry_that_the_backup_lacks_is_an_error_that_lists_the_others():
    with pytest.raises(CommandError, match=r"no entry tnak\. It has tank and thin"):
        restored({}, {}, "storage.cfg:tnak")


def test_an_ha_resource_can_be_named_with_its_type():
    backup = {VM: vm(), "ha/resources.cfg": "vm: 100\n"}
    assert restored({VM: vm()}, backup, "ha/resources.cfg:vm:100")[0].items() >= backup.items()


def test_only_takes_single_keys_of_an_entry():
    present = {"storage.cfg": "dir: usb\n\tpath /usb\n\tdisable 1\n\tshared 1\n"}
    files, _ = restored(present, {"storage.cfg": USB}, "storage.cfg:usb", keys=["disable"])
    assert files["storage.cfg"] == "dir: usb\n\tpath /usb\n\tshared 1\n"


@pytest.mark.parametrize(
    ("path", "old", "new", "name"),
    [
        ("storage.cfg", PBS, PBS.replace("a@", "b@"), "storage.cfg:pbs"),
        ("datacenter.cfg", "keyboard: de\n", "webauthn: id=a\n", "datacenter.cfg"),
    ],
)
def test_a_credential_is_only_replaced_by_name(path, old, new, name):
    _, plan = restored({path: new}, {path: old})
    assert (plan.changes, advised(plan)) == ([], [f"restore B {name}"])
    assert restored({path: new}, {path: old}, name)[0][path] == old


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("zfspool: ", "zfspool "),
        ("\tpool", "\tpol"),
        ("\tpool", "pool"),
        ("tank\n\n", "tank\n"),
        ("lvmthin", "x\nlvmthin"),
        ("data\n\tvgname pve\n", "da"),
        ("\n", "\r\n"),
    ],
)
def test_a_broken_storage_cfg_is_repaired_in_one_command_and_keeps_a_newer_entry(old, new):
    for newer in ("", USB):
        present = {VM: vm(), "storage.cfg": newer + STORAGES.replace(old, new)}
        files, plan = restored(present, {VM: vm()}, "storage.cfg")
        sections, wanted = (
            x.strip().split("\n\n") for x in (files["storage.cfg"], newer + STORAGES)
        )
        assert (sorted(sections), plan.failures) == (sorted(wanted), [])


@pytest.mark.parametrize("newer", [USB.replace(":", ""), "zfspool: new\npool tank\n\n"])
def test_a_broken_entry_that_no_version_has_stays_and_is_a_failure(newer):
    present = {"storage.cfg": newer + STORAGES}
    _, plan = restored(present, {}, "storage.cfg")
    assert (plan.changes, reasons(plan.failures)) == ([], {"still_damaged"})


@pytest.mark.parametrize("lost", [None, ""])
def test_a_lost_file_starts_from_its_last_revision(lost):
    history = {b"storage.cfg": past("storage.cfg", USB + TANK.replace("\n\n", "\n\tsparse 1\n\n"))}
    files, plan = restored({"storage.cfg": lost}, {}, "storage.cfg", files=history)
    assert (files["storage.cfg"], plan.failures) == (USB + STORAGES, [])
    assert "history: usb in storage.cfg" in said_by(plan)


VENDOR = "vendor: array\n\tcontent images\n\thost a\n\ttoken old\n\n"
RENEWED = VENDOR.replace("old", "new")


@pytest.mark.parametrize("left", ["", RENEWED[:9]], ids=["removed", "cut off"])
def test_a_lost_storage_returns_with_the_key_that_it_got_after_the_backup(left):
    history = {b"storage.cfg": past("storage.cfg", TANK + RENEWED)}
    present, backup = {"storage.cfg": TANK + left}, {"storage.cfg": TANK + VENDOR}
    files, plan = restored(present, backup, "storage.cfg", files=history)
    assert (files["storage.cfg"].strip(), plan.failures) == ((TANK + RENEWED).strip(), [])
    assert "history: array in storage.cfg" in said_by(plan)


def test_a_removed_storage_is_found_behind_later_changes_of_its_file():
    earlier = (past("storage.cfg", TANK + RENEWED, changed=5),)
    history = {b"storage.cfg": past("storage.cfg", TANK, earlier=earlier)}
    files, _ = restored({"storage.cfg": TANK + USB}, {"storage.cfg": TANK + VENDOR}, files=history)
    assert "token new" in files["storage.cfg"]


def test_a_storage_that_was_broken_and_then_removed_returns_from_the_backup():
    broken = TANK.replace("\tpool", "\tpol")
    history = {b"storage.cfg": past("storage.cfg", USB + broken)}
    files, plan = restored({"storage.cfg": USB}, {"storage.cfg": USB + TANK}, files=history)
    assert (files["storage.cfg"], plan.failures) == (USB + TANK, [])


def test_a_removed_storage_that_is_named_gets_the_backups_version_with_a_note():
    history = {b"storage.cfg": past("storage.cfg", TANK + RENEWED)}
    backup = {"storage.cfg": TANK + VENDOR}
    files, plan = restored({"storage.cfg": TANK}, backup, "storage.cfg:array", files=history)
    assert (files, reasons(plan.decisions)) == (backup, {"entries_return", "newer_version"})


def test_a_deleted_backup_job_returns_with_the_guest_that_it_got_after_the_backup():
    job, other = "vzdump: job\n\tvmid 100\n\n", "vzdump: other\n\tvmid 100\n\n"
    history = {b"jobs.cfg": past("jobs.cfg", other + job.replace("100", "100,101"))}
    present = {VM: vm(), VM.replace("100", "101"): another_vm(101), "jobs.cfg": other}
    files, plan = restored(present, {VM: vm(), "jobs.cfg": other + job}, "jobs.cfg", files=history)
    assert ("vmid 100,101" in files["jobs.cfg"], plan.failures) == (True, [])


def test_a_deleted_backup_job_does_not_return_for_a_later_guest():
    job, other = "vzdump: job\n\tvmid 100\n\n", "vzdump: other\n\tall 1\n\n"
    history = {b"jobs.cfg": past("jobs.cfg", other + job.replace("100", "100,101"))}
    present = {VM: another_vm(), VM.replace("100", "101"): another_vm(101), "jobs.cfg": other}
    facts = {"files": history, "guests": {100: past(VM, "", created=9)}}
    _, plan = restored(present, {VM: vm(), "jobs.cfg": other + job}, "jobs.cfg", **facts)
    assert (plan.changes, reasons(plan.failures)) == ([], {"meant_for_another"})


def test_a_guest_that_still_lacks_its_storage_is_a_failure():
    present = {VM: vm(scsi0="usb:100/a.raw"), "storage.cfg": ""}
    files, plan = restored(present, {}, "storage.cfg")
    assert (files["storage.cfg"], reasons(plan.failures)) == (STORAGES, {"storage_unavailable"})


def test_newer_entries_that_the_same_accident_took_are_left_to_undo():
    history = {b"storage.cfg": past("storage.cfg", f"{STORAGES}\n{USB}")}
    files, plan = restored({"storage.cfg": TANK}, {}, files=history)
    assert files["storage.cfg"] == STORAGES
    assert advised(plan) == ["undo --before 7 /etc/pve/storage.cfg"]


def test_a_storage_does_not_go_back_to_a_location_that_is_outdated():
    present = {VM: vm(), "storage.cfg": STORAGES.replace("pool tank", "pool new")}
    _, plan = restored(present, {VM: vm()}, "storage.cfg:tank", volumes=[DISK])
    assert (plan.changes, reasons(plan.failures)) == ([], {"storage_moves"})


def test_a_job_does_not_drop_a_newer_guest():
    job = "vzdump: job\n\tvmid 100\n"
    present = {VM: vm(), "nodes/pve/lxc/101.conf": "cores: 1\n", "jobs.cfg": f"{job[:-1]},101\n"}
    _, plan = restored(present, {VM: vm(), "jobs.cfg": job})
    assert (plan.changes, reasons(plan.failures)) == ([], {"newer_guest_dropped"})


def test_the_clusters_firewall_keeps_a_newer_group_that_a_guest_uses():
    old = {VM: vm(), "firewall/cluster.fw": "[OPTIONS]\nenable: 1\n"}
    present = old | {"firewall/cluster.fw": "[OPTIONS]\nenable: 0\n\n[group web]\nIN ACCEPT\n"}
    assert restored(present, old, "firewall/cluster.fw")[0].items() >= old.items()
    _, plan = restored(
        present | {"firewall/100.fw": "[RULES]\nGROUP web\n"}, old, "firewall/cluster.fw"
    )
    assert (plan.changes, reasons(plan.failures)) == ([], {"still_needed"})


@pytest.mark.parametrize("stray", ["x\n", "remember the backup\n"])
def test_a_stray_line_outside_the_entries_stays_and_is_a_failure(stray):
    broken = STORAGES.replace("\tpool", "\tpol")
    present = {"storage.cfg": f"{stray}\n{broken}"}
    files, plan = restored(present, {}, "storage.cfg")
    assert files["storage.cfg"] == f"{stray}\n{STORAGES}"
    assert reasons(plan.failures) == {"still_damaged"}


def test_a_storage_cfg_that_is_only_a_stray_line_is_repaired_by_the_printed_command():
    files, plan = restored({"storage.cfg": "oops\n"}, {}, "storage.cfg")
    assert advised(plan) == ["restore --exact --dry-run B storage.cfg"]
    files, plan = restored(files, {}, "storage.cfg", is_exact=True)
    assert (files["storage.cfg"], plan.failures) == (STORAGES, [])
    history = {b"storage.cfg": past("storage.cfg", STORAGES)}
    _, plan = restored({"storage.cfg": "oops\n"}, {}, "storage.cfg", files=history)
    assert advised(plan) == ["undo --before 7 /etc/pve/storage.cfg"]


@pytest.mark.parametrize("rules", ["", "node-affinity: other\n\tnodes pve\n\n"])
@pytest.mark.parametrize("name", ["ha/resources.cfg:vm:100", "ha/resources.cfg"])
def test_a_rule_that_was_purged_together_with_a_restored_resource_is_left_to_undo(rules, name):
    backup = {VM: vm(), "ha/resources.cfg": "vm: 100\n"}
    present = {VM: vm(), "ha/resources.cfg": "", "ha/rules.cfg": rules}
    rule = "node-affinity: home\n\tnodes pve\n\tresources vm:100\n"
    history = {
        b"ha/resources.cfg": past("ha/resources.cfg", "vm: 100\n", action=1),
        b"ha/rules.cfg": past("ha/rules.cfg", rules + rule, action=1),
    }
    files, plan = restored(present, backup, name, files=history)
    assert files["ha/resources.cfg"] == "vm: 100\n"
    assert advised(plan) == ["undo --before 7 /etc/pve/ha/rules.cfg"]


def test_the_advised_undo_leaves_out_a_file_that_the_restore_has_repaired():
    job = "vzdump: job\n\tmode {}\n"
    history = {
        b"storage.cfg": past("storage.cfg", f"{STORAGES}\n{USB}", action=1),
        b"jobs.cfg": past("jobs.cfg", job.format("stpo"), action=1),
        b"datacenter.cfg": past("datacenter.cfg", "keyboard: xx\n", action=1),
    }
    backup = {"jobs.cfg": job.format("stop"), "datacenter.cfg": "keyboard: de\n"}
    present = {"storage.cfg": TANK, "jobs.cfg": job.format("x"), "datacenter.cfg": "x\n"}
    files, plan = restored(present, backup, files=history)
    assert files.items() >= backup.items()
    assert advised(plan) == ["undo --before 7 /etc/pve/storage.cfg"]


@pytest.mark.parametrize("last", ["", "started", "finished"])
def test_the_removed_journal_of_a_key_rotation_only_returns_by_name(last):
    journal = "priv/cephx-key-migration.json"
    history = {journal.encode(): past(journal, last)}
    files, plan = restored({}, {journal: "started"}, files=history)
    assert (journal in files, reasons(plan.failures)) == (False, {"sensitive"})
    assert restored({}, {journal: "started"}, journal, files=history)[0][journal] == "started"
    assert restored({}, {}, files=history)[1].changes == []


@pytest.mark.parametrize("is_in_backup", [True, False])
def test_an_emptied_file_keeps_its_entries_for_a_vmid_that_had_no_guest(is_in_backup):
    last = f"{ROOT}pool:p::150::\nacl:1:/vms/150:root@pam:NoAccess:\n"
    backup = {VM: vm(), "user.cfg": last if is_in_backup else ROOT}
    history = {b"user.cfg": past("user.cfg", last)}
    files, plan = restored({VM: vm(), "user.cfg": ""}, backup, "user.cfg", files=history)
    assert (files["user.cfg"], plan.failures) == (last, [])


def test_an_emptied_file_keeps_a_member_whose_guest_was_gone_before():
    last = f"{ROOT}pool:p::100::\n"
    history = {b"user.cfg": past("user.cfg", last)}
    backup = {VM: vm(), "user.cfg": last}
    files, plan = restored({"user.cfg": ""}, backup, "user.cfg", files=history)
    assert (files["user.cfg"], plan.failures) == (last, [])


@pytest.mark.parametrize("names", [(), ("jobs.cfg",)])
def test_the_only_job_of_a_reused_vmid_returns_from_the_history_only_by_name(names):
    job = "vzdump: nightly\n\tschedule 4:00\n\tvmid 100\n"
    history = {b"jobs.cfg": past("jobs.cfg", job)}
    present, backup = {VM: another_vm(), "jobs.cfg": ""}, {VM: vm(), "jobs.cfg": job}
    guests = {100: LastChange(VM.encode(), created=3)}
    files, _ = restored(present, backup, *names, files=history, guests=guests)
    assert files["jobs.cfg"] == (job if names else "")


def test_a_newer_key_returns_with_the_folder_of_its_node():
    key = "nodes/pve/pveproxy-ssl.key"
    history = {key.encode(): past(key, "newer")}
    assert restored({}, {VM: vm()}, "nodes/pve", files=history)[0][key] == "newer"
    assert key not in restored({VM: vm()}, {VM: vm()}, "nodes/pve", files=history)[0]


def test_a_broken_newer_entry_is_not_taken_for_one_that_is_named_like_its_type():
    newer = "pbs newer\n\tserver t\n\n"
    files, plan = restored({"storage.cfg": newer}, {"storage.cfg": PBS}, "storage.cfg")
    assert (files["storage.cfg"], reasons(plan.failures)) == (newer + PBS, {"still_damaged"})


@pytest.mark.parametrize("length", [2, 9, 11])
def test_an_entry_that_is_cut_off_in_its_header_is_replaced(length):
    files, plan = restored({"storage.cfg": STORAGES[: len(TANK) + length]}, {}, "storage.cfg")
    assert (files["storage.cfg"], plan.failures) == (STORAGES, [])


def test_a_user_returns_before_its_remaining_token():
    """Proxmox VE ignores a token that precedes its user."""
    present = LOGINS | {"user.cfg": ANN.partition("\n")[2] + "user:root@pam:1:0::::::\n"}
    assert ANN in restored(present, LOGINS, "user.cfg:ann@pve")[0]["user.cfg"]


def test_a_role_returns_before_its_permission_although_a_user_was_appended():
    role, granted = "role:Ops:Sys.Modify:\n", "acl:1:/:root@pam:Ops:\n"
    present, backup = {"user.cfg": ROOT + granted + ANN}, {"user.cfg": ROOT + role + granted}
    files, _ = restored(present, backup, "user.cfg:role:Ops")
    assert files["user.cfg"] == ROOT + role + granted + ANN


def test_a_line_with_a_mistyped_word_stays_however_much_it_resembles_an_entry():
    present = LOGINS | {"user.cfg": LOGINS["user.cfg"].replace("user:ann", "usr:ann")}
    files, plan = restored(present, LOGINS, "user.cfg", "user.cfg:ann@pve")
    assert {"user:ann@pve:1:0:::::x:", "usr:ann@pve:1:0:::::x:"} < {*files["user.cfg"].split()}
    assert reasons(plan.failures) == {"still_damaged"}
    assert advised(plan) == ["restore --exact --dry-run B user.cfg"]


@pytest.mark.parametrize("backup", [{}, {"jobs.cfg": ""}])
def test_the_last_job_only_returns_to_an_empty_file_that_is_named(backup):
    job = "vzdump: job\n\tall 1\n"
    facts = {"files": {b"jobs.cfg": past("jobs.cfg", job)}}
    _, plan = restored({"jobs.cfg": ""}, backup, **facts)
    assert (plan.changes, reasons(plan.failures)) == ([], {"may_be_deleted"})
    [command] = advised(plan)
    assert restored({}, backup, **facts)[0]["jobs.cfg"] == job
    if backup:
        assert command == "restore B jobs.cfg"
        assert restored({"jobs.cfg": ""}, backup, "jobs.cfg", **facts)[0]["jobs.cfg"] == job
    else:
        assert command == "undo --before 7 /etc/pve/jobs.cfg"


@pytest.mark.parametrize("line", ["", ANN.replace("pve:1", "pve:0")])
def test_naming_a_user_does_not_replace_its_newer_password(line):
    newer = {"user.cfg": LOGINS["user.cfg"].replace(ANN, line), "priv/shadow.cfg": "ann:$5$new:\n"}
    files, plan = restored(LOGINS | newer, LOGINS, "user.cfg:ann@pve")
    assert (ANN.split()[0] in files["user.cfg"], files["priv/shadow.cfg"]) == (
        True,
        "ann:$5$new:\n",
    )
    assert advised(plan) == ["restore B priv/shadow.cfg:ann@pve"]
    files, plan = restored(files, LOGINS, "priv/shadow.cfg:ann@pve")
    assert (files["priv/shadow.cfg"], plan.failures) == (LOGINS["priv/shadow.cfg"], [])


def test_the_command_for_a_lost_user_replaces_no_key():
    _, plan = restored(WITHOUT_ANN | {"certs/app.key": "new"}, LOGINS | {"certs/app.key": "old"})
    key, user = advised(plan)
    assert (key, "priv/" in user, "app.key" in user) == ("restore B certs/app.key", False, False)


def test_a_guest_only_leaves_its_present_pool_by_name():
    backup = {VM: vm(), "user.cfg": f"{ROOT}pool:old::100::\n"}
    present = {VM: vm(), "user.cfg": f"{ROOT}pool:new::100::\npool:old::::\n"}
    _, plan = restored(present, backup)
    assert (plan.changes, advised(plan)) == ([], ["restore B user.cfg:pool-of:100"])


def test_a_guest_that_needs_the_newer_version_of_a_lost_storage_gets_it():
    old = f"{TANK}dir: usb\n\tpath /usb\n\tcontent iso\n"
    history = {b"storage.cfg": past("storage.cfg", old.replace("iso", "images"))}
    present = {VM: vm(scsi0="usb:100/a.raw"), "storage.cfg": TANK}
    files, plan = restored(present, {"storage.cfg": old}, "storage.cfg", files=history)
    assert (files["storage.cfg"].strip(), plan.failures) == (
        old.replace("iso", "images").strip(),
        [],
    )


@pytest.mark.parametrize(
    ("path", "old", "last"),
    [
        ("firewall/100.fw", "[RULES]\n", "[RULES]\n"),
        ("ha/resources.cfg", "vm: 100\n", "vm: 100\n\tstate stopped\n"),
    ],
)
def test_the_last_revision_of_a_lost_file_does_not_vouch_for_a_later_guest(path, old, last):
    history = {path.encode(): past(path, last, changed=3)}
    facts = {"files": history, "guests": {100: past(VM, "", created=5)}}
    present = {VM: another_vm(), "firewall/cluster.fw": "", "ha/resources.cfg": ""}
    assert restored(present, {VM: vm(), path: old}, **facts)[1].changes == []


@pytest.mark.parametrize("lost", [None, ""])
def test_a_lost_job_returns_although_the_guest_that_it_excludes_is_gone(lost):
    job = "vzdump: job\n\tall 1\n\texclude 100\n"
    history = {b"jobs.cfg": past("jobs.cfg", job)}
    assert restored({"jobs.cfg": lost}, {"jobs.cfg": job}, files=history)[0]["jobs.cfg"] == job


def test_a_guest_only_returns_to_a_pool_with_newer_members_by_name():
    backup = {VM: vm(), "user.cfg": f"{ROOT}pool:p::100::\n"}
    _, plan = restored({VM: vm(), "user.cfg": f"{ROOT}pool:p::101::\n"}, backup)
    assert (plan.changes, advised(plan)) == ([], ["restore B user.cfg:pool-of:100"])


def test_a_guest_only_returns_by_name_to_a_pool_that_stays_incomplete():
    backup = {VM: vm(), "user.cfg": f"{ROOT}pool:p::100,101::\n"}
    backup[VM.replace("100", "101")] = another_vm()
    present = {VM: vm(), "user.cfg": f"{ROOT}pool:p::::\n"}
    _, plan = restored(present, backup, "user.cfg")
    assert (plan.changes, advised(plan)) == (
        [],
        ["restore B user.cfg:pool-of:100", "restore --exact --dry-run B user.cfg:pool-of:101"],
    )
    assert "pool:p::100:" in restored(present, backup, "user.cfg:pool-of:100")[0]["user.cfg"]


def test_a_notification_target_returns_with_its_password():
    backup = {
        "notifications.cfg": "smtp: mail\n\tusername a\n",
        "priv/notifications.cfg": "smtp: mail\n\tpassword hush\n",
    }
    files, plan = restored(dict.fromkeys(backup, ""), backup, "notifications.cfg")
    assert (files.items() >= backup.items(), plan.failures) == (True, [])


def test_a_user_from_a_single_file_is_not_said_to_work_without_its_secrets():
    saved = WITHOUT_ANN | {"user.cfg": LOGINS["user.cfg"]}
    _, plan = restored(WITHOUT_ANN, saved, "user.cfg:ann@pve", is_single_file=True)
    assert reasons(plan.failures) == {"secret_missing", "factor_missing", "sensitive"}
    assert "will work again" not in said_by(plan)


@pytest.mark.parametrize("password", [{}, {"priv/storage/pbs.pw": "hush"}])
def test_a_storage_from_a_single_file_needs_its_password(password):
    saved = password | {"storage.cfg": PBS}
    _, plan = restored(password, saved, "storage.cfg", is_single_file=True)
    assert reasons(plan.failures) == (set() if password else {"secret_missing"})


def test_a_deleted_role_only_returns_by_name():
    """Its permissions are still there, and would work again."""
    role, granted = "role:Ops:Sys.Modify:\n", "acl:1:/:root@pam:Ops:\n"
    present, backup = {"user.cfg": ROOT + granted}, {"user.cfg": ROOT + role + granted}
    _, plan = restored(present, backup, "user.cfg")
    assert (plan.changes, advised(plan)) == ([], ["restore B user.cfg:role:Ops"])
    assert restored(present, backup, "user.cfg:role:Ops")[0].items() >= backup.items()


@pytest.mark.parametrize("now", ["", "ldap: corp\n\tserver1 a\n\ttfa type=oath\n\n"])
def test_a_realm_only_goes_back_by_name(now):
    present = {"domains.cfg": f"{now}pam: pam\n\tcomment a\n"}
    backup = {"domains.cfg": "ldap: corp\n\tserver1 a\n\npam: pam\n\tcomment a\n"}
    _, plan = restored(present, backup)
    assert (plan.changes, advised(plan)) == ([], ["restore B domains.cfg:corp"])
    assert restored(present, backup, "domains.cfg:corp")[0].items() >= backup.items()


@pytest.mark.parametrize(
    ("path", "name", "public", "private", "secret"),
    [
        (
            "notifications.cfg",
            "go",
            "gotify: go\n\tserver {}\n",
            "priv/notifications.cfg",
            "gotify: go\n\ttoken {}\n",
        ),
        ("storage.cfg", "pbs", "pbs: pbs\n\tserver {}\n", "priv/storage/pbs.pw", "{}\n"),
        ("status.cfg", "i", "influxdb: i\n\tserver {}\n", "priv/metricserver/i.pw", "{}\n"),
    ],
)
def test_an_old_server_only_gets_a_newer_secret_by_name(path, name, public, private, secret):
    present, backup = ({path: public.format(x), private: secret.format(x)} for x in ("new", "old"))
    _, plan = restored(present, backup, path)
    assert (plan.changes, advised(plan)) == ([], [f"restore B {path}:{name}"])
    files, _ = restored(present, backup, f"{path}:{name}")
    assert (files[path], files[private]) == (backup[path], present[private])
    same_secret = present | {private: backup[private]}
    assert "sensitive" not in reasons(restored(same_secret, backup, path)[1].failures)


def test_a_matcher_does_not_return_without_its_target():
    other = "matcher: builtin\n\ttarget mail-to-root\n"
    backup = {"notifications.cfg": f"gotify: go\n\tserver a\n\nmatcher: m\n\ttarget go\n\n{other}"}
    _, plan = restored({"notifications.cfg": other}, backup, "notifications.cfg:m")
    assert (plan.changes, reasons(plan.failures)) == ([], {"reference_broken"})
    files, plan = restored({"notifications.cfg": other}, backup, "notifications.cfg")
    assert (files.items() >= backup.items(), plan.failures) == (True, [])


def test_a_vnet_does_not_return_without_its_zone():
    backup = {"sdn/zones.cfg": "simple: z\n\tipam pve\n", "sdn/vnets.cfg": "vnet: v\n\tzone z\n"}
    _, plan = restored({}, backup, "sdn/vnets.cfg:v")
    assert (plan.changes, reasons(plan.failures)) == ([], {"reference_broken"})
    assert restored({}, backup, "sdn")[0].items() >= backup.items()


ROUTE_MAP = {"sdn/route-maps.cfg": "route-map-entry: my_map_10\n\taction permit\n"}
PREFIX_LIST = {"sdn/prefix-lists.cfg": "prefix-list: lan\n\tentries action=deny,seq=5\n"}
FABRIC = {"sdn/fabrics.cfg": "ospf_fabric: core\n\tarea 0\n"}
DNS = {"sdn/dns.cfg": "powerdns: names\n\turl http://a.example\n"}


@pytest.mark.parametrize(
    ("file", "text", "needed"),
    [
        ("controllers", "bgp: x\n\troute-map-in my_map\n", ROUTE_MAP),
        ("controllers", "evpn: x\n\troute-map-out my_map\n", ROUTE_MAP),
        ("controllers", "evpn: x\n\tfabric core\n", FABRIC),
        ("fabrics", "bgp_fabric: x\n\troute_map_in my_map\n", ROUTE_MAP),
        ("fabrics", "bgp_fabric: x\n\troute_map_out my_map\n", ROUTE_MAP),
        ("fabrics", "ospf_fabric: x\n\tredistribute source=bgp,route-map=my_map\n", ROUTE_MAP),
        ("fabrics", "ospf_fabric: x\n\troute_filter lan\n", PREFIX_LIST),
        ("fabrics", "ospf_node: core_pve\n\tip 10.0.0.1\n", FABRIC),
        ("route-maps", "route-map-entry: x_1\n\tcall my_map\n", ROUTE_MAP),
        (
            "route-maps",
            "route-map-entry: x_1\n\tmatch key=vni,value=7\n"
            "\tmatch value=lan,key=ip6-next-hop-prefix-list\n",
            PREFIX_LIST,
        ),
        ("zones", "vxlan: x\n\tfabric core\n", FABRIC),
        ("zones", "simple: x\n\tipam box\n", {"sdn/ipams.cfg": "netbox: box\n\turl a\n"}),
        ("zones", "simple: x\n\tdns names\n", DNS),
        ("zones", "simple: x\n\treversedns names\n", DNS),
    ],
)
def test_an_sdn_entry_only_returns_with_what_it_refers_to(file, text, needed):
    path = f"sdn/{file}.cfg"
    backup = needed | {path: f"{needed[path]}\n{text}" if path in needed else text}
    entry = f"{path}:{text.split()[1]}"
    _, plan = restored({}, backup, entry)
    assert (plan.changes, reasons(plan.failures)) == ([], {"reference_broken"})
    for present, name in ((needed, entry), ({}, "sdn")):
        files, plan = restored(present, backup, name)
        assert (files.items() >= backup.items(), plan.failures) == (True, [])


def wireguard(pair):
    return {
        "sdn/fabrics.cfg": "wireguard_fabric: vpn\n\nwireguard_node: vpn_pve\n\trole internal\n"
        f"\tinterfaces name=wg0,listen_port=51820,public_key=public{pair}=\n",
        "priv/wg-keys.cfg": f"node: pve\n\tprivate_keys name=wg0,key=private{pair}=\n",
    }


@pytest.mark.parametrize(
    "present",
    [
        {"sdn/fabrics.cfg": "wireguard_fabric: vpn\n", "priv/wg-keys.cfg": "node: other\n"},
        wireguard("New"),
    ],
    ids=["removed", "recreated"],
)
def test_a_wireguard_node_only_returns_with_its_private_key(present):
    backup = wireguard("Old")
    _, plan = restored(present, backup, "sdn/fabrics.cfg")
    assert (plan.changes, reasons(plan.failures)) == ([], {"reference_broken"})
    assert "priv/wg-keys.cfg" in said_by(plan)
    files, plan = restored(present, backup, *backup)
    assert (files.items() >= backup.items(), plan.failures) == (True, [])


def test_a_wireguard_key_that_is_in_use_is_not_replaced():
    _, plan = restored(wireguard("New"), wireguard("Old"), "priv/wg-keys.cfg")
    assert (plan.changes, reasons(plan.failures)) == ([], {"still_needed"})


def test_a_wireguard_node_that_keeps_its_key_gets_its_old_settings():
    backup = wireguard("Old")
    present = backup | {"sdn/fabrics.cfg": backup["sdn/fabrics.cfg"].replace("51820", "1")}
    files, plan = restored(present, backup, "sdn")
    assert (files.items() >= backup.items(), plan.failures) == (True, [])


@pytest.mark.parametrize(
    ("rules", "is_needed"),
    [
        ("[RULES]\nIN DROP -source dc/db\n", True),
        ("[RULES]\nOUT DROP -dest 10.0.0.9,DB\n", True),
        ("[IPSET own]\n!db # why\n", True),
        ("[RULES]\nIN DROP -source guest/db # db\n", False),
    ],
)
def test_the_clusters_firewall_keeps_an_alias_that_a_guest_uses(rules, is_needed):
    old = "[ALIASES]\n\nweb 10.0.0.1\n"
    present = {VM: vm(), "firewall/100.fw": rules, "firewall/cluster.fw": f"{old}db 10.0.0.2\n"}
    _, plan = restored(present, {"firewall/cluster.fw": old}, "firewall/cluster.fw")
    assert reasons(plan.failures) == ({"still_needed"} if is_needed else set())


@pytest.mark.parametrize(
    ("present", "line"),
    [("vzdump: j\n\tall 1\n\n\tmode stop\n", 5), ("#vzdump: j\n\tall 1\n\tmode stop\n", 2)],
)
def test_the_number_of_an_unreadable_line_is_that_in_the_result(present, line):
    backup = {"jobs.cfg": "vzdump: j\n\tall 1\n\tmode stop\n"}
    _, plan = restored({"jobs.cfg": present}, backup, "jobs.cfg")
    assert f"jobs.cfg (line {line})" in said_by(plan)


def test_a_newer_entry_that_is_readable_again_is_no_failure():
    history = {b"storage.cfg": past("storage.cfg", TANK + USB)}
    present = {"storage.cfg": TANK.replace("\n\n", "\n\tsparse 1\n") + USB}
    files, plan = restored(present, {"storage.cfg": TANK}, "storage.cfg", files=history)
    assert (files["storage.cfg"], plan.failures) == (TANK + USB, [])


def test_no_keys_are_advised_for_a_guest_whose_snapshot_has_lost_its_header():
    old = f"{vm()}parent: s\n\n[s]\n{vm()}memory: 1\n"
    _, plan = restored({VM: old.replace("[s]\n", "")}, {VM: old}, "100", volumes={DISK})
    assert advised(plan) == ["restore --exact --dry-run B 100"]


def test_a_vm_among_the_containers_is_a_failure_that_names_the_way_back():
    _, plan = restored({CT: vm()}, {VM: vm()}, "100")
    assert (plan.changes, reasons(plan.failures)) == ([], {"other_type"})
    assert f"mv /etc/pve/{CT} /etc/pve/{VM}" in said_by(plan)


def test_a_lost_firewall_keeps_the_group_that_a_newer_lost_one_uses():
    old = {"firewall/cluster.fw": "[OPTIONS]\n"}
    last = {"firewall/cluster.fw": "[group web]\n", "firewall/100.fw": "[RULES]\nGROUP web\n"}
    history = {path.encode(): past(path, text) for path, text in last.items()}
    files, _ = restored({VM: vm()}, {VM: vm(), **old}, "firewall", files=history)
    assert files.items() >= last.items()


def test_a_metric_server_returns_with_its_token():
    backup = {"status.cfg": "influxdb: i\n\tserver a\n", "priv/metricserver/i.pw": "token\n"}
    assert restored({}, backup, "status.cfg:i")[0].items() >= backup.items()


def test_the_advice_for_a_renewed_certificate_names_its_key_too():
    pair = ("nodes/pve/pveproxy-ssl.key", "nodes/pve/pveproxy-ssl.pem")
    history = {pair[0].encode(): past(pair[0], "new")}
    _, plan = restored({pair[1]: "new"}, dict.fromkeys(pair, "old"), "nodes/pve", files=history)
    assert [sorted(each.split()[2:]) for each in advised(plan)] == [[*pair]]


def test_no_undo_is_advised_for_one_half_of_a_moved_disk():
    other, line = VM.replace("100", "101"), "scsi1: tank:vm-100-disk-1\n"
    backup = {VM: vm() + line, other: "smbios1: uuid=other\n"}
    history = {100: past(VM, backup[VM]), 101: past(other, backup[other])}
    present = {VM: vm(), other: backup[other] + line}
    volumes = [DISK, "tank:vm-100-disk-1"]
    _, plan = restored(present, backup, "100", "101", guests=history, volumes=volumes)
    assert plan.failures
    assert not [each for each in advised(plan) if each.startswith("undo")]


def test_the_advised_keys_are_those_that_pass_the_check_and_remove_no_protection():
    backup = {
        VM: vm() + "hookscript: gone:snippets/h.sh\n",
        "storage.cfg": "dir: gone\n\tpath /g\n",
    }
    present = {VM: vm().replace("512", "5x") + "protection: 1\n"}
    _, plan = restored(present, backup, "100", volumes=[DISK])
    assert advised(plan) == ["restore --only memory B 100"]


def test_a_guest_that_was_rolled_back_keeps_its_parent():
    snapshots = "\n[a]\nsnaptime: 1\n\n[b]\nparent: a\nsnaptime: 2\n"
    present, backup = ({VM: f"{vm()}parent: {name}\n{snapshots}"} for name in "ab")
    _, plan = restored(present, backup, "100")
    assert (plan.changes, reasons(plan.failures)) == ([], {"rolled_back"})


def test_a_guest_that_was_moved_to_an_unknown_node_is_a_failure():
    _, plan = restored({VM.replace("pve", "typo"): vm()}, {VM: vm()}, "100")
    assert (plan.changes, reasons(plan.failures), advised(plan)) == ([], {"not_a_member"}, [])


@pytest.mark.parametrize("newer", ["scsi2: /dev/sdb\n", ""], ids=["newer disk", "deleted disk"])
def test_no_keys_are_advised_while_a_disk_is_missing_from_the_file(newer):
    """Without the disk the guest stays broken, and with it, it may get an outdated one."""
    backup = {VM: vm() + ("" if newer else "scsi1: tank:vm-100-disk-1\n")}
    present = {VM: re.sub(r"scsi0.*\n", newer, vm()).replace("512", "5")}
    _, plan = restored(present, backup, "100", volumes=[DISK])
    assert advised(plan) == ["restore --exact --dry-run B 100"]


def test_an_ha_resource_that_returns_without_its_rule_is_a_failure():
    rule = "node-affinity: home\n\tnodes pve\n\tresources vm:100\n"
    backup = {VM: vm(), "ha/resources.cfg": "vm: 100\n", "ha/rules.cfg": rule}
    files, plan = restored({VM: vm(), "ha/rules.cfg": ""}, backup, "ha/resources.cfg:vm:100")
    assert advised(plan) == ["restore B ha/rules.cfg:home"]
    files, plan = restored(files, backup, "ha/rules.cfg:home")
    assert (files.items() >= backup.items(), plan.failures) == (True, [])
    assert restored({VM: vm()}, backup, "ha")[1].failures == []


def test_a_pool_with_a_newer_vnet_keeps_it_and_gets_back_its_storage():
    old, now = (f"{ROOT}pool:p::100:{lists}:\n" for lists in ("tank", ":vnet/z/v"))
    present, backup = ({VM: vm(), "user.cfg": text} for text in (now, old))
    files, plan = restored(present, backup, "user.cfg:pool:p:tank")
    assert (files["user.cfg"], plan.failures) == (f"{ROOT}pool:p::100:tank:vnet/z/v:\n", [])


def test_a_vnet_only_returns_to_its_pool_by_name():
    old, now = (f"{ROOT}pool:p:::tank:{vnets}:\n" for vnets in ("vnet/z/v", ""))
    files, plan = restored({"user.cfg": now}, {"user.cfg": old})
    assert (files["user.cfg"], advised(plan)) == (now, ["restore B user.cfg:pool:p:vnet/z/v"])
    files, plan = restored({"user.cfg": now}, {"user.cfg": old}, "user.cfg:pool:p:vnet/z/v")
    assert (files["user.cfg"], plan.failures) == (old, [])


@pytest.mark.parametrize("key", ["controller", "secondary-controllers"])
def test_a_zone_does_not_return_without_its_controller(key):
    backup = {"sdn/zones.cfg": f"evpn: z\n\t{key} c\n", "sdn/controllers.cfg": "evpn: c\n"}
    present = dict.fromkeys(backup, "")
    _, plan = restored(present, backup, "sdn/zones.cfg")
    assert (plan.changes, bool(plan.failures)) == ([], True)
    assert restored(present, backup, *backup)[1].failures == []


def test_after_a_wipe_one_next_command_replaces_all_keys_that_proxmox_has_made():
    keys = ("authkey.pub", "priv/authkey.key", "priv/pve-root-ca.key", "pve-www.key")
    present = dict.fromkeys(keys, "new") | {"storage.cfg": None}
    files, plan = restored(present, dict.fromkeys(keys, "old"))
    assert {files[each] for each in keys} == {"new"}
    assert advised(plan) == [f"restore B {' '.join(keys)}"]


def test_a_line_with_a_mistyped_separator_goes_when_its_entry_returns():
    good = "user:ann@pve:1:0::::::\n"
    newer = "user;bob@pve:1:0::::::\n"
    present = {"user.cfg": good.replace("user:", "user;") + newer}
    files, _ = restored(present, {"user.cfg": good}, "user.cfg:ann@pve")
    assert sorted(files["user.cfg"].splitlines(keepends=True)) == [good, newer]


def test_a_flag_that_proxmox_has_rewritten_without_its_value_is_no_change():
    old = "graphite: g\n\tdisable 1\n\tserver a\n"
    _, plan = restored({"status.cfg": old.replace("disable 1", "disable")}, {"status.cfg": old})
    assert (plan.changes, plan.failures) == ([], [])


@pytest.mark.parametrize("later", [another_vm(), None], ids=["present", "lost"])
def test_a_later_guest_keeps_its_pool_and_its_state_under_ha(later):
    backup = {VM: vm(), "user.cfg": "pool:a::100::\npool:b::::\n"}
    backup["ha/resources.cfg"] = "vm: 100\n\tstate stopped\n"
    present = {VM: later, "user.cfg": "pool:a::::\npool:b::100::\n"}
    present["ha/resources.cfg"] = "vm: 100\n\tstate started\n"
    names = ("user.cfg:pool-of:100", "ha/resources.cfg")
    _, plan = restored(present, backup, *names, tasks={100: ["qmdestroy", "qmcreate"]})
    assert plan.changes == []
    assert "meant_for_another" in reasons(plan.failures)


def test_after_a_wipe_without_a_history_logins_only_return_with_the_next_command():
    backup = LOGINS | {"pve-www.key": "old"}
    files, plan = restored({"storage.cfg": None, "pve-www.key": "new"}, backup)
    assert not files.keys() & {"user.cfg", "priv/shadow.cfg", "priv/token.cfg"}
    [command] = advised(plan)
    files, plan = restored(files, backup, *command.split()[2:])
    assert (files.items() >= backup.items(), plan.failures) == (True, [])
