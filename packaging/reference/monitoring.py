"""The pages of the metrics and the alerts."""

import re
from collections import defaultdict
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, patch

import yaml
from prometheus_client.core import Metric

from pmxcfs.daemon.admin import metrics
from reference.markdown import Blocks, code, prose, table, terms

ALERTS = Path(__file__).parents[2] / "docs/monitoring/alerts.yml"
SUFFIXES = {"counter": "_total", "info": "_info"}


def metrics_page() -> Blocks:
    """List the metrics with their labels, types and help texts."""
    yield "# Metrics"
    yield (
        "[Monitoring](../administration.md#monitoring) explains the setup. Beside the metrics "
        "below, the daemon has those of any Python process, such as `process_cpu_seconds_total`, "
        "`process_resident_memory_bytes` and `process_open_fds`. Those of corosync come from its "
        "statistics, and are absent if it does not answer within a second."
    )
    yield (
        "Each scrape also pings the other members, to detect daemons that hang. It takes up to a "
        "second if one hangs, and three seconds if corosync delivers no messages. With "
        "`--fsync-wait 0` there is no such ping, so `pmxcfs_writable` only reflects a hanging "
        "corosync after a write has timed out."
    )
    yield "## All metrics"
    yield terms(sorted((_name(each), prose(each.documentation)) for each in _families()))
    yield "## Queues"
    yield "These are the queues of `pmxcfs_queue_length`. GROUP is `tree`, `status` or `durable`."
    yield table(("queue", "contents"), ((f"`{key}`", text) for key, text in metrics.QUEUES.items()))


def _families() -> list[Metric]:
    """Run the daemon's collector on a stand-in that has every component. Values are ignored."""
    state: Any = defaultdict(MagicMock)
    with patch.multiple(
        metrics,
        tree_hosts=lambda _: (),
        _buckets=lambda _: [("+Inf", 0)],
        IO_COUNTS=MagicMock(read_text=lambda: "write_bytes: 0"),
    ):
        return [*metrics.NodeCollector(MagicMock(), state, None).collect()]


def _name(family: Metric) -> str:
    labels = family.samples[0].labels if family.type == "info" else vars(family)["_labelnames"]
    braces = f"{{{','.join(labels)}}}" if labels else ""
    return f"`{family.name}{SUFFIXES.get(family.type, '')}{braces}` ({family.type})"


def alerts_page() -> Blocks:
    """List the alerts. The comment above each rule says what to do."""
    yield "# Alerts"
    yield (
        "These are the rules of [`alerts.yml`](../monitoring/alerts.yml), which you "
        "[load into Prometheus](../administration.md#monitoring). For most of them, "
        "`pmxcfs-ctl explain` on the node names the cause."
    )
    text = ALERTS.read_text()
    advice = {name: lines for lines, name in re.findall(r"((?:\n +# .*)+)\n +- alert: (\w+)", text)}
    groups = yaml.safe_load(text)["groups"]
    rules = {rule["alert"]: rule for each in groups for rule in each["rules"] if "alert" in rule}
    for name, rule in sorted(rules.items()):
        summary = re.sub(
            r"\{\{ \$(?:labels\.)?(\w+) \}\}",
            lambda variable: variable[1].upper(),
            rule["annotations"]["summary"],
        )
        when = f"when this has held for {rule['for']}" if "for" in rule else "as soon as this holds"
        yield f"## {name}"
        yield f"> {prose(summary)}"
        yield re.sub(r"\n +# ", " ", advice[name]).strip()
        yield f"Its severity is `{rule['labels']['severity']}`. It fires {when}:"
        yield code(rule["expr"], "promql")
