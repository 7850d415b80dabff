"""An undo leaves out what would harm a guest, and everyday accidents still take one command."""

import json
import re
from hashlib import sha256

import pytest

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.history.db_reader import History
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.core.tree.operations import Delete, Rename, Write
from pmxcfs.tools.system.proxmox import GuestActivity
from tests.support.scenes.history import ANN, printed_commands

VM, RENUMBERED = b"nodes/a/qemu-server/100.conf", b"nodes/a/qemu-server/1100.conf"
RESOURCES = b"ha/resources.cfg"
STORAGES = b"zfspool: tank\n\tpool tank\n\nzfspool: fast\n\tpool fast\n"
STATE = b"vmstate: tank:vm-100-state-suspend-1\n"
SCRIPT = Author("my-script.pl", None, "root@pam", None, "task 7 7")


def guest(vmid=100, more=b""):
    return (
        b"memory: 512\nscsi0: tank:vm-%d-disk-0,size=1G\nsmbios1: uuid=%d\n" % (vmid, vmid) + more
    )


def by_proxmox(node, *texts, path=VM):
    """Save each text with a script of its own, and change the storage to match. None removes."""
    for text in texts:
        node.author = SCRIPT._replace(session=f"task {node.pause()}")
        for volume in guest_of(node.files().get(path, b"")).volumes:
            node.volumes.pop(volume, None)
        node.volumes |= dict.fromkeys(guest_of(text or b"").volumes, 2**30)
        node.do(Delete(path)) if text is None else node.save(path, text)
    node.author = ANN


def refused(node, arguments):
    before = node.files()
    status, said = node.run(f"undo --yes {arguments}")
    assert (status, node.files()) == (1, before), said
    return said


@pytest.fixture(autouse=True)
def _storages(node):
    node.save(b"storage.cfg", STORAGES)
    node.volumes = {f"tank:vm-{vmid}-disk-0": 2**30 for vmid in range(100, 200)}


HIBERNATED = guest(more=b"lock: suspended\n" + STATE)
PENDING = guest(more=b"\n[PENDING]\nscsi1: tank:vm-100-disk-1\n")
WITH_RAM = guest(more=b"\n[clean]\n" + guest(more=b"snaptime: 1\nvmstate: tank:vm-100-state-a\n"))
WITHOUT_RAM = guest(more=b"\n[clean]\n" + guest(more=b"snaptime: 2\n"))
WITH_DISK = guest(more=b"scsi1: tank:vm-100-disk-1\n")
WITH_TPM = guest(more=b"tpmstate0: tank:vm-100-disk-1\n")


@pytest.mark.parametrize(
    ("old", "later", "name"),
    [
        pytest.param(HIBERNATED, [guest()], "vm-100-state-suspend-1", id="resumed"),
        pytest.param(guest(), [HIBERNATED], "vm-100-state-suspend-1", id="hibernated"),
        pytest.param(PENDING, [guest()], "vm-100-disk-1", id="pending disk deleted"),
        pytest.param(guest(), [PENDING], "vm-100-disk-1", id="pending disk added"),
        pytest.param(WITH_RAM, [guest(), WITHOUT_RAM], "vm-100-state-a", id="snapshot taken again"),
        pytest.param(WITHOUT_RAM, [guest()], "clean", id="snapshot deleted"),
        pytest.param(guest(), [WITHOUT_RAM], "clean", id="snapshot taken"),
        pytest.param(WITH_DISK, [guest(), WITH_TPM], "vm-100-disk-1", id="volume name reused"),
        pytest.param(guest(), [b"lock: destroyed\n", None], "vm-100-disk-0", id="destroyed"),
    ],
)
def test_storage_that_proxmox_has_changed_needs_force_and_is_named(node, old, later, name):
    by_proxmox(node, old)
    moment = node.pause()
    by_proxmox(node, *later)
    said = refused(node, f"--since @{moment / 1000} {VM.decode()}")
    assert name in said.partition("pmxcfs-ctl undo")[0]
    status, forced = node.run(printed_commands(said)[0])
    assert (status, node.files()[VM]) == (0, old)
    assert any(name in line for line in forced.splitlines() if line.startswith("warning"))


@pytest.mark.parametrize("rest", [None, b"", b"memory: 512\n"], ids=["removed", "emptied", "cut"])
def test_a_disk_that_was_added_before_the_file_was_damaged_is_not_dropped(node, rest):
    by_proxmox(node, guest())
    moment = node.pause()
    by_proxmox(node, WITH_DISK)
    node.pause()
    node.do(Delete(VM)) if rest is None else node.save(VM, rest)
    assert "vm-100-disk-1" in refused(node, f"--since @{moment / 1000} {VM.decode()}")
    assert (node.run(f"undo --yes {VM.decode()}")[0], node.files()[VM]) == (0, WITH_DISK)


def test_a_removed_guest_does_not_return_after_its_volume_was_freed(node):
    by_proxmox(node, guest())
    node.pause()
    node.do(Delete(VM))
    node.volumes.clear()
    assert "deleted: guest 100 (tank:vm-100-disk-0)" in refused(node, VM.decode())


def test_only_the_storage_that_a_later_guest_needs_stays(node):
    moment = node.pause()
    new = b"\nzfspool: new\n\tpool new\n"
    node.save(b"storage.cfg", STORAGES.replace(b"pool fast", b"pool fast\n\tsparse 1") + new)
    by_proxmox(node, guest().replace(b"tank", b"new"))
    status, _ = node.run(f"undo --yes --since @{moment / 1000} storage.cfg")
    assert (status, node.files()[b"storage.cfg"]) == (1, STORAGES + new)


def test_a_destroyed_guest_only_replaces_its_successor_by_force(node):
    by_proxmox(node, guest())
    moment = node.pause()
    by_proxmox(node, b"lock: destroyed\n", None, guest().replace(b"uuid=100", b"uuid=2"))
    said = refused(node, f"--since @{moment / 1000} {VM.decode()}")
    assert "another guest with the same VMID" in said
    assert "--force" in printed_commands(said)[0]


def renumber(node):
    node.save(VM, guest())
    moment = node.pause()
    by_proxmox(node, guest().replace(b"vm-100", b"vm-1100"), path=RENUMBERED)
    node.do(Delete(VM))
    return moment


@pytest.mark.parametrize("options", ["", "--force", "--force --exact"])
def test_a_renumbered_guest_does_not_return_beside_itself(node, options):
    moment = renumber(node)
    assert "1100" in refused(node, f"--since @{moment / 1000} {options} {VM.decode()}")


def test_reverting_a_renumbering_names_the_volume_that_no_guest_would_have(node):
    moment = renumber(node)
    said = refused(node, f"--since @{moment / 1000} --exact {VM.decode()} {RENUMBERED.decode()}")
    assert "tank:vm-1100-disk-0" in said


def test_a_renamed_guest_file_goes_back_with_the_printed_command(node):
    node.save(VM, guest())
    before = node.files()
    node.pause()
    node.do(Rename(VM, RENUMBERED))
    assert node.run(printed_commands(refused(node, VM.decode()))[0])[0] == 0
    assert node.files() == before


def test_one_command_forces_the_undo_of_two_guests_with_the_same_objection(node):
    paths = {vmid: VM.replace(b"100", b"%d" % vmid) for vmid in (100, 101)}
    for vmid, path in paths.items():
        node.save(path, guest(vmid))
    before = node.files()
    node.pause()
    for vmid, path in paths.items():
        node.save(path, guest(vmid, b"\n[PENDING]\ncores: 2\n"))
    said = refused(node, b" ".join(paths.values()).decode())
    assert node.run(printed_commands(said)[0])[0] == 0
    assert node.files() == before


def test_a_disabled_user_does_not_return_without_its_second_factor(node):
    node.save(b"user.cfg", b"user:eve@pam:0:0:::::x:\nuser:root@pam:1:0::::::\n")
    node.save(b"priv/tfa.cfg", b'{"users": {"eve@pam": {"totp": [1]}}}')
    node.pause()
    node.save(b"user.cfg", b"user:root@pam:1:0::::::\n")
    node.save(b"priv/tfa.cfg", b'{"users": {}}')
    assert node.run("undo --yes user.cfg")[0] == 0
    assert b"eve@pam" in node.files()[b"priv/tfa.cfg"]


def test_second_factors_that_were_reset_long_before_do_not_return(node):
    node.save(b"user.cfg", b"user:eve@pam:1:0:\n")
    node.save(b"priv/tfa.cfg", b'{"users": {"eve@pam": {"totp": [1]}}}')
    for path in (b"priv/tfa.cfg", b"user.cfg"):
        node.pause(3600)
        node.do(Delete(path))
    assert node.run("undo --yes user.cfg")[0] == 0
    assert b"priv/tfa.cfg" not in node.files()


def test_a_user_whose_second_factor_is_unknown_needs_force(node, monkeypatch):
    factors = b'{"users": {"eve@pam": {"totp": [1]}}}'
    node.save(b"user.cfg", b"user:eve@pam:1:0:\nuser:root@pam:1:0:\n")
    node.save(b"priv/tfa.cfg", factors)
    node.pause()
    node.save(b"priv/tfa.cfg", b'{"users": {}}')
    node.save(b"user.cfg", b"user:root@pam:1:0:\n")
    content, pruned = History.content, sha256(factors).digest()
    monkeypatch.setattr(History, "content", lambda x, y: None if y == pruned else content(x, y))
    said = refused(node, "user.cfg")
    assert "without its secrets, which the history has not kept: priv/tfa.cfg" in said
    assert any("--force" in each for each in printed_commands(said))


def test_a_file_that_was_moved_over_another_is_not_overwritten(node):
    one, other = b"firewall/100.fw", b"firewall/101.fw"
    node.save(one, b"[RULES]\nIN DROP\n")
    node.save(other, b"[RULES]\nIN ACCEPT\n")
    before = node.files()
    node.pause()
    node.do(Rename(one, other))
    assert node.run(printed_commands(refused(node, other.decode()))[0])[0] == 0
    assert node.files() == before


def test_a_draft_that_was_moved_over_a_file_is_undone_in_one_command(node):
    node.save(b"storage.cfg.new", b"oops\n")
    node.pause()
    node.do(Rename(b"storage.cfg.new", b"storage.cfg"))
    assert node.run("undo --yes storage.cfg")[0] == 0
    assert node.files()[b"storage.cfg"] == STORAGES


def test_a_refused_undo_does_not_offer_itself_again(node, monkeypatch):
    monkeypatch.setattr(GuestActivity, "objection", lambda *_: "it may be running")
    node.save(VM, guest())
    node.pause()
    node.do(Rename(VM, RENUMBERED))
    tried, *_ = refused(node, VM.decode()).split("newest first")[1].split("\n\n")[1:]
    assert "pmxcfs-ctl undo" not in tried


def test_the_advice_for_a_renamed_guest_that_may_be_running_names_both_files(node, monkeypatch):
    monkeypatch.setattr(GuestActivity, "objection", lambda *_: "it may be running")
    node.save(VM, guest())
    before = node.files()
    node.pause()
    node.do(Rename(VM, RENUMBERED))
    advice = re.search(r"name (\S+) and (\S+), and add (.*)\.", refused(node, VM.decode()))
    assert node.run(f"undo --yes {' '.join(advice.groups())}")[0] == 0
    assert node.files() == before


@pytest.mark.parametrize("options", ["", "--force --exact"])
def test_only_the_ha_entries_of_existing_guests_return(node, options):
    node.save(VM, guest())
    node.save(RESOURCES, b"vm: 100\n\tstate started\n\nvm: 102\n\tstate started\n\n")
    node.pause()
    node.save(RESOURCES, b"")
    status, said = node.run(f"undo --yes {options} {RESOURCES.decode()}")
    assert (status, node.files()[RESOURCES].strip()) == (1, b"vm: 100\n\tstate started"), said
    assert "102" in said


@pytest.mark.parametrize("state", [b"started", b"ignored"])
def test_a_guest_is_not_removed_while_ha_has_an_entry_for_it(node, state):
    moment = node.pause()
    by_proxmox(node, b"memory: 512\n")
    by_proxmox(node, b"vm: 100\n\tstate %b\n" % state, path=RESOURCES)
    said = refused(node, f"--since @{moment / 1000} --force --exact {VM.decode()}")
    assert "ha-manager remove" in said


def test_an_ha_entry_does_not_return_without_its_refused_guest(node):
    by_proxmox(node, guest())
    by_proxmox(node, b"vm: 100\n", path=RESOURCES)
    moment = node.pause()
    by_proxmox(node, b"", path=RESOURCES)
    by_proxmox(node, b"lock: destroyed\n", None)
    refused(node, f"--since @{moment / 1000}")


def test_a_storage_that_a_guest_uses_is_only_removed_by_force(node):
    moment = node.pause()
    node.save(b"storage.cfg", STORAGES + b"\nzfspool: new\n\tpool new\n")
    by_proxmox(node, guest().replace(b"tank", b"new"))
    said = refused(node, f"--since @{moment / 1000} storage.cfg")
    assert "--force" in printed_commands(said)[0]


def remove_node(node):
    node.do(*map(Delete, sorted((x for x in node.files() if b"nodes/a" in x), reverse=True)))


ACCIDENTS = {
    "deleted file": lambda node: node.do(Delete(VM)),
    "emptied file": lambda node: node.do(Write(VM, 0, b"", truncate=True)),
    "truncated file": lambda node: node.save(VM, node.files()[VM][:12]),
    "deleted node folder": remove_node,
    "sed over storages": lambda node: edit(node, b"tank", b"fast"),
    "sed over volumes": lambda node: edit(node, b"vm-100", b"vm-200"),
    "sed over colons": lambda node: edit(node, b"tank:", b"tank2"),
    "broken storage.cfg": lambda node: node.save(b"storage.cfg", STORAGES.replace(b":", b"")),
    "wrong qm set": lambda node: edit(node, b"512", b"5"),
}


def edit(node, old, new):
    node.save(VM, node.files()[VM].replace(old, new))


@pytest.mark.parametrize("text", [WITH_RAM[:12], WITH_RAM[:-9], b"onboot: 1\n"])
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_snapshot_that_an_accident_has_cut_off_returns_without_force(node, text, is_removed):
    by_proxmox(node, WITH_RAM)
    moment = node.pause()
    node.save(VM, text)
    if is_removed:
        node.do(Delete(VM))
    status, said = node.run(f"undo --yes --since @{moment / 1000} {VM.decode()}")
    assert (status, node.files()[VM]) == (0, WITH_RAM), said


def test_a_removed_guest_only_returns_by_name_while_its_storage_is_offline(node):
    by_proxmox(node, guest())
    moment = node.pause()
    node.do(Delete(VM))
    node.offline = {b"tank"}
    [command] = printed_commands(refused(node, f"--since @{moment / 1000}"))
    status, said = node.run(command)
    assert ("--force" in command, status, node.files()[VM]) == (False, 0, guest())
    assert "not checked" in said


@pytest.mark.parametrize(
    ("path", "old", "new", "result"),
    [
        (
            b"storage.cfg",
            STORAGES,
            STORAGES.replace(b"tank\n\n", b"tank\n\tblocksize 8k\n\n") + b"\tsparse 1\n",
            STORAGES.replace(b"tank\n\n", b"tank\n\tblocksize 8k\n\n"),
        ),
        (
            b"user.cfg",
            b"user:ann@pve:1:0:Ann:::::\nuser:bob@pve:1:0::::::\n",
            b"user:ann@pve:1:0:Anne:::::\nuser:bob@pve:0:0::::::\n",
            b"user:ann@pve:1:0:Ann:::::\nuser:bob@pve:0:0::::::\n",
        ),
    ],
)
def test_harmless_entries_go_back_beside_one_that_must_be_named(node, path, old, new, result):
    node.save(path, old)
    moment = node.pause()
    node.save(path, new)
    status, said = node.run(f"undo --yes --since @{moment / 1000}")
    assert (status, node.files()[path].strip()) == (1, result.strip()), said
    assert (node.run(printed_commands(said)[0])[0], node.files()[path]) == (0, old)


def test_while_a_storage_is_offline_only_an_evident_accident_brings_its_disk_back(node):
    by_proxmox(node, WITH_DISK)
    node.offline = {b"tank"}
    by_proxmox(node, guest(101), path=b"nodes/a/qemu-server/101.conf")
    node.pause()
    node.save(VM, guest(101))
    status, said = node.run(f"undo --yes {VM.decode()}")
    assert (status, node.files()[VM]) == (0, WITH_DISK), said
    by_proxmox(node, guest())
    assert "--force" not in refused(node, VM.decode())


def test_an_entry_that_has_followed_the_only_other_one_is_no_remnant(node):
    path = b"jobs.cfg"
    for text in (b"vzdump: a\n\tall 1\n", b"", b"vzdump: b\n\tall 1\n"):
        node.save(path, text)
    node.pause()
    node.do(Delete(path))
    status, said = node.run("undo --yes jobs.cfg")
    assert (status, node.files()[path]) == (0, b"vzdump: b\n\tall 1\n"), said


def test_the_undo_of_a_copied_file_is_carried_out_after_its_confirmation(node, monkeypatch):
    monkeypatch.setattr("pmxcfs.tools.undo.command_line.ask_yes_no", lambda _: True)
    monkeypatch.setattr(GuestActivity, "objection", lambda *_: "it may be running")
    by_proxmox(node, WITH_RAM)
    by_proxmox(node, guest(101, b"cores: 2\n"), path=b"nodes/a/qemu-server/101.conf")
    node.pause()
    node.save(VM, guest(101))
    status, said = node.run(f"undo {VM.decode()}")
    assert (status, node.files()[VM]) == (0, WITH_RAM), said


def test_the_only_subnet_does_not_return_without_its_record(node):
    subnets, state = b"sdn/subnets.cfg", b"sdn/pve-ipam-state.json"
    node.save(b"sdn/zones.cfg", b"simple: z\n\tipam pve\n")
    node.save(b"sdn/vnets.cfg", b"vnet: v\n\tzone z\n")
    node.save(subnets, b"subnet: z-10.1.0.0-24\n\tvnet v\n")
    node.save(state, b'{"zones":{"z":{"subnets":{"10.1.0.0/24":{"ips":{}}}}}}')
    before = node.files()
    moment = node.pause()
    node.save(state, b'{"zones":{"z":{"subnets":{}}}}')
    node.save(subnets, b"")
    refused(node, f"--since @{moment / 1000}")
    [command] = printed_commands(refused(node, f"--since @{moment / 1000} {subnets.decode()}"))
    assert ("--force" in command, node.run(command)[0], node.files()) == (False, 0, before)


@pytest.mark.parametrize("text", [guest(), WITH_RAM.replace(b"scsi0", b"unused0", 1)])
def test_a_snapshot_or_disk_that_was_removed_by_hand_returns_with_the_printed_command(node, text):
    by_proxmox(node, WITH_RAM)
    node.pause()
    node.save(VM, text)
    assert node.run(printed_commands(refused(node, VM.decode()))[0])[0] == 0
    assert node.files()[VM] == WITH_RAM


@pytest.mark.parametrize("accident", ACCIDENTS)
def test_an_everyday_accident_takes_one_command(node, accident):
    by_proxmox(node, WITH_DISK if accident == "truncated file" else WITH_RAM)
    node.save(RESOURCES, b"vm: 100\n")
    before = node.files()
    node.pause()
    ACCIDENTS[accident](node)
    status, said = node.run("undo --yes /etc/pve")
    assert (status, node.files()) == (0, before), said


@pytest.mark.parametrize("is_destroyed", [False, True])
def test_a_plan_for_many_guests_states_each_caveat_and_each_command_once(node, is_destroyed):
    paths = {vmid: b"nodes/a/qemu-server/%d.conf" % vmid for vmid in range(100, 200)}
    for vmid, path in paths.items():
        node.save(path, guest(vmid))
    moment = node.pause()
    for vmid, path in paths.items():
        if is_destroyed:
            by_proxmox(node, b"lock: destroyed\n", None, path=path)
        else:
            node.save(path, guest(vmid).replace(b"512", b"5"))
    said = node.run(f"undo --dry-run --since @{moment / 1000}")[1]
    assert len(said.splitlines()) < 115, said
    assert len(printed_commands(said)) == is_destroyed
    assert ("vm-199-disk-0" if is_destroyed else "memory") in said


@pytest.mark.parametrize("is_cluster", [False, True])
def test_only_a_cluster_is_sent_to_the_history_of_another_node(node, is_cluster):
    if is_cluster:
        hosts = "".join(f"node {{\nname: {x}\nnodeid: {n}\n}}\n" for n, x in enumerate("ab", 1))
        node.save(b"corosync.conf", f"nodelist {{\n{hosts}}}\n".encode())
    for arguments in ("--since yesterday", "missing.cfg"):
        assert ("nother node" in refused(node, arguments)) == is_cluster


BOB = b"user:bob@pve:1:0::::::\n"
AUDITS = b"acl:1:/:bob@pve:PVEAuditor:\n"
BANNED = b"acl:1:/vms:@ban:NoAccess:\n"


@pytest.mark.parametrize(
    ("old", "tightened"),
    [
        (AUDITS, AUDITS + b"acl:1:/vms:bob@pve:NoAccess:\n"),
        (b"group:ban:::\n" + AUDITS + BANNED, b"group:ban:bob@pve::\n" + AUDITS + BANNED),
        (b"role:Ops:Sys.Audit,Sys.Modify:\n", b"role:Ops:Sys.Audit:\n"),
        (b"token:bob@pve!ci:0:0::\n", b"token:bob@pve!ci:0:1::\n"),
    ],
    ids=["NoAccess", "group with NoAccess", "narrower role", "separate privileges"],
)
def test_a_restriction_is_only_undone_if_the_file_is_named(node, old, tightened):
    node.save(b"user.cfg", BOB + old)
    node.pause()
    node.save(b"user.cfg", BOB + tightened)
    assert "revoked" in refused(node, "/etc/pve")
    assert (node.run("undo --yes /etc/pve/user.cfg")[0], node.files()[b"user.cfg"]) == (
        0,
        BOB + old,
    )


def test_a_users_only_permission_is_undone_without_the_files_name(node):
    node.save(b"user.cfg", BOB)
    node.pause()
    node.save(b"user.cfg", BOB + AUDITS)
    assert (node.run("undo --yes /etc/pve")[0], node.files()[b"user.cfg"]) == (0, BOB)


def test_a_vm_that_was_moved_among_the_containers_moves_back(node):
    node.save(VM, guest())
    node.make_directories(b"nodes/a/lxc")
    before = node.files()
    node.pause()
    node.do(Rename(VM, b"nodes/a/lxc/100.conf"))
    assert (node.run("undo --yes /etc/pve")[0], node.files()) == (0, before)


def test_a_disk_that_was_copied_to_another_guest_and_then_removed_only_returns_by_force(node):
    line = b"scsi1: tank:vm-101-disk-0\n"
    node.save(VM, guest(more=line))
    node.save(RENUMBERED, guest(102, more=line))
    node.pause()
    node.save(VM, guest())
    assert "would share tank:vm-101-disk-0 with guest 1100" in refused(node, VM.decode())


@pytest.mark.parametrize(
    ("path", "text"),
    [(b"firewall/100.fw", b"[RULES]\nIN ACCEPT\n"), (b"jobs.cfg", b"vzdump: j\n\tvmid 100\n")],
)
@pytest.mark.parametrize("has_marks", [True, False])
def test_a_new_guest_inherits_nothing_from_the_purged_one_with_its_vmid(
    node, path, text, has_marks
):
    old, new = guest(), guest().replace(b"uuid=100", b"uuid=7")
    if not has_marks:
        old, new = b"memory: 1\n", b"memory: 2\n"
    by_proxmox(node, old)
    node.save(path, text)
    moment = node.pause()
    node.do(Delete(path)) if path.endswith(b".fw") else node.save(path, b"")
    by_proxmox(node, b"lock: destroyed\n", None, b"lock: create\n", new)
    for scope in ("", f"/etc/pve/{path.decode()}"):
        assert "made for an earlier guest" in refused(node, f"--since @{moment / 1000} {scope}")


@pytest.mark.parametrize(
    ("path", "old", "new"),
    [
        (b"firewall/cluster.fw", b"[OPTIONS]\nenable: 0\n", b"[OPTIONS]\nenable: 1\n"),
        (b"storage.cfg", b"vendor: san\n\ttoken old\n", b"vendor: san\n\ttoken new\n"),
    ],
)
def test_a_period_only_reverts_what_is_not_understood_if_that_is_named(node, path, old, new):
    node.save(path, old)
    moment = node.pause()
    node.save(path, new)
    [command] = printed_commands(refused(node, f"--since @{moment / 1000}"))
    assert (node.run(command)[0], node.files()[path]) == (0, old)


@pytest.mark.parametrize("later", [b"a", b"b"], ids=["alone", "beside a changed entry"])
def test_a_period_brings_a_removed_entry_of_any_plain_file_back_as_restore_does(node, later):
    path, entry = b"ha/groups.cfg", b"group: %b\n\tnodes %b\n\n"
    node.save(path, entry % (b"kept", b"a") + entry % (b"gone", b"a"))
    moment = node.pause()
    node.save(path, entry % (b"kept", later))
    status, _ = node.run(f"undo --yes --since @{moment / 1000}")
    expected = entry % (b"kept", later) + entry % (b"gone", b"a")
    assert (status, node.files()[path].strip()) == (later != b"a", expected.strip())


def test_a_period_only_brings_an_unknown_file_back_by_name_or_with_its_directory(node):
    path = b"vendor/agent.cfg"
    node.save(path, b"server = a\n")
    since = f"--since @{node.pause() / 1000}"
    node.do(Delete(path))
    [command] = printed_commands(refused(node, since))
    assert (node.run(command)[0], path in node.files()) == (0, True)
    since = f"--since @{node.pause() / 1000}"
    node.do(Delete(path))
    node.do(Delete(b"vendor"))
    assert (node.run(f"undo --yes {since}")[0], path in node.files()) == (0, True)


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (b"jobs.cfg", b"vzdump: job\n\tvmid 100\n"),
        (b"ha/rules.cfg", b"node-affinity: home\n\tnodes a\n\tresources vm:100\n"),
    ],
)
@pytest.mark.parametrize("steps", [[b"lock: destroyed\n"], []], ids=["purged", "by hand"])
def test_the_only_entry_of_a_file_does_not_return_without_its_guest(node, path, text, steps):
    by_proxmox(node, guest())
    node.save(path, text)
    moment = node.pause()
    by_proxmox(node, *steps)
    node.save(path, b"")
    by_proxmox(node, None)
    assert "refer to something that is not available" in refused(node, f"--since @{moment / 1000}")


def test_the_undo_of_a_removal_offers_the_revision_before_an_overwrite(node):
    by_proxmox(node, WITH_DISK)
    node.pause()
    node.save(VM, b"onboot: 1\n")
    node.pause()
    node.do(Delete(VM))
    command = printed_commands(refused(node, f"/etc/pve/{VM.decode()}"))[0]
    assert (node.run(command)[0], node.files()[VM]) == (0, WITH_DISK)


ROOT = b"user:root@pam:1:0:\n"
WITH_ANN = b"user:ann@pve:1:0:\ntoken:ann@pve!ci:0:1::\nacl:1:/:ann@pve:NoAccess:\n" + ROOT


@pytest.mark.parametrize("others", [b"", b"bob:y:\n"])
@pytest.mark.parametrize("arguments", ["user.cfg", "user.cfg:ann@pve", "--since @{}"])
def test_the_secrets_of_a_new_user_go_with_it(node, arguments, others):
    users = (b"user:bob@pve:1:0:\n" if others else b"") + ROOT
    node.save(b"user.cfg", users)
    node.make_directories(b"priv")
    if others:
        node.save(b"priv/shadow.cfg", others)
    moment = node.pause()
    node.save(b"priv/shadow.cfg", b"ann:x:\n" + others)
    node.save(b"user.cfg", WITH_ANN.replace(ROOT, users))
    node.save(b"priv/token.cfg", b"ann@pve!ci secret\n")
    status, said = node.run(f"undo --yes {arguments.format(moment / 1000)}")
    assert status == 0, said
    assert re.search(r"priv/shadow.cfg:ann@pve .* remove", said)
    files = node.files()
    assert (files[b"user.cfg"], files[b"priv/shadow.cfg"]) == (users, others)
    assert files[b"priv/token.cfg"] == b""


def test_the_undo_of_a_repair_keeps_the_passwords_that_are_older(node):
    node.save(b"priv/shadow.cfg", b"ann:x:\n")
    for text in (WITH_ANN, ROOT, WITH_ANN):
        node.save(b"user.cfg", text)
        node.pause()
    said = node.run("undo --yes user.cfg")[1]
    assert (node.files()[b"user.cfg"], node.files()[b"priv/shadow.cfg"]) == (ROOT, b"ann:x:\n")
    assert "older than their removed logins stay in priv/shadow.cfg: ann@pve" in said


def test_a_changed_password_stays_while_that_of_a_new_user_goes(node):
    node.save(b"user.cfg", b"user:bob@pve:1:0:\n")
    node.save(b"priv/shadow.cfg", b"bob:y:\n")
    moment = node.pause()
    node.save(b"priv/shadow.cfg", b"ann:x:\nbob:z:\n")
    node.save(b"user.cfg", b"user:ann@pve:1:0:\nuser:bob@pve:1:0:\n")
    status, _ = node.run(f"undo --yes --since @{moment / 1000}")
    assert (status, node.files()[b"priv/shadow.cfg"]) == (1, b"bob:z:\n")


@pytest.mark.parametrize(("later", "status"), [(guest(), 0), (guest(101), 1)])
def test_a_guest_whose_file_was_lost_at_the_target_keeps_its_pool(node, later, status):
    users = b"pool:sales::100::\n" + ROOT
    node.save(b"user.cfg", users)
    node.save(VM, guest())
    node.pause()
    node.do(Delete(VM))
    moment = node.pause()
    node.save(b"user.cfg", b"pool:sales::::\n" + ROOT)
    node.pause()
    node.save(VM, later)
    assert node.run(f"undo --yes --since @{moment / 1000} user.cfg")[0] == status
    assert (node.files()[b"user.cfg"] == users) == (status == 0)


@pytest.mark.parametrize("accident", ["deleted user", "removed files"])
def test_a_user_does_not_return_without_the_second_factor_that_went_first(node, accident):
    logins = {b"priv/tfa.cfg": b'{"users": {"ann@pve": {"totp": [1]}}}', b"user.cfg": WITH_ANN}
    for path, text in logins.items():
        node.save(path, text)
    node.pause()
    if accident == "deleted user":
        node.save(b"priv/tfa.cfg", b'{"users": {}}')
        node.save(b"user.cfg", ROOT)
    else:
        for path in logins:
            node.do(Delete(path))
            node.pause(60)
    last = node.revisions(b"user.cfg")[-1].number
    assert node.run(f"undo --yes --before {last} user.cfg")[0] == 0
    assert node.files()[b"user.cfg"] == WITH_ANN
    assert json.loads(node.files()[b"priv/tfa.cfg"]) == json.loads(logins[b"priv/tfa.cfg"])


@pytest.mark.parametrize("name", ["user.cfg:ann@pve", "user.cfg"])
def test_a_deleted_user_returns_whole_and_no_other_password_changes(node, name):
    users = b"user:bob@pve:1:0:\n" + ROOT
    node.save(b"user.cfg", WITH_ANN.replace(ROOT, users))
    node.save(b"priv/shadow.cfg", b"ann:x:\nbob:old:\n")
    node.pause()
    node.save(b"user.cfg", WITH_ANN.replace(b":1:0:", b":0:0:", 1).replace(ROOT, users))
    node.save(b"priv/shadow.cfg", b"bob:old:\n")
    node.save(b"user.cfg", users)
    node.pause()
    node.save(b"priv/shadow.cfg", b"bob:new:\n")
    status, said = node.run(f"undo --yes {name}")
    assert (status, printed_commands(said)) == (0, []), said
    assert {*node.files()[b"user.cfg"].split()} == {*WITH_ANN.split(), *users.split()}
    assert {*node.files()[b"priv/shadow.cfg"].split()} == {b"ann:x:", b"bob:new:"}


@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("group:ops", b"group:ops:root@pam::\nacl:1:/:@ops:NoAccess:\n"),
        ("pool:web", b"pool:web::::\nacl:1:/pool/web:root@pam:NoAccess:\n"),
        ("role:R", b"role:R:VM.Audit:\nacl:1:/:root@pam:R:\n"),
    ],
)
def test_a_deleted_entry_returns_with_the_permissions_that_went_with_it(node, name, lines):
    for text in (ROOT + lines, ROOT, ROOT + b"group:new:::\n"):
        node.save(b"user.cfg", text)
        node.pause()
    assert node.run(f"undo --yes user.cfg:{name}")[0] == 0
    assert {*node.files()[b"user.cfg"].split()} == {*(ROOT + lines).split(), b"group:new:::"}


def test_an_undo_does_not_go_back_to_a_file_that_is_cut_off(node):
    for text in (WITH_ANN, WITH_ANN[:14], b"user:ann@pve:1:0:\ngroup:new:::\n"):
        node.save(b"user.cfg", text)
        node.pause()
    command = printed_commands(refused(node, "user.cfg"))[0]
    assert (node.run(command)[0], node.files()[b"user.cfg"]) == (0, WITH_ANN)


def test_a_password_only_returns_with_its_user(node):
    logins = {
        b"user.cfg": b"user:ann@pve:1:0:\nuser:root@pam:1:0:\n",
        b"priv/shadow.cfg": b"ann:x:\n",
    }
    for path, text in logins.items():
        node.save(path, text)
    moment = node.pause()
    node.save(b"priv/shadow.cfg", b"")
    node.save(b"user.cfg", b"user:root@pam:1:0:\n")
    [command] = {*printed_commands(refused(node, f"--since @{moment / 1000}"))}
    assert ("--force" in command, node.run(command)[0]) == (False, 0)
    assert node.files().items() >= logins.items()


@pytest.mark.parametrize("empty", [b"", b"\n"])
@pytest.mark.parametrize(
    ("path", "text"), [(VM, guest()), (b"user.cfg", b"user:a@pam:1:0::::::\n")]
)
def test_a_file_that_was_emptied_and_then_removed_does_not_return_empty(node, path, text, empty):
    for each in (text, empty):
        node.save(path, each)
        node.pause()
    node.do(Delete(path))
    said = refused(node, path.decode())
    assert node.run(printed_commands(said)[0])[0] == 0
    assert node.files()[path] == text


def test_an_undo_that_leaves_its_file_damaged_is_no_success_and_names_the_repair(node):
    mistyped = guest(more=b"hostpci0: mapping=typo\n")
    for each in (guest(), mistyped, mistyped.replace(b"512", b"64")):
        node.save(VM, each)
        node.pause()
    status, said = node.run("undo --yes 100")
    assert (status, node.files()[VM]) == (1, mistyped)
    assert "guest 100 cannot start" in said
    assert node.run(printed_commands(said)[0])[0] == 0
    assert node.files()[VM] == guest()


def test_a_deleted_job_does_not_return_excluding_a_guest_that_was_destroyed_since(node):
    by_proxmox(node, guest())
    node.save(b"jobs.cfg", b"vzdump: a\n\tall 1\n\texclude 100\n")
    moment = node.pause()
    node.save(b"jobs.cfg", b"")
    by_proxmox(node, None)
    assert "a in jobs.cfg (guest 100)" in refused(node, f"--since @{moment / 1000}")
