"""Controls the user's own programs, through `node.programs` in the agent of each node.

A service is declared in a lab file or a marker, and starts with the lab and after each reset. A
spawned process lasts until the next reset. Otherwise the two are alike.
"""

import os
import re
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from pmxcfs_lab.errors import LabError, LabTimeoutError, did_you_mean
from pmxcfs_lab.eventually import PATIENCE, QUICK_POLL_S, wait_while
from pmxcfs_lab.node import programs
from pmxcfs_lab.node.log_stamps import without_stamps
from pmxcfs_lab.plan import WITNESS
from pmxcfs_lab.provider import Completed, Provider, Service, on_all

STORED = "services.json"
"""The file with a lab's services. A lab without it has never had a program, and is not asked."""

RUNNING = programs.UP
LOG_TAIL_LINES = 10
READY_WITHIN_S = 30.0
STOPPED_WITHIN_S = programs.STOPPED_WITHIN_S + 10.0 * PATIENCE

BOOTED_WITHIN_S = 15.0 * PATIENCE

SURVIVES_S = 0.5
"""Stands in for a missing `ready`, so that a service which fails at once is noticed."""

LEFTOVERS_END_WITHIN_S = 1.0 * PATIENCE

PREPARE = """
cd "$1" 2>/dev/null || { echo "has no folder $1" >&2; exit 1; }
command -v "$2" >/dev/null || { echo "has no program \\"$2\\"" >&2; exit 1; }
cat /proc/$$/environ
"""
"""Checks a program's folder and executable, and prints the environment of a command."""


@dataclass(frozen=True, slots=True)
class OwnService:
    """A shell command that runs on some nodes."""

    name: str
    command: str
    directory: str
    environment: Mapping[str, str]
    nodes: tuple[str, ...]  # none stands for all, including those that join later
    ready: str | None
    ready_within_s: float
    restart: bool = False


@dataclass(frozen=True, slots=True)
class UnexpectedExit:
    """The end of a program that the lab has not caused, and that no test has waited for."""

    node: str
    name: str
    status: int
    unix_s: float
    log_tail: str = field(compare=False)

    def __str__(self) -> str:
        return f'{self.node}: "{self.name}" exited with status {self.status}.{self.log_tail}'


@dataclass(frozen=True, slots=True)
class Choice:
    """The daemons and the programs that an argument such as `services` selects on a node."""

    daemons: Sequence[Any]
    programs: Sequence[str] | None  # None: those that share the node's fate


def require_name(name: str) -> None:
    """Raise LabError unless a program can have this name."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}", name):
        advice = "Use up to 63 letters, digits, dashes and underscores."
        raise LabError(f'"{name}" is not a valid service name.', advice)


def require_variable(name: str) -> None:
    """Raise LabError unless an environment variable can have this name."""
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
        raise LabError(f'"{name}" is not a valid variable name.')


def unknown_service(name: str, where: str, own: Collection[str]) -> LabError:
    """Return the error for a service that does not exist."""
    known = [*Service, *own]
    return LabError(
        f'{where} has no service "{name}".{did_you_mean(name, known)}',
        f'Its services are {", ".join(known)}. Write several nodes as "1,2".',
    )


# The declared services


def stored(provider: Provider) -> list[OwnService]:
    """Return the services of a lab, in the order in which they start."""
    path = provider.layout.state / STORED
    return msgspec.json.decode(path.read_bytes(), type=list[OwnService]) if path.exists() else []


def are_used(provider: Provider) -> bool:
    """Whether the lab may have programs."""
    return (provider.layout.state / STORED).exists()


def expect_programs(provider: Provider) -> None:
    """Let faults and waits look for programs from now on."""
    if not are_used(provider):
        _store(provider, [])


def install(provider: Provider, services: Sequence[OwnService]) -> None:
    """Give a new lab its services, and start them."""
    if services:
        _store(provider, services)
        start(provider, provider.plan.names)


def start(provider: Provider, nodes: Sequence[str]) -> None:
    """Start the services that do not run on these nodes. Each is ready before the next starts."""
    for service in stored(provider):
        own = [node for node in nodes if node in (service.nodes or provider.plan.names)]
        on_all(own, lambda node: _start(provider, node, service))  # noqa: B023


def _start(provider: Provider, node: str, service: OwnService) -> None:
    def reason() -> str | None:
        state = _programs(provider, node).get(service.name, {})
        return "it waits for its node" if state.get("phase") == programs.WAITING else None

    with suppress(LabTimeoutError):  # after a boot, the node starts it unless pmxcfs stays down
        wait_while(reason, BOOTED_WITHIN_S, "", every_s=QUICK_POLL_S)
    launch(provider, node, service, ["sh", "-c", service.command])
    if not service.ready:
        time.sleep(SURVIVES_S)
    require_ready(provider, node, service.name, service.ready_within_s)


def _store(provider: Provider, services: Sequence[OwnService]) -> None:
    new = provider.layout.state / f"{STORED}.{os.urandom(4).hex()}"
    new.touch(mode=0o600)  # the environment may have secrets
    new.write_bytes(msgspec.json.encode(services))
    new.rename(new.with_name(STORED))


# Starting and stopping


def launch(provider: Provider, node: str, service: OwnService, argv: Sequence[str]) -> None:
    """Start a program with the environment of any command on the node, unless it is running."""
    variables = [f"{name}={value}" for name, value in service.environment.items()]
    done = provider.exec(
        node, "env", *variables, "sh", "-c", PREPARE, "sh", service.directory, argv[0]
    )
    if not done:
        reason = done.stderr.decode(errors="replace").strip()
        raise LabError(f"{node} {reason}.", _advice_on(argv[0], service.directory))
    pairs = (os.fsdecode(pair).partition("=") for pair in done.stdout.split(b"\0") if pair)
    definition = programs.Definition(
        service.name,
        argv,
        service.directory,
        {"PYTHONUNBUFFERED": "1"} | {name: value for name, _, value in pairs},
        service.ready,
        service.restart,
        needs_mount=not provider.plan.options.bare,
    )
    expect_programs(provider)
    _ask(provider, node, "define", **asdict(definition))


def _advice_on(program: str, directory: str) -> str:
    if " " in program:
        return 'Pass each argument separately. For a shell command line, pass "sh", "-c", LINE.'
    if "/" in program and not program.startswith("/"):
        return f"It runs in {directory}. Choose its folder with --directory or `directory=`."
    return ""


def choose(provider: Provider, node: str, services: object) -> Choice:
    """Interpret "all", a service's name, or a list of names. LabError if one is unknown."""
    if services == "all":
        return Choice(tuple(Service), None if are_used(provider) and node != WITNESS else ())
    names = [services] if isinstance(services, str) else services
    if not isinstance(names, Collection):
        raise unknown_service(str(services), node, ())
    own = [str(name) for name in names if name not in tuple(Service)]
    known = _programs(provider, node) if own else {}
    for name in own:
        if name not in known:
            raise unknown_service(name, node, known)
    return Choice([name for name in names if name in tuple(Service)], own)


def signal(provider: Provider, node: str, names: Sequence[str] | None, name: str) -> None:
    """Send a signal to programs. None stands for those that share the node's fate."""
    if names is None or names:
        _ask(provider, node, "signal", names=names, name=name)


def wait_until_stopped(provider: Provider, node: str, names: Sequence[str] | None) -> None:
    """Wait for the programs that have got SIGTERM or SIGKILL."""

    def reason() -> str | None:
        for name, state in _programs(provider, node).items():
            if state["phase"] == programs.STOPPING and (names is None or name in names):
                return f"{name} is still running"
        return None

    if names is None or names:
        complaint = f"The programs of {node} did not exit"
        wait_while(reason, STOPPED_WITHIN_S, complaint, every_s=QUICK_POLL_S)


def stop(provider: Provider, node: str, names: Sequence[str] | None) -> None:
    """Send SIGTERM to programs, and SIGKILL if they are still running 10 s later."""
    signal(provider, node, names, "SIGTERM")
    wait_until_stopped(provider, node, names)


def start_now(provider: Provider, node: str, names: Sequence[str]) -> None:
    """Start programs whether or not /etc/pve is mounted. Do not wait until they are ready."""
    if names:
        _ask(provider, node, "start", names=names)


def start_after_mount(provider: Provider, node: str, names: Sequence[str] | None) -> None:
    """Let stopped programs start as soon as /etc/pve is mounted."""
    _ask(provider, node, "start_after_mount", names=names)


def clear(provider: Provider) -> None:
    """Kill all programs, and forget the spawned ones and all exits."""
    if are_used(provider):
        kept = [service.name for service in stored(provider)]
        running = [node for node in provider.plan.names if node in provider.running()]
        on_all(running, lambda node: _ask(provider, node, "clear", kept_logs=kept))


def kill_leftovers(provider: Provider) -> list[str]:
    """Kill the processes that commands have left on the nodes. Return a line for each."""

    def kill(node: str) -> list[str]:
        deadline_s = time.monotonic() + LEFTOVERS_END_WITHIN_S
        found: dict[str, str] = provider.ask(node, "leftovers")
        while found and time.monotonic() < deadline_s:  # a helper may be about to exit
            time.sleep(QUICK_POLL_S)
            found = {
                pid: line for pid, line in provider.ask(node, "leftovers").items() if pid in found
            }
        if found:
            provider.ask(node, "kill_leftovers")
        return [f"{node}: {line}" for line in found.values()]

    return [line for lines in on_all(provider.plan.names, kill).values() for line in lines]


# Observing and waiting


def states(provider: Provider, node: str) -> dict[str, str]:
    """Return a word such as "up" or "exited with status N" for each program of a node."""
    found = {each.name: "unknown" for each in stored(provider) if node in (each.nodes or [node])}
    with suppress(LabError):
        seen = {name: _word(state) for name, state in _programs(provider, node).items()}
        return dict.fromkeys(found, programs.DOWN) | seen
    return found


def by_node(provider: Provider) -> dict[str, list[str]]:
    """Return the names of the programs that each node runs now."""
    return {
        node: [name for name, word in states(provider, node).items() if word == RUNNING]
        for node in provider.plan.names
    }


def has_ready_command(provider: Provider, node: str, name: str) -> bool:
    """Whether a program has a command that says when it is ready."""
    return bool(_programs(provider, node)[name]["ready"])


def require_ready(provider: Provider, node: str, name: str, within_s: float) -> None:
    """Wait until a program that was just started is ready. LabError if it exits instead."""
    who = f'{node}: the service "{name}"'
    hint = f"For its output, run `pmxcfs-lab logs {node}`."

    def reason() -> str | None:
        state = _programs(provider, node)[name]
        if state["phase"] in (programs.EXITED, programs.DOWN):
            _ask(provider, node, "collect", name=name)  # this error reports the exit
            tail = _log_tail(provider, node, name)
            raise LabError(f"{who} does not run ({_word(state)}).{tail}", hint)
        has_run = state["is_restarting"] and not state["ready"]
        return _why_not_ready(state) if _is_starting(state) and not has_run else None

    wait_while(reason, within_s * PATIENCE, f"{who} was not ready", hint, every_s=QUICK_POLL_S)


def wait_until_ready(provider: Provider, nodes: Sequence[str]) -> None:
    """Wait for the programs that are starting again after a fault."""
    if not are_used(provider):
        return

    def reason() -> str | None:
        for node in nodes:
            for name, state in _programs(provider, node).items():
                if _is_starting(state) and not (state["is_frozen"] or state["is_restarting"]):
                    return f'"{name}" on {node}: {_why_not_ready(state)}'
        return None

    within_s = READY_WITHIN_S + sum(service.ready_within_s for service in stored(provider))
    wait_while(reason, within_s * PATIENCE, "A service was not ready", every_s=QUICK_POLL_S)


def wait_for_exit(provider: Provider, node: str, name: str, within_s: float) -> Completed:
    """Wait until a program has ended, take that as expected, and return its result."""
    state: dict[str, Any] = {}

    def reason() -> str | None:
        state.update(_programs(provider, node)[name])
        has_ended = state["phase"] in (programs.EXITED, programs.DOWN)
        return None if has_ended else f"it is {_word(state)}"

    hint = f"For its output, run `pmxcfs-lab logs {node}`."
    wait_while(reason, within_s, f'{node}: "{name}" did not exit', hint, every_s=QUICK_POLL_S)
    stdout, stderr = map(bytes.fromhex, _ask(provider, node, "collect", name=name))
    is_unknown = state["exit_status"] is None  # it has ended with its machine
    return Completed(137 if is_unknown else state["exit_status"], stdout, stderr)


def unexpected_exits(provider: Provider) -> list[UnexpectedExit]:
    """Return the exits since the last reset, oldest first. Nodes that are off report none."""

    def of(node: str) -> list[UnexpectedExit]:
        try:
            exits = _ask(provider, node, "states")["exits"]
        except LabError:
            return []
        return [
            UnexpectedExit(
                node,
                one["name"],
                one["status"],
                one["unix_s"],
                _log_tail(provider, node, one["name"]),
            )
            for one in exits
        ]

    found = on_all(provider.plan.names, of).values() if are_used(provider) else ()
    return sorted((one for exits in found for one in exits), key=lambda one: one.unix_s)


def log_of(provider: Provider, node: str, name: str) -> Path | None:
    """Return the host path of a program's log."""
    return provider.logs(node).get(f"service-{name}")


def _log_tail(provider: Provider, node: str, name: str) -> str:
    """Return a sentence with the end of the program's output before its last exit."""
    log = log_of(provider, node, name)
    text = without_stamps(log.read_text(errors="replace")) if log else ""
    before_exit = text.rpartition("--- lab: exited")[0] or text
    since_start = before_exit.rpartition("--- lab: starting")[2].splitlines()[1:]
    lines = [f"    {line}" for line in since_start[-LOG_TAIL_LINES:]]
    return "\n".join([" Its log ends with:", *lines]) if lines else " It has logged nothing."


def _is_starting(state: Mapping[str, Any]) -> bool:
    return state["phase"] in (programs.WAITING, programs.STARTING)


def _why_not_ready(state: Mapping[str, Any]) -> str:
    if state["phase"] != programs.STARTING:
        return "it has exited" if state["is_restarting"] else "it has not started yet"
    if state["ready_status"] is None:
        return f"`{state['ready']}` does not end"
    said = state["ready_said"] or f"status {state['ready_status']}"
    return f"`{state['ready']}` fails: {said}"


def _word(state: Mapping[str, Any]) -> str:
    if state["phase"] == programs.EXITED:
        return f"exited with status {state['exit_status']}"
    return "frozen" if state["is_frozen"] else str(state["phase"])


def _programs(provider: Provider, node: str) -> dict[str, dict[str, Any]]:
    if not are_used(provider) or node == WITNESS:
        return {}
    return dict(_ask(provider, node, "states")["programs"])


def _ask(provider: Provider, node: str, action: str, **arguments: Any) -> Any:  # noqa: ANN401
    return provider.ask(node, "programs", action=action, **arguments)
