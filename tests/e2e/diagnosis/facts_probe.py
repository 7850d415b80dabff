"""Runs on a node: prints the facts that `explain` gathers, and the codes of its findings."""

import json
from dataclasses import asdict

from pmxcfs.options import RUN_DIR
from pmxcfs.tools.client import UnreachableError
from pmxcfs.tools.diagnosis.explain import findings, gather
from pmxcfs.tools.diagnosis.no_answer import inspect_silence, silence_advice

try:
    facts = gather(RUN_DIR, is_thorough=True)
except UnreachableError as error:
    silence = inspect_silence(error)
    print(json.dumps({"codes": [silence_advice(silence).code], "silence": asdict(silence)}))
else:
    codes = [each["code"] for rank in findings(facts).as_json().values() for each in rank]
    print(json.dumps({"codes": codes, "facts": asdict(facts)}))
