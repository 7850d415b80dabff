"""Tells the other nodes when this node's disk is in trouble, since its own log may be stalled."""

from pmxcfs.core.options import DISK_DELAY_S_NORMAL
from pmxcfs.daemon.admin.announcements import announce, warn_cluster
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.storage.writer import Writer

DISK_KEY = b"kv/pmxcfs-disk"

_LOG_TEXTS = {
    "behind": b"the disk is stalled, slow or full: changes to /etc/pve are held in memory",
    "refusing": b"the disk cannot be written: this node refuses changes to /etc/pve",
    "unsaved": b"this node has changes that the cluster does not have, and cannot save them: "
    b"a reboot or reset loses them",
}


async def announce_disk_troubles(status: StatusDriver, storage: Writer) -> None:
    """Publish each change of the disk's condition, until cancelled."""
    published: list[str] = []
    while True:
        troubles = _troubles(storage)
        if troubles != published:
            announce(status, DISK_KEY, troubles)
            for trouble in troubles:
                if trouble not in published:
                    warn_cluster(status, _LOG_TEXTS[trouble])
            published = troubles
        await storage.progress.checked.wait()


def _troubles(storage: Writer) -> list[str]:
    is_behind = max(storage.progress.behind_s, storage.progress.silent_s) >= DISK_DELAY_S_NORMAL
    conditions = {
        "behind": is_behind,
        "refusing": storage.progress.refusal is not None,
        "unsaved": is_behind and storage.merge_jobs.unsaved_trees > 0,
    }
    return [trouble for trouble, holds in conditions.items() if holds]
