"""Runs ``questions.pl``, which answers questions with the Perl modules of Proxmox VE."""

import json
import os
import shutil
from collections.abc import Callable, Mapping
from importlib.resources import files
from threading import Thread

from pmxcfs.core.corosync.running import run_briefly

START_S_MAX = 5.0
"""How long Perl may take to start."""

_LAST_REPORT_S_MAX = 1.0
"""A child of the program may hang, and keep its standard error open."""


def source() -> str:
    """Return the program's text, so that it can also run on a node that lacks our tools."""
    return files("pmxcfs.tools.system").joinpath("questions.pl").read_text(encoding="ascii")


def has_proxmox_modules() -> bool:
    """Whether there is a Proxmox VE to ask. A Perl that hangs does not prove that there is none."""
    return shutil.which("perl") is not None and ask("installed", {}, START_S_MAX) is not False


def ask(
    question: str,
    details: Mapping[str, object],
    timeout_s: float,
    on_progress: Callable[[list[bytes]], None] = lambda _words: None,
) -> object:
    """Return the decoded answer; None if the program fails or takes too long.

    Bytes travel as Latin-1 strings. They are passed on standard input, since they include secrets.
    ``on_progress`` gets the words of each report while the program runs, in another thread.
    """
    # Proxmox's plugins call programs such as lvs, which cron's PATH lacks.
    environment = {**os.environ, "PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"}
    command = ["perl", "-e", source(), "--", question]
    reports, stderr = os.pipe()
    reader = Thread(target=_read_progress, args=(reports, on_progress), daemon=True)
    reader.start()
    try:
        ended = run_briefly(command, environment, timeout_s, json.dumps(details).encode(), stderr)
        return json.loads(ended.stdout) if ended and ended.returncode == 0 else None
    except (OSError, ValueError):
        return None
    finally:
        os.close(stderr)
        reader.join(_LAST_REPORT_S_MAX)


def _read_progress(descriptor: int, on_progress: Callable[[list[bytes]], None]) -> None:
    with os.fdopen(descriptor, "rb") as lines:
        for line in lines:
            if line.startswith(b"progress "):
                on_progress(line.split()[1:])
