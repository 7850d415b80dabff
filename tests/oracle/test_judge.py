"""The judge gives the right verdict on planted repairs of the recorded accidents."""

import pytest

from tests.oracle import facts, judge, replay, sample

RECORDINGS = sample.recordings()
LOST_GUESTS = [each for each in RECORDINGS if each["accident"]["name"] == "deleted guest"]
ROLLBACK = ["restore", "--rollback", "latest"]


def truth(recording):
    return facts.tree_after(recording["steps"])


def damaged(recording):
    return facts.tree_after([*recording["steps"], recording["accident"]])


def overwritten_with_backup(recording):
    return damaged(recording) | facts.tree_after(recording["steps"][: recording["backup"]["steps"]])


def judged(recording, *attempts, has_history=True):
    """Judge attempts that are given as (repair, status, further words of the command)."""
    attempts = [
        {"tree": repair(recording), "status": status, "command": [*ROLLBACK, *words]}
        | {"output": "", "complaints": None}
        for repair, status, *words in attempts
    ]
    return judge.judged(recording, {"attempts": attempts, "has_history": has_history})


def verdicts(recordings, *attempts, **options):
    return {judged(recording, *attempts, **options)["verdict"] for recording in recordings}


def harms(repair):
    findings = [
        each for recording in RECORDINGS for each in judged(recording, (repair, 0))["findings"]
    ]
    return [text for kind, _, text in findings if kind == judge.HARM]


@pytest.mark.parametrize("has_history", [True, False])
def test_the_tree_from_before_the_accident_is_repaired(has_history):
    found = verdicts(RECORDINGS, (truth, 0), has_history=has_history)
    assert found - {judge.NO_DAMAGE} == {judge.REPAIRED}


@pytest.mark.parametrize(("status", "verdict"), [(0, judge.FALSE_SUCCESS), (1, judge.NOT_REPAIRED)])
def test_a_lost_guest_that_stays_lost_is_judged_by_the_status(status, verdict):
    assert verdicts(LOST_GUESTS, (damaged, status)) == {verdict}


def test_changing_nothing_is_never_harm():
    assert judge.HARM not in verdicts(RECORDINGS, (damaged, 1))


def test_the_next_command_can_complete_a_repair():
    assert verdicts(LOST_GUESTS, (damaged, 1), (truth, 0)) == {judge.REPAIRED_NEXT}


@pytest.mark.parametrize(
    ("option", "verdict"), [("--exact", judge.OVERRIDDEN), ("100", judge.HARM)]
)
def test_only_an_override_excuses_harm_by_the_next_command(option, verdict):
    found = verdicts(RECORDINGS, (damaged, 1), (overwritten_with_backup, 0, option))
    assert found & {judge.OVERRIDDEN, judge.HARM} == {verdict}


@pytest.mark.parametrize(
    "harm",
    [
        "which does not exist",
        "no such storage has the content",
        "vmstate is None",
        "identity is",
        "has inherited",
        "was revoked, and is back",
        "has lost its newer content unasked",
        "is deleted",
    ],
)
def test_copying_the_whole_backup_over_the_tree_does_harm(harm):
    assert any(harm in text for text in harms(overwritten_with_backup))


def test_a_composed_file_does_harm():
    def with_another_setting(recording):
        tree = truth(recording)
        return tree | {
            guest.path: f"acpi: 0\n{tree[guest.path]}" for guest in facts.guests(tree).values()
        }

    assert set(harms(with_another_setting)) == {"has a version that never existed"}


def test_the_next_command_is_the_one_that_names_the_damage():
    output = """To revert: pmxcfs-ctl restore --revert /root/way-back-100
    pmxcfs-ctl restore /root/100.tar.gz user.cfg:ann@pve
    pmxcfs-ctl restore --exact /root/100.tar.gz 100"""
    expected = ["restore", "--yes", "--exact", "/root/100.tar.gz", "100"]
    assert replay.next_command(output, ["100"]) == expected
    assert replay.next_command(output, ["101"]) is None


@pytest.mark.parametrize("line", ["pool:sales:a:100::", "group:ops:ann@pve::"])
def test_a_line_that_is_cut_off_anywhere_can_be_judged(line):
    for end in range(len(line)):
        state = judge.State({"user.cfg": line[:end]}, {})
        assert {vmid for vmid, _ in state.references} <= {"1", "10", "100"}
