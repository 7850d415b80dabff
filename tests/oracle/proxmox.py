"""Proxmox's programs on a lab node, which worker.pl has loaded."""

import json
import os
import re
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

from tests.oracle.host import HERE, PERL, RUN

HUGE_PAGES = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1:glibc.malloc.top_pad=67108864"}
"""Makes each fork of the large worker several times cheaper."""


class RefusedError(Exception):
    """Proxmox's API has refused a call, or its task has failed."""


@contextmanager
def running_worker():
    command = [PERL, f"-I{os.environ['PVE_PERL_LIB']}", f"-I{HERE}", HERE / "worker.pl", RUN]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=os.environ | HUGE_PAGES
    ) as worker:
        try:
            if worker.stdout.readline() != b"ready\n":
                raise RuntimeError("Proxmox's modules could not be loaded from PVE_PERL_LIB")
            yield
        finally:
            worker.kill()


class Connection:
    """A process of the worker. Like a worker of pvedaemon, it keeps its caches between calls."""

    def __enter__(self):
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(300)
        self.socket.connect(str(RUN / "socket"))
        self.answers = self.socket.makefile()
        return self

    def __exit__(self, *_):
        self.answers.close()
        self.socket.close()

    def ask(self, **request):
        self.socket.sendall(json.dumps(request).encode() + b"\n")
        answer = json.loads(self.answers.readline())
        if "error" in answer:
            raise RefusedError(answer["error"].strip())
        return answer

    def call(self, api_class, method, parameters, **options):
        """Call a method of PVE::API2, wait for its task, and return that task's id, if any."""
        request = {"class": api_class, "method": method, "parameters": parameters, **options}
        return self.ask(kind="call", **request).get("task")


def _ask(**request):
    with Connection() as connection:
        return connection.ask(**request)


def take_writes():
    """Return the path, content and program of each save in /etc/pve since the last time."""
    log = Path(RUN, "writes")
    lines = log.read_text().splitlines() if log.exists() else []
    log.unlink(missing_ok=True)
    return [json.loads(line) for line in lines]


def inspect(nodes):
    """Return the first complaint of the parsers, `qm showcmd` and HA's rule check, by subject.

    Also return the files that a parser rejects.
    """
    answer = _ask(kind="inspect", nodes=nodes)
    complaints = {subject: _without_place(text) for subject, text in answer["complaints"].items()}
    return complaints, answer["unreadable"]


def _without_place(message):
    """Return a message as one line, without the path of the module that has raised it."""
    return re.sub(r" at /\S+ line \d+.*", "", " ".join(message.split()))
