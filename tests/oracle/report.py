"""Words the results of a run."""

from collections import Counter

from tests.oracle import judge


def totals(results):
    counts = Counter(result["verdict"] for result in results)
    lines = [
        f"{counts[verdict]:6}  {100 * counts[verdict] / len(results):5.1f} %  {verdict}"
        for verdict in judge.VERDICTS
    ]
    repairable = [result for result in results if result["is_repairable"]]
    repaired = sum(result["verdict"] == judge.REPAIRED for result in repairable)
    lines.append(
        f"{repaired} repaired of the {len(repairable)} that a history or the backup covers"
    )
    return "\n".join(lines)


def summary(recording, result):
    """Return one line: the accident, the command, and the worst finding."""
    command = " ".join(word for word in result["command"] if word != "--yes")
    line = f"seed {result['seed']}: {result['verdict']}: {recording['accident']['name']}; {command}"
    for _, subject, text in result["findings"][:1]:
        line += f"; {subject}: {text}"
    return line


def story(recording, result):
    """Return the whole history, the repair's output and all findings."""
    accident = recording["accident"]
    lines = [step["description"] for step in recording["steps"]]
    lines.insert(recording["backup"]["steps"], "# pmxcfs-ctl backup")
    lines.append(f"# the accident: {accident.get('command') or accident['step']['description']}")
    lines.append(f"# pmxcfs-ctl {' '.join(result['command'])}")
    lines += [result["output"].rstrip(), f"# status {result['status']}: {result['verdict']}"]
    lines += [f"{kind}: {subject}: {text}" for kind, subject, text in result["findings"]]
    return "\n".join(lines)
