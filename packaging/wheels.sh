#!/usr/bin/env bash
# wheels.sh DIRECTORY: build wheels of pmxcfs and its dependencies, and a virtual environment with pip to install them.
#
# Dependencies are pinned with their hashes (dependencies/locked), and built once. PYTHON=python3 chooses the interpreter.
# Compiled modules of pmxcfs are only rebuilt if they have changed. PMXCFS_MYPYC= compiles none, which takes seconds.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly INTO=$1 PYTHON=${PYTHON:-python3}
readonly PIP=$INTO/venv/bin/pip
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 PIP_ROOT_USER_ACTION=ignore

say() { printf 'wheels: %s (%s s)\n' "$*" "$SECONDS" >&2; }
fail() { printf 'wheels: %s\n' "$*" >&2; exit 1; }
fingerprint() { cat dependencies/locked/build.txt dependencies/locked/daemon.txt packaging/wheels.sh | sha256sum; "$PYTHON" --version; echo "$INTO"; }

command -v "$PYTHON" >/dev/null || fail "$PYTHON was not found: install the packages in docs/install.md, \"Libraries\"."
"$PYTHON" -c 'import ensurepip' 2>/dev/null || fail "$PYTHON cannot create a virtual environment: install python3-venv."

if [ "$(cat "$INTO/done" 2>/dev/null)" != "$(fingerprint)" ]; then
    say "building the required packages, which takes a minute or two the first time"
    rm -rf "$INTO"
    mkdir -p "$INTO"
    "$PYTHON" -m venv "$INTO/venv"
    "$PIP" install -q --no-deps --require-hashes -r dependencies/locked/build.txt
    "$INTO/venv/bin/python" -Bc 'import setup; setup.check()'  # names missing libraries before a compiler fails on them
    "$PIP" wheel -q --no-deps --no-build-isolation --require-hashes -r dependencies/locked/daemon.txt -w "$INTO"
    # mypyc needs their type hints: without trio's, it treats the code after `with trio.move_on_after(...)` as unreachable.
    "$PIP" install -q --no-index --no-deps "$INTO"/*.whl
    fingerprint >"$INTO/done"
fi
export PMXCFS_MYPYC=${PMXCFS_MYPYC-1}
[ -z "$PMXCFS_MYPYC" ] || say "compiling pmxcfs with mypyc, which takes about three minutes"
rm -f "$INTO"/pmxcfs-*.whl
# Delete earlier build output, which may contain removed modules. The large mypyc library is kept for reuse.
find build/lib.* -type f ! -name '*__mypyc*' -delete 2>/dev/null || true
if [ -z "$PMXCFS_MYPYC" ]; then  # use a separate build directory, or the wheel would contain that library
    rm -rf build/pure && mkdir -p build
    printf '[build]\nbuild_base = build/pure\n' >build/pure.cfg
    export DIST_EXTRA_CONFIG=$PWD/build/pure.cfg
fi
"$PIP" wheel -q --no-deps --no-build-isolation . -w "$INTO"
say "done"
