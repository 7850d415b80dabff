"""A change is described by key in each format, and without secrets."""

import pytest

from pmxcfs.tools.change_summary import change_summary, key_changes
from tests.support.planted_secrets import IN_TREE, MARKER, ON_HOST, planted

VM = "nodes/a/qemu-server/100.conf"
NAS = "nfs: nas\n\tcontent iso,backup\n\tserver a\n\n"
THIN = "lvmthin: local-lvm\n\tvgname pve\n\n"
TEMPLATES = IN_TREE | ON_HOST
OLD, NEW = planted(TEMPLATES, 1), planted(TEMPLATES, 2)


@pytest.mark.parametrize(
    ("path", "old", "new", "expected"),
    [
        (VM, "cores: 1\nmemory: 2048\n", "cores: 1\nmemory: 64\n", "memory 2048 -> 64"),
        (VM, "cores: 1\n", "onboot: 1\n", "cores 1 -> (none), onboot (none) -> 1"),
        (VM, "net0: e1000,tag=1\n", "net0: e1000,tag=2\n", "net0 tag=1 -> tag=2"),
        (VM, "net0: e1000\n", "net0: e1000,tag=2\n", "net0 +tag=2"),
        (VM, "cores: 1\n", "cores: 1\n\n[first]\ncores: 1\n", "[first] added"),
        (VM, "cores: 1\n", "cores: 1\n\n[PENDING]\ncores: 2\n", "[PENDING] cores (none) -> 2"),
        (VM, "cores: 1\n", "cores 1\n", "cores 1 -> (none), +cores 1"),
        (VM, "#a\n#b\n", "#a\n#c\n", "description HIDDEN -> HIDDEN-NEW"),
        (VM, "cipassword: a\n", "cipassword: b\n", "cipassword HIDDEN -> HIDDEN-NEW"),
        (VM, "name: a\n", "name: \x1b[2J\n", "name a -> \\x1b[2J"),
        (VM, "cores: 1\nname: a\n", "name: a\r\ncores: 1\r\n", "only order or spacing"),
        ("storage.cfg", NAS + THIN, THIN, "nas removed"),
        ("storage.cfg", NAS, NAS.replace("iso,backup", "backup,iso"), "only order or spacing"),
        ("storage.cfg", NAS + THIN, NAS.replace("iso,", "") + THIN, "nas content -iso"),
        ("storage.cfg", NAS, NAS.replace("nfs", "cifs"), "nas type nfs -> cifs"),
        (
            "storage.cfg",
            NAS + THIN,
            NAS + THIN.replace(":", ""),
            "local-lvm removed, +lvmthin local-lvm, +vgname pve",
        ),
        ("user.cfg", "user:a@pve:1:0::::::\n", "user:a@pve:0:0::::::\n", "a@pve enable 1 -> 0"),
        ("user.cfg", "group:g:a@pve::\n", "group:g:a@pve,b@pve::\n", "group:g:b@pve added"),
        ("firewall/100.fw", "[OPTIONS]\nenable: 1\n", "", "[OPTIONS] enable 1 -> (none)"),
        ("firewall/100.fw", "[RULES]\nIN DROP\n", "[RULES]\n", "[RULES] -IN DROP"),
        ("priv/shadow.cfg", "a:x:\nb:y:\n", "a:x:\nb:z:\n", "b@pve value HIDDEN -> HIDDEN-NEW"),
        ("firewall/100.fw", "[A]\nx\n[B]\ny\n", "[A]\n[B]\nx\ny\n", "[A] -x, [B] +x"),
        ("firewall/100.fw", "[A]\ny\n", "[B]\ny\n", "[A] -y, [B] +y"),
        ("ceph.conf", "[mon]\nmon host = 1\n", "[mon]\nmon host = 2\n", "[mon] mon host 1 -> 2"),
        (
            "priv/tfa.cfg",
            '{"users":{}}',
            '{"users":{},"u2f":1}',
            "other settings (none) -> HIDDEN-NEW",
        ),
        (
            "notifications.cfg",
            "a: b\n\turl x.y\n",
            "a: b\n\turl z.y\n",
            "b url HIDDEN -> HIDDEN-NEW",
        ),
        ("pve-www.key", "a", "b", "content changed"),
        ("notes.txt", "a: 1\n", "a: 2\n", "content changed"),
    ],
)
def test_a_change_is_described_by_key(path, old, new, expected):
    assert change_summary(path.encode(), old.encode(), new.encode()) == expected


def test_an_entry_is_described_without_its_name():
    old, new = NAS.encode(), NAS.replace("server a", "server b").encode()
    assert change_summary(b"storage.cfg", old, new, entry=b"nas") == "server a -> b"
    assert change_summary(b"storage.cfg", None, new, entry=b"nas") == "added"


def test_reordered_firewall_rules_are_a_change():
    rules = [b"IN DROP\n", b"IN ACCEPT\n"]
    assert "+IN" in change_summary(b"firewall/100.fw", b"".join(rules), b"".join(rules[::-1]))


@pytest.mark.parametrize("path", TEMPLATES)
def test_a_changed_secret_is_reported_and_not_shown(path):
    old, new = OLD[path], NEW[path]
    for pair in ((old, new), (b"", new), (old, None)):
        changes = key_changes(path.encode(), *pair)
        assert changes
        assert MARKER.findall(repr(changes)) == []


@pytest.mark.parametrize("path", ["user.cfg", "storage.cfg", "notifications.cfg", "sdn/dns.cfg"])
def test_a_damaged_line_does_not_reveal_its_secret(path):
    for line in OLD[path].splitlines():
        for damaged in (b"#" + line, b"\n" + line, line.lstrip(), line.replace(b":", b"", 1)):
            changes = key_changes(path.encode(), OLD[path], NEW[path] + b"\n" + damaged)
            changes += key_changes(path.encode(), b"", OLD[path].replace(line, damaged, 1))
            assert MARKER.findall(repr(changes)) == []
