"""What a restore does with the files and guests that the operator names."""

import subprocess

import pytest

from pmxcfs.tools.planner.plan import FileChange
from pmxcfs.tools.restore.proposals.evidence import Observed
from pmxcfs.tools.restore.proposals.from_backup import plan_rollback
from pmxcfs.tools.restore.proposals.selection import Selection
from pmxcfs.tools.wording.text import difference_of, next_commands
from tests.support.accident_model import corosync_conf
from tests.support.scenes.plans import applied, said_by, snapshot

GUEST, MIGRATED = (f"nodes/{node}/lxc/100.conf" for node in "ab")
ROOT = "rootfs: local:100/a.raw,size=8G\n"
KEY = "priv/storage/pbs.enc"


def restored(files, backup, *names, **facts):
    present = snapshot({"corosync.conf": corosync_conf(["a", "b"]), **files})
    scopes = frozenset(name.encode() for name in names)
    selection = Selection(scopes, scopes - snapshot(backup).directories)
    plan = plan_rollback(present, snapshot(backup), Observed("a", **facts), selection)
    return applied(present, plan.changes)[0], plan


def advice(plan):
    return "\n".join(next_commands(plan.next_steps, "B"))


@pytest.mark.parametrize("command", ["cp", "mv"])
def test_a_guest_under_anothers_file_only_returns_if_that_is_a_copy(command):
    other = {"nodes/a/lxc/101.conf": "rootfs: local:101/a.raw\n"}
    present = {GUEST: "rootfs: local:101/a.raw\n"} | (other if command == "cp" else {})
    files, plan = restored(present, {GUEST: ROOT, **other}, GUEST)
    assert (files[GUEST] == ROOT, not plan.failures) == (command == "cp", command == "cp")


def test_corosync_conf_never_goes_back():
    _, plan = restored({}, {"corosync.conf": corosync_conf(["a"])}, "corosync.conf")
    assert (plan.changes, "cluster edit" in said_by(plan)) == ([], True)


def test_the_plan_names_what_else_a_guest_had():
    others = {
        "firewall/100.fw": "[RULES]\n",
        "ha/resources.cfg": "ct: 100\n",
        "jobs.cfg": "vzdump: job\n\tvmid 99,100\n",
        "user.cfg": "pool:p::100::\n",
    }
    files, plan = restored({}, {GUEST: "rootfs: nas:1\n", **others}, GUEST)
    assert not files.keys() & others
    assert advice(plan).endswith("restore B " + " ".join(sorted(others)))
    for text in ("does not bring deleted disks back", "offers nas on a", *others):
        assert text in said_by(plan)


@pytest.mark.parametrize(("name", "text"), [("priv", "new"), (KEY, "old")])
def test_a_key_is_only_replaced_if_it_is_named_itself(name, text):
    files, plan = restored({KEY: "new"}, {KEY: "old"}, name)
    assert (files[KEY], KEY in advice(plan)) == (text, text == "new")


@pytest.mark.parametrize(
    "name", ["cluster-id", "ha/manager_status", "authkey.pub", GUEST, "firewall/100.fw"]
)
def test_a_named_file_that_must_stay_is_a_failure(name):
    present, backup = (
        dict.fromkeys((name, "priv/authkey.key", GUEST), f"meta: uid={x * 20}\n") for x in "ab"
    )
    _, plan = restored(present, backup, name)
    assert (plan.changes, len(plan.failures)) == ([], 1)


@pytest.mark.parametrize("running_here", [set(), {100}])
def test_an_armed_ha_only_gets_a_guest_whose_node_is_known(running_here):
    present = {"ha/resources.cfg": "ct: 100\n"}
    files, plan = restored(
        present, {GUEST: ROOT}, GUEST, is_ha_armed=True, running_here=running_here
    )
    assert (GUEST in files) == bool(running_here)
    assert ("started at once" if running_here else "a second time") in said_by(plan)


def test_a_replicated_guest_returns_to_the_source_of_its_job():
    present = {"replication.cfg": "local: 100-0\n\ttarget a\n\tsource b\n"}
    assert MIGRATED in restored(present, {GUEST: ROOT}, GUEST)[0]
    assert restored(present, {GUEST: ROOT}, GUEST, running={100})[1].changes == []


def test_a_job_only_returns_unnamed_if_the_node_of_its_guest_is_known():
    backup = {GUEST: ROOT, "replication.cfg": "local: 100-0\n\ttarget b\n\tsource a\n"}
    for facts in ({"running_here": {100}}, {"has_whole_history": True}):
        assert backup.items() <= restored({GUEST: ROOT}, backup, *backup, **facts)[0].items()
    for present in ({}, {GUEST: ROOT}):  # an earlier run may have restored the guest
        files, plan = restored(present, backup, *backup)
        assert ("replication.cfg" in files, "overwrite the newer" in said_by(plan)) == (False, True)
        assert advice(plan).endswith("restore B replication.cfg:100-0")
    assert "newest data" in said_by(restored({}, backup, GUEST)[1])


def test_an_ha_entry_that_returns_with_its_guest_counts_too():
    backup = {GUEST: ROOT, "ha/resources.cfg": "ct: 100\n"}
    assert GUEST not in restored({}, backup, *backup, is_ha_armed=True)[0]


def test_a_credential_that_stays_is_named():
    present = {"storage.cfg": "pbs: pbs\n\tusername typo\n"}
    _, plan = restored(present, {"storage.cfg": "pbs: pbs\n"}, "storage.cfg")
    assert "pbs in storage.cfg (username)" in said_by(plan)


def test_a_directory_spares_a_guest_that_has_left_it():
    assert restored({MIGRATED: "cores: 2\n"}, {GUEST: ""}, "nodes/a")[0][MIGRATED] == "cores: 2\n"


def test_a_storage_that_proxmox_would_not_see_in_the_backup_stays_visible():
    mended = "dir: one\n\tpath /1\n\ndir: two\n\tpath /2\n"
    present = {GUEST: "rootfs: two:1\n", "storage.cfg": mended}
    files, _ = restored(present, {"storage.cfg": mended.replace("\n\n", "\n")}, "storage.cfg")
    assert files["storage.cfg"] == mended


def test_a_metric_servers_headers_and_a_newer_jobs_fleecing_storage_stay():
    present = {
        "status.cfg": "opentelemetry: o\n\totel-headers new\n",
        "jobs.cfg": "vzdump: job\n\tvmid 100\n\tfleecing 1,storage=fast\n",
        "storage.cfg": "dir: fast\n",
    }
    backup = dict.fromkeys(present, "") | {"status.cfg": "opentelemetry: o\n\totel-headers old\n"}
    assert restored({GUEST: "", **present}, backup, *present)[1].changes == []


@pytest.mark.parametrize("signer", ["same", "other"])
def test_a_lost_key_returns_if_its_certificate_was_only_renewed(tmp_path, signer):
    def openssl(line):
        return subprocess.check_output(["openssl", *line.split()], cwd=tmp_path, text=True)

    for name in {"same", signer}:
        openssl(f"genrsa -out {name} 1024")
    key, certificate = "priv/pve-root-ca.key", "pve-root-ca.pem"
    present = {certificate: openssl(f"req -x509 -subj /CN=pve -key {signer}")}
    files, _ = restored(present, {key: (tmp_path / "same").read_text(), certificate: "old"}, key)
    assert (key in files) == (signer == "same")


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (KEY, "hush"),
        (GUEST, "cipassword: hush\n"),
        ("status.cfg", "\ttoken hush\n"),
        ("storage.cfg", "vendor: san\n\tapi_key hush\n"),
        (GUEST, "vendor-token: hush\n"),
    ],
)
def test_a_difference_shows_no_secret(path, text):
    shown = b"\n".join(difference_of(FileChange(path.encode(), None, text.encode()))).decode()
    assert (path in shown, "hush" in shown) == (True, False)
