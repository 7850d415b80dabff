"""The errors and warnings that the lab reports to users."""

import sys
import time
import warnings
from collections.abc import Iterable
from difflib import get_close_matches
from types import FrameType


class LabError(Exception):
    """A lab operation failed. The message says why, and the optional `hint` says what to do.

    Every function of the lab raises this exception when it fails.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        self.line: int | None = None  # of a mistake in a lab file
        self.raised_s = time.monotonic()
        if hint:
            self.add_note(hint)  # for tracebacks, such as that of a failed test

    def drop_commands(self) -> None:
        """Remove a hint that tells the user to run `pmxcfs-lab`, for a lab that is removed."""
        if "`pmxcfs-lab " in self.hint:
            self.__notes__.remove(self.hint)
            self.hint = ""


class LabTimeoutError(LabError):
    """A lab operation or a command did not finish in time."""

    def __init__(self, message: str, hint: str = "", *, within_s: float | None = None) -> None:
        super().__init__(message, hint)
        self.within_s = within_s


class UnusedFaultError(LabError):
    """A fault was healed without having had an effect, so the test has proved nothing."""


class WaitTimeoutError(AssertionError):
    """The condition of `wait_until` or `eventually` did not hold in time."""

    def __init__(self, *arguments: object, within_s: float | None = None) -> None:
        super().__init__(*arguments)
        self.raised_s = time.monotonic()
        self.within_s = within_s


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a question that names the nearest known word, or "" if none is near."""
    return "".join(f' Did you mean "{near}"?' for near in get_close_matches(word.lower(), known, 1))


class LabWarning(UserWarning):
    """A call has succeeded, but may not have checked what its caller expects."""


def warn(message: str, category: type[Warning] = LabWarning) -> None:
    """Issue a warning that points at the user's line: the first one outside of the lab."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    level = 1
    while frame and frame.f_globals.get("__name__", "").startswith("pmxcfs_lab."):
        frame = frame.f_back
        level = level + 1
    warnings.warn(message, category, stacklevel=level)
