"""Runs ``questions.pl``, which answers questions with the Perl modules of Proxmox VE."""

import json
import os
import shutil
from collections.abc import Mapping
from importlib.resources import files

from pmxcfs.core.corosync.running import run_briefly

START_S_MAX = 5.0
"""How long Perl may take to start."""


def source() -> str:
    """Return the program's text, so that it can also run on a node that lacks our tools."""
    return files("pmxcfs.tools.system").joinpath("questions.pl").read_text(encoding="ascii")


def has_proxmox_modules() -> bool:
    """Whether there is a Proxmox VE to ask. A Perl that hangs does not prove that there is none."""
    return shutil.which("perl") is not None and ask("installed", {}, START_S_MAX) is not False


def ask(question: str, details: Mapping[str, object], timeout_s: float) -> object:
    """Return the decoded answer; None if the program fails or takes too long.

    Bytes travel as Latin-1 strings. They are passed on standard input, since they include secrets.
    """
    # Proxmox's plugins call programs such as lvs, which cron's PATH lacks.
    environment = {**os.environ, "PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"}
    command = ["perl", "-e", source(), "--", question]
    try:
        ended = run_briefly(command, environment, timeout_s, json.dumps(details).encode())
        return json.loads(ended.stdout) if ended and ended.returncode == 0 else None
    except (OSError, ValueError):
        return None
