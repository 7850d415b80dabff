"""Runs on a node: `killed_ctl.py N ARGUMENT...` is pmxcfs-ctl, killed before its Nth step.

A step starts or stops a service, or moves or removes a file of the cluster. With N = 0 it is not
killed. It waits only briefly for a lock, and runs the script $AT_FSYNC when it syncs /etc/pve.
"""

import itertools
import os
import re
import signal
import subprocess
import sys

from pmxcfs.tools.cluster import conf_update
from pmxcfs.tools.ctl import main
from pmxcfs.tools.executor import run

EVENTS = ("os.rename", "os.rmdir", "os.link", "subprocess.Popen")
STEP = re.compile(r"/etc/pve|/etc/corosync|pve-cluster/config|'systemctl', 'st")
last, steps = int(sys.argv.pop(1)), itertools.count(1)
command = os.getpid()  # beside the C daemon, its child takes the steps


def watch(event, arguments):
    if event in EVENTS and STEP.search(str(arguments[:2])) and next(steps) == last:
        os.kill(command, signal.SIGKILL)


def fsync(descriptor, real=os.fsync):
    real(descriptor)
    if os.path.realpath(f"/proc/self/fd/{descriptor}") in ("/etc/pve", "/etc/pve/.debug"):
        subprocess.run(os.environ.pop("AT_FSYNC", ""), shell=True, check=True)


os.fsync = fsync
run.LOCK_WAIT_S = conf_update.LOCK_TIMEOUT_S = 0.3
sys.addaudithook(watch)
main()
