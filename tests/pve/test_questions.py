"""Proxmox's real storage layer and parsers answer the questions of the tools."""

import os

import pytest

from pmxcfs.core.pve.answers import Volume
from pmxcfs.tools.system.parsers import ask_parsers
from pmxcfs.tools.system.volumes import VolumeLister

pytestmark = pytest.mark.needs("perl")

VM, CT = b"nodes/pve/qemu-server/100.conf", b"nodes/pve/lxc/101.conf"
RULE = b"node-affinity: %s\n\tnodes pve\n\tresources vm:100\n\n"

INVALID = {
    "value": (VM, b"cores: 2\nmemory: 12x\nname: web\n", [2]),
    "key": (VM, b"cores: 2\n\n[one]\nxcipassword: hunter2\n", [4]),
    "container": (CT, b"arch: amd64\nq\n", [2]),
    "kept-value": (CT, b"arch: amd64\nmemory: 12x\n", [2]),
    "required": (b"storage.cfg", b"lvm: aa\n\tcontent images\n", [2]),
    "joined": (b"storage.cfg", b"dir: aa\n\tpath /a\nlvm: bb\n", [3]),
    "rule": (b"firewall/cluster.fw", b"[RULES]\nIN ACCEPT -dport nosuch -p tcp\n", [2]),
    "type": (b"storage.cfg", b"dir: aa\n\tpath /a\n\nxdir: bb\n\tpath /b\n", [4]),
    "secret": (b"status.cfg", b"influxdb: db\n\tport 1\n\tserver a\nx\ttoken hunter2\n", [4]),
    "user": (b"user.cfg", b"user:root@pam:1:0::::::\nxuser:a@pve:1:0:::::hunter2:\n", [2]),
    "option": (b"datacenter.cfg", b"keyboard: de\nhttp_proxy: htt://a:hunter2@b\n", [2]),
    "firewall": (b"firewall/cluster.fw", b"[RULES]\nIN ACCEPT\nXIN ACCEPT\n", [3]),
    "node": (b"nodes/pve/config", b"#note\nq\n", [2]),
    "conflict": (b"ha/rules.cfg", RULE % b"one" + RULE % b"two", [1, 5]),
}
VALID = {
    VM: b"boot: \r\nmemory: 64\r\nrunning-nets-host-mtu:\n\n[special:cloudinit]\nname: a",
    CT: b"#\xc3\xa4\narch: amd64\nlxc.environment.runtime: A=b\n",
    b"nodes/pve/qemu-server/102.conf": b"cpu: custom-defined-elsewhere,flags=+aes\n",
    b"storage.cfg": b"dir: aa\n\tpath /a",
    b"ha/rules.cfg": RULE % b"one",
    b"firewall/100.fw": b"[RULES]\nIN SSH(ACCEPT)\n",
}


@pytest.fixture(autouse=True)
def _proxmox(monkeypatch):
    monkeypatch.setenv("PERL5LIB", os.environ["PVE_PERL_LIB"])


@pytest.mark.parametrize(("path", "text", "lines"), INVALID.values(), ids=INVALID)
def test_a_mistake_is_found_in_its_line(path, text, lines):
    complaints = ask_parsers({path: text}, ["pve", "pve2"])[path]
    assert sorted({each.line for each in complaints}) == lines
    assert all(each.is_error for each in complaints)
    assert "hunter2" not in repr(complaints)


def test_what_proxmox_writes_or_reads_is_valid():
    assert ask_parsers(VALID, ["pve", "pve2"]) == {path: [] for path in VALID}


def test_volumes_are_listed_whatever_the_content_types_and_nothing_is_created(tmp_path):
    for name in ("images/100/vm-100-disk-0.raw", "template/iso/a.iso"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_bytes(bytes(4096))
    storages = f"dir: ct\n\tpath {tmp_path}\n\tcontent rootdir\n\ndir: gone\n\tpath {tmp_path}/x\n"
    before = sorted(tmp_path.rglob("*"))
    listing = VolumeLister("pve", f"stray line\n\n{storages}".encode())
    abilities = {"copy", "template", "format raw", "snapshot method storage"}
    assert listing("pve", b"ct") == {
        "ct:100/vm-100-disk-0.raw": Volume(100, 4096, abilities),
        "ct:iso/a.iso": Volume(None, 4096),
    }
    assert listing("pve", b"gone") is None
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(
    ("path", "text", "dropped", "word"),
    [
        (CT, b"arch: amd64\nlxc.cgroup.devices.allow: a\n", "nothing", "lxc.cgroup.devices.allow"),
        (CT, b"arch: amd64\nlxc.limit.nofile = 9\n", "nothing", "lxc.limit.nofile"),
        (b"storage.cfg", b"dir: aa\n\tpath /a\n   \n", "nothing", "aa"),
        (b"storage.cfg", b"dir: aa\n\tpath /a\n\n   \n", "nothing", "ignore"),
        (b"ha/resources.cfg", b"vm: 100\n\tstate started\n \n", "nothing", "100"),
        (b"user.cfg", b"group:ops:ghost@pve::\n", "nothing", "ghost@pve"),
        (b"storage.cfg", b"dir: aa\n\tpath /a\n\tbygone 3\n", "line", "bygone"),
        (VM, b"cores: 2x\nname: web\n", "line", "cores"),
        (b"storage.cfg", b"dri: aa\n\tpath /a\n", "unit", "'dri'"),
        (b"storage.cfg", b"lvm: aa\n\tcontent images\n", "unit", "vgname"),
    ],
)
def test_a_complaint_says_what_is_dropped_and_what_it_is_about(path, text, dropped, word):
    [complaint] = ask_parsers({path: text}, ["pve"])[path]
    assert complaint.dropped == dropped
    assert word in complaint.reason


@pytest.mark.parametrize(
    "path",
    b"sdn/fabrics.cfg sdn/route-maps.cfg sdn/prefix-lists.cfg priv/wg-keys.cfg "
    b"priv/notifications.cfg multipath-overrides.conf".split(),
)
def test_garbage_never_counts_as_valid(path):
    verdicts = ask_parsers({path: b"%% garbage\n", b"storage.cfg": b""}, ["pve"])
    assert verdicts.pop(b"storage.cfg") == []
    assert verdicts.get(path) != []
