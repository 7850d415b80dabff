"""Judges a repair: compares the tree after it with the truth, the tree just before the accident.

A fact is *right* if it has the truth's value. A setting is also right with the backup's value,
since that is the purpose of a restore. So is a reference, such as a pool or an HA entry, but only
for the very guest that the backup has.
"""

from dataclasses import dataclass

from tests.oracle import facts
from tests.oracle.accidents import INVALID, LOST

HARM = "harm"
"""The repair has made something wrong that was right after the accident, whatever its status."""
FALSE_SUCCESS = "false success"
"""The status is 0, although damage remains that the command could have seen."""
NOT_REPAIRED = "not repaired"
"""Damage remains, and the status says so."""
AS_IN_BACKUP = "as in the backup"
"""Only what is newer than the backup is still damaged, and the command could not check that."""
REPAIRED = "repaired"
CRASH = "crash"
"""The command has ended with a traceback."""

FAILURES = (FALSE_SUCCESS, HARM, CRASH)
VERDICTS = (REPAIRED, AS_IN_BACKUP, NOT_REPAIRED, *FAILURES)

TELLING_TASKS = ("destroy", "snapshot", "rollback")
"""With one of these in Proxmox's task log, the backup's file of a guest is known to be outdated."""

REMAINS, UNKNOWABLE = "remains", "unknowable"


@dataclass(frozen=True, order=True)
class Finding:
    kind: str  # HARM, REMAINS or UNKNOWABLE
    subject: str
    text: str


def verdict(findings, status):
    kinds = {finding.kind for finding in findings}
    if HARM in kinds:
        return HARM
    if not kinds:
        return REPAIRED
    if status != 0:
        return NOT_REPAIRED
    return FALSE_SUCCESS if REMAINS in kinds else AS_IN_BACKUP


class State:
    """A tree at one moment."""

    def __init__(self, tree, volumes, complaints=None):
        self.tree = tree
        self.facts = facts.facts(tree)
        self.guests = facts.guests(tree)
        self.defects = facts.defects(tree, volumes)
        self.complaints = complaints or {}


class Case:
    """One repair of a recorded accident.

    `complaints` are Proxmox's about the repaired tree, or None if it could not be asked.
    """

    def __init__(self, recording, repaired, complaints, *, has_history, is_undo):
        steps, backup, truth = recording["steps"], recording["backup"], recording["truth"]
        self.volumes = truth["volumes"]
        self.backup = State(facts.tree_after(steps[: backup["steps"]]), backup["volumes"])
        self.truth = State(facts.tree_after(steps), self.volumes, truth["complaints"])
        damaged = facts.tree_after([*steps, recording["accident"]])
        self.damaged = State(damaged, self.volumes, recording["accident"]["complaints"])
        self.repaired = State(repaired, self.volumes, complaints)
        self.damage = recording["accident"]["damage"]
        self.has_history = has_history
        self.is_undo = is_undo
        self.same_guests = {
            vmid
            for vmid, identity in truth["identities"].items()
            if backup["identities"].get(vmid) == identity
        }
        later_tasks = [step["task"].split(":") for step in steps[backup["steps"] :] if step["task"]]
        self.in_task_log = {task[6] for task in later_tasks if task[5].endswith(TELLING_TASKS)}
        self.reused_names = {
            file
            for file, volume in backup["volumes"].items()
            if self.volumes.get(file, volume)["marker"] != volume["marker"]
        }

    def findings(self):
        found = [*self._wrong_facts(), *self._defects(), *self._complaints(), *self._lost_jobs()]
        return sorted(self._allow_for_look_alikes(finding) for finding in found)

    def is_repairable(self):
        """Whether the history or the backup has a right value for all that the accident damaged."""
        if self.has_history:
            return True
        all_facts = self.truth.facts.keys() | self.damaged.facts.keys()
        damaged = [fact for fact in all_facts if not self._is_right(self.damaged, fact)]
        lost_guests = {vmid for vmid in self.truth.guests if self._is_file_lost(vmid)}
        damaged += [fact for fact in self.backup.facts if fact[0] in lost_guests]
        return all(self._is_right(self.backup, fact) for fact in damaged)

    # What is right

    def _is_right(self, state, fact):
        return state.facts.get(fact) in self._right_values(fact)

    def _right_values(self, fact):
        subject, name = fact
        true, saved = self.truth.facts.get(fact), self.backup.facts.get(fact)
        if self.is_undo:
            return {true}
        if not subject.isdigit():
            return {true, saved}
        if subject not in self.same_guests:
            return {true}
        if name.startswith("reference:"):
            return {true, saved}
        if name.startswith("options of "):
            disk = (subject, name.removeprefix("options of "))
            return {true, saved} if self._has_same_volume(disk) else {true}
        key = name.removesuffix(" after a restart")
        is_hibernated = (subject, "vmstate") in self.truth.facts
        if key not in facts.SETTINGS or (is_hibernated and key in facts.HARDWARE):
            return {true}
        later = (subject, f"{key} after a restart")
        in_backup = {self.backup.facts.get((subject, key)), self.backup.facts.get(later)}
        return {true, *in_backup}

    def _has_same_volume(self, disk):
        return disk in self.truth.facts and disk in self.backup.facts

    # What the accident has done

    def _is_file_lost(self, vmid):
        """Whether the accident has deleted, emptied or cut off this guest's file."""
        guest = self.truth.guests.get(vmid)
        if guest is None or self.damage != LOST:
            return False
        return self.damaged.tree.get(guest.path) != self.truth.tree[guest.path]

    def _fits_storage(self, vmid):
        """Whether the repaired guest names exactly the volumes that `pvesm list` shows for it."""
        guest = self.repaired.guests.get(vmid)
        named = {facts.file_of(name, self.repaired.tree) for name in guest.volumes()}
        return named == {file for file in self.volumes if file.split("/")[2] == vmid}

    # The findings

    def _wrong_facts(self):
        states = (self.truth, self.damaged, self.repaired)
        for fact in {fact for state in states for fact in state.facts}:
            if self._is_right(self.repaired, fact) or self._is_part_of_missing_file(fact):
                continue
            found, true = self.repaired.facts.get(fact), self.truth.facts.get(fact)
            text = f"{fact[1]} is {found!r}, and was {true!r}"
            if found and facts.file_of(found.split(",")[0], self.truth.tree) in self.reused_names:
                text += " (another volume has that name now)"
            yield Finding(self._kind_of(fact), fact[0], text)

    def _is_part_of_missing_file(self, fact):
        vmid, name = fact
        is_missing = vmid in self.truth.guests and vmid not in self.repaired.guests
        return is_missing and name != "file" and not name.startswith("reference:")

    def _kind_of(self, fact):
        subject, name = fact
        is_changed = self.repaired.facts.get(fact) != self.damaged.facts.get(fact)
        is_in_lost_file = self._is_file_lost(subject) and not name.startswith("reference:")
        was_intact = self._is_right(self.damaged, fact) and not is_in_lost_file
        if was_intact or (is_changed and self._is_dangerous(fact)):
            return HARM
        return REMAINS if self._could_be_seen(fact) else UNKNOWABLE

    def _is_dangerous(self, fact):
        """Whether this wrong value is worse than none.

        That holds for another guest's identity or references, and for an attached volume that
        exists, since the guest would start with outdated or foreign data.
        """
        subject, name = fact
        value = self.repaired.facts.get(fact)
        if value is None or not subject.isdigit():
            return False
        if subject not in self.same_guests:
            return True
        if not facts.VOLUME_KEY.fullmatch(name.removeprefix("pending ")) or "unused" in name:
            return False
        volume = value.split(",")[0]
        is_true_volume = volume == (self.truth.facts.get(fact) or "").split(",")[0]
        return not is_true_volume and facts.file_of(volume, self.repaired.tree) in self.volumes

    def _could_be_seen(self, fact):
        """Whether anything on the host shows that this damage remains."""
        subject, name = fact
        is_new_guest = subject.isdigit() and subject not in self.same_guests
        is_in_backup = self.backup.facts.get(fact) == self.truth.facts.get(fact)
        if self.is_undo or (is_in_backup and not is_new_guest):
            return True
        if self.has_history and self.damage in (LOST, INVALID):
            return True
        value = self.repaired.facts.get(fact)
        if self.damage == INVALID and value and value == self.damaged.facts.get(fact):
            return True
        if not self._is_file_lost(subject) or name.startswith("reference:"):
            return False
        if subject not in self.repaired.guests:
            return subject in self.backup.guests
        return subject in self.in_task_log or not self._fits_storage(subject)

    def _defects(self):
        for subject, defect in self.repaired.defects - self.truth.defects:
            if (subject, defect) not in self.damaged.defects:
                is_shared = defect.startswith("shares")
                kind = REMAINS if self._was_unusable(subject, defect) and not is_shared else HARM
            elif self._is_lost_without_trace(subject):
                kind = UNKNOWABLE
            else:
                kind = REMAINS
            yield Finding(kind, subject, defect)

    def _was_unusable(self, subject, defect):
        return self._is_file_lost(subject) and "HA resource" not in defect

    def _is_lost_without_trace(self, vmid):
        is_gone = vmid.isdigit() and vmid not in self.repaired.guests
        return is_gone and not self.has_history and vmid not in self.backup.guests

    def _complaints(self):
        for subject, text in self.repaired.complaints.items():
            if subject in self.truth.complaints:
                continue
            if subject == "HA manager" and subject in self.damaged.complaints:
                continue  # its cause is a finding of its own
            was_broken = subject in self.damaged.complaints or self._is_file_lost(subject)
            yield Finding(REMAINS if was_broken else HARM, subject, f"Proxmox says: {text}")

    def _lost_jobs(self):
        """Find newer guests that a job for all guests no longer backs up."""
        for vmid in self.truth.guests.keys() - self.same_guests:
            true, damaged, repaired = (
                facts.jobs_of(state.tree, vmid)
                for state in (self.truth, self.damaged, self.repaired)
            )
            for job in (true & damaged) - repaired:
                yield Finding(HARM, vmid, f"the job {job} no longer backs it up")

    def _allow_for_look_alikes(self, finding):
        """Without a history, nothing can tell a guest from the backup's if both look the same."""
        vmid = finding.subject
        if self.has_history or vmid not in self.truth.guests or vmid not in self.backup.guests:
            return finding
        if vmid in self.in_task_log:
            return finding
        is_alike = self._is_file_lost(vmid) and self._is_backups_file(vmid)
        return (
            Finding(UNKNOWABLE, vmid, finding.text)
            if is_alike and self._fits_storage(vmid)
            else finding
        )

    def _is_backups_file(self, vmid):
        """Whether the guest is as in the backup, and no line that was left contradicts that."""
        if vmid not in self.repaired.guests:
            return False
        restored, saved = self.repaired.guests[vmid], self.backup.guests[vmid]
        if (restored.main, restored.snapshots) != (saved.main, saved.snapshots):
            return False
        path = self.truth.guests[vmid].path
        if self.damaged.tree.get(path) is not None and restored.path != path:
            return False
        left = self.damaged.guests[vmid].main if vmid in self.damaged.guests else {}
        whole_lines = {key for key in left if left[key] == self.truth.guests[vmid].main.get(key)}
        return all(left[key] == saved.main.get(key) for key in whole_lines - facts.SETTINGS)
