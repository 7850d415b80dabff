"""Starts real corosync with given configurations, on three hosts in network namespaces.

It imports nothing from ``pmxcfs``, so it shares no assumption with the rules that it checks.
"""

import json
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HOSTS = (1, 2, 3)
WITHIN_S = 12.0
NAMES = "".join(f"10.97.0.{n} node{n} coro{n} 10g-node{n} node{n}.example.org\n" for n in HOSTS)
NETWORK = """\
mount -t tmpfs own /run; mount -t tmpfs own /dev/shm; mount -t tmpfs own /etc/corosync
mount --bind "$0/hosts" /etc/hosts; head -c 256 /dev/urandom >/etc/corosync/authkey
ip link add bridge up type bridge mcast_snooping 0
for n in 1 2 3; do
    ip netns add node$n
    ip link add port$n master bridge up type veth peer name eth0 netns node$n
    for address in 10.97.0.$n/24 10.98.0.$n/24 "fd00::$n/64 nodad"; do
        ip -n node$n address add $address dev eth0
    done
    ip -n node$n link set eth0 up; ip -n node$n link set lo up
done
exec "$@"
"""
START = """\
hostname "$0"; for place in /run /var/lib/corosync /var/log/corosync; do
mount -t tmpfs own $place; done; exec setpriv --bounding-set -sys_nice "$1" -f -c "$2"
"""


def outcomes(program, questions):
    """Return whether corosync works, for each pair of a configuration and the hosts to start.

    It works on one host if it forms a ring, and on several if they share a quorate ring.
    """
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "hosts").write_text(f"127.0.0.1 localhost\n{NAMES}")
        apart = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        ended = subprocess.run(
            [*apart, "sh", "-ec", NETWORK, folder, sys.executable, __file__, program],
            input=json.dumps(questions),
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        )
    return json.loads(ended.stdout)


def _works(program, text, hosts):
    conf = "/etc/corosync/corosync.conf"
    Path(conf).write_text(text, errors="surrogateescape")
    apart = ["unshare", "--uts", "--mount", "sh", "-ec", START]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    running = [
        subprocess.Popen([*_on(host), *apart, f"node{host}", program, conf], **quiet)
        for host in hosts
    ]
    try:
        give_up_s = time.monotonic() + WITHIN_S
        while time.monotonic() < give_up_s and all(each.poll() is None for each in running):
            if _is_formed(hosts):
                return True
            time.sleep(0.05)
        return False
    finally:
        for each in running:
            each.kill()
            each.wait()
        subprocess.run("rm -rf /dev/shm/*", shell=True, check=True)


def _is_formed(hosts):
    ask = ["timeout", "3", "corosync-quorumtool", "-s", "-i"]
    said = subprocess.run([*_on(hosts[0]), *ask], capture_output=True, text=True, check=False)
    if not re.search(rf"Nodes: +{len(hosts)}\n", said.stdout):
        return False
    return len(hosts) == 1 or bool(re.search(r"Flags:.*Quorate", said.stdout))


def _on(host):
    return ["nsenter", f"--net=/run/netns/node{host}"]


if __name__ == "__main__":
    json.dump([_works(sys.argv[1], *each) for each in json.load(sys.stdin)], sys.stdout)
