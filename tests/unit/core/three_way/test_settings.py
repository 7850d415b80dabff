"""Independent settings, options and SSH keys that both sides have changed."""

from base64 import b64encode

import pytest

from pmxcfs.core.pve.answers import Complaint
from pmxcfs.core.three_way.results import ConflictReason, Removals
from pmxcfs.tools.check import Context
from tests.support.scenes.merge import (
    changes,
    is_empty,
    merged,
    merged_file,
    reasons,
    remove,
    write,
)

STORAGE = "dir: a\n\t# why\n\tpath /a\n\tcontent iso,backup\n\tshared 0\n\n"
JOB = "vzdump: daily\n\tschedule 2:00\n\tstorage a\n\tall 1\n\n"
REPLICATION = "local: 100-0\n\ttarget two\n\tschedule */5\n\n"
USER = "user:ann@pve:1:0::::::\n\n\n\n\n"


def replace(old, new):
    return lambda text: text.replace(old, new)


def add(setting):
    return lambda text: f"{text[:-1]}\t{setting}\n\n"


def option(line):
    return lambda text: f"{text}{line}\n"


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize(
    ("path", "before", "one", "other"),
    [
        ("storage.cfg", STORAGE, replace("iso,", ""), add("nodes one")),
        ("storage.cfg", STORAGE, replace("\tshared 0\n", ""), replace("iso", "images")),
        ("jobs.cfg", JOB, replace("2:00", "3:00"), replace("all 1", "vmid 101")),
        ("replication.cfg", REPLICATION, replace("*/5", "*/9"), add("rate 10")),
        ("ha/resources.cfg", "vm: 100\n\tstate started\n\n", replace("art", "opp"), add("group g")),
        ("user.cfg", USER, replace(":1:", ":0:"), replace(":::\n", "a@b.example:::\n")),
        ("datacenter.cfg", "console: vv\nkeyboard: de\n", replace("vv", "x"), replace("de", "fr")),
        ("datacenter.cfg", "#old\nkeyboard: de\n", replace("old", "new"), replace("de", "fr")),
        ("nodes/one/config", "acme: a\nwakeonlan: b\n", replace(": a", ": c"), replace("b", "d")),
    ],
)
def test_independent_settings_are_combined_once(path, before, one, other, step):
    both, sides = one(other(before)), (one(before), other(before))[::step]
    assert merged_file(path, before, *sides) == ([both], [])
    assert merged_file(path, before, sides[0], both) == ([], [])


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize(
    ("path", "before", "one", "other"),
    [
        ("storage.cfg", STORAGE, replace("iso,", ""), replace("iso", "images")),
        ("storage.cfg", STORAGE, replace("/a", "/b"), add("prune-backups keep-last=1")),
        ("storage.cfg", STORAGE, replace("dir:", "btrfs:"), add("disable")),
        ("storage.cfg", STORAGE, add("of-a-plugin 1"), add("disable")),
        ("jobs.cfg", JOB, replace("all 1", "vmid 101"), add("exclude 7")),
        ("jobs.cfg", JOB, replace("storage a", "storage b"), add("prune-backups keep-last=1")),
        ("replication.cfg", REPLICATION, add("remove_job full"), add("rate 10")),
        ("sdn/vnets.cfg", "vnet: v\n\tzone z\n\n", replace("zone z", "zone y"), add("tag 5")),
        ("user.cfg", USER, replace(":0:", ":5:"), replace(":0:", ":6:")),
        ("user.cfg", "user:a@pve:0:5::::::\n", replace(":0:", ":1:"), replace(":5:", ":0:")),
        ("user.cfg", "token:a@pve!t:0:1::\n", replace(":0:", ":5:"), replace(":1:", ":0:")),
        ("datacenter.cfg", "a: 1\n", replace("a: 1", "a: 2"), replace("a: 1", "")),
        ("datacenter.cfg", "", option("migration: secure"), option("migration_unsecure: 1")),
        ("nodes/one/config", "", option("acme: domains=a"), option("acmedomain0: a")),
    ],
)
def test_dependent_settings_conflict(path, before, one, other, step):
    written, conflicts = merged_file(path, before, *(one(before), other(before))[::step])
    assert (written, len(conflicts)) == ([], 1)


def test_the_keys_of_a_guest_are_never_combined():
    path, before = "nodes/one/qemu-server/100.conf", "machine: q35\nmemory: 512\n"
    there, here = "memory: 512\n", f"hostpci0: 01:00,pcie=1\n{before}"
    assert merged_file(path, before, there, here) == ([], [""])


def test_a_combination_that_proxmox_rejects_is_a_conflict_and_the_rest_is_merged():
    def read(files):
        is_rejected = {
            path: b"bwlimit" in text and b"nodes" in text for path, text in files.items()
        }
        return {path: [Complaint(1, "no")] if is_rejected[path] else [] for path in files}

    other = "dir: b\n\tpath /b\n\n"
    there, here = add("bwlimit default=1")(STORAGE) + other, add("nodes one")(STORAGE)
    edits = ([write("storage.cfg", text)] for text in (there, here, STORAGE))
    plan = merged(*edits, ask=lambda *_: Context(read=read))
    assert [change.after.decode() for change in plan.changes] == [here + other]
    assert reasons(plan) == {"storage.cfg": ConflictReason.UNSAFE_RESULT}


def test_a_new_comment_in_a_section_is_not_dropped():
    there, here = STORAGE.replace("why", "because"), add("disable")(STORAGE)
    assert merged_file("storage.cfg", STORAGE, there, here) == ([], ["a"])


def test_a_combined_section_does_not_refer_to_a_removed_storage():
    before = [write("jobs.cfg", JOB), write("storage.cfg", STORAGE + "dir: b\n\tpath /b\n")]
    here = [write("jobs.cfg", JOB.replace("2:00", "3:00")), write("storage.cfg", STORAGE)]
    plan = merged([write("jobs.cfg", JOB.replace("storage a", "storage b"))], here, before)
    assert (plan.changes, reasons(plan)) == ((), {"jobs.cfg": ConflictReason.NAMES})


def test_one_conflicting_option_does_not_hold_back_the_others():
    result = merged_file("datacenter.cfg", "a: 1\nb: 1\n", "a: 2\nb: 2\n", "a: 3\nb: 1\n")
    assert result == (["a: 3\nb: 2\n"], ["a"])


def key(name, options=""):
    return f"{options}ssh-ed25519 AAAA{b64encode(name.encode()).decode()} {name}\n"


def test_authorized_keys_get_the_additions_and_revocations_of_both_sides():
    before, there, here = ("".join(map(key, names)) for names in ("abc", "bcd", "abe"))
    expected = "".join(map(key, "bed"))
    assert merged_file("priv/authorized_keys", before, there, here) == ([expected], [])


@pytest.mark.parametrize(("before", "here"), [("", key("a", 'from="10.0.0.1" ')), (key("a"), "")])
def test_a_key_that_the_cluster_restricted_or_revoked_is_a_conflict(before, here):
    written, conflicts = merged_file("priv/authorized_keys", before, key("a", "pty "), here)
    assert (written, len(conflicts)) == ([], 1)


def test_known_hosts_are_merged_by_host():
    there, here = key("a", "one ") + key("b", "two "), key("c", "two ")
    expected = ([here + key("a", "one ")], ["two ssh-ed25519"])
    assert merged_file("priv/known_hosts", "", there, here) == expected


def rotation(old, new):
    files = {"authkey.pub.old": old, "authkey.pub": new, "priv/authkey.key": new}
    return [write(path, content) for path, content in files.items()]


def test_ticket_key_rotated_on_both_sides_keeps_the_cluster_key_without_conflict():
    plan = merged(rotation("1", "2"), rotation("1", "3"), rotation("0", "1"))
    assert is_empty(plan)
    assert plan.skipped == (b"authkey.pub", b"priv/authkey.key")
    assert len(changes(merged(rotation("1", "2"), [], rotation("0", "1")))) == 3


ZONES, VNET = "sdn/zones.cfg", write("sdn/vnets.cfg", "vnet: v\n\tzone ours\n\n")


def test_a_vnet_is_merged_with_a_zone_that_has_no_settings():
    plan = merged([write(ZONES, "simple: ours\n\n"), VNET], [write(ZONES, "simple: theirs\n\n")])
    assert changes(plan).keys() == {ZONES, "sdn/vnets.cfg"}
    assert changes(plan)[ZONES] == "simple: theirs\n\nsimple: ours\n\n"


@pytest.mark.parametrize(
    ("before", "there", "here"),
    [
        ([], [write(ZONES, "simple: ours\n"), VNET], [write(ZONES, "vlan: ours\n")]),
        ([], [write(ZONES, "simple: ours\n"), VNET], [write(ZONES, "not a section\n")]),
        ([write(ZONES, "simple: ours\n")], [VNET], [write(ZONES, "")]),
        ([write(ZONES, "simple: ours\n")], [VNET], [remove(ZONES)]),
        ([write(ZONES, "simple: ours\n")], [remove(ZONES)], [VNET]),
        (
            [],
            [write("user.cfg", USER), write("priv/shadow.cfg", "ann:x:\n")],
            [write("user.cfg", "what:\n")],
        ),
    ],
)
def test_change_is_not_merged_without_the_objects_it_refers_to(before, there, here):
    plan = merged(there, here, before, Removals.TOO)
    assert (plan.changes, len(plan.conflicts)) == ((), len(there))
