"""Measures the disk usage that a flapping node causes on the other nodes.

    python -m bench.absence [--mib 100] [--flaps 5] [--binary PATH]

node3's daemon is stopped and restarted repeatedly, first with a change during each absence, then
without. The figures are node1's: the bytes that its daemon has written to any file, and the size of
the trees that it has stored as merge bases.
"""

import argparse
import os
import time

from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.provider import Service

MIB = 2**20
WRITTEN = "awk '/^wchar/ {print $2}' /proc/$(cat /run/pve-cluster.pid)/io"
STORED = "cat /var/lib/pve-cluster/config.db.common-* 2>/dev/null | wc -c"


def main() -> None:
    """Measure, and print a line for each absence."""
    parser = argparse.ArgumentParser(prog="python -m bench.absence", description=__doc__)
    parser.add_argument("--mib", type=int, default=100, help="the size of the tree")
    parser.add_argument("--flaps", type=int, default=5)
    parser.add_argument("--binary", help="another pmxcfs for all nodes")
    wanted = parser.parse_args()
    lab = open_lab(f"absence-{os.getpid()}", lambda line: None)
    binaries = {f"node{number}": wanted.binary for number in (1, 2, 3) if wanted.binary}
    try:
        lab.up(make_plan(lab.name, 3, binaries), is_owned=True)
        fill = "dd if=/dev/urandom of=/etc/pve/file$n bs=512K count=1 iflag=fullblock"
        lab.exec(
            "node1",
            "sh",
            "-ec",
            f"for n in $(seq {wanted.mib * 2}); do {fill}; done",
            timeout_s=600,
        )
        _written_at_rest(lab)
        print("| during the absence | MiB written | MiB stored | MiB stored after it |")
        for change in ["date >/etc/pve/note"] * wanted.flaps + ["true"] * wanted.flaps:
            before = _written_at_rest(lab)
            lab.stop("node3", [Service.PMXCFS])
            _shell(lab, change)
            _written_at_rest(lab)
            stored = int(_shell(lab, STORED))
            lab.start("node3", [Service.PMXCFS])
            lab.wait()
            figures = (_written_at_rest(lab) - before, stored, int(_shell(lab, STORED)))
            print(f"| {change} |", *(f"{each / MIB:.1f} |" for each in figures), flush=True)
    finally:
        lab.down()


def _written_at_rest(lab: Lab) -> int:
    """Wait until the daemon has almost stopped writing; return the bytes it has written."""
    before = -MIB
    while (written := int(_shell(lab, WRITTEN))) - before > MIB // 16:
        before = written
        time.sleep(2)
    return written


def _shell(lab: Lab, command: str) -> bytes:
    return lab.exec("node1", "sh", "-c", command).stdout


if __name__ == "__main__":
    main()
