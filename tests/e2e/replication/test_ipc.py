"""IPC responses are up to date right after a local or remote change.

The IPC proxy caches the daemon's responses until their data changes.
"""

import sys
from functools import partial
from pathlib import Path

import pytest
from pmxcfs_lab import ipc_client
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import on_all

from tests.e2e.nodes import ask, name, vmid

HERE, THERE = "node1", "node2"
WITHIN_S = 60.0

VERSION, MEMBERS, SET_STATUS, GET_STATUS, FILE, LOG, GET_LOG = 1, 2, 4, 5, 6, 7, 8


@pytest.fixture(scope="module")
def lab(make_lab):
    return make_lab(2)


def answer(lab, question):
    """Repeat a request until the proxy must have cached it; return the first response."""
    answers = ask(lab, HERE, [question] * 5)
    assert isinstance(answers, list)
    return answers[0][1]


def run(lab, node, command):
    ended = lab.exec(node, "sh", "-c", command)
    assert ended.exit_status == 0, ended.stderr
    return ended.stdout


def await_shown(lab, file, text, node=HERE):
    """Wait until the mount shows this content. From then on, IPC responses must show it too."""

    def check():
        assert text in run(lab, node, f"cat /etc/pve/{file}")

    eventually(check, within_s=WITHIN_S)


def test_ipc_returns_current_file_after_local_or_remote_write(lab):
    question = FILE, b"file\0"
    for number, node in enumerate([HERE, THERE] * 3):
        text = b"%d" % number
        run(lab, node, f"printf {number} > /etc/pve/file")
        await_shown(lab, "file", text)
        assert answer(lab, question) == text


COUNT_UNDER_A_LOCK = """
import json, os, time
os.chdir("/etc/pve")
client, versions = IpcConnection(), {}
for _ in range(40):
    while True:
        client.ask(1), client.ask(6, b"user.cfg\\0")  # fills the cache while the other one writes
        try:
            os.mkdir("priv/lock/count")
            break
        except FileExistsError:
            time.sleep(0.002)
    # Like Proxmox, read the file again only if it has a new version.
    version = json.loads(client.ask(1)[1])["user.cfg"]
    count = versions.setdefault(version, int(client.ask(6, b"user.cfg\\0")[1]))
    with open("user.cfg.tmp", "w") as file:
        file.write(str(count + 1))
    os.rename("user.cfg.tmp", "user.cfg")
    os.rmdir("priv/lock/count")
    time.sleep(0.005)
"""


def test_no_increment_is_lost_if_the_holders_of_a_lock_read_through_ipc(lab):
    run(lab, HERE, "mkdir -p /etc/pve/priv/lock; printf 0 >/etc/pve/user.cfg")
    await_shown(lab, "user.cfg", b"0", THERE)
    program = sys.executable, "-c", Path(ipc_client.__file__).read_text() + COUNT_UNDER_A_LOCK
    on_all([HERE, THERE], lambda node: lab.run(node, *program, timeout_s=2 * WITHIN_S))
    await_shown(lab, "user.cfg", b"80")


def test_ipc_returns_new_value_and_log_entry_immediately(lab):
    key, log = name(b"kv/key"), vmid(1) + bytes(12) + b"\0"
    for number in range(3):
        text = b"text %d" % number
        answers = ask(
            lab,
            HERE,
            [
                *[(GET_STATUS, key + name(b""))] * 3,
                *[(SET_STATUS, key + text), (GET_STATUS, key + name(b""))],
                *[(GET_LOG, log)] * 3,
                *[(LOG, b"\6\2\2i\0t\0" + text + b"\0"), (GET_LOG, log)],
            ],
        )
        assert isinstance(answers, list)
        assert answers[4] == (0, text)
        assert text in answers[-1][1]


def test_ipc_returns_current_value_of_another_node(lab):
    question = GET_STATUS, name(b"kv/theirs") + name(THERE.encode())
    for number in range(3):
        assert ask(lab, THERE, [(SET_STATUS, name(b"kv/theirs") + b"%d" % number)]) == [(0, b"")]
        await_shown(lab, ".version", b'"kv/theirs": %d' % number)
        assert answer(lab, question) == b"%d" % number


def test_ipc_returns_current_quorum_and_members(lab):
    question = MEMBERS, b""
    assert b'"quorate": 1' in answer(lab, question)
    lab.partition(HERE, THERE)
    await_shown(lab, ".members", b'"quorate": 0')
    assert b'"quorate": 0' in answer(lab, question)
    await_shown(lab, ".members", b'"online": 0')
    assert b'"online": 0' in answer(lab, question)
    lab.reconnect()
    await_shown(lab, ".members", b'"quorate": 1')
    assert b'"quorate": 1' in answer(lab, question)
    eventually(partial(_check_all_online, lab), within_s=WITHIN_S)
    assert b'"online": 0' not in answer(lab, question)


def _check_all_online(lab):
    assert b'"online": 0' not in run(lab, HERE, "cat /etc/pve/.members")
