"""Chooses a nested kernel, downloads it, and boots it.

    python -m pmxcfs_lab.nested_kernel.starting FOLDER LOG

The kernels are tried from the fastest to the slowest, until one boots.
"""

import os
import platform
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.nested_kernel import keeper

MEMORY_MB_MIN = 512
PROGRESS_EVERY_S = 10


@dataclass(frozen=True, slots=True)
class Kernel:
    """A kernel of boot.sh, and how it runs."""

    name: str
    title: str
    uses_kvm: bool = False


NEWEST_UML = Kernel("uml-newest", "User-mode Linux")
STABLE_UML = Kernel("uml-6.12", "User-mode Linux 6.12")
KVM = Kernel("6.12", "Linux in qemu with KVM", uses_kvm=True)
EMULATED = Kernel("6.12", "Linux in qemu without KVM, which is slow")


def cache_folder() -> Path:
    """Return the folder that keeps the downloaded kernels."""
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser()
    return Path(os.environ.get("KERNEL_CACHE") or user_cache / "pmxcfs-lab/kernels")


def start(folder: Path, log: Path, owner_fd: int | None = None) -> None:
    """Boot a nested kernel, and return when it is ready. See `keeper` for the arguments."""
    settings = {"KERNEL_MEMORY_MB": _memory_mb(), "KERNEL_CACHE": str(cache_folder())}
    kernels = list(_candidates())
    if shutil.which("apt-get") is None:
        raise LabError(
            "The nested kernel comes from Debian's mirror, and this system has no apt.",
            "Use an image that is based on Debian 12 or 13.",
        )
    _require_packages(kernels[0])
    log.parent.mkdir(parents=True, exist_ok=True)
    owners = [] if owner_fd is None else [owner_fd]
    for kernel in kernels:
        variables = os.environ | settings | ({"KERNEL_KVM": "1"} if kernel.uses_kvm else {})
        try:
            _require_packages(kernel)
            _boot(kernel, folder, log, variables, owners)
        except LabError as error:
            _say(f"{error}\n{error.hint}".strip())
        else:
            return
    raise LabError(
        "No nested kernel could be started: see above.",
        "Without one, the lab needs Docker, Podman, or a container with `--privileged`.",
    )


def _memory_mb() -> str:
    text = os.environ.get("PMXCFS_LAB_GUEST_MB") or "4096"
    if not text.isdecimal() or int(text) < MEMORY_MB_MIN:
        raise LabError(
            f'PMXCFS_LAB_GUEST_MB must be a number, at least {MEMORY_MB_MIN}, not "{text}".'
        )
    return text


def _candidates() -> Iterator[Kernel]:
    wanted = os.environ.get("PMXCFS_LAB_GUEST", "")
    has_uml = platform.machine() == "x86_64"
    if wanted not in ("", "uml", "qemu"):
        raise LabError(f'PMXCFS_LAB_GUEST must be uml or qemu, not "{wanted}".')
    if wanted == "uml" and not has_uml:
        raise LabError("Debian only has User-mode Linux for x86-64.", "Set PMXCFS_LAB_GUEST=qemu.")
    if has_uml and wanted != "qemu":
        # If the mirror lacked the newest version, it is not asked again at each start.
        if _is_downloaded(NEWEST_UML) or not _is_downloaded(STABLE_UML):
            yield NEWEST_UML
        yield STABLE_UML
    if wanted != "uml":
        if os.access("/dev/kvm", os.W_OK):
            yield KVM
        yield EMULATED


def _is_downloaded(kernel: Kernel) -> bool:
    return (cache_folder() / kernel.name / "vmlinuz").exists()


def _require_packages(kernel: Kernel) -> None:
    """Raise LabError if Debian packages are missing, unless boot.sh will install them."""
    if os.environ.get("KERNEL_INSTALLER") and os.geteuid() == 0:
        return
    needed = _output("bash", str(keeper.BOOT), kernel.name, "--packages").split()
    states = _output("dpkg-query", "-W", "-f=${db:Status-Status} ${Package}\n", *needed)
    missing = [name for name in needed if f"installed {name}" not in states.splitlines()]
    if missing:
        sudo = "" if os.geteuid() == 0 else "sudo "
        raise LabError(
            f"{kernel.title} needs Debian packages that are missing.",
            f"Install them, and try again:\n    {sudo}apt-get update && "
            f"{sudo}apt-get install -y --no-install-recommends {' '.join(missing)}",
        )


def _boot(
    kernel: Kernel, folder: Path, log: Path, variables: Mapping[str, str], owners: Sequence[int]
) -> None:
    prepare = ["bash", str(keeper.BOOT), kernel.name, "--prepare"]
    if not _run_with_progress(f"getting {kernel.title}", prepare, variables):
        raise LabError(f"{kernel.title} could not be downloaded.")
    _say(f"booting {kernel.title}")
    boot = [sys.executable, "-IPm", keeper.__name__, str(folder), kernel.name, str(log)]
    has_booted = _run_with_progress("booting", [*boot, *map(str, owners)], variables, owners)
    console = log.read_text(errors="replace").splitlines() if log.exists() else []
    if not has_booted:
        last_lines = "\n".join(f"  | {line}" for line in console[-3:])
        raise LabError(f"{kernel.title} does not boot here:", last_lines)
    for line in console:
        if line.startswith("note:"):
            _say(line)


def _run_with_progress(
    label: str, argv: Sequence[str], variables: Mapping[str, str], pass_fds: Sequence[int] = ()
) -> bool:
    """Run a command, and return whether it has succeeded."""
    with subprocess.Popen(
        argv, env=variables, stdin=subprocess.DEVNULL, stdout=sys.stderr, pass_fds=pass_fds
    ) as process:
        for seconds in count(PROGRESS_EVERY_S, PROGRESS_EVERY_S):
            try:
                process.wait(PROGRESS_EVERY_S)
                break
            except subprocess.TimeoutExpired:
                _say(f"      {label}: {seconds} s")
    return process.returncode == 0


def _output(*argv: str) -> str:
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def main() -> None:
    """Start the nested kernel for lab/nested-kernel/place.sh."""
    folder, log = sys.argv[1:]
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        start(Path(folder), Path(log))
    except LabError as error:
        sys.exit(f"pmxcfs-lab: {error}\n{error.hint}".strip())


if __name__ == "__main__":
    main()
