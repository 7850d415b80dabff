"""Runs on a node: `killed_ctl.py N ARGUMENT...` is pmxcfs-ctl, killed before its Nth step.

A step starts or stops a service, or moves or removes a file of the cluster.
"""

import itertools
import os
import re
import signal
import sys

from pmxcfs.tools.ctl import main

EVENTS = ("os.rename", "os.rmdir", "os.link", "subprocess.Popen")
STEP = re.compile(r"/etc/pve|/etc/corosync|pve-cluster/config|'systemctl', 'st")
last, steps = int(sys.argv.pop(1)), itertools.count(1)


def watch(event, arguments):
    if event in EVENTS and STEP.search(str(arguments[:2])) and next(steps) == last:
        os.kill(os.getpid(), signal.SIGKILL)


sys.addaudithook(watch)
main()
