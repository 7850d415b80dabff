"""Runs on a node: prints the facts that `explain` gathers, and the codes of its findings."""

import json
from dataclasses import asdict

from pmxcfs.core.options import RUN_DIR
from pmxcfs.tools.explain.explain import findings, gather
from pmxcfs.tools.explain.no_answer import inspect_silence, silence_advice
from pmxcfs.tools.system.c_daemon import probes
from pmxcfs.tools.system.client import UnreachableError

observations = []


def observe(pid, real=probes.observe):
    observations.append(real(pid))
    return observations[-1]


probes.observe = observe
try:
    facts = gather(RUN_DIR, is_thorough=True)
except UnreachableError as error:
    silence = inspect_silence(error)
    print(json.dumps({"codes": [silence_advice(silence).code], "silence": asdict(silence)}))
else:
    codes = [each["code"] for rank in findings(facts).as_json().values() for each in rank]
    recording = {"codes": codes, "facts": asdict(facts)}
    if observations:
        recording["observation"] = asdict(observations[0])
    print(json.dumps(recording))
