"""Faults at a chosen system call on /etc/pve, for any program on a node and with any daemon.

    python3 -m pmxcfs_lab.node.calls        start in the background, and end with the last rule

The lab traces the node's programs with ptrace, as `strace -e inject` does. A FUSE layer over
/etc/pve would miss files and directories that are open already, would have to follow each restart
of the daemon, and would appear in the history as the author of every change. While it held a call,
the kernel would also keep that directory locked against all other programs.

    tracer.py      attaches to the processes, and stops them at each system call
    threads.py     reads and changes the registers of a stopped thread
    decoding.py    tells which paths in /etc/pve a system call accesses, and how
    rules.py       decides what happens to a call
    __main__.py    answers the lab's requests

The tracer never accesses /etc/pve itself, since all traced programs would wait while it hangs.
It needs only the standard library.
"""

SOCKET = "calls.sock"

LOG = "calls.log"
"""The file in the agent's folder with a line for each call that a fault has hit."""

PID_FILE = "/run/lab-calls.pid"

GATE = f"""
turn=0
while read -r tracer <{PID_FILE} && kill -0 "$tracer" && grep -q '^TracerPid:.0' /proc/$$/status; do
    [ $((turn += 1)) -lt 3000 ] || break
    sleep 0.005
done 2>/dev/null
[ $turn -lt 3000 ] || {{ echo 'lab: this command cannot be traced for a fault' >&2; exit 125; }}
exec "$@"
"""
"""Runs a command once it is traced. A command from outside the node has no traced parent."""
