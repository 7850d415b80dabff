"""Runs on a node: queries status, explain and metrics, writes a file, and queries again.

    diagnosis_probe.py SECONDS PATIENCE

Each round is one line of JSON. The commands run in this process, which saves most of their time.
"""

import io
import json
import os
import subprocess
import sys
import time
from contextlib import redirect_stdout, suppress

from pmxcfs.daemon.admin.handlers import METRICS_FRESH_S
from pmxcfs.tools.ctl import main

WRITE_S_MAX = 5.0
"""A write that takes longer counts as blocked."""

SETTLED_WITHIN_S = 60.0
FILE = f"/etc/pve/probe-{os.uname().nodename}.tmp.1"


def ctl(*words):
    """Return the exit status and the output of pmxcfs-ctl."""
    sys.argv = ["pmxcfs-ctl", *words]
    with redirect_stdout(io.StringIO()) as output:
        try:
            main()
        except SystemExit as end:
            return end.code, output.getvalue()
    raise AssertionError("pmxcfs-ctl returned instead of raising SystemExit")


def ask():
    """Return the state that each output reports. An unresponsive daemon counts as read-only."""
    code, screen = ctl("status")
    explained = json.loads(ctl("explain", "--json")[1])
    metrics_code, text = ctl("metrics")
    lines = [] if metrics_code else [line for line in text.splitlines() if line[0] != "#"]
    metrics = {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines)}
    writable = {
        "status": ["state", "writable"] in [line.split() for line in screen.splitlines()],
        "explain": explained.get("writable", False),
        "metrics": metrics.get("pmxcfs_writable") == 1,
    }
    said = {"exit": code, "screen": screen, "explained": explained, "metrics": metrics}
    return {"writable": writable, "time_s": time.monotonic(), **said}


def write(within_s):
    """Return whether a file can be written to the mount, and not just to the directory below it."""
    script = f"test -e /etc/pve/.version && echo probe >{FILE} && rm {FILE}"
    silent = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    writer = subprocess.Popen(["sh", "-c", script], **silent)
    with suppress(subprocess.TimeoutExpired):
        return writer.wait(within_s) == 0
    writer.kill()
    return False


def verdict_of(before, is_written, after):
    """Return the verdict of a round. It is inconclusive if the state changed during the round."""
    if before["writable"] != after["writable"]:
        return "changing"
    return "right" if {*after["writable"].values()} == {is_written} else "wrong"


def watch(seconds, patience):
    """Print rounds for some seconds, and then until one is right, or two in a row are wrong."""
    began_s, before, last = time.monotonic(), ask(), None
    while True:
        is_written = write(WRITE_S_MAX * patience)
        time.sleep(METRICS_FRESH_S)
        after = ask()
        verdict = verdict_of(before, is_written, after)
        said = {"verdict": verdict, "written": is_written, "before": before, "after": after}
        sys.stdout.write(json.dumps(said) + "\n")
        over_s = time.monotonic() - began_s - seconds
        is_done = over_s > (0 if verdict == "right" else SETTLED_WITHIN_S * patience)
        if is_done or verdict == last == "wrong":
            return
        before, last = after, verdict


if __name__ == "__main__":
    watch(*map(float, sys.argv[1:]))
