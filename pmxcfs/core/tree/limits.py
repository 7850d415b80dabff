"""The size limits of /etc/pve, and warnings when they are nearly reached.

The limits on the total size and the number of entries only apply to requests from local programs.
Changes from other nodes may exceed them: the C daemon does not enforce these two limits, and
rejecting its changes would leave the nodes with different trees.
"""

from errno import ENOSPC
from typing import Final

from pmxcfs.core.errors import OperationError
from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.entry import is_lock_path
from pmxcfs.core.tree.operations import Create, Mkdir, Operation, Write
from pmxcfs.core.tree.tree import Tree

log = get_logger("dcdb")

FILE_SIZE_BYTES_MAX: Final = 1024 * 1024
CONTENT_BYTES_MAX: Final = 128 * 1024 * 1024
ENTRIES_MAX: Final = 262_144
"""The largest number of entries, including the root."""

RESERVED_ENTRIES: Final = 1024
"""How many entries beyond the limit are allowed for locks and temporary files. Management tools
need both for every change, even for one that frees space.
"""

NAME_BYTES_MAX: Final = 1024
"""The longest name that FUSE supports in every kernel. If other nodes create longer ones, these are
not listed: in older kernels they would make the whole listing fail with EIO."""

ANY_WRITE_FITS_BYTES: Final = CONTENT_BYTES_MAX - FILE_SIZE_BYTES_MAX
"""The total content size up to which no single write can exceed the tree's limit."""

_LEVELS_PERCENT = (80, 100)
_HYSTERESIS_PERCENT = 5
"""How far usage must fall below a warning threshold before that threshold is reported again."""


def check_limits(tree: Tree, operation: Operation) -> None:
    """Refuse an operation with ENOSPC if it would exceed a limit of the tree.

    Concurrent changes made on other nodes are not considered.
    """
    if isinstance(operation, Write):
        end = operation.offset + len(operation.data)
        entry = tree.find(operation.path)
        if entry is not None:
            growth_bytes = max(0, end - entry.size)
        elif operation.creates:
            check_limits(tree, Create(operation.path))
            growth_bytes = end
        else:
            return
        if growth_bytes and tree.content_size_bytes + growth_bytes > CONTENT_BYTES_MAX:
            raise OperationError(ENOSPC)
    elif isinstance(operation, (Create, Mkdir)):
        excess = len(tree) - ENTRIES_MAX
        if excess < 0 or tree.find(operation.path) is not None:
            return
        if excess >= RESERVED_ENTRIES or not _is_temporary(tree, operation):
            raise OperationError(ENOSPC)


def _is_temporary(tree: Tree, operation: Create | Mkdir) -> bool:
    """Whether an operation creates a lock, or a temporary file for an existing file.

    An example of the latter is ``a.cfg.tmp.1`` beside ``a.cfg``.
    """
    if isinstance(operation, Mkdir):
        return is_lock_path(operation.path)
    directory, slash, name = operation.path.rpartition(b"/")
    parts = name.split(b".")
    originals = (b".".join(parts[:count]) for count in range(1, len(parts)))
    return any(
        tree.find(directory + slash + original) is not None for original in originals if original
    )


class LimitWarnings:
    """Warns when the tree approaches a size limit, once per threshold."""

    def __init__(self) -> None:
        self._percent_of: dict[str, int] = {}
        self._reported: dict[str, int] = {}

    def check(self, tree: Tree) -> None:
        """Log a warning for thresholds that have been reached since the last call."""
        self._check("entries", len(tree), ENTRIES_MAX)
        self._check("bytes of content", tree.content_size_bytes, CONTENT_BYTES_MAX)

    def _check(self, of: str, used: int, limit: int) -> None:
        percent = 100 * used // limit
        if percent == self._percent_of.get(of, 0):
            return
        self._percent_of[of] = percent
        reached = _highest_below(percent + 1)
        still_reported = min(
            self._reported.get(of, 0), _highest_below(percent + _HYSTERESIS_PERCENT)
        )
        self._reported[of] = max(reached, still_reported)
        if reached > still_reported:
            log.warning(
                "/etc/pve is close to its size limit; at the limit, this node refuses to add "
                "data (ENOSPC)",
                of=of,
                percent=reached,
                used=used,
                limit=limit,
            )


def _highest_below(percent: int) -> int:
    """Return the highest warning threshold below this percentage, or zero."""
    return max((level for level in _LEVELS_PERCENT if level < percent), default=0)
