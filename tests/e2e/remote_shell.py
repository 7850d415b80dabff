"""Stands in for ssh and scp between nodes of a lab, which have no ssh server.

remote_shell.py serve                   answer the others, until killed
remote_shell.py ssh [USER@]HOST COMMAND...
remote_shell.py scp SOURCE TARGET       one file, whose path has no spaces
"""

import socket
import subprocess
import sys
import threading
from pathlib import Path

PORT = 22


def serve():
    with socket.create_server(("", PORT)) as server:
        while True:
            threading.Thread(target=answer, args=server.accept()).start()


def answer(client, _):
    """Run the command in the first line, with the rest as its input; send status and output."""
    with client, client.makefile("rb") as request:
        command = request.readline().decode()
        ended = subprocess.run(
            ["sh", "-c", command], input=request.read(), stdout=subprocess.PIPE, check=False
        )
        client.sendall(bytes([ended.returncode % 256]) + ended.stdout)


def ask(host, command, stdin=b""):
    with socket.create_connection((host.rpartition("@")[2].strip("[]"), PORT)) as server:
        server.sendall(f"{command}\n".encode() + stdin)
        server.shutdown(socket.SHUT_WR)
        with server.makefile("rb") as reply:
            return reply.read(1)[0], reply.read()


def copy(source, target):
    host, _, path = source.rpartition(":")
    status, content = ask(host, f"cat {path}") if host else (0, Path(path).read_bytes())
    host, _, path = (target + Path(path).name * target.endswith("/")).rpartition(":")
    if status == 0 and host:
        return ask(host, f"cat >{path}", content)[0]
    if status == 0:
        Path(path).write_bytes(content)
    return status


match sys.argv[1:]:
    case ["serve"]:
        serve()
    case ["ssh", host, *words]:
        status, output = ask(host, " ".join(words))
        sys.stdout.buffer.write(output)
        sys.exit(status)
    case ["scp", source, target]:
        sys.exit(copy(source, target))
