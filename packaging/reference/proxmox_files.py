"""The page of Proxmox VE's files, from the table that the tools use."""

from pmxcfs.pve import guest_settings
from pmxcfs.pve.files import TABLE, Kind, locks_of
from reference.markdown import Blocks

_INTRODUCTION = """\
`restore`, `move-node`, `undo` and `merge` treat each file of `/etc/pve` by its row in this table.
The rows were read in Proxmox's Perl modules. Where the module is `Cluster`, only the file's name
was found, and its lock is assumed.

- A *setting* may be restored. In a guest, and in a file of sections or options, `restore` changes
  only the [plain settings](#plain-settings).
- A *secret* stays, because something outside has it too. A missing one returns. Where a file has
  several passwords, tokens, second factors or sections, that holds for each of them.
- An *identity* stays. No command writes `cluster-id` through the mount.
- *State* only moves forward, so it stays unless it is missing. Lists of used ids are united.
- *Runtime* files belong to a running service, and are not taken from a backup.

**A file without a row is never edited.** It is replaced as a whole, and below `priv` it counts as a
secret. To revert a secret or state anyway, give its own path to `undo`, or
[copy it from a backup](../recovery.md#one-file-from-an-older-state).

Locks are directories in `priv/lock`. A guest's lock is a file on its host, so it only keeps out the
programs of the host on which the command runs. A guest that gets a `uid` also needs
`domain-guest-identity`."""

_PLAIN_SETTINGS = """\
A restore takes these keys from the backup, and leaves all others as they are. `N` stands for a
number. `boot`, `bootdisk` and `bios` stay if they depend on a drive that was added or removed. The
section of a third party's storage plugin stays as a whole. The keys of `notifications.cfg` were not
read in Proxmox's source, which is in Rust."""


def page() -> Blocks:
    """Yield the page."""
    yield "# Proxmox's files"
    yield _INTRODUCTION
    head = [("files", "role", "format", "lock", "fields", "module"), ("---",) * 6]
    yield "\n".join(f"| {' | '.join(row)} |" for row in (*head, *map(_row, TABLE)))
    yield "## Plain settings"
    yield _PLAIN_SETTINGS
    rows = [
        ("files", "plain settings"),
        ("---", "---"),
        ("VMs and containers", _code(guest_settings.PLAIN)),
        ("only VMs", _code(guest_settings.PLAIN_IN_VM)),
        ("a guest on the same node as in the backup", _code(guest_settings.HOST_DEVICES)),
        *((_code(x.paths), _code(f"{x.plain} {x.selection}")) for x in TABLE if x.plain),
    ]
    yield "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _row(kind: Kind) -> tuple[str, ...]:
    locks = dict.fromkeys(x for path in kind.paths.split() for x in locks_of(path.encode()))
    fields = ((name, getattr(kind, name)) for name in ("nodes", "guests", "storages", "secrets"))
    named = "; ".join(f"{name}: {_code(words)}" for name, words in fields if words)
    role, lock = kind.role.name.lower(), _code(" ".join(locks))
    return _code(kind.paths), role, kind.syntax.value, lock, named, _code(kind.module)


def _code(words: str) -> str:
    return ", ".join(f"`{each}`" for each in words.split())
