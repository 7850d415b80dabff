"""Makes sure that a command's temporary lab is removed, however the command ends."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host.processes import guard_lab
from pmxcfs_lab.lab import Lab


@contextmanager
def guarded(lab: Lab) -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that the block can remove its lab, or keep it.

    If the block is killed, or ends before it has done either, another process removes the lab.
    """
    if not lab.own():
        raise LabError(f'Another command uses lab "{lab.name}".', "Choose another name with --lab.")
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as by nohup
            signal.signal(number, signal.default_int_handler)
    with guard_lab(lab.name, lab.provider.name) as guard:
        try:
            yield
        finally:
            if lab.is_disowned or not lab.folder.exists():
                guard.kill()
            guard.communicate()  # after Ctrl-C, `with` would not wait for it
