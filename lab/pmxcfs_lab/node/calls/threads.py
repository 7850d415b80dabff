"""The ptrace requests for one thread, on x86-64 and arm64."""

import ctypes
import os
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum

LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.ptrace.argtypes = (ctypes.c_long,) * 4
LIBC.ptrace.restype = ctypes.c_long

GENERAL_REGISTERS, ARM_SYSTEM_CALL = 1, 0x404
X86_SEGMENT, X86_64_BIT = 17, 0x33
AT_ENTRY = 1
PATH_BYTES_MAX = 4096


class Request(IntEnum):
    """The requests of ptrace(2)."""

    CONT = 7
    GETREGS = 12
    SETREGS = 13
    DETACH = 17
    SYSCALL = 24
    GETEVENTMSG = 0x4201
    GETREGSET = 0x4204
    SETREGSET = 0x4205
    SEIZE = 0x4206
    INTERRUPT = 0x4207
    LISTEN = 0x4208
    GETSIGMASK = 0x420A
    SETSIGMASK = 0x420B


@dataclass(frozen=True, slots=True)
class Architecture:
    """The positions of a system call's parts among the registers."""

    size: int
    number: int  # while the call runs
    next_number: int  # before the instruction
    arguments: tuple[int, ...]
    result: int
    counter: int
    instruction_bytes: int
    close: int  # the number of close(2)


X86_64 = Architecture(27, 15, 10, (14, 13, 12, 7, 9), 10, 16, 2, close=3)
ARM64 = Architecture(34, 8, 8, (0, 1, 2, 3, 4), 0, 32, 4, close=57)
ARCHITECTURES = {"x86_64": X86_64, "aarch64": ARM64}


def ptrace(request: Request, tid: int, address: int = 0, value: int = 0) -> None:
    """Make a request; ProcessLookupError if the thread was killed meanwhile."""
    if LIBC.ptrace(request, tid, address, value) == -1:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


class Thread:
    """A traced thread. Its methods need it to be stopped."""

    def __init__(self, tid: int, pid: int, architecture: Architecture) -> None:
        self.tid = tid
        self.pid = pid
        self.architecture = architecture
        self.is_altered = False  # it would misbehave if the tracer ended now
        self._registers = (ctypes.c_long * architecture.size)()

    def event_message(self) -> int:
        """Return the detail of the current stop, such as the thread's ID before an exec."""
        message = ctypes.c_ulong()
        ptrace(Request.GETEVENTMSG, self.tid, 0, ctypes.addressof(message))
        return message.value

    def entered_call(self) -> tuple[int, list[int]] | None:
        """Return the number and arguments of the 64-bit call that is about to run, if any."""
        if self.event_message() != AT_ENTRY:
            return None
        self._load()
        if self.architecture is X86_64 and self._registers[X86_SEGMENT] != X86_64_BIT:
            return None
        arguments = [self._registers[at] for at in self.architecture.arguments]
        return self._registers[self.architecture.number], arguments

    def result(self) -> int:
        """Return the result of the call that has just run: a negative errno if it has failed."""
        self._load()
        return int(self._registers[self.architecture.result])

    def set_result(self, result: int) -> None:
        """Replace the result of the call that has just run."""
        self._load()
        self._registers[self.architecture.result] = result
        self._store()

    def fail(self, errno: int) -> Iterator[None]:
        """Make the call that is about to run fail without effect. Yields to reach the next stop."""
        self.is_altered = True
        if self.architecture is X86_64:
            self._registers[X86_64.number] = -1
            self._store()
        else:
            self._transfer(Request.SETREGSET, ARM_SYSTEM_CALL, (ctypes.c_int * 1)(-1))
        yield
        self.set_result(-errno)
        self.is_altered = False

    def close(self, descriptor: int) -> Iterator[None]:
        """After a call, make the thread close a descriptor. Yields to reach the next stop."""
        self.is_altered = True
        self._load()
        saved = type(self._registers).from_buffer_copy(self._registers)
        mask, all_signals = ctypes.c_long(), ctypes.c_long(-1)
        ptrace(Request.GETSIGMASK, self.tid, ctypes.sizeof(mask), ctypes.addressof(mask))
        ptrace(Request.SETSIGMASK, self.tid, ctypes.sizeof(mask), ctypes.addressof(all_signals))
        self._registers[self.architecture.counter] -= self.architecture.instruction_bytes
        self._registers[self.architecture.next_number] = self.architecture.close
        self._registers[self.architecture.arguments[0]] = descriptor
        self._store()
        yield  # to its entry
        yield  # to its exit
        self._registers = saved
        self._store()
        ptrace(Request.SETSIGMASK, self.tid, ctypes.sizeof(mask), ctypes.addressof(mask))
        self.is_altered = False

    def read(self, address: int, size_bytes: int) -> bytes:
        """Return the thread's memory, as far as it is mapped."""
        try:
            memory = os.open(f"/proc/{self.tid}/mem", os.O_RDONLY)
            try:
                return os.pread(memory, size_bytes, address)
            finally:
                os.close(memory)
        except (OSError, OverflowError):  # the call itself fails with EFAULT
            return b""

    def read_text(self, address: int) -> str:
        """Return the C string at an address."""
        return os.fsdecode(self.read(address, PATH_BYTES_MAX).partition(b"\0")[0])

    def _load(self) -> None:
        if self.architecture is X86_64:  # User-mode Linux has no GETREGSET, and arm64 only that
            ptrace(Request.GETREGS, self.tid, 0, ctypes.addressof(self._registers))
        else:
            self._transfer(Request.GETREGSET, GENERAL_REGISTERS, self._registers)

    def _store(self) -> None:
        if self.architecture is X86_64:
            ptrace(Request.SETREGS, self.tid, 0, ctypes.addressof(self._registers))
        else:
            self._transfer(Request.SETREGSET, GENERAL_REGISTERS, self._registers)

    def _transfer(
        self,
        request: Request,
        kind: int,
        values: "ctypes.Array[ctypes.c_long] | ctypes.Array[ctypes.c_int]",
    ) -> None:
        vector = (ctypes.c_ulong * 2)(ctypes.addressof(values), ctypes.sizeof(values))
        ptrace(request, self.tid, kind, ctypes.addressof(vector))
