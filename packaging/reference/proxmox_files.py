"""The page of Proxmox VE's files, from the table that the tools use."""

from pmxcfs.core.pve.files import TABLE, Kind, locks_of
from reference.markdown import Blocks

_INTRODUCTION = """\
`restore`, `move-node`, `undo` and `merge` treat each file of `/etc/pve` by its row in this table.
The rows were read in Proxmox's Perl modules. Where the module is `Cluster`, only the file's name
was found, and its lock is assumed.

- A *setting* is restored by [the rules](../restore-rules.md#what-a-restore-changes).
- A *secret* is only replaced if you name it, because something outside has it too. A missing file
  returns.
- An *identity* stays. No command writes `cluster-id` through the mount.
- *State* only moves forward, so it stays unless it is missing. The journal of Ceph's key rotation
  is deleted on purpose afterwards, so it only returns if you name it.
- *Runtime* files belong to a running service, and are not taken from a backup.

**A file without a row is never edited.** It is replaced as a whole, and `restore` only does that if
you name it, or if its whole directory is gone. Below `priv` it counts as a secret. To revert a
secret or state anyway, give its own path to `undo`, or
[copy it from a backup](../recovery.md#one-file-from-an-older-state).

Locks are directories in `priv/lock`. A guest's lock is a file on its host, so it only keeps out the
programs of the host on which the command runs. A guest that gets a `uid` also needs
`domain-guest-identity`."""


def page() -> Blocks:
    """Yield the page."""
    yield "# Proxmox's files"
    yield _INTRODUCTION
    head = [("files", "role", "format", "lock", "fields", "module"), ("---",) * 6]
    yield "\n".join(f"| {' | '.join(row)} |" for row in (*head, *map(_row, TABLE)))


def _row(kind: Kind) -> tuple[str, ...]:
    locks = dict.fromkeys(x for path in kind.paths.split() for x in locks_of(path.encode()))
    fields = ((name, getattr(kind, name)) for name in ("nodes", "guests", "storages", "secrets"))
    named = "; ".join(f"{name}: {_code(words)}" for name, words in fields if words)
    role, lock = kind.role.name.lower(), _code(" ".join(locks))
    return _code(kind.paths), role, kind.syntax.value, lock, named, _code(kind.module)


def _code(words: str) -> str:
    return ", ".join(f"`{each}`" for each in words.split())
