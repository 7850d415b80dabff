"""The IPC proxy caches that a token is valid, but never beyond its revocation."""

import re
import sys
from errno import ENOENT
from pathlib import Path

import pytest
from pmxcfs_lab import ipc_client
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import on_all

from tests.e2e.nodes import ask

HERE, THERE = "node1", "node2"
VERIFY_TOKEN = 12
TOKENS = "/etc/pve/priv/token.cfg"


@pytest.fixture(scope="module")
def lab(make_lab):
    return make_lab(2)


def run(lab, node, command):
    return lab.run(node, "sh", "-c", command)


def errnos(lab, token=b"a@pve!t 1"):
    return {errno for errno, _ in ask(lab, HERE, [(VERIFY_TOKEN, token + b"\0")] * 5)}


def grant(lab):
    run(lab, HERE, f"mkdir -p /etc/pve/priv; echo 'a@pve!t 1' >{TOKENS}; sync {TOKENS}")
    assert errnos(lab) == {0}


ROTATE_UNDER_A_LOCK = """
import os, threading, time
os.chdir("/etc/pve/priv")

def verify(client, number):
    return client.ask(12, b"a@pve!t %d\\0" % number)[0]

def load():
    client = IpcConnection()
    while True:
        verify(client, newest), verify(client, newest + 1), time.sleep(0.0005)

newest, client = 1, IpcConnection()
threading.Thread(target=load, daemon=True).start()
for _ in range(40):
    while True:
        try:
            os.mkdir("lock/tokens")
            break
        except FileExistsError:
            time.sleep(0.002)
    with open("token.cfg") as file:
        newest = int(file.read().split()[1])
    assert (verify(client, newest - 1), verify(client, newest)) == (2, 0), "after a remote change"
    with open("token.cfg.tmp.1", "w") as file:
        file.write(f"a@pve!t {newest + 1}\\n")
    os.rename("token.cfg.tmp.1", "token.cfg")
    assert (verify(client, newest), verify(client, newest + 1)) == (2, 0), "after a local change"
    os.rmdir("lock/tokens")
    time.sleep(0.005)
os._exit(0)
"""


def test_a_token_that_either_node_revokes_under_load_is_refused_at_once(lab):
    grant(lab)
    run(lab, THERE, "mkdir -p /etc/pve/priv/lock")
    program = sys.executable, "-c", Path(ipc_client.__file__).read_text() + ROTATE_UNDER_A_LOCK
    on_all([HERE, THERE], lambda node: lab.run(node, *program, timeout_s=120))
    eventually(lambda: errnos(lab, b"a@pve!t 81") == {0})
    metrics = run(lab, HERE, "pmxcfs-ctl metrics")
    assert re.search(rb"(?m)^pmxcfs_ipc_remembered_answers_total.*verify_token", metrics)


def test_a_token_that_was_revoked_during_a_partition_is_refused_after_the_rejoin(lab):
    grant(lab)
    lab.partition(HERE, THERE)
    eventually(lambda: lab.exec(THERE, "sh", "-c", f"corosync-quorumtool -e 1; rm {TOKENS}"))
    assert errnos(lab) == {0}
    lab.heal()
    eventually(lambda: lab.exec(HERE, "test", "!", "-e", TOKENS))
    assert errnos(lab) == {ENOENT}


def test_a_token_that_a_restore_removes_is_refused(lab):
    run(lab, HERE, f"mkdir -p /etc/pve/priv; echo 'a@pve!t 2' >{TOKENS}")
    run(lab, HERE, "pmxcfs-db snapshot /var/lib/pve-cluster/config.db /run/before.db")
    grant(lab)
    run(lab, HERE, "pmxcfs-ctl restore --yes --exact /run/before.db priv/token.cfg")
    assert (errnos(lab), errnos(lab, b"a@pve!t 2")) == ({ENOENT}, {0})
