"""Reads the state of processes from /proc.

This runs while files are written, so mypyc compiles the module for speed.
"""

Identity = tuple[str, ...]
"""A process's name, session id and start time; empty if the process is gone or not visible."""


def identity_of(processes: str, number: int) -> Identity:
    """Return the name, session id and start time of the process with PID ``number``.

    These distinguish it from a later process with the same PID. The result is empty if the process
    is gone. ``processes`` is the path of /proc. This function never blocks.
    """
    name, _, rest = read_proc(f"{processes}/{number}/stat").decode(errors="replace").rpartition(")")
    fields = rest.split()  # see proc(5)
    return (name.partition("(")[2], fields[3], fields[19]) if fields else ()


def is_running(processes: str, number: int, identity: Identity) -> bool:
    """Whether the process with PID ``number`` and the start time in ``identity`` is still alive.

    ``processes`` is the path of /proc.
    """
    fields = (
        read_proc(f"{processes}/{number}/stat").decode(errors="replace").rpartition(")")[2].split()
    )
    return bool(fields) and fields[0] != "Z" and (fields[19],) == identity[2:]


def process_of(processes: str, thread: int) -> tuple[str, int, int]:
    """Return a thread's name, its process's PID and the parent's PID.

    ``processes`` is the path of /proc. If the thread is gone, the result is ``("", 0, 0)``.
    """
    lines = read_proc(f"{processes}/{thread}/status").decode(errors="replace").split("\n")[:8]
    values = {line.partition(":\t")[0]: line.partition(":\t")[2] for line in lines}
    return values.get("Name", ""), int(values.get("Tgid", "0")), int(values.get("PPid", "0"))


def read_proc(path: str) -> bytes:
    """Return the first 4096 bytes of a file in /proc; empty if it cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123  # a Path doubles the cost
            return file.read(4096)
    except OSError:
        return b""
