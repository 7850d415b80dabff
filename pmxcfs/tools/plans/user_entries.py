"""Reads the entries of user.cfg one by one, so that a damaged line does not hide the others."""

from pmxcfs.merge.parts import Part
from pmxcfs.merge.references import GUEST
from pmxcfs.merge.user_cfg import USERS


def entries_in(content: bytes) -> dict[bytes, Part]:
    """Return the users, groups, pools, memberships and permissions by label."""
    entries: dict[bytes, Part] = {}
    for line in content.split(b"\n"):
        entries |= USERS.parse(b"", line) or {}
    return entries


def invalid_lines(content: bytes) -> list[bytes]:
    """Return the lines that Proxmox VE skips."""
    return [line for line in content.split(b"\n") if USERS.parse(b"", line) is None]


def guest_of(entry: Part) -> int | None:
    """Return the guest that a permission or a pool membership is for."""
    vmids = (name for what, name in entry.names if what == GUEST and name.isdigit())
    return next(map(int, vmids), None)


def pools_in(content: bytes) -> dict[int, bytes]:
    """Return the pool of each guest that has one."""
    members = (each for each in entries_in(content).values() if each.meaning[0] == b"guest")
    return {vmid: each.meaning[1] for each in members if (vmid := guest_of(each))}
