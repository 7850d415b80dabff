"""Runs the daemon, in the foreground or in the background.

Source: docs/formats.md, "Interfaces".
"""

import ctypes
import faulthandler
import gc
import os
import signal
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from pmxcfs.core.errors import NO_THREAD, ExitStatus, is_thread_limit_error
from pmxcfs.core.options import Options, parse
from pmxcfs.daemon.process import boost, unused_modules
from pmxcfs.daemon.process.memory import return_large_memory


def launch() -> NoReturn:
    """Run the daemon until it is stopped, and exit with its status.

    Without --foreground, the parent process exits as soon as the daemon is ready.
    """
    options = parse(sys.argv[1:], is_service="NOTIFY_SOCKET" in os.environ)
    set_process_title()
    notify_ready = _do_nothing if options.is_foreground else detach()
    try:
        status = _run(options, notify_ready)
    except Exception as error:  # such as no memory for an import; a restart may succeed
        if is_thread_limit_error(error):
            print(f"pmxcfs: {NO_THREAD}", file=sys.stderr)
        else:
            traceback.print_exc()
        status = ExitStatus.FAILURE
    sys.exit(status)


def _run(options: Options, notify_ready: Callable[[], None]) -> ExitStatus:
    gc.disable()  # objects created during startup are never freed
    return_large_memory()
    # Imported after the fork, so that --help and usage errors stay fast.
    with unused_modules.left_out():
        from pmxcfs.daemon import main as daemon
    from pmxcfs.daemon._libfuse import lib
    from pmxcfs.daemon.process import logging

    # Print a traceback if the daemon crashes, or is aborted by a signal because it hangs.
    faulthandler.enable()
    lib.pmxcfs_handle_sigbus()

    def ready() -> None:
        gc.freeze()
        gc.enable()
        logging.flush()  # the last chance to write to the parent's standard error
        notify_ready()
        boost.end_start()

    logging.configure(
        debug=options.is_debug,
        is_foreground=options.is_foreground,
        is_json=options.log_format == "json",
    )
    return daemon.run(options, ready)


def set_process_title() -> None:
    """Show this process as ``pmxcfs`` with its options, without the interpreter.

    Backup tools and monitors find the daemon by its first argument.
    """
    program = sys.argv[0] if Path(sys.argv[0]).name == "pmxcfs" else "pmxcfs"
    title = b"\0".join(map(os.fsencode, [program, *sys.argv[1:]]))
    with suppress(OSError, ValueError):
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, end = map(int, fields[_ARGUMENTS_FIELDS])
        if len(title) < end - start:
            ctypes.memmove(start, title.ljust(end - start, b"\0"), end - start)
        Path("/proc/self/comm").write_text("pmxcfs")


_ARGUMENTS_FIELDS = slice(45, 47)
"""``arg_start`` and ``arg_end``, counted from the field after the name. Source: proc(5)."""

_READY = b"1"


def detach() -> Callable[[], None]:
    """Daemonise: fork, and return the function that the child must call once it is ready.

    The fork happens before anything is opened, so that no lock, database or thread is inherited.
    The parent never returns: it exits with 0 when the child is ready, with the child's status if
    the child exited first, and with 255 if the child was killed or could not be started. If the
    parent is interrupted, it also terminates the child. The child keeps standard error until it is
    ready, so that the user sees any startup error.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    readable, writable = os.pipe()
    try:
        child = os.fork()
    except OSError as error:
        print(f"pmxcfs: cannot fork: {error.strerror}", file=sys.stderr)
        sys.exit(ExitStatus.FAILURE)
    if child:
        os.close(writable)
        os._exit(_wait_for(child, readable))
    os.close(readable)
    os.setsid()
    systemd_address = os.environ.get("NOTIFY_SOCKET", "")

    def ready() -> None:
        from pmxcfs.daemon.process.systemd import ServiceManager  # it imports trio: see ``_run``

        ServiceManager(systemd_address).notify_detached()
        _drop_terminal()
        os.write(writable, _READY)
        os.close(writable)

    return ready


def _do_nothing() -> None:
    """Do nothing: the "ready" callback in the foreground, where no parent process is waiting."""


def _wait_for(child: int, readable: int) -> int:
    """Wait until the child is ready or has exited; return the parent's exit status."""
    try:
        if os.read(readable, 1) == _READY:
            return ExitStatus.CLEAN
        _, ended = os.waitpid(child, 0)
        if os.WIFEXITED(ended):
            return os.WEXITSTATUS(ended) or ExitStatus.FAILURE
    except KeyboardInterrupt:
        os.kill(child, signal.SIGTERM)
        os.waitpid(child, 0)
    return ExitStatus.FAILURE


def _drop_terminal() -> None:
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(null, descriptor)
    os.close(null)
