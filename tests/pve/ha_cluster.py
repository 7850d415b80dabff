"""Machines that run Proxmox's HA stack, with one guest each.

They are observed from the host, so the observation continues while a machine hangs or is reset.
"""

import os
import re
import secrets
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import Options, make_plan
from pmxcfs_lab.provider import MOUNTS, on_all

TOKEN_MS = 3000
"""corosync's default. The lab's own is shorter."""

RESET_AFTER_S = 12
"""A machine is reset 10 s after watchdog-mux has given up, whatever happens meanwhile."""

RECOVERED_WITHIN_S = 420 * PATIENCE
COMMAND_WITHIN_S = 180 * PATIENCE

BOOT_SECTOR = b"\xfa\xf4".ljust(510, b"\0") + b"\x55\xaa"  # cli; hlt

GUEST = """\
args: -drive if=virtio,format=raw,readonly=on,file={folder}/boot-sector -boot strict=off
cpu: qemu64
kvm: 0
memory: 16
tablet: 0
vga: none
"""
"""The disk is read-only, since QEMU's lock on a writable one would hide a second start."""

TRACE_WATCHDOG = """
mkdir -p /etc/systemd/system/watchdog-mux.service.d
cat >/etc/systemd/system/watchdog-mux.service.d/trace.conf <<END
[Service]
ExecStart=
ExecStart=strace -D -ttt -e trace=accept,read -A -o {folder}/%H.trace /usr/sbin/watchdog-mux
END
systemctl enable pve-ha-crm pve-ha-lrm
"""

CLIENT_MESSAGE = re.compile(
    r'^([\d.]+) (?:accept\(.* = |read\()(\d+)(?:$|, "(?=[\\V])(?:\\0)*(V?)",)', re.MULTILINE
)
"""CRM and LRM connect once they have their lock, send a zero for a renewal, and "V" to disarm."""


def guest_of(node):
    """Return the VMID of the guest that starts on a node."""
    return f"10{node.removeprefix('node')}"


class HaCluster:
    """A lab under HA. `folder` is shared with its machines, and collects the evidence."""

    def __init__(self, lab, folder, package):
        self.lab, self.folder, self.package = lab, folder, package
        self.nodes = lab.plan.names
        self.run_twice = set()

    def note(self, text):
        with (self.folder / "timeline").open("a") as timeline:
            print(time.strftime("%T"), text, file=timeline)

    def run(self, node, script):
        self.note(f"{node}: {script.strip().splitlines()[-1]}")
        return self.lab.run(node, "sh", "-ec", script, timeout_s=COMMAND_WITHIN_S).decode()

    def restart(self, node, unit):
        self.run(node, f"systemctl --no-block restart {unit}")

    def install(self, node):
        """Install our package, which restarts the daemon."""
        shutil.copy(self.package, self.lab.root_of(node) / "root/pmxcfs.deb")
        self.run(node, "dpkg --force-unsafe-io -i /root/pmxcfs.deb")
        self.run(node, "grep -q python /proc/$(systemctl show -P MainPID pve-cluster)/maps")

    def start_ha(self):
        """Start a guest on each node. node1 becomes the manager."""
        (self.folder / "boot-sector").write_bytes(BOOT_SECTOR.ljust(2**20, b"\0"))
        files = {"ha/resources.cfg": "".join(f"vm: {guest_of(node)}\n\n" for node in self.nodes)}
        for node in self.nodes:
            path = f"nodes/{node}/qemu-server/{guest_of(node)}.conf"
            files[path] = GUEST.format(folder=self.folder)
            self.run(node, TRACE_WATCHDOG.format(folder=self.folder))
        self.run("node1", "mkdir -p /etc/pve/ha")
        for path, text in files.items():
            self.lab.write("node1", f"/etc/pve/{path}", text.encode())
        self.run("node1", "systemctl start pve-ha-crm")
        self.run("node1", "until [ -d /etc/pve/priv/lock/ha_manager_lock ]; do sleep 1; done")
        on_all(self.nodes, lambda node: self.run(node, "systemctl start pve-ha-crm pve-ha-lrm"))
        self.wait_for_guests(self.nodes)

    def guests(self):
        """Return the nodes on which QEMU runs, by VMID."""
        places = {guest_of(node): [] for node in self.nodes}
        for node in self.nodes:
            for vmid, nodes in places.items():
                with suppress(LabError, OSError):  # the machine is off, or has no such guest
                    scope = self.lab.root_of(node) / f"sys/fs/cgroup/qemu.slice/{vmid}.scope"
                    pids = (scope / "cgroup.procs").read_text().split()
                    names = (Path(f"/proc/{pid}/comm").read_text() for pid in pids)
                    if any(name.startswith(("qemu", "kvm")) for name in names):
                        nodes.append(node)
        return places

    def watch_guests(self, ended):
        before = None
        while not ended.wait(0.5):
            if (places := self.guests()) != before:
                self.note(f"guests: {places}")
            self.run_twice |= {vmid for vmid, nodes in places.items() if len(nodes) > 1}
            before = places

    def wait_for_guests(self, nodes):
        """Wait until each guest runs on one of these nodes."""

        def check():
            places = self.guests()
            assert all(set(nodes).intersection(each) for each in places.values()), places

        eventually(check, within_s=RECOVERED_WITHIN_S, every_s=1)

    def fenced(self):
        return sorted(node for node, times in self.lab.fenced().items() if times)

    def survivors(self):
        return sorted(set(self.nodes).difference(self.fenced()))

    def wait_until_out_of_danger(self):
        """Wait until each node has been reset, or renews its locks and will not be reset."""
        began_s = time.time()

        def check():
            for node in self.survivors():
                armed = [start_s for start_s, end_s in self._gaps(node) if end_s is None]
                assert min(armed, default=0) > began_s, f"{node} does not renew its locks"

        eventually(check, within_s=RECOVERED_WITHIN_S, every_s=1)
        time.sleep(RESET_AFTER_S)

    def longest_gap_s(self, node, since_s):
        """Return the longest time without a renewal, for a node that was never reset."""
        gaps = [(start_s, end_s or time.time()) for start_s, end_s in self._gaps(node)]
        return round(max(end_s - start_s for start_s, end_s in gaps if end_s > since_s), 1)

    def _gaps(self, node):
        """Yield the time of each renewal, and that of the client's next message or None."""
        renewed_s = {}
        trace = (self.folder / f"{node}.trace").read_text()
        for time_s, client, disarms in CLIENT_MESSAGE.findall(trace):
            if client in renewed_s:
                yield renewed_s.pop(client), float(time_s)
            if not disarms:
                renewed_s[client] = float(time_s)
        yield from ((start_s, None) for start_s in renewed_s.values())

    def save_logs(self):
        script = "journalctl --merge -o short-precise; cat /var/log/corosync/corosync.log"
        for node in self.nodes:
            with suppress(LabError), (self.folder / f"{node}.log").open("w") as log:
                argv = self.lab.attach_argv(node, ["timeout", "60", "sh", "-c", script])
                subprocess.run(argv, stdout=log, stderr=log, check=False)


@contextmanager
def running_cluster(folder, node_count, package, our_nodes, **options):
    """Yield a cluster, or a single host, whose guests run. Only `our_nodes` have our daemon."""
    lab = open_lab(f"ha-{secrets.token_hex(4)}", print)
    image = lab.find_image(os.environ["PVE_HA_IMAGE"])
    settings = Options(image=image, token_ms=TOKEN_MS, folders=True, **options)
    ended = threading.Event()
    with ExitStack() as stack:
        stack.callback(lab.down)
        with patch.dict(os.environ, {MOUNTS: str(folder)}):
            plan = make_plan(lab.name, node_count, local=node_count == 1, options=settings)
            lab.up(plan, is_owned=True)
        cluster = HaCluster(lab, folder, package)
        stack.callback(cluster.save_logs)
        watcher = stack.enter_context(ThreadPoolExecutor()).submit(cluster.watch_guests, ended)
        stack.callback(watcher.result)
        stack.callback(ended.set)
        on_all(our_nodes, cluster.install)
        lab.wait()
        cluster.start_ha()
        yield cluster
