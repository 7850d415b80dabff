"""The errors and warnings that the lab reports to users."""

import sys
import warnings
from types import FrameType


class LabError(Exception):
    """A lab operation failed. The message says why, and the optional `hint` says what to do.

    Every function of the lab raises this exception when it fails.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        if hint:
            self.add_note(hint)  # for tracebacks, such as that of a failed test


class LabWarning(UserWarning):
    """A call has succeeded, but may not have checked what its caller expects."""


def warn(message: str, category: type[Warning] = LabWarning) -> None:
    """Issue a warning that points at the user's line: the first one outside of the lab."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    level = 1
    while frame and frame.f_globals.get("__name__", "").startswith("pmxcfs_lab."):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, category, stacklevel=level)
