"""The files of a node called "old", with every kind of reference to it.

tests/pve/test_move_node.py has Proxmox's own parsers read them.
"""

import shlex

FILES = {
    "nodes/old/qemu-server/100.conf": "name: old\nscsi0: tank:vm-100-disk-0,size=1G\n",
    "nodes/old/qemu-server/102.conf": "name: managed\n",
    "nodes/old/lxc/101.conf": "hostname: ct\nrootfs: old:101/vm-101-disk-0.raw,size=1G\n",
    "nodes/old/host.fw": "[OPTIONS]\nenable: 1\n",
    "nodes/old/pve-ssl.pem": "certificate\n",
    "storage.cfg": "zfspool: tank\n\tpool old\n\tnodes old,old-2\n\tdisable\n\n"
    "dir: old\n\tpath /run/old\n\tshared 1\n\tnodes old\n",
    "replication.cfg": "local: 100-0\n\ttarget node2\n\tsource old\n",
    "jobs.cfg": "vzdump: nightly\n\tschedule 02:00\n\tall 1\n\tnode old\n",
    "vzdump.cron": "0 2 * * 6 root vzdump --all 1 --node old --storage old\n",
    "ha/resources.cfg": "vm: 102\n\tstate stopped\n",
    "ha/groups.cfg": "group: web\n\tnodes old:2,node2:1\n",
    "ha/rules.cfg": "node-affinity: near\n\tnodes old:2\n\tresources vm:102\n",
    "mapping/pci.cfg": "gpu\n\tmap id=10de:1234,node=old,path=0000:01:00.0\n",
}

WRITE_FILES = "cd /etc/pve && mkdir -p ha mapping nodes/old/lxc nodes/old/qemu-server" + "".join(
    f" && printf %s {shlex.quote(text)} >{path}" for path, text in FILES.items()
)
