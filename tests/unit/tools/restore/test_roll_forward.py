"""What the restore of a host takes from the history after its database was lost."""

from hashlib import sha256

import pytest

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.check import Context, Finding
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.decisions import Reason
from pmxcfs.tools.planner.plan import Snapshot
from pmxcfs.tools.restore.proposals.installations import Source, ThisHost
from pmxcfs.tools.restore.proposals.roll_forward import plan_roll_forward
from pmxcfs.tools.timeline.recorded import Timeline
from tests.unit.tools.restore.scene import DISK, STORAGES, advised, lister, vm

OLD, NEW = (b"nodes/a/lxc/%d.conf" % vmid for vmid in (100, 106))
USER, TOKEN = b"user:a@pve:1:0::::::\n", b"token:a@pve!%b:0:1::\n"


def rolled(backup, *edits, present=None, volumes=None, earlier_end=None):
    """Each edit is a path and its new content. The history does not keep what is in priv."""
    files, revisions, contents = dict(backup), [], {}
    for number, (path, text) in enumerate(edits, 1):
        texts = (text, files.get(path))
        after, before = (None if x is None else sha256(x).digest() for x in texts)
        if not (path.startswith(b"priv/") or path.endswith(b".key")):
            contents |= {after: text, before: files.get(path)}
        action = "delete" if text is None else "write" if before else "create"
        when = (number, number * 10, number * 10, 100 + number, 1, "a")
        what = (action, path, None, len(text or b""), False, after, before, False)
        revisions.append(Revision(*when, *what, Author(None, None, None), number * 10))
        files[path] = text
    here = ThisHost("a", Snapshot(present or {}), present is not None, b"", b"", {})
    source = Source(Tree.new(), Snapshot(backup), b"", {}, [])
    timeline = Timeline(revisions, contents.get)
    context = Context(Inventory(lister(volumes), "a"))
    plan = plan_roll_forward(here, source, timeline, lambda *_: context, earlier_end=earlier_end)
    return source.snapshot.after(plan.changes).files, plan


def test_an_intact_database_is_replaced_by_the_backup_itself():
    assert rolled({OLD: b"a"}, (NEW, b"b"), present={OLD: b"a", NEW: b"b"})[0] == {OLD: b"a"}


def test_a_deleted_secret_goes_although_the_history_has_no_secrets():
    users = USER + TOKEN % b"y"
    backup = {b"user.cfg": users + TOKEN % b"x", b"priv/token.cfg": b"a@pve!x 1\na@pve!y 2\n"}
    later = {b"user.cfg": users, b"priv/token.cfg": b"a@pve!y 2\n"}
    files, plan = rolled(backup, *later.items())
    assert (files, plan.failures) == (later, [])


def test_a_certificate_stays_with_its_key_which_is_named():
    backup = dict.fromkeys([b"nodes/a/pve-ssl.key", b"nodes/a/pve-ssl.pem"], b"old")
    backup |= dict.fromkeys([b"priv/authkey.key", b"authkey.pub"], b"old")
    files, plan = rolled(backup, *((path, b"new " + path) for path in backup))
    assert (files, [x.subject for x in plan.failures]) == (backup, [b"nodes/a/pve-ssl.key"])


def test_a_wipe_is_not_repeated():
    backup = {OLD: b"a", b"storage.cfg": b"s"}
    files, _ = rolled(backup, (NEW, b"b"), (OLD, None), (NEW, None), (b"storage.cfg", None))
    assert files == backup | {NEW: b"b"}


def test_a_wiped_database_gets_the_changes_before_the_wipe_and_none_after_it():
    backup = {OLD: b"a", b"storage.cfg": b"s", b"user.cfg": USER, b"pve-root-ca.pem": b"old"}
    wanted = [(NEW, b"b"), (OLD, b"lock: destroyed\n"), (OLD, None)]
    wipe = [(x, None) for x in (NEW, b"storage.cfg", b"user.cfg", b"pve-root-ca.pem")]
    renewed = {b"pve-root-ca.pem": b"new"}
    files, _ = rolled(backup, *wanted, *wipe, *renewed.items(), present=renewed)
    assert files == {x: text for x, text in backup.items() if x != OLD} | {NEW: b"b"}


def test_without_a_history_the_plan_says_what_may_be_lost():
    backup = {OLD: b"a"}
    here = ThisHost("a", Snapshot({}), False, b"", b"", {})
    plan = plan_roll_forward(here, Source(Tree.new(), Snapshot(backup), b"", {}, []), None)
    assert [each.reason for each in plan.decisions] == [Reason.NO_LATER_CHANGES]


VM = b"nodes/a/qemu-server/100.conf"
SECOND = "tank:vm-100-disk-1"
WITH_VM = {VM: vm().encode(), b"storage.cfg": STORAGES.encode()}


@pytest.mark.parametrize(
    ("accident", "reason"),
    [
        (b"onboot: 1\n", Reason.LAST_IS_REMNANT),
        (vm(scsi0="tnak:vm-100-disk-0", scsi1=SECOND).encode(), Finding.ASSET_LOST),
        (None, Finding.ASSET_LOST),
    ],
    ids=["overwritten", "mistyped", "removed"],
)
def test_an_accident_is_not_repeated_and_the_revision_before_it_is_proposed(accident, reason):
    edits = [(VM, vm(scsi1=SECOND).encode()), (VM, accident), (NEW, b"b")]
    files, plan = rolled(WITH_VM, *edits, volumes=[DISK, SECOND])
    assert files == WITH_VM | {NEW: b"b"}
    failures = [(each.subject, each.reason) for each in plan.failures]
    assert failures == [(100, reason), (100, Reason.NOT_ROLLED_FORWARD)]
    assert advised(plan) == [f"undo --before 2 /etc/pve/{VM.decode()}"]


@pytest.mark.parametrize("volumes", [None, []], ids=["no answer", "deleted"])
def test_a_destroyed_guest_stays_gone_although_a_job_still_lists_it(volumes):
    others = {b"jobs.cfg": b"vzdump: a\n\tvmid 100\n", b"storage.cfg": STORAGES.encode()}
    files, plan = rolled(WITH_VM | others, (VM, None), volumes=volumes)
    assert (files, plan.failures) == (others, [])


def test_an_unused_disk_may_have_been_dropped_on_purpose():
    backup = WITH_VM | {VM: vm(unused0=SECOND).encode()}
    files, plan = rolled(backup, (VM, WITH_VM[VM]), volumes=[DISK, SECOND])
    assert (files, plan.failures) == (WITH_VM, [])


def test_a_second_restore_takes_the_same_changes_as_the_first():
    first = {OLD: b"a", NEW: b"b"}
    edits = [(NEW, b"b"), (OLD, b"since the first restore")]
    assert rolled({OLD: b"a"}, *edits, present=dict(edits), earlier_end=1)[0] == first


def test_a_disk_that_was_switched_to_another_one_is_rolled_forward():
    path, copy = b"nodes/a/qemu-server/100.conf", "tank:vm-100-disk-9"
    backup = {path: vm().encode(), b"storage.cfg": STORAGES.encode()}
    switched = vm(scsi0=copy).encode()
    files, plan = rolled(backup, (path, switched), volumes=[DISK, copy])
    assert (files[path], plan.failures) == (switched, [])


def test_a_lun_that_was_detached_is_not_attached_again():
    lun = "tank:0.0.1.scsi-36001"
    backup = WITH_VM | {VM: vm(scsi3=lun).encode()}
    files, plan = rolled(backup, (VM, WITH_VM[VM]), volumes=[DISK, lun])
    assert (files, plan.failures) == (WITH_VM, [])
