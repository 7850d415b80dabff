"""Preserves the state in which a test has failed, although its `with` blocks heal their faults.

When an exception leaves such a block, it is not known yet whether the test will catch it. So the
evidence is saved first, and only used if that exception fails the test. For --pmxcfs-keep the
healing is put off too: until the test, having caught the exception, uses the cluster again.
"""

import shutil
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.evidence import Exported, export
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.labfile.loading import LabFile


class LabUnderTest(Lab):
    """A lab of the pytest plugin."""

    may_be_kept = False  # pytest has the option --pmxcfs-keep
    saves_databases = False  # and the option --pmxcfs-databases
    file = LabFile()  # what it was started from
    is_frozen = False  # it is being reported or kept, so no fault may end

    _error: BaseException | None = None
    _evidence: Exported | None = None
    _postponed: tuple[Callable[[], None], ...] = ()
    _is_resuming = False

    def before_use(self) -> None:
        """Do the healing that was put off, if the test has caught the exception."""
        if self._postponed and self._error not in causes(sys.exception()):
            self.resume()

    def wait(self, *arguments: Any, **options: Any) -> None:  # noqa: ANN401
        """Wait as `Lab.wait` does. That needs the healing, even while an exception is handled."""
        self.resume()
        if not (self.is_frozen and self._postponed):
            super().wait(*arguments, **options)

    def end_fault(self, heal: Callable[[], None]) -> None:
        """Save the evidence if an exception is under way. Then heal, or put that off."""
        error = None if self._is_resuming else sys.exception()
        is_failing = isinstance(error, Exception | pytest.fail.Exception)
        if is_failing and not self.is_frozen and self._error not in causes(error):
            self._error = error
            self._evidence = None
            folder = self.folder / "at.failure"
            shutil.rmtree(folder, ignore_errors=True)
            with suppress(LabError, OSError):
                self._evidence = export(self, folder, databases=self.saves_databases)
        if self.is_frozen or (is_failing and self.may_be_kept):
            self._postponed += (heal,)
        else:
            heal()

    def evidence_of(self, error: BaseException | None) -> Exported | None:
        """Return the state from before this error led to any healing."""
        return self._evidence if self._error in causes(error) else None

    def was_healed_after(self, error: BaseException | None) -> bool:
        """Whether faults have ended since this error."""
        return self._error in causes(error) and not self._postponed

    def resume(self) -> None:
        """Do the healing that was put off."""
        if (
            self._postponed
            and not self.is_frozen
            and threading.current_thread() is threading.main_thread()
        ):
            postponed, self._postponed, self._is_resuming = self._postponed, (), True
            try:
                for heal in postponed:
                    heal()
            finally:
                self._is_resuming = False

    def begin_test(self) -> None:
        """Forget the log lines and events of earlier tests."""
        self.is_frozen = False
        if self._postponed:  # a kept lab stays as it is, unless this test uses it
            self._postponed += (self.begin_test,)
        else:
            self.mark_logs()
            if not self.injected:
                self.layout.events.unlink(missing_ok=True)


def causes(error: BaseException | None) -> list[BaseException]:
    """Return an exception, and those that were being handled when it was raised."""
    return [] if error is None else [error, *causes(error.__context__)]
