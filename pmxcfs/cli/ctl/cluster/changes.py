"""Changes the cluster's corosync.conf in the tree, and waits until corosync uses it."""

import errno
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from pmxcfs.admin.node_report import ConfFlaw
from pmxcfs.cli.ctl.cluster import host
from pmxcfs.cli.ctl.cluster.host import TREE_CONF, VerbError
from pmxcfs.conf import editing as conf
from pmxcfs.options import MOUNTPOINT

LOCK = MOUNTPOINT / "priv/lock/file-corosync_conf"
"""What pvecm holds while it changes the file."""

LOCKED_WITHIN_S = 10.0
RELOAD_PERIOD_S = 1.0
"""How long the other nodes have to write their files before corosync reads them."""


def present() -> str:
    """Return the cluster's corosync.conf.

    Raises:
        VerbError: this host is in no cluster.
    """
    if not host.is_mounted():
        raise VerbError("pmxcfs does not run here: pmxcfs-ctl explain says why")
    try:
        return TREE_CONF.read_text(errors="surrogateescape")
    except FileNotFoundError:
        raise VerbError(
            "this host is in no cluster: pmxcfs-ctl cluster create NAME makes one"
        ) from None


def change(edit: Callable[[str], str]) -> str:
    """Change the cluster's corosync.conf, wait until corosync uses it, and return the new text.

    Args:
        edit: as for ``publish``.
    """
    text = publish(edit)
    follow(text)
    return text


def publish(edit: Callable[[str], str]) -> str:
    """Change the cluster's corosync.conf, and return the new text.

    Args:
        edit: returns the new text for the present one, or the same if there is nothing to do. The
            version is raised here.
    """
    with locked():
        before = present()
        after = edit(before)
        if after == before:
            return before
        after = conf.raised(after, above=conf.parsed(before).version)
        put(after)
    return after


def put(text: str) -> None:
    """Put a text into the tree.

    Raises:
        VerbError: it has a flaw, or the node is read-only.
    """
    if found := conf.flaws(text):
        raise VerbError(f"corosync could not work with this corosync.conf: {'; '.join(found)}")
    draft = TREE_CONF.with_name("corosync.conf.new")
    try:
        draft.write_text(text, errors="surrogateescape")
        draft.rename(TREE_CONF)
    except OSError as error:
        with suppress(OSError):
            draft.unlink()
        raise _refusal(error) from None


def follow(text: str) -> None:
    """Wait until all listed nodes that are present use a text.

    Raises:
        VerbError: some do not, and are named.
    """
    version, names = conf.parsed(text).version, {n.node_id: n.name for n in conf.nodes_in(text)}

    def late() -> list[str]:
        used = host.versions_in_use()
        slow = [names[each] for each in names if used.get(each, version) < version]
        return slow if host.running_version() >= version else slow or [host.name()]

    try:
        host.wait_until(lambda: not late(), f"waiting until all use version {version}", "")
    except VerbError:
        raise VerbError(
            f"corosync does not use version {version} of corosync.conf on {', '.join(late())}: "
            "journalctl -u corosync -u pve-cluster -n 50 says why there"
        ) from None


def take_vote(name: str) -> None:
    """Take a present node's vote away, since the others would go on counting it."""

    def edit(text: str) -> str:
        node = conf.node_called(text, name)
        return conf.with_votes(text, name, 0) if node is not None and node.votes else text

    if len(conf.nodes_in(present())) > 1:
        change(edit)


def wait_until_parted() -> None:
    """Wait until the others have dropped this host, which is no longer in the list.

    This host's file does not change, so its daemon does not make corosync reload. That has to be
    done here: a reload on one node makes all nodes read their files.
    """

    def has_parted() -> bool:
        found = host.status()
        others = [] if found is None else [each for each in found["members"] if each["in_ring"]]
        if not any(not each["is_this_node"] for each in others):
            return True
        time.sleep(RELOAD_PERIOD_S)
        host.tool("corosync-cfgtool", "-R")
        return False

    host.wait_until(
        has_parted,
        "waiting until the others have dropped this host",
        "see pmxcfs-ctl status there, then type the command again",
    )


@contextmanager
def locked() -> Iterator[None]:
    """Keep others from changing the file, for two minutes at most."""
    give_up_s = time.monotonic() + LOCKED_WITHIN_S
    try:
        LOCK.parent.mkdir(parents=True, exist_ok=True)
        while True:
            try:
                LOCK.mkdir()
                break
            except FileExistsError:
                if time.monotonic() > give_up_s:
                    raise VerbError("somebody else is changing corosync.conf: try again") from None
                with suppress(OSError):
                    os.utime(LOCK, (0, 0))  # asks for its release, if its owner is gone
                time.sleep(0.2)
    except OSError as error:
        raise _refusal(error) from None
    try:
        yield
    finally:
        with suppress(OSError):
            LOCK.rmdir()


def _refusal(error: OSError) -> VerbError:
    if error.errno in (errno.EACCES, errno.EPERM):
        return VerbError("this node is read-only: pmxcfs-ctl explain says why")
    reason = error.strerror
    if error.errno == errno.EINVAL and (found := host.status()) is not None:
        conf = found.get("corosync_conf")
        refused = None if conf is None else conf["refused"]
        if refused is not None:
            reason = "; ".join(map(_sentence, refused["problems"])) or reason
    return VerbError(f"cannot change corosync.conf: {reason}")


def _sentence(problem: ConfFlaw) -> str:
    place = f"line {problem['line']}: " if problem.get("line") else ""
    return f"{place}{problem['sentence']}; {problem['remedy']}"


def guests(except_on: str) -> tuple[int, ...]:
    """Return the numbers of all guests of the cluster that are on other nodes than this."""
    found = [
        path.stem
        for kind in ("qemu-server", "lxc")
        for path in Path(MOUNTPOINT, "nodes").glob(f"*/{kind}/*.conf")
        if path.parts[-3] != except_on
    ]
    return tuple(sorted(int(number) for number in found if number.isdecimal()))
