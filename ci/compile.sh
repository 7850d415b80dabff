#!/usr/bin/env bash
# Build pmxcfs with its busiest modules compiled by mypyc, into an environment of its own: build/compiled/bin/pmxcfs.
#
# Benchmarks and the lab's tests run it, and packages are built the same way. The checkout keeps running from source,
# so that a stale compiled module is never imported. If nothing has changed, this takes a second.
# If `make deb` has built this commit for this Python, the package's wheel is installed instead of compiling again.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly INTO=$PWD/build/compiled BIN=$PWD/.venv/bin LOG=$PWD/build/compile.log
readonly DONE=$INTO/sources.sha256

packages_of() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }
sources() { { cat ci/compile.sh setup.py pyproject.toml; find pmxcfs lab/pmxcfs_lab -name '*.py' -o -name '*.c' | sort | xargs cat; } | sha256sum; }

packaged_wheel() {
    local wheel tag
    [ -z "$(git status --porcelain 2>&1)" ] || return
    tag=$("$BIN/python" -c 'import sysconfig; print(sysconfig.get_config_var("py_version_nodot"))')
    for wheel in build/deb/*.wheel/*-cp"$tag"-*.whl; do
        [[ $wheel != *pure* ]] && "$BIN/python" -c '
import sys, zipfile
recorded = {}
exec(zipfile.ZipFile(sys.argv[1]).read("pmxcfs/_revision.py"), recorded)
sys.exit(not sys.argv[2].startswith(recorded["REVISION"]))' "$wheel" "$(git rev-parse HEAD)" 2>/dev/null && echo "$wheel" && return
    done
}

# The pyfuse3 in .venv is only lightly optimized. Benchmarks need it as the packages have it.
install_pyfuse3() {
    local from=("${source%/*}"/dependencies/pyfuse3-*.whl) pinned
    pinned=$(sed -n '/^pyfuse3==/,/# via/p' dependencies/locked/daemon.txt)
    [ "$(cat "$INTO/pyfuse3.txt" 2>/dev/null)" != "$pinned" ] || return 0
    echo "$pinned" >"$INTO/pyfuse3.new"
    [ -f "${from[0]}" ] || from=(--require-hashes -r "$INTO/pyfuse3.new")
    rm -rf "$site"/pyfuse3*
    "$BIN/python" -m pip install --disable-pip-version-check --no-deps --no-build-isolation --upgrade --target "$site" "${from[@]}" &&
        mv "$INTO/pyfuse3.new" "$INTO/pyfuse3.txt"
}

wanted=$(sources)
[ "$(cat "$DONE" 2>/dev/null)" != "$wanted" ] || exit 0
if source=$(packaged_wheel); then
    echo "compile: installing $source"
else
    source=.
    echo "compile: mypyc and the C compiler take some three minutes; details go to $LOG"
fi
rm -f "$DONE"
[ -x "$INTO/bin/python" ] || "$BIN/python" -m venv --without-pip "$INTO"
site=$(packages_of "$INTO")
# The checkout comes last: it provides the test modules, while pmxcfs comes from the compiled copy.
printf '%s\n' "$(packages_of "$PWD/.venv")" "$PWD" "$PWD/packaging" >"$site/packages.pth"
rm -rf "$site"/pmxcfs* build/lib.*  # so that deleted modules are not installed again
PMXCFS_MYPYC=1 "$BIN/python" -m pip --python "$INTO/bin/python" --disable-pip-version-check install \
    --no-index --no-deps --no-build-isolation --ignore-installed -v "$source" >"$LOG" 2>&1 || {
    grep -E ': error:|Error' "$LOG" | tail -n 20 >&2 || true
    echo "compile: failed; the full output is in $LOG" >&2
    exit 1
}
install_pyfuse3 >>"$LOG" 2>&1 || { echo "compile: pyfuse3 could not be installed; see $LOG" >&2; exit 1; }
# Compiled modules check their classes when they are imported. This also writes the bytecode of other packages.
(cd / && "$INTO/bin/python" -c '
import pmxcfs.daemon.main, pmxcfs.daemon.ipc.proxy, pmxcfs.daemon.node.cluster, pmxcfs.daemon.node.driver as driver
assert not driver.__file__.endswith(".py")')
echo "$wanted" >"$DONE"
echo "compile: done in $SECONDS s"
