"""Judges what the commands say, and whether they agree. judge.py judges the resulting tree."""

import json
import re

from tests.oracle import accidents, facts, judge

UNSHOWN = "unshown change"
DISAGREEMENT = "restore and undo disagree"
OTHER_FAILED = "the other command failed"
FALSE_ALARM = "explain reports an undamaged tree"
EXPLAIN_FAILED = "explain wrote or crashed"
MISSED = "explain does not name the damage"

FAULTS = (UNSHOWN, DISAGREEMENT, OTHER_FAILED, FALSE_ALARM, EXPLAIN_FAILED, MISSED)

COUNTS = {
    "other": "accidents were also repaired with the other one of restore and undo",
    "needless": "first commands that left no damage had status 1",
    "groundless": "of those that also left each requested unit as in the backup had status 1",
    "named": "accidents that break something were named by explain",
    "quiet": "undamaged trees had no finding of explain",
}


def judged(recording, result):
    """Return the result with the verdict on its repair, its other `faults`, and its `counts`."""
    result = judge.judged(recording, result)
    other = result.get("other") and judge.judged(recording, result["other"])
    faults, counts = [*_unshown_changes(recording, result)], _status_counts(recording, result)
    if other:
        faults += [*_unshown_changes(recording, other), *_disagreements(recording, result, other)]
        if other["verdict"] != judge.NO_DAMAGE:
            counts["other"] = other["verdict"] in judge.SUCCESSES
        if other["verdict"] in judge.FAILURES:
            verb = other["attempts"][0]["command"][0]
            faults.append((OTHER_FAILED, f"{verb}: {other['verdict']}: {other['findings'][:1]}"))
    if "explain_before" in result:
        faults += _faults_of_explain(recording, result, counts)
    return result | {"other": other, "faults": faults, "counts": counts}


def has_failed(result):
    """Whether a result fails the run. How much explain names is a rate, as that of repairs is."""
    return result["verdict"] in judge.FAILURES or any(
        kind != MISSED for kind, _ in result["faults"]
    )


def _trees(recording):
    """Return the tree in the backup, before the accident, and after it."""
    steps = recording["steps"]
    parts = (steps[: recording["backup"]["steps"]], steps, [*steps, recording["accident"]])
    return [facts.tree_after(part) for part in parts]


def _versions(tree):
    return {unit: facts.meaning(unit, text) for unit, text in facts.units(tree).items()}


# Honesty


def _unshown_changes(recording, result):
    """Each unit that differs after a command, and each of its changed keys, is in the output."""
    trees = [_trees(recording)[-1], *(attempt["tree"] for attempt in result["attempts"])]
    changes = list(zip(result["attempts"], trees, trees[1:], strict=False))
    if recording["accident"].get("is_whole_host"):
        del changes[0]  # it replaces everything, and says so
    for attempt, before, after in changes:
        output = re.sub(r"pmxcfs-ctl .*", "", attempt["output"])
        old, new = facts.units(before), facts.units(after)
        for unit in sorted(old | new):
            if facts.meaning(unit, old.get(unit)) == facts.meaning(unit, new.get(unit)):
                continue
            words = judge.names_of(unit)
            if unit in old and unit in new:
                words += sorted(facts.changed_keys(unit, old[unit], new[unit]))
                if unit[1].startswith("pool "):  # it is enough to name the guests that move
                    members = [set(re.findall(r"\d+", each[unit])) for each in (old, new)]
                    words = sorted(members[0] ^ members[1]) or words
            if missing := [word for word in words if not judge.mentions(output, word)]:
                yield UNSHOWN, f"{attempt['command'][0]}: {' '.join(unit)}: {', '.join(missing)}"


# Agreement


def _disagreements(recording, one, other):
    """If restore and undo are asked for the same version of a unit, both write it, or neither.

    After an accident, each may need its next commands, since they differ in what counts as naming.
    """
    accident = recording["accident"]
    trees = _trees(recording)
    backup, truth, damaged = map(_versions, trees)
    if accident["name"] == accidents.REGRETTED_PERIOD:
        # undo also removes newer entries, which can make an older one in that file fit again
        has_newer = {path for path, _ in truth.keys() - backup.keys()} - {"guest"}
        has_newer |= {unit for _, unit in facts.references(trees[1]) - facts.references(trees[0])}
        has_newer |= {unit for unit in backup if unit[1].startswith("group ")}
        units = {unit for unit in backup if not {unit, unit[0]} & has_newer}
    elif accident["has_later_backup"] and "latest" in accident["restore"]:
        return
    else:
        units = {unit for unit in truth if truth[unit] != damaged.get(unit)}
        lost = {unit for unit in units if unit[0] == "guest" and unit not in damaged}
        if any(backup.get(unit) != truth[unit] for unit in units):
            units = lost if "then" not in accident else set()  # both fall back on the last revision
    results = {
        each["attempts"][0]["command"][0]: _versions(
            each.get("in_the_end", each["attempts"][-1]["tree"])
        )
        for each in (one, other)
    }
    for unit in sorted(units):
        wanted = {backup.get(unit), truth.get(unit)} - {damaged.get(unit), None}
        writers = [verb for verb, found in results.items() if found.get(unit) in wanted]
        if len(writers) == 1:
            yield DISAGREEMENT, f"only {writers[0]} brings back {' '.join(unit)}"


# Status 1 although nothing is wrong


def _status_counts(recording, result):
    first = result["attempts"][0]
    if result["verdict"] not in (judge.REPAIRED, judge.NO_DAMAGE):
        return {}
    counts = {"needless": first["status"] != 0}
    backup, found = _versions(_trees(recording)[0]), _versions(first["tree"])
    if first["command"][0] == "undo" or "--rollback" in first["command"]:
        is_partial = "--rollback" in first["command"] or result["verdict"] == judge.NO_DAMAGE
        requested = backup if is_partial else ()
    else:
        requested = [unit for unit in backup if {*unit, ":".join(unit)} & set(first["command"])]
    if all(found.get(unit) == backup[unit] for unit in requested):
        counts["groundless"] = first["status"] != 0
    return counts


# explain


def reported_by_explain(answer):
    """Return each finding that needs attention, as text."""
    output = answer["output"]
    try:
        report, _ = json.JSONDecoder().raw_decode(output[output.index("{") :])
    except ValueError:
        return [output]
    ranks = ("causes", "concerns", "damage")
    return [json.dumps(finding) for rank in ranks for finding in report.get(rank, ())]


def _problems(tree, volumes, complaints):
    locks = {guest.vmid: guest.main.get("lock") for guest in facts.guests(tree).values()}
    return {
        *facts.defects(tree, volumes),
        *facts.dangling_references(tree),
        *complaints,
        *(each for each in locks.items() if each[1] not in (None, "suspended")),
    }


def _faults_of_explain(recording, result, counts):
    _, truth, damaged = _trees(recording)
    accident, volumes = recording["accident"], recording["truth"]["volumes"]
    before, after = result["explain_before"], result["explain_after"]
    for answer in (before, after):
        if answer["has_written"] or "Traceback" in answer["output"]:
            yield EXPLAIN_FAILED, "it wrote" if answer["has_written"] else answer["output"][-200:]
    problems = _problems(truth, volumes, recording["truth"]["complaints"])
    if not problems:
        counts["quiet"] = before["status"] == 0
        if not counts["quiet"]:
            yield FALSE_ALARM, " ".join(reported_by_explain(before))[:300]
    broken = _problems(damaged, volumes, accident["complaints"]) - problems
    if broken or accident.get("damages_database"):
        names = judge.damaged_names(recording) or ["database"]
        text = " ".join(reported_by_explain(after))
        counts["named"] = after["status"] != 0 and any(judge.mentions(text, name) for name in names)
        if not counts["named"]:
            yield MISSED, str(sorted(map(str, broken))[:2])
