"""Supervises the user's programs on a node: the services of a lab file, and spawned processes.

A program is its first process, that process's session, and every process that has inherited its
`MARK`. So a signal also reaches children that have detached themselves.

    waiting -> starting -> up -> stopping -> down     the lab has ended it
                              -> exited               it has ended by itself, which is recorded

A program is `waiting` until /etc/pve is mounted, and `starting` until its command `ready` succeeds.
One that has ended with its node starts again with the node. One that was addressed by its name
only starts by its name, so that healing another fault does not bring it back.
"""

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.node.log_stamps import StampedLog
from pmxcfs_lab.node.process_table import CLIENT, MARK, members, send

WAITING, STARTING, UP = "waiting", "starting", "up"
STOPPING, DOWN, EXITED = "stopping", "down", "exited"

IN_FOLDER = ("sh", "-c", 'cd "$0" && exec "$@"')
"""Changes the folder in the child, since the agent must not wait for a mount that hangs."""

IS_MOUNTED = "cat /etc/pve/.version"
QUORUM_POLLS = round(100 * PATIENCE)
HAS_BOOTED = f"""
{IS_MOUNTED} && for _ in $(seq {QUORUM_POLLS}); do
    stat -c %A /etc/pve/local | grep -q ^l.w && break; sleep 0.1
done && {IS_MOUNTED}
"""
"""Also waits up to 10 s for quorum, so that no race with corosync decides what a program sees."""

PROBE_PAUSE_S = 0.1 * PATIENCE
RESTART_PAUSE_S = 1.0
STOPPED_WITHIN_S = 10.0 * PATIENCE

KILLED_WITHIN_S = 1.0
"""A killed process cannot exit while a call of it is pending in /etc/pve. It counts as ended."""

EXITED_WITHIN_S = 0.5
"""A process closes its pipes a moment before its exit status is there."""

OUTPUT_BYTES_MAX = 1 << 20


@dataclass(frozen=True, slots=True)
class Definition:
    """What to run. `environment` is complete: nothing is inherited from the agent."""

    name: str
    argv: Sequence[str]
    directory: str
    environment: dict[str, str]
    ready: str | None = None  # a shell command
    restarts: bool = False  # an exit is expected, and the program then starts again
    needs_mount: bool = True  # false in a lab that starts no pmxcfs


class _Stream(StampedLog):
    """A log that also keeps the end of the plain output."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.kept = bytearray()

    def write(self, output: bytes) -> None:
        super().write(output)
        self.kept += output
        del self.kept[:-OUTPUT_BYTES_MAX]


@dataclass(slots=True)
class _Program:
    definition: Definition
    phase: str = DOWN
    is_named: bool = False  # it was last stopped or frozen by its name, and not with its node
    is_frozen: bool = False
    mount_probe: str = HAS_BOOTED  # ends the phase `waiting`
    starts_again: bool = False  # as soon as it has stopped
    is_restarting: bool = False  # it is `waiting` because it has exited, and has `restarts`
    token: str = ""  # the value of MARK, which is new for each start
    pid: int = 0
    exit_status: int | None = None  # of its first process
    probe_pid: int = 0  # of the command that decides whether `waiting` or `starting` is over
    probe_status: int | None = None  # of the last such command
    probe_said: str = ""  # the last line of its stderr
    due_s: float = 0.0  # for the next probe, or the next step of stopping
    is_killed: bool = False
    streams: list[_Stream] = field(default_factory=list)

    @property
    def is_alive(self) -> bool:
        return self.phase in (STARTING, UP, STOPPING)

    @property
    def is_wanted(self) -> bool:
        """Whether it should run if its node does."""
        has_ended_with_node = self.phase in (STOPPING, DOWN) and not self.is_named
        return has_ended_with_node or self.starts_again or self.phase in (WAITING, STARTING, UP)


class Programs:
    """Answers the lab's requests about programs. Its state in `folder` survives a reboot.

    In each request, `names=None` stands for the node as a whole.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._programs: dict[str, _Program] = {}
        self._exits: list[dict[str, Any]] = []
        self._streams: list[_Stream] = []
        self._pipe_closed_s = 0.0
        with suppress(FileNotFoundError):
            stored = json.loads((folder / "programs.json").read_bytes())
            self._exits = stored["exits"]
            for fields, is_wanted in stored["programs"]:
                program = _Program(Definition(**fields), WAITING if is_wanted else DOWN)
                program.is_named = not is_wanted
                self._programs[fields["name"]] = program

    # Requests

    def define(self, **fields: Any) -> None:  # noqa: ANN401  # those of `Definition`
        """Add a program and start it, unless one of that name is running."""
        definition = Definition(**fields)
        known = self._programs.get(definition.name)
        if known is None or not known.is_alive:
            self._programs[definition.name] = _Program(definition)
        self.start([definition.name])

    def start(self, names: Sequence[str]) -> None:
        """Start these programs now, unless they are running."""
        for program in self._chosen(names):
            if program.phase == STOPPING:
                program.starts_again = True
            elif not program.is_alive:
                self._launch(program)
        self._store()

    def start_after_mount(self, names: Sequence[str] | None) -> None:
        """Start stopped programs as soon as /etc/pve is mounted, one after the other."""
        for program in self._chosen(names):
            if names is None and program.is_named:
                continue
            if program.phase in (STOPPING, DOWN):
                program.mount_probe = HAS_BOOTED if names is None else IS_MOUNTED
            if program.phase == STOPPING:
                program.starts_again = True
            elif program.phase == DOWN:
                self._enter(program, WAITING)
        self._store()

    def signal(self, names: Sequence[str] | None, name: str) -> None:
        """Send a signal. After SIGTERM or SIGKILL, the program's exit is expected."""
        number = signal.Signals[name]
        is_named = names is not None
        for program in self._chosen(names):
            if number in (signal.SIGTERM, signal.SIGKILL):
                self._end(program, number, is_named)
            elif number in (signal.SIGSTOP, signal.SIGCONT):
                self._freeze(program, number, is_named)
            elif program.is_alive and is_named and program.exit_status is None:
                send([program.pid], number)
        if not is_named and number in (signal.SIGTERM, signal.SIGKILL):
            send(members(CLIENT), number)
        self._store()

    def states(self) -> dict[str, object]:
        """Return each program's state, and the exits that nobody has expected."""
        programs = {
            name: {
                "phase": program.phase,
                "is_frozen": program.is_frozen,
                "is_restarting": program.is_restarting,
                "exit_status": program.exit_status,
                "ready": program.definition.ready,
                "ready_status": program.probe_status,
                "ready_said": program.probe_said,
            }
            for name, program in self._programs.items()
        }
        return {"programs": programs, "exits": self._exits}

    def collect(self, name: str) -> list[str]:
        """Take a program's last exit as expected. Return its stdout and stderr, in hexadecimal."""
        program = self._programs[name]
        self._exits = [each for each in self._exits if each["token"] != program.token]
        self._store()
        return [stream.kept.hex() for stream in program.streams] or ["", ""]

    def clear(self, kept_logs: Sequence[str]) -> None:
        """Kill and forget all programs and their exits, and delete the logs of the others."""
        for name, program in self._programs.items():
            self._end(program, signal.SIGKILL, is_named=True)
            if name not in kept_logs:
                self._log(name).unlink(missing_ok=True)
        self._programs.clear()
        self._exits.clear()
        self._store()

    # The agent's loop

    def outputs(self) -> list[int]:
        """Return the pipes from which `advance` copies the programs' output."""
        return [stream.outlet for stream in self._streams]

    def is_busy(self) -> bool:
        """Whether `advance` has more to do soon, even if no pipe becomes readable."""
        phases = {each.phase for each in self._programs.values()}
        may_have_exited = time.monotonic() < self._pipe_closed_s + EXITED_WITHIN_S
        return may_have_exited or not phases.isdisjoint((WAITING, STARTING, STOPPING))

    def note_exit(self, pid: int, status: int) -> None:
        """Take the exit status of one of the agent's children."""
        for program in self._programs.values():
            if pid == program.pid and program.exit_status is None:
                program.exit_status = status
            elif pid == program.probe_pid:
                program.probe_pid = 0
                program.probe_status = status
                with suppress(OSError):
                    said = self._probe_output(program).read_bytes().decode(errors="replace")
                    program.probe_said = said.strip().rpartition("\n")[2]
                program.due_s = time.monotonic() + PROBE_PAUSE_S
                if status == 0 and program.phase == WAITING:
                    self._launch(program)
                elif status == 0:
                    self._enter(program, UP)

    def advance(self) -> None:
        """Copy output, and move each program to its next phase."""
        self._copy_output()
        is_first = True  # of those that are not ready
        for program in self._programs.values():
            if program.phase == STOPPING:
                self._finish_stopping(program)
            elif program.is_alive and self._has_exited(program):
                self._record_exit(program)
            if program.phase == STARTING:
                self._probe(program, str(program.definition.ready))
            elif program.phase == WAITING and (is_first or program.is_restarting):
                self._probe(
                    program, program.mount_probe if program.definition.needs_mount else "true"
                )
            if program.phase in (WAITING, STARTING) and not program.is_restarting:
                is_first = False

    # Steps

    def _launch(self, program: _Program) -> None:
        definition = program.definition
        program.token = os.urandom(8).hex()
        program.exit_status = None
        program.is_named = program.is_frozen = program.is_killed = program.starts_again = False
        self._say(program, f"starting {definition.name}")  # its arguments may contain a secret
        program.streams = [_Stream(self._log(definition.name)) for _ in ("stdout", "stderr")]
        self._streams += program.streams
        stdout, stderr = (stream.inlet for stream in program.streams)
        try:
            environment = {**definition.environment, MARK: program.token}
            program.pid = _spawn(definition.argv, definition.directory, environment, stdout, stderr)
        except OSError as error:  # the agent must outlive this
            self._say(program, str(error))
            program.pid = 0
            program.exit_status = 126
        finally:
            os.close(stdout)
            os.close(stderr)
        self._enter(program, STARTING if definition.ready else UP)

    def _enter(self, program: _Program, phase: str, pause_s: float = 0.0) -> None:
        if program.probe_pid:
            send(members(session=program.probe_pid), signal.SIGKILL)
        program.probe_pid = 0
        program.probe_status = None
        program.is_restarting = False
        program.phase = phase
        program.due_s = time.monotonic() + pause_s

    def _probe(self, program: _Program, line: str) -> None:
        if program.probe_pid or time.monotonic() < program.due_s:
            return
        definition = program.definition
        folder = definition.directory if program.phase == STARTING else "/"
        with suppress(OSError), self._probe_output(program).open("wb") as file:
            argv = ("sh", "-c", line)
            stderr = file.fileno()
            program.probe_pid = _spawn(argv, folder, definition.environment, None, stderr)

    def _end(self, program: _Program, number: int, is_named: bool) -> None:
        program.starts_again = False
        if program.is_alive and program.phase != STOPPING and self._has_exited(program):
            self._record_exit(program)
        if program.phase in (DOWN, STOPPING):
            program.is_named = program.is_named or is_named
        else:
            program.is_named = is_named
        if program.phase == WAITING:
            self._enter(program, DOWN)
        elif program.is_alive:
            self._say(program, f"sending {signal.Signals(number).name}")
            program.is_killed = number == signal.SIGKILL
            program.is_frozen = False
            pids = self._members(program)
            send(pids, number)
            send(pids, signal.SIGCONT)
            within_s = KILLED_WITHIN_S if program.is_killed else STOPPED_WITHIN_S
            self._enter(program, STOPPING, within_s)

    def _freeze(self, program: _Program, number: int, is_named: bool) -> None:
        if program.phase not in (STARTING, UP) or (program.is_named and not is_named):
            return
        program.is_frozen = number == signal.SIGSTOP
        program.is_named = is_named and program.is_frozen
        for _ in range(2):  # a process may have forked meanwhile
            send(self._members(program), number)

    def _finish_stopping(self, program: _Program) -> None:
        pids = self._members(program)
        is_late = time.monotonic() > program.due_s
        if program.is_killed:
            send(pids, signal.SIGKILL)  # a process may have forked meanwhile
        if pids and is_late and not program.is_killed:
            starts_again = program.starts_again
            self._end(program, signal.SIGKILL, program.is_named)
            program.starts_again = starts_again
        elif is_late or not (pids or program.exit_status is None):
            self._enter(program, WAITING if program.starts_again else DOWN)
            if program.exit_status is None:
                program.exit_status = 128 + signal.SIGKILL

    def _has_exited(self, program: _Program) -> bool:
        """A first process that succeeds may have left the work to its children."""
        if program.exit_status == 0:
            return not self._members(program)
        return program.exit_status is not None

    def _record_exit(self, program: _Program) -> None:
        send(self._members(program), signal.SIGKILL)
        self._copy_output()
        self._say(program, f"exited with status {program.exit_status}")
        program.is_frozen = program.is_named = False
        if program.definition.restarts:
            program.mount_probe = IS_MOUNTED
            self._enter(program, WAITING, RESTART_PAUSE_S)
            program.is_restarting = True
            return
        self._enter(program, EXITED)
        facts = {"name": program.definition.name, "status": program.exit_status}
        self._exits.append({**facts, "unix_s": time.time(), "token": program.token})
        self._store()

    def _copy_output(self) -> None:
        before = len(self._streams)
        for _ in range(2):  # the second read finds the end of a pipe
            self._streams = [stream for stream in self._streams if stream.copy()]
        if len(self._streams) < before:
            self._pipe_closed_s = time.monotonic()

    def _members(self, program: _Program) -> list[int]:
        return members(program.token, program.pid)

    def _chosen(self, names: Iterable[str] | None) -> list[_Program]:
        return [self._programs[name] for name in (self._programs if names is None else names)]

    def _log(self, name: str) -> Path:
        return self._folder / f"service-{name}.log"

    def _probe_output(self, program: _Program) -> Path:
        return self._folder / f"ready-{program.definition.name}.out"

    def _say(self, program: _Program, text: str) -> None:
        log = StampedLog(self._log(program.definition.name))
        log.write(os.fsencode(f"--- lab: {' '.join(text.splitlines())}\n"))
        os.close(log.inlet)
        log.copy()

    def _store(self) -> None:
        programs = [(asdict(each.definition), each.is_wanted) for each in self._programs.values()]
        new = self._folder / "programs.json.new"
        with suppress(OSError):  # a full disk must not end the node
            new.touch(mode=0o600)  # the environment may have secrets
            new.write_bytes(json.dumps({"programs": programs, "exits": self._exits}).encode())
            new.rename(self._folder / "programs.json")


def _spawn(
    argv: Sequence[str], folder: str, environment: dict[str, str], stdout: int | None, stderr: int
) -> int:
    process = subprocess.Popen(
        [*IN_FOLDER, folder, *argv],
        executable="/bin/sh",
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL if stdout is None else stdout,
        stderr=stderr,
        env=environment,
        start_new_session=True,
    )
    process.returncode = 0  # stops Popen from waiting for the child, which the agent does
    return process.pid
