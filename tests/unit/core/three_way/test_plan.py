"""What a merge applies, and what it reports as a conflict."""

import pytest

from pmxcfs.core.three_way.results import ConflictReason, Removals
from pmxcfs.tools.planner.plan import FileChange
from tests.support.scenes.merge import (
    GUESTS,
    base,
    changes,
    copied,
    edited,
    is_empty,
    merge_trees,
    merged,
    merged_file,
    move,
    reasons,
    remove,
    write,
)

VM, MOVED = f"{GUESTS}/100.conf", "nodes/two/qemu-server/100.conf"


def test_files_created_or_changed_only_in_the_kept_tree_are_merged():
    plan = merged([write("new", "1"), write("datacenter.cfg", "2")], [write("storage.cfg", "3")])
    assert changes(plan) == {"new": "1", "datacenter.cfg": "2"}


def test_files_unchanged_in_the_kept_tree_keep_the_cluster_state():
    plan = merged([], [write("new", "1"), write("storage.cfg", "2"), remove("datacenter.cfg")])
    assert is_empty(plan)


def test_identical_changes_on_both_sides_need_no_merge():
    alike = [write("new", "1"), write("storage.cfg", "2"), remove("datacenter.cfg")]
    assert is_empty(merged(alike, alike))


def test_removals_in_the_kept_tree_are_only_proposed():
    plan = merged([remove("storage.cfg")], [])
    assert plan.changes == ()
    assert reasons(plan) == {"storage.cfg": ConflictReason.REMOVAL}


@pytest.mark.parametrize(
    ("there", "here", "reason"),
    [
        (remove("storage.cfg"), write("storage.cfg", "2"), ConflictReason.REMOVED_HERE),
        (write("storage.cfg", "2"), remove("storage.cfg"), ConflictReason.REMOVED_IN_CLUSTER),
        (write("storage.cfg", "1 1"), write("storage.cfg", "2 2"), ConflictReason.BOTH),
        (write("ceph.conf", "1"), write("ceph.conf", "2"), ConflictReason.OVERLAP),
        (write("new", "1"), write("new", "2"), ConflictReason.BOTH),
        (write("new", "1"), write("new/file", "2"), ConflictReason.NO_PLACE),
        (write("new/file", "1"), write("new", "2"), ConflictReason.NO_PLACE),
    ],
)
def test_conflict_keeps_the_cluster_version(there, here, reason):
    plan = merged([there], [here])
    assert plan.changes == ()
    assert list(reasons(plan).values()) == [reason]


def guest(memory=512, uuid="aaa", more=""):
    return f"{more}cores: 1\nmemory: {memory}\nname: a\nostype: l26\nsmbios1: uuid={uuid}\n"


@pytest.mark.parametrize("step", [1, -1])
def test_guest_move_on_one_side_is_combined_with_edits_on_the_other(step):
    plan = merged(*[[move(VM, MOVED)], [write(VM, guest(1024))]][::step], [write(VM, guest())])
    assert changes(plan) == {MOVED: guest(1024)}


@pytest.mark.parametrize(
    ("there", "here", "reason"),
    [
        ([write(VM, guest(1))], [write(VM, f"{guest()}\n[snap]\n{guest()}")], ConflictReason.BOTH),
        ([write(VM, guest(1))], [write(VM, guest(more="agent: 1\n"))], ConflictReason.BOTH),
        ([write(VM, guest(more="scsi0: a:b\n"))], [move(VM, MOVED)], ConflictReason.BOTH),
        ([move(VM, MOVED)], [write(VM, guest(uuid="bbb"))], ConflictReason.OTHER_GUEST),
        ([write(VM, guest(more="lock: backup\n"))], [], ConflictReason.LOCKED),
        ([move(VM, MOVED)], [write(VM, guest(more="lock: backup\n"))], ConflictReason.LOCKED),
    ],
)
def test_guest_conflict_extends_to_files_that_refer_to_it(there, here, reason):
    naming = {
        "firewall/100.fw": "[OPTIONS]\nenable: 1\n",
        "ha/resources.cfg": "vm: 100\n",
        "ha/rules.cfg": "node-affinity: near\n\tresources ct:7,vm:100\n",
        "replication.cfg": "local: 100-0\n\ttarget two\n",
        "jobs.cfg": "vzdump: daily\n\texclude 100\n",
        "vzdump.cron": "0 2 * * * root vzdump 101 100 --quiet 1\n",
        "user.cfg": "a line that is not understood\nacl:1:/vms/100:ann@pve:PVEVMUser:\n",
    }
    plan = merged([*there, *(write(*each) for each in naming.items())], here, [write(VM, guest())])
    found = reasons(plan)
    assert plan.changes == ()
    assert {found.pop(path) for path in naming} <= {ConflictReason.NAMES, ConflictReason.CLAIMED}
    assert list(found.values()) == [reason]


def test_guest_with_changed_vmid_is_renamed_and_never_duplicated():
    other = f"{GUESTS}/200.conf"
    text = guest().encode()
    assert merged([move(VM, other)], [], [write(VM, guest())]).changes == (
        FileChange(other.encode(), text, text, source=VM.encode()),
    )
    assert merged([move(VM, other)], [write(VM, guest(1))], [write(VM, guest())]).changes == ()
    assert merged([move(VM, other)], [remove(VM)]).changes == ()


@pytest.mark.parametrize(
    ("step", "reason"), [(1, ConflictReason.NAMES), (-1, ConflictReason.NAMED)]
)
def test_no_guest_gets_a_disk_on_a_storage_that_the_other_side_has_removed(step, reason):
    sides = [[write(VM, guest(more="scsi0: local:100/a.raw\n"))], [write("storage.cfg", "")]]
    plan = merged(*sides[::step], [write(VM, guest())])
    assert (plan.changes, list(reasons(plan).values())) == ((), [reason])


@pytest.mark.parametrize("changed", [100, 101])
def test_disk_reassignment_is_never_merged_partially(changed):
    paths = {number: f"{GUESTS}/{number}.conf" for number in (100, 101)}
    disk = "scsi1: san:vm-100-disk-1,size=8G\n"
    before = [write(paths[100], guest(more=disk)), write(paths[101], guest())]
    moved = [write(paths[100], guest()), write(paths[101], guest(more=disk))]
    assert len(changes(merged(moved, [], before))) == 2
    plan = merged(moved, [write(paths[changed], guest(1, more=disk * (changed == 100)))], before)
    assert (plan.changes, len(plan.conflicts)) == ((), 2)


@pytest.mark.parametrize("step", [1, -1])
def test_same_hostname_does_not_prove_container_identity(step):
    path, text = "nodes/one/lxc/200.conf", "hostname: web\nrootfs: a:subvol-200-disk-0,size={}G\n"
    sides = [[write("ha/resources.cfg", "ct: 200\n")], [remove(path), write(path, text.format(2))]]
    plan = merged(*sides[::step], [write(path, text.format(1))])
    assert (plan.changes, len(plan.conflicts)) == ((), 1)


MODELS = "virtual-guest/cpu-models.conf"
FW, RULES = "firewall/cluster.fw", "[RULES]\n\nIN ACCEPT -p tcp\nIN ACCEPT -p udp\n"
ALIASES = "[ALIASES]\n\nfoo 10.0.0.2\nbar 10.0.0.3\n\n[group web]\n\nIN DROP\n\n"


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize(
    ("one", "other"),
    [
        (
            write(FW, f"{ALIASES}{RULES}IN DROP -source dc/foo\n"),
            write(FW, ALIASES.replace("foo 10.0.0.2\n", "") + RULES),
        ),
        (write("firewall/100.fw", "[RULES]\nGROUP web\n"), write(FW, RULES)),
        (write("ha/rules.cfg", "a: r\n\tresources vm:100\n"), write("ha/resources.cfg", "")),
        (
            write("ha/rules.cfg", "a: r\n\tresources vm:100\n"),
            write("ha/rules.cfg", "a: s\n\tresources vm:101,vm:100\n"),
        ),
        (write(VM, guest(more="hostpci0: mapping=gpu\n")), write("mapping/pci.cfg", "")),
        (write("user.cfg", "user:eve@corp:1:0::::::\n"), write("domains.cfg", "")),
        (
            write("sdn/vnets.cfg", "vnet: a\n\ttag 2\n"),
            write("sdn/vnets.cfg", "vnet: b\n\ttag 2\n"),
        ),
        (write("replication.cfg", "local: 100-0\n\ttarget two\n"), move(VM, MOVED)),
        (
            write(f"{GUESTS}/7.conf", "scsi0: a:101/base-101-disk-0/7/vm-7-disk-0\n"),
            remove(f"{GUESTS}/101.conf"),
        ),
        (write("vzdump.cron", "0 2 * * * root vzdump --storage local\n"), write("storage.cfg", "")),
        (write(VM, guest(more="hookscript: local:snippets/h.pl\n")), write("storage.cfg", "")),
        (write(VM, guest(more="vmstatestorage: local\n")), write("storage.cfg", "")),
        (write(VM, guest(more="cicustom: user=local:snippets/u\n")), write("storage.cfg", "")),
        (write("jobs.cfg", "vzdump: a\n\tfleecing 1,storage=local\n"), write("storage.cfg", "")),
        (write(VM, guest(more="cpu: custom-m1\n")), write(MODELS, "")),
        (write("priv/realm/corp.pw", "secret"), write("domains.cfg", "")),
    ],
)
def test_changes_that_proxmox_would_not_accept_together_are_not_merged(one, other, step):
    before = [
        *(write(VM, guest()), write(FW, ALIASES + RULES), write("ha/resources.cfg", "vm: 100\n")),
        *(
            write("mapping/pci.cfg", "gpu\n\tmap node=one\n"),
            write("domains.cfg", "ldap: corp\n\ta b\n"),
        ),
        write(MODELS, "cpu-model: m1\n\tflags +aes\n"),
    ]
    plan = merged(*[[one], [other]][::step], before, Removals.TOO)
    assert (plan.changes, len(plan.conflicts)) == ((), 1)
    assert merged([(one, other)[step < 0]], [], before, Removals.TOO).changes


def test_storage_reference_is_detected_even_if_its_name_was_used_elsewhere():
    net = "net0: bridge=local\n"
    ours = [write(VM, guest(more=f"{net}scsi0: local:100/a.raw\n"))]
    assert merged(ours, [write("storage.cfg", "")], [write(VM, guest(more=net))]).changes == ()


def test_realm_and_its_password_are_merged_together():
    before = [write("domains.cfg", "ldap: corp\n\ta b\n"), write("priv/realm/corp.pw", "secret")]
    removal = [write("domains.cfg", ""), remove("priv/realm/corp.pw")]
    user = write("user.cfg", "user:eve@corp:1:0::::::\n")
    assert merged(removal, [user], before, Removals.TOO).changes == ()
    assert merged(before, [write("domains.cfg", "ldap: corp\n\ta c\n")]).changes == ()


def test_two_realms_do_not_both_become_the_default():
    sides = ([write("domains.cfg", f"ldap: {name}\n\tdefault 1\n")] for name in "ab")
    assert merged(*sides).changes == ()


def test_removed_storage_name_in_content_key_or_path_is_not_a_reference():
    old, new = "dir: backup\n\tpath /a\n\n", "dir: new\n\tpath /mnt/backup\n\tcontent backup\n\n"
    ours = [write("storage.cfg", old + new), write(VM, guest(more="scsi0: a:backup/b,backup=0\n"))]
    before = [write("storage.cfg", old), write(VM, guest())]
    assert len(changes(merged(ours, [write("storage.cfg", "")], before))) == 2


def test_guest_firewalls_may_share_a_group_and_ipset_names():
    text = "[IPSET ipfilter-net0]\n10.0.0.1\n[RULES]\nGROUP web\n"
    sides = ([write(f"firewall/{number}.fw", text)] for number in (100, 101))
    assert changes(merged(*sides, [write(FW, ALIASES)])) == {"firewall/100.fw": text}


def test_a_file_that_was_being_saved_when_the_partition_began_is_new():
    plan = merged([move("new.tmp.7", "new")], [], [write("new.tmp.7", "1")])
    assert changes(plan) == {"new": "1"}


def test_section_merge_keeps_comments_and_order_and_skips_only_the_conflict():
    one, two = "# ours\n\ndir: one\n\t# why\n\tpath /1\n\n", "dir: two\n\tpath /2\n\n"
    new = "nfs: new\n\tserver a\n\n"
    there = "dir: one\n\tpath /1\n\n" + two.replace("/2", "/a") + new
    here = one + two.replace("/2", "/b")
    assert merged_file("storage.cfg", one + two, there, here) == ([here + new], ["two"])


def test_mappings_are_sections_without_a_type():
    gpu, nic = (f"{name}\n\tmap node=a\n\tmap node=b\n\n" for name in ("gpu", "nic"))
    assert merged_file("mapping/pci.cfg", "", gpu, nic) == ([nic + gpu], [])


@pytest.mark.parametrize(
    ("path", "before"),
    [
        ("other.cfg", "keyboard: de\n"),
        ("storage.cfg", "dir: de\n\tpath /\ndir: next\n\tpath /\n"),
        ("storage.cfg", "dir: a\n\tpath /de\n\nnfs: a\n\tpath /\n"),
        ("user.cfg", "what:de:\n"),
        ("user.cfg", "pool:de::100::\npool:other::100::\n"),
        ("datacenter.cfg", "keyboard: de\n[section]\nkeyboard: en\n"),
    ],
)
def test_file_that_only_resembles_a_known_format_is_not_merged_by_parts(path, before):
    there, here = (before.replace("de", word) for word in ("fr", "it"))
    assert merged_file(path, before, there, here) == ([], [""])


def test_user_cfg_keeps_the_clusters_lines_and_gets_new_ones_where_proxmox_needs_them():
    before = "# people\nuser:ann@pve:1:0::::::\n\nrole:Own:VM.Audit:\n\nacl:1:/:ann@pve:Own:\n"
    there = f"{before}user:bob@pve:1:0::::::\ntoken:bob@pve!t:0:1::\nacl:1:/:bob@pve:Own:\n"
    late = "acl:1:/:@g:Own:\ngroup:g:ann@pve::\n"  # Proxmox VE ignores this permission
    assert merged_file("user.cfg", before, there, before + late)[0][0].split("\n") == [
        *("# people", "user:ann@pve:1:0::::::", "user:bob@pve:1:0::::::", "token:bob@pve!t:0:1::"),
        *("", "role:Own:VM.Audit:", "", "acl:1:/:ann@pve:Own:", *late.split()),
        *("acl:1:/:bob@pve:Own:", ""),
    ]


@pytest.mark.parametrize(
    ("path", "one", "two"),
    [
        ("storage.cfg", "dir: a\n\tpath /a\n\n", "dir: b\n\tpath /b\n\n"),
        ("user.cfg", "user:a@pve:1:0::::::\n", "user:b@pve:1:0::::::\n"),
        ("priv/shadow.cfg", "a:x:\n", "b:y:\n"),
    ],
)
def test_a_comment_outside_the_entries_is_merged(path, one, two):
    result = merged_file(path, f"{one}# old\n", f"{one}# new\n", f"{two}{one}# old\n")
    assert result == ([f"{two}{one}# new\n"], [])


def test_the_vnets_of_a_pool_are_merged_like_its_storages():
    before, there, here = (
        f"pool:p:::{lists}:\n" for lists in (":vnet/z/a", "local:vnet/z/a", ":vnet/z/a,vnet/z/b")
    )
    merged_text = merged_file("user.cfg", before, there, here)[0][0]
    assert merged_text.split() == ["pool:p:::local:vnet/z/a,vnet/z/b:"]


def test_a_guest_moved_to_two_nodes_stays_where_the_cluster_has_it():
    old = f"{GUESTS}/101.conf"
    there, here = (f"nodes/{node}/qemu-server/101.conf" for node in ("two", "three"))
    plan = merged([move(old, there)], [move(old, here)])
    assert (plan.changes, reasons(plan)) == ((), {here: ConflictReason.BOTH})


@pytest.mark.parametrize("place", [GUESTS, "nodes/two/qemu-server", "nodes/two/lxc"])
def test_a_vmid_that_both_sides_used_is_a_conflict(place):
    plan = merged([write(f"{GUESTS}/105.conf", "name: x\n")], [write(f"{place}/105.conf", "a: 1")])
    assert (plan.changes, reasons(plan)) == ((), {f"{place}/105.conf": ConflictReason.NUMBER})


def test_directory_renamed_on_one_side_is_not_recreated():
    renamed = [
        move(f"{GUESTS}/100.conf", "nodes/new/qemu-server/100.conf"),
        move(f"{GUESTS}/101.conf", "nodes/new/qemu-server/101.conf"),
        remove(GUESTS),
    ]
    new = f"{GUESTS}/102.conf"
    assert reasons(merged([write(new, "name: d\n")], renamed)) == {new: ConflictReason.NO_PLACE}
    assert merged(renamed, []).emptied == (GUESTS.encode(),)


def test_ha_state_locks_and_temporary_files_are_never_merged():
    paths = (
        *("corosync.conf", "corosync.conf.new", "ha/manager_status", "ha/crm_commands"),
        *("nodes/one/lrm_status", "priv/lock/file", "storage.cfg.tmp.77"),
    )
    plan = merged([write(path, "new") for path in paths], [])
    assert (plan.changes, reasons(plan)) == ((), {"corosync.conf": ConflictReason.NEVER})
    assert set(map(bytes.decode, plan.skipped)) == set(paths[1:]) - {"priv/lock/file"}


def test_a_key_and_its_certificate_are_taken_together_or_not_at_all():
    key, certificate = "nodes/one/pve-ssl.key", "nodes/one/pve-ssl.pem"
    both = [write(key, "key 2"), write(certificate, "pem 2")]
    assert changes(merged(both, [])) == {key: "key 2", certificate: "pem 2"}
    plan = merged(both, [write(certificate, "pem 3")])
    assert (plan.changes, reasons(plan)) == (
        (),
        {key: ConflictReason.PAIR, certificate: ConflictReason.BOTH},
    )


def test_empty_directories_are_merged():
    plan = merged([write("a/b/file", "1"), remove("a/b/file")], [])
    assert plan.directories == (b"a", b"a/b")


def test_diverged_tree_is_not_a_merge_base():
    other, later = (edited(base(), write(name, "1")) for name in ("other", "later"))
    plan = merge_trees([other.tree], edited(other, write("new", "1")).tree, later.tree)
    assert (plan.has_base, plan.changes) == (False, ())


def test_last_change_is_merged_if_the_cluster_provably_never_received_it():
    certain = base()
    last = edited(certain, write("datacenter.cfg", "last"), write("last", "1"))
    plan = merge_trees([last.tree, certain.tree], last.tree, certain.tree)
    assert [change.path for change in plan.changes] == [b"datacenter.cfg"]
    assert reasons(plan) == {"last": ConflictReason.UNKNOWN_BASE}, (
        "it may have got it, and removed it"
    )


def test_outdated_merge_base_does_not_resurrect_a_destroyed_guest():
    stale, new = base(), f"{GUESTS}/300.conf"
    true = edited(stale, write(new, "name: x"), write("shared", "1"))
    plan = merge_trees([stale.tree], true.tree, edited(true, remove(new)).tree)
    assert (plan.changes, reasons(plan)) == ((), {new: ConflictReason.UNKNOWN_BASE})


@pytest.mark.parametrize(
    ("there", "here", "is_conflict"),
    [
        (("enable: 0", "enable: 1"), ("in: ACCEPT", "in: DROP"), True),
        (("enable: 0", "enable: 1"), ("IN ACCEPT -p tcp\n", ""), True),
        (("nolog", "info"), ("IN ACCEPT -p tcp\n", ""), False),
    ],
)
def test_firewall_options_are_not_combined_with_other_changes(there, here, is_conflict):
    old = "[OPTIONS]\nenable: 0\nebtables: 1\npolicy_in: ACCEPT\nlog_level_in: nolog\n\n" + RULES
    results, conflicts = merged_file(FW, old, old.replace(*there), old.replace(*here))
    assert (bool(conflicts), bool(results)) == (is_conflict, not is_conflict)


def test_used_ids_are_united_and_the_cluster_id_is_ignored():
    ids = "virtual-guest/used-guest-ids"
    sides = ([write(ids, text), write("cluster-id", text)] for text in ("100-102\n", "103\n200\n"))
    plan = merged(*sides)
    assert (changes(plan), plan.conflicts, plan.skipped) == ({ids: "100-103\n200\n"}, (), ())


def test_an_unknown_private_file_is_added_but_not_replaced():
    common = base()
    write("priv/vendor", "old")(common)
    kept = copied(common)
    for path in ("priv/vendor", "priv/added"):
        write(path, "new")(kept)
    plan = merge_trees([common.tree], kept.tree, common.tree)
    assert [each.path for each in plan.changes] == [b"priv/added"]
    assert reasons(plan) == {"priv/vendor": ConflictReason.UNKNOWN_SECRET}


COPY = f"{GUESTS}/1100.conf"
POOL = "zfspool: {}\n\tpool tank\n\n"


@pytest.mark.parametrize(
    ("there", "here"),
    [
        (write(COPY, guest()), write(f"{GUESTS}/2100.conf", guest())),
        (write("storage.cfg", POOL.format("one")), write("storage.cfg", POOL.format("two"))),
    ],
    ids=["one UUID", "one pool"],
)
def test_changes_whose_combination_is_harmful_are_conflicts(there, here):
    plan = merged([there, write("notes", "x")], [here], [write("storage.cfg", "")], Removals.TOO)
    assert [change.path for change in plan.changes] == [b"notes"]
    assert list(reasons(plan).values()) == [ConflictReason.UNSAFE_RESULT]


def test_only_the_ha_resource_without_a_guest_is_left_out():
    plan = merged([write("ha/resources.cfg", "vm: 100\n\nvm: 7\n")], [])
    assert [change.after.strip() for change in plan.changes] == [b"vm: 100"]
    assert reasons(plan) == {"ha/resources.cfg": ConflictReason.UNSAFE_RESULT}


@pytest.mark.parametrize("removals", Removals)
def test_a_guest_that_was_renumbered_by_a_copy_waits_for_the_removal_of_its_old_file(removals):
    plan = merged([write(COPY, guest()), remove(VM)], [], [write(VM, guest())], removals)
    if removals is Removals.LEAVE:
        assert (plan.changes, [each.is_removal for each in plan.conflicts]) == ((), [True, True])
    else:
        assert ({each.path.decode() for each in plan.changes}, plan.conflicts) == ({VM, COPY}, ())


def test_a_disk_that_the_losing_side_has_deleted_is_not_lost():
    plan = merged([write(VM, guest())], [], [write(VM, guest(more="scsi0: local:vm-100-disk-0\n"))])
    assert changes(plan) == {VM: guest()}
