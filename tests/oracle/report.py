"""Words the results of a run."""

from collections import Counter

from tests.oracle import judge, verdicts


def totals(results):
    counts = Counter(result["verdict"] for result in results)
    lines = [
        f"{counts[verdict]:6}  {100 * counts[verdict] / len(results):5.1f} %  {verdict}"
        for verdict in judge.VERDICTS
    ]
    accidents = [result for result in results if result["verdict"] != judge.NO_DAMAGE]
    covered = [result for result in accidents if result["is_repairable"]]
    for name, group in (("accidents", accidents), ("that the backup or history covers", covered)):
        repaired = sum(result["verdict"] in judge.SUCCESSES for result in group)
        percent = 100 * repaired / max(1, len(group))
        lines.append(f"{repaired} repaired of {len(group)} {name}: {percent:.1f} %")
    followed = [result["attempts"][1] for result in results if len(result["attempts"]) > 1]
    exact = sum("--exact" in attempt["command"] for attempt in followed)
    forced = sum("--force" in attempt["command"] for attempt in followed)
    lines.append(f"{len(followed)} next commands: {exact} with --exact, {forced} with --force")
    waited = [each for each in covered if each["attempts"][-1].get("has_waited")]
    repaired = sum(each["verdict"] in judge.SUCCESSES for each in waited)
    lines.append(f"{repaired} of the covered repairs had to be repeated once a storage answered")
    return "\n".join([*lines, *_further_totals(results)])


def _further_totals(results):
    faults = Counter(
        kind for each in results for kind in {kind for kind, _ in each.get("faults", ())}
    )
    yield from (f"{faults[kind]:6}  {kind}" for kind in verdicts.FAULTS)
    for name, text in verdicts.COUNTS.items():
        counted = [each["counts"][name] for each in results if name in each.get("counts", ())]
        yield f"{sum(counted)} of {len(counted)} {text}"


def summary(recording, result):
    """Return one line: the accident, the last command, and the worst finding."""
    words = result["attempts"][-1]["command"]
    command = " ".join(word for word in words if word != "--yes" and ".tar" not in word)
    line = f"seed {result['seed']}: {result['verdict']}: {recording['accident']['name']}; {command}"
    for _, subject, text in result["findings"][:1]:
        line += f"; {subject}: {text}"
    faults = dict(reversed(result["faults"]))
    return "\n    ".join([line, *(f"{kind}: {text}" for kind, text in faults.items())])


def story(recording, result):
    """Return the whole history, the output of the commands, and all findings."""
    accident = recording["accident"]
    lines = [step["description"] for step in recording["steps"]]
    lines.insert(
        recording["backup"]["steps"],
        f"# pmxcfs-ctl backup; offline: {recording['backup']['offline']}",
    )
    lines.append(f"# offline: {recording['truth']['offline']}")
    lines += _explanation(result.get("explain_before"))
    for action in filter(None, [accident, accident.get("then")]):
        command = action.get("command") or action["step"]["description"]
        lines.append(f"# the accident ({accident['name']}): {command}")
    if accident.get("has_later_backup"):
        lines.append("# pmxcfs-ctl backup")
    lines += [*_explanation(result.get("explain_after")), *_repair(result)]
    if result.get("other"):
        lines += ["# the same accident again", *_repair(result["other"])]
    lines += [f"{kind}: {text}" for kind, text in result.get("faults", ())]
    return "\n".join(lines)


def _explanation(answer):
    if answer:
        yield f"# pmxcfs-ctl explain: status {answer['status']}"
        yield from verdicts.reported_by_explain(answer)


def _repair(result):
    for attempt in result["attempts"]:
        yield f"# pmxcfs-ctl {' '.join(attempt['command'])}"
        yield from (attempt["output"].rstrip(), f"# status {attempt['status']}")
    yield f"# seed {result['seed']}: {result['verdict']}"
    yield from (f"{kind}: {subject}: {text}" for kind, subject, text in result["findings"])
