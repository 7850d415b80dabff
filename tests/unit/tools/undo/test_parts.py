"""``undo --only`` and ``undo FILE:ENTRY`` revert a part of a file, and keep the later changes."""

import re
from hashlib import sha256

import pytest

from pmxcfs.core.history.db_reader import History
from pmxcfs.core.tree.operations import Delete, Rename
from tests.support.scenes.history import ANN, BOB, printed_commands

VM, MOVED = (b"nodes/%b/qemu-server/100.conf" % node for node in (b"a", b"b"))
LOCAL, NAS = b"dir: local\n\tpath /a\n\tcontent %b\n\n", b"nfs: nas\n\tserver x\n\n"
DISK = b"scsi0: local:vm-100-disk-0\n"


def saves(node, path, *texts):
    """Save each text after a pause; return the option for the moment after the first."""
    moments = []
    for text in texts:
        node.save(path, text)
        moments.append(node.pause())
    return f"--since @{moments[0] / 1000}"


def test_an_old_key_is_found_and_reverted_in_two_commands(node):
    saves(node, VM, b"cores: 1\nmemory: 2048\n")
    node.author = BOB
    saves(node, VM, b"cores: 1\nmemory: 64\n")
    node.author = ANN
    saves(node, VM, *(b"cores: %d\nmemory: 64\n" % cores for cores in range(2, 52)))
    node.pause(3 * 86_400)
    said = node.run("history --only memory 100")[1]
    assert "memory 2048 -> 64, by bob" in said
    status, said = node.run(*printed_commands(said))
    assert (status, node.files()[VM]) == (0, b"cores: 51\nmemory: 2048\n")
    assert "several" not in said.lower()


def test_without_a_time_the_last_change_of_the_key_is_reverted_once(node):
    saves(node, VM, b"memory: 1\n", b"memory: 2\n", b"memory: 3\n", b"cores: 2\nmemory: 3\n")
    assert node.run("undo --yes --only memory 100")[0] == 0
    assert "itself an undo" in node.run("undo --yes --only memory 100")[1]
    assert node.files()[VM] == b"cores: 2\nmemory: 2\n"


def test_a_key_is_reverted_where_its_guest_is_now(node):
    since = saves(node, VM, b"memory: 1\n", b"memory: 2\nonboot: 1\n")
    node.make_directories(b"nodes/b/qemu-server")
    node.do(Rename(VM, MOVED))
    assert node.run(f"undo --yes --only memory {since} 100")[0] == 0
    assert (node.files()[MOVED], VM in node.files()) == (b"memory: 1\nonboot: 1\n", False)


@pytest.mark.parametrize(
    ("key", "later"), [("scsi0", DISK), ("memory", b"\n[PENDING]\nmemory: 64\n")]
)
def test_a_key_passes_the_check_and_the_advice_stays_as_narrow(node, key, later):
    since = saves(node, VM, b"memory: 1\n", b"cores: 2\nmemory: 1\n" + later)
    before = node.files()
    status, said = node.run(f"undo --yes --only {key} {since} 100")
    assert (status, node.files()) == (1, before)
    (forced,) = printed_commands(said)
    assert re.search(f"--only {key} .*--force", forced)
    assert node.run(forced)[0] == 0
    assert node.files()[VM].rstrip() == b"cores: 2\nmemory: 1"


def test_an_entry_returns_while_the_others_keep_their_changes(node):
    saves(node, b"storage.cfg", LOCAL % b"iso" + NAS, LOCAL % b"iso", LOCAL % b"images")
    assert node.run("undo --yes storage.cfg:nas")[0] == 0
    assert node.files()[b"storage.cfg"] == LOCAL % b"images" + NAS
    assert node.run("undo --yes --only content storage.cfg:local")[0] == 0
    assert node.files()[b"storage.cfg"] == LOCAL % b"iso" + NAS


def test_an_entry_of_a_new_file_never_removes_the_file(node):
    since = saves(node, b"other", b"")
    saves(node, b"storage.cfg", LOCAL % b"iso" + NAS)
    assert node.run(f"undo --yes --exact {since} storage.cfg:nas")[0] == 0
    assert node.files()[b"storage.cfg"] == LOCAL % b"iso"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--only memroy 100", "no key memroy"),
        ("--only memory", "cannot be used for /etc/pve"),
        ("--only content storage.cfg", "cannot be used for storage.cfg"),
        ("storage.cfg:typo", "no entry typo"),
        ("--only memory 101", "did not exist"),
        ("--only memory --exact 101", "did not exist"),
        ("--only memory 102", "another guest"),
        ("--only memory 103", "without --only"),
    ],
)
def test_a_part_that_cannot_be_meant_changes_nothing(node, arguments, message):
    new, reused, removed = (VM.replace(b"100", b"%d" % vmid) for vmid in (101, 102, 103))
    node.save(b"storage.cfg", NAS)
    node.save(reused, b"memory: 1\nsmbios1: uuid=1\n")
    node.save(removed, b"memory: 1\n")
    since = saves(node, VM, b"memory: 1\n", b"memory: 2\n")
    node.do(Delete(reused), Delete(removed))
    node.pause()
    node.save(new, b"memory: 2\n")
    node.save(reused, b"memory: 2\nsmbios1: uuid=2\n")
    before = node.files()
    status, said = node.run(f"undo --yes {since} {arguments}")
    assert (status, message in said, node.files()) == (1, True, before), said


def test_the_pending_step_of_one_command_is_no_skipped_revision(node):
    since = saves(node, VM, b"memory: 1\n", b"memory: 1\n\n[PENDING]\nmemory: 2\n", b"memory: 2\n")
    status, said = node.run(f"undo --yes --only memory {since} 100")
    assert (status, printed_commands(said)) == (0, [])


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize(
    ("path", "entry", "private", "secret", "rest"),
    [
        (b"storage.cfg", b"pbs: a\n\tserver x\n", b"priv/storage/a.pw", b"s\n", None),
        (b"domains.cfg", b"ldap: a\n\tserver1 x\n", b"priv/realm/a.pw", b"s\n", None),
        (b"notifications.cfg", b"smtp: a\n\tserver x\n", b"priv/notifications.cfg",
         b"smtp: a\n\tpassword s\n", b""),
    ],
)  # fmt: skip
def test_an_entry_returns_with_its_secret(node, path, entry, private, secret, rest, is_named):
    node.save(private, secret)
    saves(node, path, entry)
    node.do(Delete(private)) if rest is None else node.save(private, rest)
    saves(node, path, b"")
    status, said = node.run(f"undo --yes {path.decode()}{':a' * is_named}")
    assert (status, printed_commands(said)) == (0, []), said
    assert [node.files()[x].strip() for x in (path, private)] == [entry.strip(), secret.strip()]


@pytest.mark.parametrize("name", ["ha/resources.cfg:vm:100", "ha/resources.cfg"])
def test_an_ha_resource_without_its_rule_is_no_success(node, name):
    rule, newer = b"node-affinity: r\n\tnodes a\n\tresources vm:100\n\n", b"x: y\n\tz 1\n\n"
    node.save(VM, b"memory: 1\n")
    node.save(b"ha/rules.cfg", rule)
    saves(node, b"ha/resources.cfg", b"vm: 100\n\n")
    node.save(b"ha/rules.cfg", b"")
    saves(node, b"ha/resources.cfg", b"")
    saves(node, b"ha/rules.cfg", newer)
    status, said = node.run(f"undo --yes {name}")
    assert (status, "It also changed ha/rules.cfg" in said) == (1, True), said
    assert node.run(printed_commands(said)[-1])[0] == 0
    assert {*node.files()[b"ha/rules.cfg"].split()} == {*(rule + newer).split()}


def test_a_directory_does_not_hide_a_rule_that_went_just_before_the_target(node):
    node.save(VM, b"memory: 1\n")
    node.save(b"ha/rules.cfg", b"node-affinity: r\n\tnodes a\n\tresources vm:100\n\n")
    saves(node, b"ha/resources.cfg", b"vm: 100\n\n")
    node.save(b"ha/rules.cfg", b"")
    saves(node, b"ha/resources.cfg", b"")
    last = node.revisions(b"ha/resources.cfg")[-1].number
    status, said = node.run(f"undo --yes --before {last} ha")
    assert (status, "but not the rules that it had" in said) == (1, True), said


def test_an_entry_whose_secret_is_no_longer_kept_is_no_success(node, monkeypatch):
    node.save(b"priv/realm/a.pw", b"s\n")
    saves(node, b"domains.cfg", b"ldap: a\n\tserver1 x\n")
    node.do(Delete(b"priv/realm/a.pw"))
    saves(node, b"domains.cfg", b"")
    content, pruned = History.content, sha256(b"s\n").digest()
    monkeypatch.setattr(History, "content", lambda x, y: None if y == pruned else content(x, y))
    status, said = node.run("undo --yes domains.cfg:a")
    assert (status, "has not kept: priv/realm/a.pw" in said) == (1, True), said


def test_the_undo_of_an_edit_brings_back_the_password_that_it_removed(node):
    node.save(b"priv/realm/a.pw", b"s\n")
    saves(node, b"domains.cfg", b"ldap: a\n\tserver1 x\n\tbind_dn y\n")
    node.do(Delete(b"priv/realm/a.pw"))
    saves(node, b"domains.cfg", b"ldap: a\n\tserver1 x\n")
    status, said = node.run("undo --yes domains.cfg")
    assert (status, node.files().get(b"priv/realm/a.pw")) == (0, b"s\n"), said


def test_a_rule_is_offered_together_with_its_other_removed_resources(node):
    rule = b"node-affinity: r\n\tnodes a\n\tresources vm:100,vm:101\n\n"
    for vmid in (b"100", b"101"):
        node.save(VM.replace(b"100", vmid), b"memory: 1\n")
    node.save(b"ha/rules.cfg", rule)
    saves(node, b"ha/resources.cfg", b"vm: 100\n\nvm: 101\n\n")
    for rules, resources in ((rule.replace(b"vm:100,", b""), b"vm: 101\n\n"), (b"", b"")):
        node.save(b"ha/rules.cfg", rules)
        saves(node, b"ha/resources.cfg", resources)
    status, said = node.run("undo --yes ha/resources.cfg:vm:100")
    assert status == 1, said
    assert node.run(printed_commands(said)[-1])[0] == 0
    assert node.files()[b"ha/rules.cfg"].strip() == rule.strip()
