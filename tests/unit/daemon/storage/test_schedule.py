"""When commits and checkpoints are due."""

import pytest

from pmxcfs.daemon.storage.schedule import Schedule

SAVES = ", ".join(f"save {at}, seal" for at in range(100, 160, 5))
INTERRUPTED = "save 160, seal, interrupted 160"

CASES = {  # the events, and then the times of the next commit and checkpoint; 0 is at once
    "idle": ("succeed", None, None),
    "a save": ("save 100", 100.01, 108),
    "saves share a commit": ("save 100, save 100.004", 100.01, 108.004),
    "status waits": ("status 100, status 105", 130, 113),
    "a save takes the status along": ("status 100, save 105", 105.01, 113),
    "status does not delay a save": ("save 100, status 100.005", 100.01, 108.005),
    "fsync": ("status 100, request", 0, 108),
    "changes never pause": (SAVES, None, 160),
    "a large log": ("save 100, seal, grow", None, 0),
    "after a checkpoint": ("save 100, seal, done", None, None),
    "status during a checkpoint": ("save 100, seal, status 109, done", 139, 117),
    "a checkpoint gives way": ("save 100, seal, save 109", 109.01, 117),
    "and is repeated": (f"{SAVES}, {INTERRUPTED}", None, 161),
    "however slow the syncs": (f"{SAVES}{f', {INTERRUPTED}' * 3}, save 161", 161.01, 161),
    "but not with a large log": (f"{SAVES}{f', {INTERRUPTED}' * 5}, grow, save 161", None, 0),
    "unless the daemon stops": ("save 100, seal, grow, save 101, stop", 101.01, None),
    "a reader holds up no commit": ("save 1, seal, grow, save 2, blocked 2", 2.01, 3),
    "a locked database": ("save 100, seal, locked 101", 101.1, None),
    "a full disk": ("save 100, seal, full 101, request", 102, None),
    "and its end": ("save 100, seal, full 101, succeed", None, 108),
}


def test_at_the_start_both_are_due():
    assert (Schedule().commit_due_s(0), Schedule().checkpoint_due_s(0)) == (0, 0)


@pytest.mark.parametrize(("events", "commit_s", "checkpoint_s"), CASES.values(), ids=CASES)
def test_deadlines(events, commit_s, checkpoint_s):
    schedule, log_bytes = Schedule(), [4096]
    actions = {
        "save": lambda at: schedule.note_change(at, may_wait=False),
        "status": lambda at: schedule.note_change(at, may_wait=True),
        "request": schedule.request_commit,
        "seal": schedule.note_sealed,
        "locked": lambda at: schedule.note_failure(at, is_full=False),
        "full": lambda at: schedule.note_failure(at, is_full=True),
        "succeed": schedule.note_success,
        "grow": lambda: log_bytes.append(5 * 2**20),
        "done": schedule.note_checkpoint,
        "interrupted": lambda at: schedule.postpone_checkpoint(at, is_interrupted=True),
        "blocked": lambda at: schedule.postpone_checkpoint(at, is_interrupted=False),
        "stop": lambda: setattr(schedule, "is_stopping", True),
    }
    for event in f"seal, done, {events}".split(", "):
        verb, *times = event.split()
        actions[verb](*map(float, times))
    due_s = schedule.commit_due_s(log_bytes[-1]), schedule.checkpoint_due_s(log_bytes[-1])
    assert due_s == pytest.approx((commit_s, checkpoint_s))
