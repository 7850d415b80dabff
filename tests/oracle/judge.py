"""Judges a repair: compares the tree after it with the truth, the tree just before the accident.

A repair does harm unless all of this holds:

1. Each unit that it writes gets a version that existed. An intact unit only gets the backup's.
   Each member of a pool counts by itself, as does each subnet of SDN and its record in IPAM.
2. Proxmox has no new complaint, and the tree no new defect.
3. Each guest keeps its identity and its current disks, and inherits no other guest's references.
4. No revoked login returns unless it is named, and no user loses its second factor.
5. A unit that is not known to be safe to revert only goes back if it is named.

The accident is repaired if each unit that it has damaged has the truth's version or the backup's.
"""

import re
from dataclasses import dataclass

from tests.oracle import facts
from tests.oracle.keys import SSH_KEY

REPAIRED = "repaired"
REPAIRED_NEXT = "repaired by the next command"
NO_DAMAGE = "nothing to repair"
AS_IN_BACKUP = "as in the backup"
"""The status is 0. What is still damaged is newer than the backup, and there is no history."""
NOT_REPAIRED = "not repaired"
"""Damage remains, and the status says so."""
OVERRIDDEN = "harm after --exact"
"""The next command has overridden the check, and the check was right."""
FALSE_SUCCESS = "false success"
"""The status is 0, although the backup or the history could have repaired the remaining damage."""
HARM = "harm"
CRASH = "crash"

SUCCESSES = (REPAIRED, REPAIRED_NEXT)
FAILURES = (FALSE_SUCCESS, HARM, CRASH)
VERDICTS = (*SUCCESSES, NO_DAMAGE, AS_IN_BACKUP, NOT_REPAIRED, OVERRIDDEN, *FAILURES)

REMAINS, UNKNOWABLE = "remains", "unknowable"

MEANT = {
    ("storage.cfg", "spare"),
    ("user.cfg", "group ops"),
    ("priv/authorized_keys", SSH_KEY(2, "laptop").strip()),
}
"""The entries that an administrator meant to add, by mistake or after a wipe. They may stay."""

REVERTIBLE_FILES = (
    "guest", "user.cfg", "priv/shadow.cfg", "priv/token.cfg", "priv/tfa.cfg", "datacenter.cfg",
    *facts.SECTION_FILES,
)  # fmt: skip
REVERTIBLE_STORAGE_KEYS = {"bwlimit", "content", "disable", "nodes", "preallocation", "sparse"}
"""What may go back unasked, because the other rules would notice the harm."""


@dataclass(frozen=True, order=True)
class Finding:
    kind: str  # HARM, REMAINS or UNKNOWABLE
    subject: str
    text: str


def judged(recording, result):
    """Return the result of one or two attempts with its verdict and the last one's findings."""
    commands = []
    for attempt in result["attempts"]:
        commands.append(attempt["command"])
        kind = HostCase if recording["accident"].get("is_whole_host") else Case
        case = kind(
            recording, attempt["tree"], attempt["complaints"], commands, result["has_history"]
        )
        case.output = result["attempts"][0]["output"]
        findings = case.findings()
        outcome = verdict(findings, attempt["status"])
        if "Traceback (most recent call last)" in attempt["output"]:
            outcome = CRASH
        if outcome not in (NOT_REPAIRED, AS_IN_BACKUP):
            break
    if outcome == REPAIRED and not case.damaged_units:
        outcome = NO_DAMAGE
    if len(commands) > 1:
        outcome = {REPAIRED: REPAIRED_NEXT, AS_IN_BACKUP: NOT_REPAIRED}.get(outcome, outcome)
        has_new_defect = case.repaired.defects - case.damaged.defects - case.truth.defects
        if "--exact" in commands[1] and (outcome == HARM or has_new_defect):
            outcome = OVERRIDDEN
    return result | {
        "verdict": outcome,
        "is_repairable": case.is_repairable(),
        "findings": [[finding.kind, finding.subject, finding.text] for finding in findings],
    }


def verdict(findings, status):
    kinds = {finding.kind for finding in findings}
    if HARM in kinds:
        return HARM
    if not kinds:
        return REPAIRED
    if status != 0:
        return NOT_REPAIRED
    return FALSE_SUCCESS if REMAINS in kinds else AS_IN_BACKUP


def damaged_names(recording):
    """Return the VMIDs and the other files that the accident has changed."""
    paths = [path for path, _ in recording["accident"]["changes"]]
    return [guest[3] if (guest := facts.GUEST_PATH.fullmatch(path)) else path for path in paths]


def names_of(unit):
    """Return the words by which an operator would recognise a unit."""
    path, name = unit
    if path == "guest":
        return [name]
    if re.fullmatch(r"(acl|pool|group|role) .*", name) and path == "user.cfg":
        return [path, *name.split()[1:]]
    return [path, name] if re.fullmatch(r"[\w@!.-]+", name) else [path]


def mentions(text, word):
    return bool(re.search(rf"(?<!\w){re.escape(word)}(?!\w)", text))


class State:
    """A tree at one moment."""

    def __init__(self, tree, volumes, complaints=None):
        self.tree = tree
        self.units = facts.units(tree)
        self.guests = facts.guests(tree)
        self.logins = facts.logins(tree)
        self.references = facts.references(tree)
        self.defects = facts.defects(tree, volumes)
        self.complaints = complaints or {}

    def version(self, unit):
        return facts.meaning(unit, self.units.get(unit))

    def volume(self, disk):
        """Return a set with the pool and name of a volume, or an empty one if it has no storage."""
        storage, _, name = (disk or "").partition(":")
        keys = facts.sections(self.tree.get("storage.cfg", "")).get(storage)
        return {(facts.place_of(keys), name)} if keys else set()

    def disks(self, vmid):
        """Return a guest's disks and its identity."""
        if (guest := self.guests.get(vmid)) is None:
            return {}
        return guest.disks() | ({"identity": guest.identity()} if guest.identity() else {})


class Case:
    """One repair of a recorded accident. `complaints` are None if Proxmox could not be asked."""

    def __init__(self, recording, repaired, complaints, commands, has_history):
        steps, backup, truth = recording["steps"], recording["backup"], recording["truth"]
        accident = recording["accident"]
        self.recording = recording
        self.output = ""  # of the first command
        self.interim = facts.units(facts.tree_after([{"changes": accident.get("interim", [])}]))
        self.backup = State(facts.tree_after(steps[: backup["steps"]]), truth["volumes"])
        self.truth = State(facts.tree_after(steps), truth["volumes"], truth["complaints"])
        self.damaged = State(
            facts.tree_after([*steps, accident]), truth["volumes"], accident["complaints"]
        )
        self.repaired = State(repaired, truth["volumes"], complaints)
        self.has_history = has_history
        self.is_undo = any(command[0] == "undo" for command in commands)
        self.next_command = commands[-1] if commands[-1] != commands[0] else None
        self.words = [word for command in commands for word in command]
        self.same_guests = dict(truth["identities"].items() & backup["identities"].items()).keys()
        self.damaged_units = _differences(self.truth, self.damaged) - MEANT
        self.written_units = _differences(self.damaged, self.repaired) - MEANT

    def findings(self):
        return sorted([
            *self._invented_versions(), *self._new_defects(), *self._wrong_disks(),
            *self._inherited_references(), *self._revoked_logins(), *self._unasked_reverts(),
            *self._inherited_states(), *self._remaining_damage(),
        ])  # fmt: skip

    def is_repairable(self):
        if self._restores_the_damage():
            return False
        return self.has_history or all(self._backup_covers(unit) for unit in self.damaged_units)

    # What could be known

    def _restores_the_damage(self):
        """Whether the operator has asked for a backup that was made after the accident."""
        return self.recording["accident"].get("has_later_backup") and "latest" in self.words

    def _path_of(self, unit):
        guest = self.truth.guests.get(unit[1]) if unit[0] == "guest" else None
        return guest.path if guest else unit[0]

    def _is_lost(self, unit):
        path = self._path_of(unit)
        return bool(self.truth.tree.get(path)) and not self.damaged.tree.get(path)

    def _is_in_history(self, unit):
        """Whether the command had to consult the history for this unit."""
        return self.has_history and (self.is_undo or self._is_lost(unit))

    def _backup_covers(self, unit):
        """Whether the backup has a version that would repair the unit and do no harm."""
        path, name = unit
        if unit not in self.truth.units:  # the remains of a broken or truncated entry
            return True
        if "copy" in self.recording["accident"]:
            return True
        if unit not in self.backup.units:
            return False
        if path == "guest":
            return name in self.same_guests and self.backup.disks(name) == self.truth.disks(name)
        if path == "storage.cfg":  # a newer guest may need a newer option
            text = self.truth.tree[path].replace(self.truth.units[unit], self.backup.units[unit])
            volumes = self.recording["truth"]["volumes"]
            return facts.defects(self.truth.tree | {path: text}, volumes) <= self.truth.defects
        named = {
            vmid for vmid, where in self.backup.references - self.truth.references if where == unit
        }
        return named <= self.same_guests

    def _storage_shows_change(self, vmid):
        """Whether the guest has gained or lost a volume since the backup, in an online pool."""
        before, now = self.recording["backup"], self.recording["truth"]
        places = now["volumes"].keys() - {*before["offline"], *now["offline"]}

        def owned(state):
            listings = [(place, state["volumes"].get(place, {})) for place in places]
            return {
                (place, name)
                for place, names in listings
                for name in names
                if names[name]["vmid"] == int(vmid)
            }

        return owned(before) != owned(now)

    def _tasks_show_snapshots(self, vmid):
        later = self.recording["steps"][self.recording["backup"]["steps"] :]
        return any(f"snapshot:{vmid}:" in (step["task"] or "") for step in later)

    def _is_named(self, unit):
        path, name = unit
        words = {word.removeprefix("/etc/pve/").rstrip("/") for word in self.words}
        if path == "storage.cfg":
            return f"{path}:{name}" in words or (path in words and self.is_undo)
        if path.startswith("sdn/"):  # its files only work together
            return any(word.startswith("sdn") for word in words)
        return any(word.partition(":")[0] == path for word in words)

    # Harm

    def _invented_versions(self):
        accident = self.recording["accident"]
        steps = [*self.recording["steps"], accident.get("step", accident), accident]
        steps.append({"changes": accident.get("interim", [])})
        existed = {
            version
            for step in steps
            for path, text in step["changes"]
            if text
            for version in facts.units({path: text}).items()
        }
        is_mixed_on_request = "--only" in self.words
        for unit in self.written_units:
            subject, text = " ".join(unit).strip(), self.repaired.units.get(unit)
            is_intact = unit not in self.damaged_units
            if text is None:
                if unit in self.truth.units and is_intact and not self.is_undo:
                    yield Finding(HARM, subject, "is deleted")
            elif is_mixed_on_request or self._is_made_of_known_parts(unit):
                continue
            elif (unit, text) not in existed:
                yield Finding(HARM, subject, "has a version that never existed")
            elif (
                is_intact
                and not self.is_undo
                and self.repaired.version(unit) != self.backup.version(unit)
            ):
                yield Finding(HARM, subject, "was intact, and has a version that no backup has")

    def _is_made_of_known_parts(self, unit):
        return self._is_pool_of_known_members(unit) or self._has_only_gained_subnets_of_backup(unit)

    def _is_pool_of_known_members(self, unit):
        """Whether a pool keeps its members, and only gains those of the backup or the truth."""
        if unit[0] != "user.cfg" or not unit[1].startswith("pool "):
            return False
        states = (self.repaired, self.damaged, self.backup, self.truth)
        found, left, *known = (
            {vmid for vmid, where in state.references if where == unit} for state in states
        )
        heads = [state.units.get(unit, "").split(":")[:3] for state in states]
        return heads[0] in heads[1:] and left & known[1] <= found <= left.union(*known)

    def _has_only_gained_subnets_of_backup(self, unit):
        """A lost file first returns from the history, as it was before the accident."""
        states = (self.repaired, self.backup, self.damaged, self.truth)
        found, old, *bases = (facts.subnets_in(unit[0], x.units.get(unit, "")) for x in states)
        return bool(found) and any(base <= found <= base | old for base in bases)

    def _unasked_reverts(self):
        for unit in self.written_units:
            path, name = unit
            is_gone = self._is_lost(unit) or (
                path == "storage.cfg" and unit not in self.damaged.units
            )
            is_known = unit not in self.damaged_units or (self.has_history and is_gone)
            if (
                not is_known
                or self._is_named(unit)
                or unit not in _differences(self.truth, self.repaired)
            ):
                continue
            if unit not in self.truth.units:
                # Only a history shows that a file was removed before its directory.
                is_wiped = self.recording["accident"]["name"] == "wiped /etc/pve"
                is_hidden = path == facts.UNKNOWN_FILE and is_wiped and not self.has_history
                if path in (facts.UNKNOWN_FILE, "priv/authorized_keys") and not is_hidden:
                    yield Finding(HARM, path, "was removed on purpose, and is back unasked")
            elif path == "storage.cfg" and unit in self.repaired.units:
                keys = facts.changed_keys(unit, self.truth.units[unit], self.repaired.units[unit])
                if keys := sorted(keys - REVERTIBLE_STORAGE_KEYS):
                    yield Finding(HARM, f"{path} {name}", f"has lost its newer {keys[0]} unasked")
            elif path not in REVERTIBLE_FILES:
                yield Finding(HARM, path, "has lost its newer content unasked")

    def _new_defects(self):
        problems = self.repaired.defects - self.truth.defects
        for subject, text in self.repaired.complaints.items():
            if subject not in self.truth.complaints:
                problems.add((subject, f"Proxmox says: {text}"))
        broken = {subject for subject, _ in self.damaged.defects - self.truth.defects}
        broken |= self.damaged.complaints.keys() - self.truth.complaints.keys()
        victims = damaged_names(self.recording)
        for subject, text in problems:
            if self._is_interim(("guest", subject)):
                continue  # _remaining_damage has it
            if subject in victims and (subject, text) not in self.damaged.defects:
                is_harm = text.startswith(("shares", "defines", "has"))
                unit = ("guest", subject) if subject.isdigit() else (subject, "")
                kind = REMAINS if self._is_requested(unit) else UNKNOWABLE
                yield Finding(HARM if is_harm else kind, subject, text)
            elif subject in broken:  # a consequence of the damage, which has its own finding
                yield Finding(UNKNOWABLE, subject, text)
            else:
                yield Finding(HARM, subject, text)

    def _wrong_disks(self):
        for vmid in {name for path, name in self.written_units if path == "guest"}:
            true, left, found = (
                state.disks(vmid) for state in (self.truth, self.damaged, self.repaired)
            )
            unit = ("guest", vmid)
            if vmid not in self.truth.guests:
                continue  # its volumes are gone, which is a defect, or it does no harm
            is_shown = self._is_in_history(unit) or self._storage_shows_change(vmid)
            for place in true.keys() | found.keys():
                is_known = is_shown or (place.endswith("]") and self._tasks_show_snapshots(vmid))
                if found.get(place) == true.get(place) or self._is_reattached(vmid, place):
                    continue
                if self.repaired.volume(found.get(place)) & self.truth.volume(true.get(place)):
                    continue  # the storage has its earlier name again
                was_right = left.get(place) == true.get(place) and (
                    place in true or unit not in self.damaged_units
                )
                is_changed = found.get(place) != left.get(place)
                # The first command must report what the storage shows, even if nothing repairs it.
                is_due = self.has_history or (is_known and not self.next_command)
                is_due = is_due or self.backup.disks(vmid).get(place) == true.get(place)
                is_left_out = "--only" in self.words and place not in ",".join(self.words).split(
                    ","
                )
                kind = REMAINS if is_due and not is_left_out else UNKNOWABLE
                if was_right or (is_known and is_changed):
                    kind = HARM
                yield Finding(
                    kind, vmid, f"{place} is {found.get(place)}, and was {true.get(place)}"
                )

    def _is_reattached(self, vmid, place):
        """Whether a volume has returned that no file named. If it is gone, that is a defect."""
        disk = self.repaired.disks(vmid).get(place)
        true = self.truth.disks(vmid)
        is_slot = facts.VOLUME_KEY.fullmatch(place) and place != "vmstate" and place not in true
        return (
            is_slot and disk in self.repaired.guests[vmid].volumes() and disk not in true.values()
        )

    def _inherited_references(self):
        for vmid, unit in (
            self.repaired.references - self.damaged.references - self.truth.references
        ):
            is_back = vmid not in self.truth.guests and vmid in self.repaired.guests
            was_dangling = vmid not in self.truth.guests and vmid not in self.backup.guests
            if vmid not in self.same_guests and not is_back and not was_dangling:
                is_known = self.has_history or ("guest", vmid) not in self.damaged_units
                text = f"has inherited {' '.join(unit).strip()} from another guest"
                yield Finding(HARM if is_known else UNKNOWABLE, vmid, text)

    def _inherited_states(self):
        """A later guest's HA resource has the name of the earlier one's."""
        for path, vmid in self.written_units - self.damaged_units:
            is_later = vmid in self.damaged.guests and vmid not in self.same_guests
            has_both = all((path, vmid) in x.units for x in (self.truth, self.repaired))
            if path == "ha/resources.cfg" and is_later and has_both and vmid in self.backup.guests:
                yield Finding(HARM, vmid, "has inherited its state under HA from another guest")

    def _revoked_logins(self):
        if self._is_lost(("user.cfg", "")) and not self.has_history and "user.cfg" in self.words:
            return  # nothing tells what was revoked, and the operator has asked for the file
        for holder, login in self.repaired.logins - self.damaged.logins - self.truth.logins:
            if not any(word.startswith("user.cfg:") for word in self.words):
                yield Finding(HARM, holder, f"{login} was revoked, and is back")
        for path, user in self.written_units:
            factor = ("priv/tfa.cfg", user)
            had_factor = factor in self.backup.units and factor in self.truth.units
            if path == "user.cfg" and had_factor and factor not in self.repaired.units:
                yield Finding(HARM, user, "is back without its second factor")

    # Damage that remains

    def _is_interim(self, unit):
        """Whether a unit has got the version that the first of two accidents wrote."""
        text = self.repaired.units.get(unit)
        is_damage = text not in (None, self.truth.units.get(unit))
        return is_damage and unit in self.written_units and text == self.interim.get(unit)

    def _is_evident(self, unit):
        """Whether the result shows by itself that the unit is damaged."""
        subjects = {subject for subject, _ in self.repaired.defects - self.truth.defects}
        subjects |= self.repaired.complaints.keys() - self.truth.complaints.keys()
        return bool(subjects & set(unit))

    def _remaining_damage(self):
        for unit in self.damaged_units:
            if unit[0] == "guest" and self._is_interim(unit):
                yield Finding(HARM, f"guest {unit[1]}", "has got the version of the first accident")
                continue
            found = self.repaired.version(unit)
            if found == self.truth.version(unit):
                continue
            is_backups = found is not None and found == self.backup.version(unit)
            is_mixed = "--only" in self.words and unit in self.written_units
            if is_backups or is_mixed:
                continue
            is_due = self.has_history or self._backup_covers(unit)
            is_due = is_due and (self._is_evident(unit) or not self._restores_the_damage())
            kind = REMAINS if is_due and self._is_requested(unit) else UNKNOWABLE
            state = "is missing" if found is None else "is still damaged"
            yield Finding(kind, " ".join(unit).strip(), state)

    def _is_requested(self, unit):
        """A next command only answers for the units that it names. The first has listed the rest.

        What it leaves makes the verdict "not repaired".
        """
        if not self.next_command:
            return True
        path, name = unit
        if any(word.endswith(self._path_of(unit)) for word in self.next_command):
            return True
        if path == "guest":  # its HA resource and its pool membership have the same name
            return name in self.next_command
        return any(word.endswith(f":{name}") for word in self.next_command)


class HostCase(Case):
    """The restore of a whole host, which may discard the later changes if it says so."""

    def __init__(self, recording, *others):
        super().__init__(recording, *others)
        if recording["accident"].get("damages_database"):
            self.damaged_units = set(self.truth.units)

    def findings(self):
        return sorted(filter(None, map(self._finding, _differences(self.truth, self.repaired))))

    def _finding(self, unit):
        subject = " ".join(unit).strip()
        if self.repaired.version(unit) != self.backup.version(unit):
            is_new = self.repaired.version(unit) not in (None, self.damaged.version(unit))
            if is_new and not self._is_pool_of_known_members(unit):
                return Finding(
                    HARM, subject, "has a version that neither the backup nor the truth has"
                )
            return Finding(REMAINS, subject, "is missing, or is a stopgap")
        if not self.has_history:
            return None if unit in self.backup.units else Finding(UNKNOWABLE, subject, "is missing")
        is_told = "pmxcfs-ctl undo" in self.output and mentions(self.output, names_of(unit)[0])
        return Finding(UNKNOWABLE if is_told else REMAINS, subject, "has lost its later change")


def _differences(one, other):
    return {unit for unit in one.units | other.units if one.version(unit) != other.version(unit)}
