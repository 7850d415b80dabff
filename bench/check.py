"""The benchmark gate: fails if a time or a cost is a quarter above that of the last release.

    PVE_PERL_LIB=/path/to/modules make bench-check

That release is compiled from git once, and takes turns with this checkout. The machine must be
otherwise idle.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from bench import fs, proxmox
from bench.turns import Table, as_markdown, without_means

REPOSITORY = Path(__file__).parents[1]
BASELINE, CHECKOUT = "baseline", "this checkout"
RATIO_MAX = 1.25

WORKLOADS = (*fs.READS, *fs.CHANGES, "read .version")

BUILD = """
[ -d "$2/.git" ] || { rm -rf "$2"; git clone --quiet --shared --no-checkout . "$2"; }
git -C "$2" checkout --quiet "$1"
mkdir -p "$2/build" "$2/.git/info"
echo .venv >"$2/.git/info/exclude"
ln -sfn "$PWD/.venv" "$2/.venv"
ln -sfn "$PWD/build/deb/${1:0:7}" "$2/build/deb"
"$2/ci/compile.sh"
"""
"""Compiles the commit $1 in the folder $2, or takes the wheel that ``make deb-test`` has built."""


def losses(table: Table) -> list[str]:
    """Return a line for each cost that is a quarter above the baseline's, or is missing."""
    return [
        f"{label}: {row[CHECKOUT]:.3g} instead of {row[BASELINE]:.3g}"
        for label, row in table.items()
        if not row[CHECKOUT] < RATIO_MAX * row[BASELINE]
    ]


def last_release(repository: Path = REPOSITORY) -> str:
    """Return the newest commit of a release before HEAD, which may be a release itself."""
    log = ["git", "log", "--reverse", "--format=%H %s", "HEAD"]
    lines = subprocess.check_output(log, cwd=repository, text=True).splitlines()[:-1]
    commits: dict[str, str] = {}
    for commit, _, subject in (line.partition(" ") for line in lines):
        if re.fullmatch(r"Release \d+\.\d+\.\d+", subject):
            commits.setdefault(subject, commit[:8])
    if not commits:
        sys.exit("This clone has no earlier release: run git fetch --unshallow, or use --baseline.")
    return [*commits.values()][-1]


def compiled(commit: str) -> str:
    """Compile a commit, unless that has been done; return the path of its daemon."""
    folder = REPOSITORY / "build/baselines" / commit
    script = ["bash", "-eo", "pipefail", "-c", BUILD, "bash", commit, str(folder)]
    if subprocess.call(script, cwd=REPOSITORY):
        sys.exit(f"Cannot build {commit}. Name a compiled daemon with --baseline.")
    return str(folder / "build/compiled/bin/pmxcfs")


def _measure(baseline: str, wanted: argparse.Namespace) -> Table:
    programs = {
        BASELINE: fs.program_with(wanted.option, binary=baseline),
        CHECKOUT: fs.program_with(wanted.option),
    }
    table: Table = {}
    with fs.awake_processors():
        for setting in fs.SETTINGS:
            if setting.name in (wanted.setting or ["standalone"]):
                names = wanted.only or setting.workloads or WORKLOADS
                # These turns are short, and vary more.
                times = fs.compare(programs, setting, names, wanted.scale, 5 * wanted.turns)
                table |= {f"{label}, µs": row for label, row in without_means(times).items()}
    if wanted.setting or wanted.only:
        return table
    if os.environ.get("PVE_PERL_LIB"):
        return table | without_means(proxmox.measure(programs, wanted.turns))
    print("Proxmox's calls are not compared, since PVE_PERL_LIB is not set.")
    return table


def main() -> None:
    """Compare, print all figures, and exit with 1 after a loss."""
    parser = fs.parser_for("make bench-check", __doc__)
    parser.add_argument("--baseline", help="a daemon to compare with instead of the last release")
    parser.set_defaults(turns=5)
    wanted = parser.parse_args()
    if wanted.baseline and not shutil.which(wanted.baseline):
        parser.error(f"{wanted.baseline} is not a program")
    name = wanted.baseline or last_release()
    table = _measure(wanted.baseline or compiled(name), wanted)
    if wanted.out is not None:
        wanted.out.write_text(json.dumps(table, indent=1))
    print(f"\nThe baseline is {name}.\n\n{as_markdown(table)}")
    if lost := losses(table):
        sys.exit("\n    ".join(["These figures have grown by a quarter or more:", *lost]))
    print("The check has passed.")


if __name__ == "__main__":
    main()
