"""The write path only runs modules that are compiled with mypyc in the packages.

Interpreted code that has not run recently takes as long as the whole rest of a change.
"""

import json
import runpy

from tests.e2e.nodes import PYTHON, REPOSITORY

SPY = """
import atexit, collections, json, sys, threading, time

calls = collections.deque(maxlen=50_000)

def note(frame, event, argument):
    if event == "call" and threading.current_thread() is threading.main_thread():
        calls.append((time.monotonic(), frame.f_code.co_filename, frame.f_code.co_qualname))

def tell():
    sys.setprofile(None)
    with open(FILE, "w") as file:
        json.dump(list(calls), file)

if "pmxcfs" in sys.orig_argv:
    atexit.register(tell)
    sys.setprofile(note)
"""

CHANGES = """
import os, time
for number in range(8):
    time.sleep(0.7)  # out of step with the timers, which tick every second
    began_s = time.monotonic()
    descriptor = os.open("/etc/pve/draft", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    os.write(descriptor, b"text")
    os.close(descriptor)
    os.rename("/etc/pve/draft", "/etc/pve/file")
    print(began_s, time.monotonic())
"""


def test_write_path_runs_only_compiled_modules(make_lab, tmp_path):
    spied = tmp_path / "calls.json"
    (tmp_path / "sitecustomize.py").write_text(f"FILE = {str(spied)!r}\n{SPY}")
    program = tmp_path / "pmxcfs"
    program.write_text(f'#!/bin/sh\nPYTHONPATH={tmp_path} exec {PYTHON} -m pmxcfs "$@"\n')
    program.chmod(0o755)
    lab = make_lab(2, binaries={"node1": str(program)})
    times = lab.exec("node1", PYTHON, "-c", CHANGES).stdout.decode().splitlines()
    lab.stop("node1")
    calls = json.loads(spied.read_text())
    modules = runpy.run_path(str(REPOSITORY / "setup.py"))["hot_modules"]()
    compiled = {str(REPOSITORY / module) for module in modules}
    began_s, ended_s = float(times[0].split()[0]), float(times[-1].split()[1])
    seen = {name for at_s, _, name in calls if began_s < at_s < ended_s}
    assert "HistoryRecorder.put" in seen, "it runs soon after each change"
    cold = []
    for began_s, ended_s in (map(float, line.split()) for line in times):
        during = [(file, name) for at_s, file, name in calls if began_s < at_s < ended_s]
        # mypyc compiles ``typing.cast`` away.
        cold.append({call for call in during if call[0] not in compiled and call[1] != "cast"})
    assert len(cold) == 8
    assert set() in cold, sorted(min(cold, key=len))  # one may coincide with a timer
