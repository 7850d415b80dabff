"""A diff hides secrets, says whether they have changed, and shows everything else."""

import subprocess

import pytest

from pmxcfs.core.pve.secrets import is_private_file
from pmxcfs.tools.diff import difference, unified
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.wording import text as wording
from tests.support.planted_secrets import IN_TREE, MARKER, ON_HOST, ordinary, planted

TEMPLATES = IN_TREE | ON_HOST
UNKNOWN = ("saved/users", "saved/job.sh", "saved/app.yml", "saved/windows.ini")
OLD, NEW = planted(TEMPLATES, 1), planted(TEMPLATES, 2)


def shown(path, old, new):
    lines = difference(path.encode(), old, new, unified(("a", "b"), context=99))
    return b"".join(line + b"\n" for line in lines).decode()


@pytest.mark.parametrize("path", TEMPLATES)
@pytest.mark.parametrize("ending", [b"\n", b"\r\n"])
def test_no_secret_is_shown_in_a_changed_added_or_unchanged_line(path, ending):
    old, new = (files[path].replace(b"\n", ending) for files in (OLD, NEW))
    for pair in ((old, new), (b"", new), (old, b""), (old, old + b"\nmore\n")):
        assert shown(path, *pair)
        assert MARKER.findall(shown(path, *pair)) == []


@pytest.mark.parametrize(
    "path", [path for path, text in TEMPLATES.items() if "{n}" in text and path not in UNKNOWN]
)
def test_ordinary_values_beside_the_secrets_are_shown(path):
    assert shown(path, b"", NEW[path]).count(str(ordinary(2))) == TEMPLATES[path].count("{n}")


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("corosync.conf", "totem {\n  token: 3000\n  secauth: on\n  keyfile: /etc/a\n}\n"),
        ("user.cfg", "user:a@pve:1:0:A:B:a@b.example::x:\ntoken:a@pve!ci:0:1::\n"),
        ("jobs.cfg", "vzdump: job\n\tmode snapshot\n\tcompress zstd\n"),
        ("datacenter.cfg", "keyboard: de\nhttp_proxy: http://proxy.example:3128/\n"),
        ("ceph.conf", "[client]\n\tkeyring = /etc/pve/priv/a\n\tauth_client_required = cephx\n"),
        ("nodes/a/lxc/100.conf", "features: keyctl=1\nmp0: a:1,mp=/a\nlxc.idmap: u 0 1 2\n"),
        ("nodes/a/qemu-server/100.conf", "efidisk0: a:1,pre-enrolled-keys=1,size=4M\n"),
        ("nodes/a/qemu-server/100.conf", "name: secret-santa\ntags: secret;token\n"),
        ("nodes/secret/lxc/100.conf", "rootfs: secrets:subvol-100-disk-0,size=8G\n"),
        ("storage.cfg", "dir: secrets\n\tpath /mnt/secrets\n\tcontent iso\n"),
        ("firewall/100.fw", "[RULES]\nIN ACCEPT -source 10.0.0.1 -p tcp -dport 22\n"),
    ],
)
def test_a_file_without_secrets_is_shown_whole(path, text):
    assert shown(path, b"", text.encode()).splitlines()[3:] == [f"+{x}" for x in text.splitlines()]


@pytest.mark.parametrize(
    "path",
    ["user.cfg", "storage.cfg", "notifications.cfg", "sdn/dns.cfg", "nodes/old/lxc/102.conf"],
)
def test_a_damaged_line_does_not_reveal_its_secret(path):
    for line in OLD[path].splitlines():
        for damaged in (b"#" + line, b" " + line, line.lstrip(), line.replace(b":", b"", 1)):
            assert MARKER.findall(shown(path, OLD[path], OLD[path].replace(line, damaged, 1))) == []


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("nodes/a/qemu-server/100.conf", "#log in with root / hunter2\nmemory: 512\n"),
        ("nodes/a/qemu-server/100.conf", "description: root / hunter2\nmemory: 512\n"),
        ("nodes/a/qemu-server/100.conf", "args: -fw_cfg name=a,string=hunter2\nmemory: 512\n"),
        ("nodes/a/lxc/100.conf", "entrypoint: mysql -phunter2\nmemory: 512\n"),
        ("nodes/a/config", "\ufeff#IPMI%3A admin / hunter2\nballooning-target: 512\n"),
        ("jobs.cfg", "vzdump: job\n\tcomment the NAS has hunter2\n\tbwlimit 512\n"),
        ("firewall/100.fw", "[RULES]\nIN ACCEPT -dport 512 # VNC, with hunter2\n"),
        ("nodes/a/lxc/100.conf", "memory: 512\nlxc.hook.pre-start: login -p hunter2\n"),
        ("nodes/a/lxc/100.conf", "memory: 512\nlxc.init.cmd = /app -p hunter2\n"),
        ("jobs.cfg", "vzdump: job\n\tbwlimit 512\n\tnotes-template opens with hunter2\n"),
        ("vzdump.cron", "0 1 * * * root vzdump 512 --notes-template 'opens with hunter2'\n"),
        ("vzdump.cron", "0 1 * * * root vzdump --notes-template hunter2 --bwlimit 512\n"),
        ("/etc/network/interfaces", "\tmtu 512\n\tpost-up curl -u bob:hunter2 a.example\n"),
        ("ceph.conf", "; the dashboard has hunter2\nport = 512\n"),
        ("user.cfg", "user:a@pve:1:512::::was given hunter2::\n"),
        ("user.cfg", "token:a@pve!ci:512:1:hunter2:\ngroup:a::hunter2:\npool:a:hunter2:::\n"),
        ("/etc/network/interfaces", "# the switch has hunter2\n\tmtu 512\n"),
    ],
)
def test_free_text_is_hidden_and_the_settings_beside_it_are_shown(path, text):
    printed = shown(path, b"", text.encode())
    assert "hunter2" not in printed
    assert "512" in printed


@pytest.mark.parametrize("path", ["job.sh", "saved/notes.txt", "nodes/a/hook.pl"])
def test_a_file_of_an_unknown_format_is_not_shown(path):
    assert shown(path, b"sleep 1\n", b"curl -u bob:hunter2 a.example\n") == (
        f"{path} has an unknown format, so its difference is not shown without --show-secrets\n"
    )


def test_a_hidden_value_shows_only_whether_it_has_changed():
    old = b"user:a@pve:1:0:::::first:\n"
    assert "+user:a@pve:0:0:::::HIDDEN:" in shown("user.cfg", old, old.replace(b":1:", b":0:"))
    one, other = (shown("user.cfg", old, old.replace(b"first", x)) for x in (b"b", b"longer"))
    assert one == other
    assert "-user:a@pve:1:0:::::HIDDEN:\n+user:a@pve:1:0:::::HIDDEN-NEW:\n" in one


def test_secrets_that_swap_their_places_are_a_change():
    text = b"influxdb: a\n\ttoken %s\n\ninfluxdb: b\n\ttoken %s\n"
    assert shown("status.cfg", text % (b"x", b"y"), text % (b"y", b"x")).count("HIDDEN-NEW") == 2
    assert "differs only in secrets" in shown("ceph.conf", b"key=x\nkey=y\n", b"key=y\nkey=x\n")


def test_patch_does_not_write_a_hidden_value_into_a_file(tmp_path):
    old, file = b"influxdb: a\n", tmp_path / "status.cfg"
    file.write_bytes(old)
    patch = shown("status.cfg", old, old + b"\ttoken x\n").encode()
    ended = subprocess.run(["patch", "-f", file], input=patch, capture_output=True, check=False)
    assert (ended.returncode, file.read_bytes()) == (2, old)


@pytest.mark.parametrize(
    "unit", [b"a", b" ", b"://", b"key ", b"a:", b'key="', b"!a", b"secret,", b"[", b"\n", b"priv"]
)
def test_the_longest_line_is_handled(unit):
    """A pattern that backtracks would need hours, and run into the test's time limit."""
    text = unit * (2**17 // len(unit))
    for path in ("storage.cfg", "100.conf"):
        assert not is_private_file(path.encode(), text)
        assert difference(path.encode(), b"", text, lambda _, new: [new])


def test_a_plan_does_not_name_the_login_of_a_disk():
    disk = "iscsi://bob%hunter2@san.example/iqn.a/1"
    decision = Decision(Kind.EFFECT, 100, Reason.GUEST_CHANGES, (disk,), (("old", disk),))
    said = wording.sentence_of(decision) + repr(wording.as_json(decision))
    assert (said.count("iscsi://HIDDEN@san.example"), "hunter2" in said) == (3, False)
