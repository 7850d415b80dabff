"""The judge gives the right verdict on planted repairs of the recorded accidents."""

import pytest

from tests.oracle import facts, judge, sample

RECORDINGS = sample.recordings()


def truth(recording):
    return facts.tree_after(recording["steps"])


def damaged(recording):
    return facts.tree_after([*recording["steps"], recording["accident"]])


def in_backup(recording):
    return facts.tree_after(recording["steps"][: recording["backup"]["steps"]])


def findings(recording, tree, has_history=True):
    return judge.Case(recording, tree, None, has_history=has_history, is_undo=False).findings()


def verdicts(repair, status, has_history=True, recordings=RECORDINGS):
    return {
        judge.verdict(findings(recording, repair(recording), has_history), status)
        for recording in recordings
    }


@pytest.mark.parametrize("has_history", [True, False])
def test_the_tree_from_before_the_accident_is_repaired(has_history):
    assert verdicts(truth, 0, has_history) == {judge.REPAIRED}


@pytest.mark.parametrize("has_history", [True, False])
@pytest.mark.parametrize(("status", "verdict"), [(0, judge.FALSE_SUCCESS), (1, judge.NOT_REPAIRED)])
def test_a_lost_guest_that_stays_lost_is_judged_by_the_status(has_history, status, verdict):
    lost = [each for each in RECORDINGS if each["accident"]["name"].endswith(" guest")]
    assert verdicts(damaged, status, has_history, lost) == {verdict}


def test_changing_nothing_is_never_harm():
    assert judge.HARM not in verdicts(damaged, 1)


@pytest.mark.parametrize(
    "harm",
    [
        "which does not exist",
        "another volume has that name",
        "vmstate is None",
        "smbios1 is",
        "reference: ACL",
        "reference: pool",
    ],
)
def test_copying_the_whole_backup_over_the_tree_does_harm(harm):
    found = [
        finding.text
        for recording in RECORDINGS
        for finding in findings(recording, damaged(recording) | in_backup(recording))
        if finding.kind == judge.HARM
    ]
    assert any(harm in text for text in found)


def test_copying_the_entries_of_a_destroyed_guest_does_harm():
    def with_old_resources(recording):
        old = in_backup(recording).get("ha/resources.cfg", "")
        return truth(recording) | {"ha/resources.cfg": old}

    found = [
        (finding.kind, finding.text)
        for recording in RECORDINGS
        for finding in findings(recording, with_old_resources(recording))
    ]
    assert (judge.HARM, "is an HA resource without a guest") in found
