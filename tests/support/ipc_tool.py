"""A management client that tests run on nodes, and as other users.

python3 ipc_tool.py log TEXT | set KEY VALUE | ask SERVICE UID GID
"""

import json
import os
import sys

from pmxcfs_lab.ipc_client import SET_STATUS, IpcConnection

LOG = 7


def log(text):
    """Add a cluster log entry with the user root and the tag e2e; return the errno."""
    ident, tag = b"root@pam\0", b"e2e\0"
    payload = bytes([6, len(ident), len(tag)]) + ident + tag + text.encode() + b"\0"
    return IpcConnection().ask(LOG, payload)[0]


def publish(key, value):
    """Publish a value; return errno."""
    payload = key.encode().ljust(256, b"\0") + value.encode() + b"\0"
    return IpcConnection().ask(SET_STATUS, payload)[0]


def ask_many(service, uid, gid):
    """Switch to a user, send the JSON requests from stdin, and print the answers as JSON."""
    questions = json.load(sys.stdin)
    os.setgroups([])
    os.setresgid(int(gid), int(gid), int(gid))
    os.setresuid(int(uid), int(uid), int(uid))
    try:
        connection = IpcConnection(service.encode())
    except OSError as error:
        print(json.dumps(error.errno))
        return 0
    answers = [connection.ask(number, bytes.fromhex(payload)) for number, payload in questions]
    print(json.dumps([(error, payload.hex()) for error, payload in answers]))
    return 0


VERBS = {"log": log, "set": publish, "ask": ask_many}

if __name__ == "__main__":
    sys.exit(VERBS[sys.argv[1]](*sys.argv[2:]))
