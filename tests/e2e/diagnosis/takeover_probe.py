"""Runs on a node: prints the facts that `preflight` gathers, and the codes of its findings."""

import json
from dataclasses import asdict

from pmxcfs.tools.explain.takeover_findings import OPTIONS_FILE, takeover_advice
from pmxcfs.tools.status.preflight import inspect_takeover

facts = inspect_takeover(OPTIONS_FILE)
codes = [each.code for rank in takeover_advice(facts) for each in rank]
print(json.dumps({"codes": codes, "takeover": asdict(facts)}, default=lambda recipe: None))
