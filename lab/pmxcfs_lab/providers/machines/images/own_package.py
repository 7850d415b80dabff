"""Builds a Debian package from the pmxcfs in this Python environment, to install in an image.

This serves users who have only the wheel and no .deb. The extension modules were compiled for the
host's interpreter and libraries, so the package includes that interpreter and any libraries that
the image lacks. Its commands, units and dependencies come from the real packaging, so the regular
package can be installed over it as an upgrade.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pmxcfs
from pmxcfs_lab.node.paths import SYSTEM_PATH

STAGE = "var/tmp/pmxcfs"
HOME = "usr/lib/pmxcfs"

PACKAGING = Path(__file__).with_name("packaging")
"""Links into the repository's packaging/. A wheel has copies."""

UNUSED = ("site-packages", "dist-packages", "test", "idlelib", "config-*", "_tk*", "*.opt-?.pyc")
"""The parts of the standard library that the package omits."""

CONTROL = """\
Package: pmxcfs
Version: 0~lab+{version}
Architecture: all
Maintainer: {maintainer}
Depends: {depends}
Description: pmxcfs, as copied from a Python environment by pmxcfs-lab
"""
"""The control file. Its version sorts before that of every regular package."""

INSTALL = f"""
dpkg-deb -Znone --build /{STAGE} /{STAGE}.deb
dpkg --install /{STAGE}.deb
rm -r /{STAGE} /{STAGE}.deb
ldconfig
systemctl enable pve-cluster
/{HOME}/bin/python -I -c 'from pmxcfs.daemon import _corosync, _libfuse, main' || {{
    echo "E: this environment's pmxcfs does not run in the image; pass a .deb with --package"
    exit 1
}}
"""


def stage(image: Path) -> str:
    """Copy the files for a pmxcfs Debian package into a staging folder inside an image.

    Return a shell script that builds and installs the package. It must be run inside the image.
    """
    root = image / STAGE
    home = root / HOME
    interpreter = Path(sys.executable).resolve()
    _copy(interpreter, home / "bin/python")
    # Modules go beside the standard library: distributions disagree on where else Python looks.
    library = home / sys.platlibdir / f"python{sysconfig.get_python_version()}"
    shutil.copytree(
        sysconfig.get_path("stdlib"),
        library,
        ignore=shutil.ignore_patterns(*UNUSED),
        ignore_dangling_symlinks=True,
    )
    ours = Path(pmxcfs.__path__[0])
    shutil.copytree(ours, library / ours.name)
    for compiled in ours.parent.glob("*__mypyc*.so"):
        _copy(compiled, library / compiled.name)
    for source, name in _files_of_dependencies("pmxcfs", set()):
        _copy(source, library / name)
    present = {path.name for path in (image / "usr/lib").rglob("*.so*")}
    present |= {path.name for path in library.rglob("*.so*")}
    base = Path(sys.base_prefix)
    extensions = Path(sysconfig.get_path("stdlib"), "lib-dynload").glob("*.so")
    originals = [path for path in extensions if (library / "lib-dynload" / path.name).exists()]
    for needed in _libraries([interpreter, *originals, *library.rglob("*.so")]):
        is_pythons_own = base != Path("/usr") and needed.is_relative_to(base)  # as with conda
        if is_pythons_own or needed.name not in present:
            _copy(needed, home / "lib" / needed.name)
    _write(root / "etc/ld.so.conf.d/zz-pmxcfs.conf", f"/{HOME}/lib\n")
    for each in (root, *root.rglob("*")):  # regardless of the user's umask
        each.chmod(0o755 if each.is_dir() or each.parent.name == "bin" else 0o644)
    integrate(root)
    return INSTALL


def integrate(root: Path) -> None:
    """Add the commands, units and control file to a package's folder, which has the interpreter."""
    variables = {"PATH": SYSTEM_PATH, "PREFIX": "/usr", "DESTDIR": str(root)}
    argv = ["bash", str(PACKAGING / "install.sh"), "integrate"]
    subprocess.run(argv, env=variables, umask=0o022, check=True)
    (root / HOME / "installed-files").unlink()  # only for `make uninstall`
    control = CONTROL.format(
        version=metadata.version("pmxcfs"),
        maintainer=_control_field("Maintainer"),
        depends=", ".join(dependencies()),
    )
    _write(root / "DEBIAN/control", control)
    (root / "DEBIAN").chmod(0o755)


def dependencies() -> list[str]:
    """Return the packages that the regular package names as its dependencies."""
    return [each.split()[0] for each in _control_field("Depends").split(",") if "$" not in each]


def _control_field(name: str) -> str:
    return (PACKAGING / "control.in").read_text().split(f"\n{name}: ")[1].splitlines()[0]


def _files_of_dependencies(name: str, seen: set[str]) -> Iterator[tuple[Path, str]]:
    """Yield the installed files of all Python packages that the package `name` depends on.

    Each item is a file's path, and its path relative to site-packages. Indirect dependencies are
    included. `seen` collects the names of the packages that were already visited.
    """
    for requirement in metadata.requires(name) or ():
        needed = re.split(r"[^\w.-]", requirement)[0]
        if needed in seen or re.search(r"\bextra\s*==", requirement):
            continue
        seen.add(needed)
        try:
            files = metadata.files(needed) or ()
        except metadata.PackageNotFoundError:  # for another platform, or optional in a lab
            continue
        for file in files:
            if ".." not in file.parts and Path(file.locate()).is_file():
                yield Path(file.locate()), str(file)
        yield from _files_of_dependencies(needed, seen)


def _libraries(binaries: list[Path]) -> set[Path]:
    """Return the host's shared libraries that these files load."""
    argv = ["ldd", *map(os.fspath, binaries)]
    shown = subprocess.run(argv, capture_output=True, text=True, check=False).stdout
    return {Path(os.path.normpath(path)) for path in re.findall(r"\s(/.+) \(0x", shown)}


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy2(source, target)


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
