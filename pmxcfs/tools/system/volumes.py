"""Asks Proxmox VE which volumes a storage has. Source: PVE::CLI::pvesm."""

import json
import os
import re
import shutil
import time
from collections.abc import Mapping
from typing import Final

from pmxcfs.corosync.running import run_briefly
from pmxcfs.tools.output import notes, printable
from pmxcfs.tools.plans.evidence import Volume

ANSWER_S_MAX: Final = 20.0
"""How long one listing may take. A network storage whose server is down never answers."""

TOTAL_S_MAX: Final = 60.0
"""How long all listings of one command may take."""

_PATH: Final = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
_ROW: Final = re.compile(r"(?m)^(\S+) +\S+ +(?:images|rootdir) +(\S+) +(\d+) *$")


class VolumeLister:
    """Lists each storage at most once, so that a plan made under locks waits for no storage."""

    def __init__(self, this_node: str) -> None:
        self._this_node = this_node
        self._listings: dict[tuple[str, bytes], Mapping[str, Volume] | None] = {}
        self._remaining_s = TOTAL_S_MAX

    def __call__(self, node: str, storage: bytes) -> Mapping[str, Volume] | None:
        """Return the guests' volumes on a node's storage; None if there is no answer."""
        if (node, storage) not in self._listings:
            self._listings[node, storage] = self._list(node, printable(storage))
        return self._listings[node, storage]

    def _list(self, node: str, storage: str) -> Mapping[str, Volume] | None:
        if not all(re.fullmatch(r"\w[\w.-]*", name) for name in (node, storage)):
            return None
        if node == self._this_node:
            return parse_table(self._run(storage, "pvesm", "list", storage))
        path = f"/nodes/{node}/storage/{storage}/content"
        return parse_json(self._run(storage, "pvesh", "get", path, "--output-format", "json"))

    def _run(self, storage: str, name: str, *arguments: str) -> str:
        """Return a program's output; nothing if it is missing, fails or takes too long."""
        program = shutil.which(name, path=_PATH)
        if program is None or self._remaining_s <= 0:
            return ""
        notes.print(f"asking Proxmox VE for the volumes on {storage} ...")
        began_s = time.monotonic()
        try:
            timeout_s = min(ANSWER_S_MAX, self._remaining_s)
            ended = run_briefly([program, *arguments], os.environ, timeout_s)
        except OSError:
            return ""
        finally:
            self._remaining_s -= time.monotonic() - began_s
        return ended.stdout.decode(errors="replace") if ended and ended.returncode == 0 else ""


def parse_table(output: str) -> dict[str, Volume] | None:
    """Parse the output of ``pvesm list``; None if it is not the table that we know."""
    if not re.search(r"(?m)^Volid +Format +Type +Size +VMID *$", output):
        return None
    return {
        name: Volume(int(vmid), int(size) if size.isdecimal() else 0)
        for name, size, vmid in _ROW.findall(output)
    }


def parse_json(output: str) -> dict[str, Volume] | None:
    """Parse the API's list of a storage's content; None if it is malformed."""
    try:
        return {
            each["volid"]: Volume(int(each["vmid"]), int(each.get("size") or 0))
            for each in json.loads(output)
            if each["content"] in ("images", "rootdir")
        }
    except (ValueError, LookupError, TypeError):
        return None
