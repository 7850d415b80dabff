"""Runs earlier releases from their source, with the interpreter of the tests."""

import subprocess
import sys
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
RELEASES = {
    "0.9.0": "9f718ea5",
    "0.8.0": "8408e436",
    "0.7.0": "344a9e0c",
    "0.6.0": "867155f9",
    "0.5.0": "ffbc2992",
    "92b55ec8": "92b55ec8",
    "0.4.0": "f05c5153",
    "0.3.0": "4b10c5eb",
    "0.2.0": "692f45e3",
}
PREVIOUS = next(iter(RELEASES))

_LAUNCHER = """\
#!/bin/sh
export PYTHONPATH='{source}'
exec '{python}' -P -c 'from {module} import main; raise SystemExit(main())' "$@"
"""
_MODULES = {"pmxcfs": "pmxcfs.__main__", "pmxcfs-ctl": "pmxcfs.tools.ctl"}


def source_of(release):
    """Return the directory with a release's package. An earlier one is built from git, once."""
    if release not in RELEASES:
        return REPOSITORY
    built = REPOSITORY / "build/releases" / release
    if not built.exists():
        built.parent.mkdir(parents=True, exist_ok=True)
        new = Path(tempfile.mkdtemp(dir=built.parent))
        script = (
            f'set -eo pipefail; git archive {RELEASES[release]} | tar -xC "$1"; cd "$1"\n'
            'PMXCFS_MYPYC= CFLAGS=-O0 "$2" setup.py -q build_ext --inplace'
        )
        subprocess.run(
            ["bash", "-c", script, "bash", new, sys.executable], cwd=REPOSITORY, check=True
        )
        new.rename(built)
    return built


def program_of(release, name):
    """Return the path of an earlier release's command."""
    source = source_of(release)
    path = source / "bin" / name
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        path.write_text(
            _LAUNCHER.format(source=source, python=sys.executable, module=_MODULES[name])
        )
        path.chmod(0o755)
        source.chmod(0o755)
    return str(path)
