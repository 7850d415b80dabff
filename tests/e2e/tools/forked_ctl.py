"""Runs on a node: killed_ctl.py without the time of its imports, which is most of a run.

`forked_ctl.py` starts a server. `forked_ctl.py N ARGUMENT...` has it fork one command.
"""

import marshal
import os
import socket
import sys

ADDRESS = "/run/forked-ctl.sock"


def serve(listener):
    import gc
    import runpy
    from importlib import import_module

    for name in ("ctl", "restore.file_restore", "merge.merger"):
        import_module(f"pmxcfs.tools.{name}")
    gc.freeze()
    listener.bind(ADDRESS)
    listener.listen()
    while True:
        with listener.accept()[0] as client:
            request, streams, *_ = socket.recv_fds(client, 65536, 3)
            if (child := os.fork()) == 0:
                break
            for stream in streams:
                os.close(stream)
            client.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    sys.argv, os.environ["AT_FSYNC"] = marshal.loads(request)
    try:
        runpy.run_path(__file__.replace("forked_ctl", "killed_ctl"))
    except SystemExit as end:
        sys.stdout.flush()
        os._exit(end.code or 0)


def call(server):
    server.connect(ADDRESS)
    socket.send_fds(server, [marshal.dumps((sys.argv, os.getenv("AT_FSYNC", "")))], [0, 1, 2])
    status = int(server.recv(10))
    sys.exit(128 - status if status < 0 else status)


(call if sys.argv[1:] else serve)(socket.socket(socket.AF_UNIX))
