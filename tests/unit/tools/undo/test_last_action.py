"""A plain undo acts only if it is unambiguous, and otherwise lists commands to choose from."""

import re

import pytest

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.tools.planner.undo_reasons import Ambiguity
from tests.support.scenes.history import ANN, BOB, printed_commands

GUEST = b"nodes/a/qemu-server/100.conf"
TASK = Author("task vzdump 100", None, "root@pam", None, "task 7 7")

WAYS_TO_SAVE = {
    "in place": [Write(b"d/f", 0, b"", truncate=True), Write(b"d/f", 0, b"bad")],
    "vim": [Rename(b"d/f", b"d/f~"), Create(b"d/f"), Write(b"d/f", 0, b"bad"), Delete(b"d/f~")],
    "install": [Delete(b"d/f"), Create(b"d/f"), Write(b"d/f", 0, b"bad")],
    "a temporary file": [Create(b"d/x"), Write(b"d/x", 0, b"bad"), Rename(b"d/x", b"d/f")],
    "appending": [Write(b"d/f", 4, b"bad")],
}


def saves(node, path, *texts):
    for text in texts:
        node.save(path, text)
        node.pause()


def choices(node, arguments):
    """Run an undo that must change nothing; return the commands that it offers."""
    before = node.files()
    status, said = node.run(f"undo --yes {arguments}")
    assert (status, node.files()) == (1, before), said
    return printed_commands(said)


def after(node, command):
    status, said = node.run(command)
    assert status == 0, said
    return node.files()


@pytest.mark.parametrize("step_s", [0, 0.5])
@pytest.mark.parametrize("scope", [b"d", b"d/f"])
@pytest.mark.parametrize("way", WAYS_TO_SAVE)
def test_undo_result_is_independent_of_the_save_method(node, way, scope, step_s):
    node.save(b"d/f", b"good")
    moment = node.pause()
    for operation in WAYS_TO_SAVE[way]:
        node.do(operation)
        node.pause(step_s)
    assert node.undone(scope) == node.undone(scope, since=moment) == {b"d/f": b"good"}


def test_only_the_last_of_many_saves_is_undone(node):
    saves(node, b"f", *(b"save %d" % number for number in range(1, 11)))
    assert node.undone(b"f") == {b"f": b"save 9"}


def test_truncating_a_file_and_filling_it_later_are_one_action(node):
    node.save(b"f", b"good")
    for operation in (Write(b"f", 0, b"", truncate=True), Write(b"f", 0, b"bad")):
        node.pause(30)
        node.do(operation)
    assert node.undone(b"f") == {b"f": b"good"}


def test_a_task_is_one_action_however_long_it_pauses(node):
    for node.author, text in ((ANN, b"1"), (TASK, b"2"), (TASK, b"3")):
        node.pause(100)
        node.save(b"f", text)
    assert node.undone(b"f") == {b"f": b"1"}


def test_a_second_undo_offers_to_go_further_back(node):
    saves(node, b"f", b"good", b"bad", b"worse")
    assert after(node, "undo --yes f")[b"f"] == b"bad"
    results = [after(node, command).get(b"f") for command in choices(node, "f")]
    assert results == [b"worse", b"bad", b"good", None]


def test_an_exact_undo_reverts_an_undo(node):
    saves(node, b"f", b"good", b"bad")
    after(node, "undo --yes f")
    assert after(node, "undo --yes --exact f")[b"f"] == b"bad"


def test_after_one_file_is_restored_the_rest_of_its_directory_is_offered(node):
    for path in (b"d/1", b"d/2"):
        saves(node, path, b"text")
    before = node.files()
    node.do(Delete(b"d/1"), Delete(b"d/2"), Delete(b"d"))
    after(node, "undo --yes d/1")
    assert after(node, choices(node, "d")[1]) == before


def test_an_older_action_is_not_undone_in_place_of_a_changed_certificate(node):
    saves(node, b"nodes/a/pve-ssl.pem", b"valid")
    saves(node, b"nodes/a/config", b"old", b"wanted")
    wanted = node.files()
    node.save(b"nodes/a/pve-ssl.pem", b"damaged")
    assert after(node, choices(node, "nodes/a")[0]) == wanted


def test_all_named_paths_revert_to_the_same_time(node):
    saves(node, b"altered", b"good")
    saves(node, b"rewritten", b"old", b"wanted")
    saves(node, b"untouched", b"old", b"wanted")
    wanted = node.files()
    node.save(b"altered", b"bad")
    node.save(b"rewritten", b"wanted")
    assert node.undone(b"rewritten") is Ambiguity.NO_EFFECT
    status, said = node.run("undo --yes altered rewritten untouched")
    assert (status, node.files()) == (1, wanted)
    assert re.findall("^leave +(.*?),", said, re.M) == ["untouched: an earlier action changed it"]
    (command,) = printed_commands(said)
    assert after(node, command) == wanted | {b"untouched": b"old"}


@pytest.mark.parametrize("pause_s", [3, 3600])
def test_a_save_that_pauses_is_not_restored_to_its_first_half(node, pause_s):
    saves(node, b"f", b"good")
    node.do(Write(b"f", 0, b"", truncate=True), Write(b"f", 0, b"1"))
    for offset in range(1, 9):
        node.pause(pause_s)
        node.do(Write(b"f", offset, b"x"))
    whole, last_step, *_ = choices(node, "f")
    assert after(node, last_step)[b"f"] == b"1xxxxxxx"
    assert after(node, whole)[b"f"] == b"good"


def test_appending_to_a_file_that_another_session_wrote_is_an_action_of_its_own(node):
    node.do(Create(b"f"), Write(b"f", 0, b"good"))
    node.pause()
    node.author = BOB
    node.do(Write(b"f", 4, b"bad"))
    assert node.undone(b"f") == {b"f": b"good"}


def test_overlapping_actions_of_two_users_offer_a_choice(node):
    for node.author, text in ((ANN, b"1"), (BOB, b"2"), (ANN, b"3")):
        node.save(b"user.cfg", text)
    assert node.undone(b"user.cfg") is Ambiguity.OVERLAPS
    assert after(node, choices(node, "user.cfg")[1])[b"user.cfg"] == b"2"


def test_change_before_a_backup_is_offered_and_the_backup_lock_is_never_restored(node):
    saves(node, GUEST, b"memory: 1\n", b"memory: 2\n")
    node.author = TASK
    node.save(GUEST, b"lock: backup\nmemory: 2\n")
    during_backup = node.pause()
    node.save(GUEST, b"memory: 2\n")
    assert after(node, choices(node, GUEST.decode())[1])[GUEST] == b"memory: 1\n"
    assert node.undone(GUEST, since=during_backup) == {GUEST: b"memory: 2\n"}


def test_path_created_and_removed_in_one_action_is_restored_when_named(node):
    moment = node.pause()
    node.save(b"d/f", b"text")
    node.do(Delete(b"d/f"), Delete(b"d"))
    assert node.undone(b"d") == {b"d": "restore", b"d/f": b"text"}
    assert node.undone(b"") is Ambiguity.NO_EFFECT
    said = node.run(f"undo --yes --since @{moment / 1000}")[1]
    assert not node.files()
    assert after(node, printed_commands(said)[-1]) == {b"d": None, b"d/f": b"text"}


def test_removing_old_and_just_created_files_together_offers_a_choice(node):
    saves(node, b"d/old", b"text")
    node.save(b"d/new", b"text")
    before_removal = node.files()
    node.do(Delete(b"d/old"), Delete(b"d/new"), Delete(b"d"))
    assert after(node, choices(node, "d")[1]) == before_removal


def test_scratch_file_of_a_script_is_not_restored(node):
    saves(node, b"d/f", b"good")
    node.save(b"d/copy", b"good")
    node.save(b"d/f", b"bad")
    node.do(Delete(b"d/copy"))
    assert node.undone(b"d") == {b"d/f": b"good"}


@pytest.mark.parametrize("scope", [b"d", b"d/f"])
def test_new_file_that_was_saved_again_offers_a_choice(node, scope):
    node.do(Mkdir(b"d"))
    node.pause()
    node.save(b"d/f", b"good")
    node.save(b"d/f", b"bad")
    assert node.undone(scope, is_exact=True) == {b"d/f": "remove"}
    whole, last_step, *_ = choices(node, scope.decode())
    assert after(node, last_step)[b"d/f"] == b"good"
    assert b"d/f" not in after(node, whole)


def test_the_other_files_of_the_action_can_be_undone_with_the_printed_command(node):
    for path in (b"user.cfg", b"priv/shadow.cfg"):
        saves(node, path, b"ann")
    wanted = node.files()
    for path in (b"priv/shadow.cfg", b"user.cfg"):
        node.save(path, b"nobody")
    said = node.run("undo --yes user.cfg")[1]
    assert "It also changed priv/shadow.cfg" in said
    assert after(node, printed_commands(said)[0]) == wanted


def test_the_rest_of_an_action_is_not_offered_if_that_would_revert_later_changes(node):
    for text in (b"old", b"bad"):
        node.pause()
        node.save(b"a", text)
        node.save(b"b", text)
    node.author = BOB
    node.save(b"b", b"wanted")
    assert printed_commands(node.run("undo --yes a")[1]) == ["pmxcfs-ctl history"]


def test_a_dry_run_changes_nothing_and_has_the_status_of_the_real_run(node):
    saves(node, b"authkey.pub", b"old", b"new")
    before = node.files()
    status, said = node.run("undo --dry-run --yes authkey.pub")
    assert (status, "change\n" in said, "1 change would be made" in said) == (0, True, True)
    assert node.run("undo --dry-run /etc/pve")[0] == 1
    assert node.files() == before


def test_history_lists_the_changes_since_a_moment(node):
    node.save(b"earlier", b"")
    moment = node.pause()
    for number in range(60):
        node.save(b"later", b"%d" % number)
    said = node.run(f"history --since @{moment / 1000}")[1]
    assert (said.count(" later: "), said.count("earlier")) == (60, 0)


@pytest.mark.parametrize("option", ["", "--dry-run"])
def test_action_that_only_created_a_file_offers_a_choice(node, option):
    saves(node, b"d/f", b"good")
    wanted = node.files()
    node.do(Delete(b"d/f"))
    node.pause()
    node.save(b"d/new", b"text")
    *_, before_removal, _ = choices(node, f"{option} d")
    assert after(node, before_removal + " --yes") == wanted | {b"d/new": b"text"}


def test_every_command_that_is_offered_for_a_renamed_file_renames_it_back(node):
    saves(node, b"right", b"text")
    wanted = node.files()
    node.do(Rename(b"right", b"wrong"))
    assert after(node, choices(node, "wrong")[-1]) == wanted


@pytest.mark.parametrize("scope", [GUEST.decode(), "nodes"])
def test_guest_with_changed_vmid_is_not_restored_as_second_owner_of_its_disk(node, scope):
    saves(node, GUEST, b"scsi0: local:vm-100-disk-0\n")
    wanted = node.files()
    node.do(Rename(GUEST, GUEST.replace(b"100", b"101")))
    assert after(node, choices(node, scope)[0]) == wanted


def test_a_pattern_that_the_shell_cannot_expand_matches_removed_files(node):
    for path in (b"d/1.conf", b"d/2.conf", b"d/.3.conf", b"d/e/4.conf", b"d/5.fw"):
        saves(node, path, b"text")
    node.do(*(Delete(path) for path, content in node.files().items() if content))
    assert set(after(node, "undo --yes d/*.conf")) == {b"d", b"d/e", b"d/1.conf", b"d/2.conf"}
    assert node.run("undo --yes d/*.cfg")[0] == 1


def test_file_name_that_looks_like_a_pattern_is_matched_literally(node):
    for text in (b"good", b"bad"):
        node.pause()
        node.save(b"f*", text)
        node.save(b"f1", text)
    assert after(node, "undo --yes f*") == {b"f*": b"good", b"f1": b"bad"}


def test_a_removed_file_is_not_reported_as_restored(node):
    saves(node, b"a", b"text")
    node.do(Rename(b"a", b"b"))
    assert node.run("undo --yes a b")[1].endswith("\n2 changes made\n")
