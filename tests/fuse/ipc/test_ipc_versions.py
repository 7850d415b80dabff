"""GET_VERSION is never stale or torn, whether the daemon or the shared page answers it.

``make suite SUITE=staleness TURNS=5000`` runs it for longer.
"""

import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

from pmxcfs.daemon.ipc.freshness import PREPARE_DELAY_S
from pmxcfs.daemon.ipc.protocol import RequestId
from tests.support.daemon_tools import connect

TURNS = int(os.environ.get("TURNS", "100"))
PAUSES_S = (0, PREPARE_DELAY_S, 2 * PREPARE_DELAY_S)


def counter(client):
    errno, text = client.ask(RequestId.GET_VERSION)
    assert errno == 0
    return json.loads(text)["user.cfg"]


def test_each_answer_has_all_acknowledged_changes(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    file = daemon.mountpoint / "user.cfg"
    file.touch()
    is_over = threading.Event()
    acknowledged = [0]

    def watch():
        chance = Random(2)
        with closing(connect(daemon)) as client:
            while not is_over.wait(chance.uniform(0, 4 * PREPARE_DELAY_S)):
                at_least = acknowledged[0]
                assert counter(client) >= at_least

    chance = Random(1)
    with (
        ThreadPoolExecutor() as pool,
        closing(connect(daemon)) as client,
        file.open("r+b", buffering=0) as opened,
    ):
        watcher = pool.submit(watch)
        try:
            acknowledged[0] = counter(client)
            for _ in range(TURNS):
                opened.write(b"#\n")
                acknowledged[0] += 1
                time.sleep(chance.choice(PAUSES_S))  # before, during or after the preparation
                assert counter(client) == acknowledged[0]
        finally:
            is_over.set()
        watcher.result()
    assert daemon.stop() == 0
