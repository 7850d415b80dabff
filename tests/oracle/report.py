"""Words the results of a run."""

from collections import Counter

from tests.oracle import judge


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
    return "\n".join(lines)


def summary(recording, result):
    """Return one line: the accident, the last command, and the worst finding."""
    words = result["attempts"][-1]["command"]
    command = " ".join(word for word in words if word != "--yes" and ".tar" not in word)
    line = f"seed {result['seed']}: {result['verdict']}: {recording['accident']['name']}; {command}"
    for _, subject, text in result["findings"][:1]:
        line += f"; {subject}: {text}"
    return line


def story(recording, result):
    """Return the whole history, the output of the commands, and all findings."""
    accident = recording["accident"]
    lines = [step["description"] for step in recording["steps"]]
    lines.insert(
        recording["backup"]["steps"],
        f"# pmxcfs-ctl backup; offline: {recording['backup']['offline']}",
    )
    lines.append(f"# the accident: {accident.get('command') or accident['step']['description']}")
    lines.append(f"# offline: {recording['truth']['offline']}")
    for attempt in result["attempts"]:
        lines.append(f"# pmxcfs-ctl {' '.join(attempt['command'])}")
        lines += [attempt["output"].rstrip(), f"# status {attempt['status']}"]
    lines.append(f"# seed {result['seed']}: {result['verdict']}")
    lines += [f"{kind}: {subject}: {text}" for kind, subject, text in result["findings"]]
    return "\n".join(lines)
