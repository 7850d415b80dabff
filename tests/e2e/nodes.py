"""Helpers for tests on lab nodes: files in the mount, services, and IPC requests.

The C daemon's mount may show a state that is up to a second old, so reads there have to poll.
"""

import json
import os
from contextlib import ExitStack, contextmanager
from pathlib import Path

from pmxcfs_lab.cluster.daemons import ALL
from pmxcfs_lab.errors import LabError, WaitTimeoutError
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Service
from pmxcfs_lab.providers.registry import DEFAULT, named
from testinfra.host import Host

from tests.support import ipc_tool

REPOSITORY = Path(__file__).parents[2]

PROVIDER = os.environ.get("PROVIDER") or DEFAULT
"""The provider that creates the nodes, as in `make e2e PROVIDER=docker`."""

CAPABILITIES = named(PROVIDER)[0].capabilities

PYTHON = named(PROVIDER)[0].python
"""The path, on a node, of the Python interpreter that has our packages."""

Nodes = dict[str, Host]

SETTLES_WITHIN_S = 60.0
SEEN_WITHIN_S = 10.0

ERRNO_OF_CREATE = """
import errno, sys
try:
    open(sys.argv[1], "x").close()
except OSError as error:
    print(errno.errorcode[error.errno])
else:
    print("created")
"""


def run(node, command, *arguments):
    """Run a command on a node, and return its output. The test fails if the command fails."""
    return node.run_expect([0], command, *arguments).stdout


def write(node, path, text):
    """Write a file on a node; the test fails if the node refuses."""
    run(node, "printf %%s %s > %s", text, f"/etc/pve/{path}")


def read(node, path):
    """Return a file's text on a node; the test fails if the node refuses."""
    return node.file(f"/etc/pve/{path}").content_string


def _require_soon(check):
    """A file that stays wrong is a failed assertion, and no timeout that CI could repeat."""
    try:
        eventually(check, within_s=SEEN_WITHIN_S)
    except WaitTimeoutError as error:
        raise AssertionError(str(error)) from error


def wait_for_text(node, path, text):
    """Wait until a file has this content on a node."""

    def check():
        assert exists(node, path), f"{path} is missing"
        assert read(node, path) == text

    _require_soon(check)


def wait_for_size(node, path, size_bytes):
    """Wait until a node shows this file size. An append uses the kernel's cached size."""

    def check():
        assert node.file(f"/etc/pve/{path}").size == size_bytes

    _require_soon(check)


def exists(node, path):
    """Whether a path exists on a node."""
    return bool(node.file(f"/etc/pve/{path}").exists)


def wait_until_gone(node, path):
    """Wait until a path no longer exists on a node."""

    def check():
        assert not exists(node, path), f"{path} is there"

    _require_soon(check)


def errno_of_create(node, path):
    """Return the name of the error that creating a file gives on a node, or "created"."""
    return run(node, "%s -c %s %s", PYTHON, ERRNO_OF_CREATE, f"/etc/pve/{path}").strip()


def wait_for_quorum(lab, node, *, expected):
    """Wait until a node's daemon reports the given quorum state."""

    def check():
        (row,) = lab.statuses([node])
        assert row.quorate is expected, f"{node} says quorate={row.quorate}"

    eventually(check, within_s=SETTLES_WITHIN_S)


def end(lab, node, services=ALL):
    """Stop services of a node cleanly, pmxcfs first.

    The C daemon does not always exit on SIGTERM, and is then killed, as systemd would. Ours must
    exit.
    """
    try:
        lab.stop(node, services)
    except LabError:
        if lab.plan.node(node).binary is None:
            raise
        lab.kill(node, [Service.PMXCFS])
        lab.stop(node, services)


@contextmanager
def stopped(lab, *nodes, service=Service.PMXCFS):
    """Stop a service of nodes with SIGSTOP for as long as the block lasts."""
    with ExitStack() as stack:
        for node in nodes:
            lab.signal(node, [service], "SIGSTOP")
            stack.callback(lab.signal, node, [service], "SIGCONT")
        yield


def tell(lab, node, *arguments):
    """Publish a value or log a message on a node, as a management client (`ipc_tool`)."""
    lab.run(node, PYTHON, "-c", Path(ipc_tool.__file__).read_text(), *arguments)


def ask(lab, node, questions, uid=0, gid=0):
    """Send IPC requests to a node as the given user.

    Return the errno and payload of each answer, or the errno with which the connection is refused.
    """
    program = Path(ipc_tool.__file__).read_text()
    asked = json.dumps([(number, payload.hex()) for number, payload in questions]).encode()
    arguments = ("ask", "pve2", str(uid), str(gid))
    answers = json.loads(lab.run(node, PYTHON, "-c", program, *arguments, stdin=asked))
    if isinstance(answers, int):
        return answers
    return [(error, bytes.fromhex(payload)) for error, payload in answers]


def name(text):
    return text.ljust(256, b"\0")


def vmid(number):
    return number.to_bytes(4, "little")
