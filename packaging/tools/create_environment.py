"""Creates the virtual environment for a checkout's tools: ``create_environment.py DIR STAMP``.

``environment.sh`` runs this with the system's Python, so it only uses the standard library.
Proxmox VE has Python without pip, and installing pip would need root. So pip runs directly from a
wheel, which is kept as ``DIR/pip.whl``.
"""

import fcntl
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
import venv
from importlib.util import find_spec
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PINS = ROOT / "dependencies/locked/tools.txt"
DEBIAN_WHEELS = "usr/share/python-wheels"

NO_PIP = (
    "pip was not found, and could not be downloaded. Install it, and try again. On Debian and "
    "Proxmox VE: sudo apt-get update && sudo apt-get install python3-pip-whl"
)


def download_pip(directory: Path) -> list[Path]:
    """Unpack Debian's pip into a directory, and return its wheel. This needs no root."""
    if not shutil.which("apt-get"):
        return []
    lists = directory / "lists"
    (lists / "partial").mkdir(parents=True)
    directory.chmod(0o755)  # for root, apt downloads as the user _apt
    apt = ["apt-get", "-qq", "-oDir::Cache::pkgcache=", "-oDir::Cache::srcpkgcache="]
    private_apt = [*apt, f"-oDir::State::Lists={lists}", f"-oDir::Cache={directory}"]

    def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)

    if run(*apt, "download", "python3-pip-whl").returncode:
        # The host's package lists are missing or outdated. An update can fail for one source, such
        # as Proxmox's enterprise repository, and still succeed for Debian's.
        update = run(*private_apt, "update")
        download = run(*private_apt, "download", "python3-pip-whl")
        if download.returncode:
            print(update.stderr + download.stderr, end="")
    for package in directory.glob("*.deb"):
        run("dpkg-deb", "--extract", package, directory)
    return [*directory.glob(f"{DEBIAN_WHEELS}/pip-*.whl")]


def provide_pip(target: Path) -> None:
    """Put pip at ``target``, as a wheel or as a directory with the same layout."""
    bundled = Path(sysconfig.get_path("stdlib"), "ensurepip/_bundled")
    wheels = [*bundled.glob("pip-*.whl"), *Path("/", DEBIAN_WHEELS).glob("pip-*.whl")]
    if wheels:
        shutil.copyfile(wheels[0], target)
    elif (installed := find_spec("pip")) and installed.origin:
        shutil.copytree(Path(installed.origin).parent, target / "pip")
    else:
        with tempfile.TemporaryDirectory() as directory:
            downloaded = download_pip(Path(directory))
            if not downloaded:
                sys.exit(f"pmxcfs: {NO_PIP}")
            shutil.copyfile(downloaded[0], target)


def create(environment: Path) -> None:
    """Replace the environment with a new one, which imports pmxcfs from the checkout."""
    venv.create(environment, clear=True, symlinks=True)
    # python3 can become another version, which the wheels do not fit. This link then breaks.
    python = environment / "bin/python"
    python.unlink()
    python.symlink_to(Path(sys.executable).resolve())
    provide_pip(environment / "pip.whl")
    options = ["--quiet", "--disable-pip-version-check", "--no-input", "--no-user", "--no-compile"]
    pinned = ["--only-binary=:all:", "--no-deps", "--require-hashes", "--requirement", str(PINS)]
    pip = [str(python), "-I", str(environment / "pip.whl/pip")]
    if subprocess.call([*pip, "install", *options, *pinned]):
        sys.exit(
            "pmxcfs: pip could not install the tools' libraries. The first call needs access to "
            "PyPI, or to a mirror in PIP_INDEX_URL"
        )
    (site,) = environment.glob("lib/python3*/site-packages")
    (site / "pmxcfs.pth").write_bytes(bytes(ROOT) + b"\n")
    for name in ("db", "ctl"):
        script = f"from pmxcfs.tools.{name} import main\n\nmain()\n"
        (environment / f"bin/pmxcfs-{name}").write_text(script)


def main(environment: Path, stamp: str) -> None:
    """Create the environment, unless a concurrent call has done so."""
    os.umask(0o022)  # other users of the checkout share the environment
    is_new_parent = not environment.parent.exists()
    environment.parent.mkdir(parents=True, exist_ok=True)
    if is_new_parent and os.geteuid() == 0:  # after sudo, the owner must still be able to build
        owner = environment.parent.parent.stat()
        os.chown(environment.parent, owner.st_uid, owner.st_gid)
    lock = os.open(f"{environment}.lock", os.O_CREAT | os.O_RDONLY, 0o644)
    fcntl.flock(lock, fcntl.LOCK_EX)
    stamp_file = environment / "stamp"
    has_python = (environment / "bin/python").exists()
    if has_python and stamp_file.exists() and stamp_file.read_text() == stamp:
        return
    print(f"pmxcfs: installing the tools' libraries in {environment} (only once)", flush=True)
    began_s = time.monotonic()
    stamp_file.unlink(missing_ok=True)
    create(environment)
    stamp_file.write_text(stamp)
    print(f"pmxcfs: installed in {time.monotonic() - began_s:.0f} s")


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]), sys.argv[2])
    except OSError as error:
        sys.exit(f"pmxcfs: cannot create {sys.argv[1]}: {error}")
    except KeyboardInterrupt:
        sys.exit("pmxcfs: interrupted; run the command again")
