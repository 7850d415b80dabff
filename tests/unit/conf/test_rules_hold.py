"""The rules for corosync.conf are those of the corosync that is installed."""

import subprocess
from itertools import islice

import pytest

from pmxcfs.conf.rules import problems
from tests.unit.conf.slips import GOOD, slips

COUNT = 25
HOST = "hostname node1; ip link set lo up; ip address add 10.97.0.1/24 dev lo; "
CHECK = 'for file; do corosync -t -c "$file" >/dev/null 2>&1; echo "$?"; done'


@pytest.mark.needs("root", "corosync")
def test_what_corosync_refuses_at_a_start_is_refused(tmp_path):
    """It also accepts texts with which a cluster does not work, so the reverse does not hold."""
    made = dict(islice(slips(GOOD.replace("to_stderr: no", "to_stderr: yes"), seed=1), COUNT))
    files = [tmp_path / str(number) for number in range(len(made))]
    for file, text in zip(files, made.values(), strict=True):
        file.write_text(text)
    own = "for place in /dev/shm /var/log/corosync; do mount -t tmpfs own $place; done; "
    command = [
        "unshare",
        "--uts",
        "--net",
        "--mount",
        "sh",
        "-c",
        own + HOST + CHECK,
        "sh",
        *map(str, files),
    ]
    answer = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    refused = {slip for slip, status in zip(made, answer, strict=True) if status != "0"}
    missed = {slip for slip in refused if not problems(made[slip].encode())}
    assert len(refused) > COUNT / 4, "corosync was asked"
    assert missed == set()
