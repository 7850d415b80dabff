"""The exception classes that all packages share, and the daemon's exit statuses.

Source: docs/formats.md, "Options and exit status".
"""

# Where the errors for refused changes come from: ``replication.replica`` refuses all changes while
# the node is read-only, for example without quorum. ``tree.state`` refuses invalid changes, such as
# removing a file that does not exist.

import enum
from errno import EACCES, errorcode

WITHOUT_QUORUM = EACCES
"""The errno of every change that is refused for lack of quorum, as in the C daemon."""


class OperationError(Exception):
    """A file system or IPC request failed with the error number ``errno``, which is positive.

    If a replicated change fails when it is applied, it does so with the same errno on every node.
    """

    def __init__(self, errno: int) -> None:
        super().__init__(errno)
        self.errno = errno

    def __str__(self) -> str:
        return errorcode.get(self.errno, str(self.errno))


class ProtocolError(Exception):
    """A message from another node or process is malformed, or violates the protocol."""


class InvalidTreeError(ProtocolError):
    """The entries that a synchronisation's leader has sent do not form a tree."""


class CommandError(Exception):
    """An operator's command cannot be carried out; the message says why, and what to do."""


class StorageError(Exception):
    """This node's database cannot be read or written."""


class DamagedDatabaseError(StorageError):
    """This node's database is damaged or not a pmxcfs database; trying again does not help."""


class ChangingDatabaseError(StorageError):
    """A database that is in use changes too often to be copied."""


class ReplacedDatabaseError(StorageError):
    """The database file was replaced or modified externally."""


class TemporaryStorageError(StorageError):
    """The database cannot be written at the moment: it is locked, or its disk is full."""


class FullDiskError(TemporaryStorageError):
    """The file system containing the database is full."""


UNMOUNTED = "pmxcfs exited because another program unmounted its file system"
NO_THREAD = "cannot start a thread: this host has reached its process limit"


def is_thread_limit_error(error: BaseException) -> bool:
    """Whether an error means that no thread could be started (Python raises a RuntimeError)."""
    return isinstance(error, RuntimeError) and "start new thread" in str(error)


class ExitStatus(enum.IntEnum):
    """The exit statuses of the daemon.

    Status 1 is not listed: it comes from Python itself, if the program cannot be started.

    systemd does not restart the daemon after ``USAGE`` or ``DAMAGED_DATABASE``, because it would
    only fail again.
    """

    CLEAN = 0
    USAGE = 64
    """Invalid command-line options (EX_USAGE)."""
    DAMAGED_DATABASE = 65
    """The database is damaged (EX_DATAERR)."""
    FAILURE = 255
