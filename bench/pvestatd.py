"""Measures the daemon's CPU time under Proxmox's real pvestatd, beside the C daemon's.

    PMXCFS_REFERENCE=/path/to/pmxcfs PVE_PERL_LIB=/path/to/modules make bench-pvestatd

Each daemon has a cluster of three nodes with rrdcached, and both run at the same time. pvestatd
runs on every node, and publishes the metrics of its guests every 10 s. The guests are stopped.
Their RRD files take 8 MiB of disk space for each guest.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from pmxcfs_lab.eventually import wait_while
from pmxcfs_lab.lab import Lab

from bench.day import FURNISHED_WITHIN_S, NODES, typical_cluster
from bench.life import probe

ROUND_S = 10
RRD_KINDS = ("node", "vm", "storage")

PVESTATD = """
mkdir -p /run/lock/pve-manager /run/qemu-server /run/pve /var/log/pve/tasks /var/lib/vz \
    /etc/pve/priv/lock /etc/pve/nodes/$(hostname)/lxc /etc/pve/nodes/$(hostname)/qemu-server
for vmid in "$@"; do
    printf 'name: vm%s\\ncores: 2\\nmemory: 2048\\n' $vmid >/etc/pve/local/qemu-server/$vmid.conf
done
exec perl "$PERL5LIB/bin/pvestatd" start --debug 1 >/var/log/pvestatd.log 2>&1
"""


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(prog="make bench-pvestatd", description=__doc__)
    parser.add_argument("--guests", type=int, default=500, help="in the cluster; default: 500")
    parser.add_argument("--rounds", type=int, default=12, help="default: 12")
    wanted = parser.parse_args()
    for name in ("PMXCFS_REFERENCE", "PVE_PERL_LIB"):
        if not os.environ.get(name):
            parser.error(f"set {name}, see docs/testing.md")
    binaries = {"ours": None, "reference": os.environ["PMXCFS_REFERENCE"]}
    with ExitStack() as stack:
        labs = [
            stack.enter_context(typical_cluster(f"statd-{who}", binary))
            for who, binary in binaries.items()
        ]
        for lab in labs:
            stack.enter_context(_pvestatd_on(lab, wanted.guests))
        for lab in labs:
            _wait_for_rrd_files(lab, wanted.guests)
        time.sleep(ROUND_S)  # the first round with all files checks each of them
        print(f"measuring {wanted.rounds} rounds", file=sys.stderr, flush=True)
        before = [_cpu_ms(lab) for lab in labs]
        time.sleep(wanted.rounds * ROUND_S)
        ours, theirs = (
            (_cpu_ms(lab) - was) / wanted.rounds for lab, was in zip(labs, before, strict=True)
        )
    print(f"| pvestatd with {wanted.guests} guests | ours | reference | ratio |\n|---|---|---|---|")
    print(f"| CPU, ms a round | {ours:.1f} | {theirs:.1f} | {ours / theirs:.2f} |")


@contextmanager
def _pvestatd_on(lab: Lab, guests: int) -> Iterator[None]:
    shell = ["env", f"PERL5LIB={os.environ['PVE_PERL_LIB']}", "sh", "-ec", PVESTATD, "sh"]
    vmids = [str(100 + number) for number in range(guests)]
    for node in NODES:  # pvestatd chooses its metrics format by these directories
        lab.run(node, "mkdir", "-p", *(f"/var/log/rrd/pve-{kind}-9.0" for kind in RRD_KINDS))
    processes = [
        subprocess.Popen(
            lab.attach_argv(node, [*shell, *vmids[index :: len(NODES)]]), stdin=subprocess.DEVNULL
        )
        for index, node in enumerate(NODES)
    ]
    try:
        yield
        if any(process.poll() is not None for process in processes):
            raise SystemExit("pvestatd exited during the measurement")
    finally:
        for process in processes:
            process.kill()
            process.wait()


def _wait_for_rrd_files(lab: Lab, guests: int) -> None:
    def reason() -> str | None:
        for node in NODES:
            count = len(lab.run(node, "ls", "/var/log/rrd/pve-vm-9.0").split())
            if count < guests:
                log = lab.exec(node, "tail", "/var/log/pvestatd.log").stdout.decode()
                return f"{node} has {count} of {guests} RRD files\n{log}"
        return None

    wait_while(reason, FURNISHED_WITHIN_S, "pvestatd has not published all guests", every_s=5.0)


def _cpu_ms(lab: Lab) -> float:
    """Return the CPU time that an average node's daemon has used so far, with its IPC proxy."""
    return statistics.mean(probe(lab, node, "spent")["cpu_ms"] for node in NODES)


if __name__ == "__main__":
    main()
