"""``pmxcfs-db`` and ``pmxcfs-ctl`` called as from a shell, but in this process."""

import signal
import sys
from dataclasses import dataclass

import pytest

from pmxcfs.tools.db import main as pmxcfs_db


@dataclass(frozen=True, slots=True)
class Result:
    """The exit status and the output of a command."""

    status: int
    out: str
    err: str


class CommandLine:
    """Calls one program, ``pmxcfs-db`` unless another one is named."""

    def __init__(
        self,
        monkeypatch,
        capsys,
        main=pmxcfs_db,
    ):
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        self._main = main

    def __call__(self, *arguments):
        self._monkeypatch.setattr(sys, "argv", ["program", *map(str, arguments)])
        handlers = {each: signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGHUP)}
        try:
            with pytest.raises(SystemExit) as end:
                self._main()
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)
        printed = self._capsys.readouterr()
        return Result(int(end.value.code or 0), printed.out, printed.err)
