#!/usr/bin/env bash
# Test with each supported Python, and with the lowest declared version of each dependency.
#
# VERSIONS chooses among 3.11 3.12 3.13 3.14 lowest. Arguments go to pytest, and replace the default selection of tests.
# A Python comes from the PATH, or else from conda-forge by micromamba. Each gets a copy of the checkout in
# build/versions, since the C extensions are built in place.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly ROOT=$PWD SUPPORTED='3.11 3.12 3.13 3.14' OLDEST=3.11
# Both FUSE bindings, a cluster of three nodes, and a use of each dependency but docker.
readonly TESTS=(
    tests/unit/core/{test_options,three_way/test_text}.py tests/unit/daemon/{rrd,admin/test_metrics_listener.py}
    tests/unit/tools/{test_ctl,status/test_report}.py tests/unit/lab/{test_cli,runs/test_report}.py
    tests/golden/test_surface.py tests/fuse/system_calls/test_files.py
    tests/e2e/replication/test_cluster.py::test_{appends_are_visible_on_all_nodes,isolated_node_is_read_only_and_rejoins}
    tests/e2e/storage/test_disk_faults.py::test_fsynced_writes_survive_cluster_wide_power_loss
)
[ $# -gt 0 ] || set -- "${TESTS[@]}"
unset PYTHONPATH

say() { printf 'test-versions: %s\n' "$*" >&2; }

can_build() {
    "$1" -c 'import os, sys, sysconfig
sys.exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))' 2>/dev/null
}

# interpreter VERSION: print the path of a Python that has its headers.
interpreter() {
    local prefix=$ROOT/build/pythons/$1 python
    for python in "/usr/bin/python$1" "python$1" "$prefix/bin/python"; do
        if can_build "$python"; then command -v "$python" && return; fi
    done
    command -v micromamba >/dev/null || {
        say "there is no python$1 with headers. Install it or micromamba, or choose others: VERSIONS='3.11 lowest'"
        return 1
    }
    micromamba create -q -y -p "$prefix" -c conda-forge "python=$1" >&2 && echo "$prefix/bin/python"
}

# prepare NAME: make build/versions/NAME a copy of the checkout with its own .venv.
prepare() {
    local copy=$ROOT/build/versions/$1 version=$1 lists=(build development) python fingerprint list
    [ "$1" != lowest ] || version=$OLDEST lists=(lowest)
    python=$(interpreter "$version")
    mkdir -p "$copy"
    find "$copy" -mindepth 1 -name .venv -prune -o -type f ! -name '*.so' ! -name '*.pyc' -exec rm {} +
    git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -xC "$copy"
    cd "$copy"
    fingerprint=$({ "$python" -VV; cat pyproject.toml setup.py dependencies/locked/*.txt pmxcfs/daemon/*/{ffi_build.py,*.c}; } | sha256sum)
    [ "$(cat .venv/.made-for 2>/dev/null)" != "$fingerprint" ] || return 0

    # The system's compiler and linker, which find the system's libraries. Without optimisation they are much faster.
    local -x CC=gcc LDSHARED='gcc -shared' CFLAGS=-O0 VIRTUAL_ENV=$copy/.venv
    "$ROOT/dependencies/uv.sh" venv --clear --python "$python" .venv
    for list in "${lists[@]}"; do
        # The packages that are built from source need the others.
        sed -E '/^(pyfuse3|rrdtool-bindings)==/,/# via/d' "dependencies/locked/$list.txt" |
            "$ROOT/dependencies/uv.sh" pip install --no-deps --require-hashes -r -
        "$ROOT/dependencies/uv.sh" pip install --no-deps --require-hashes --no-build-isolation -r "dependencies/locked/$list.txt"
    done
    "$ROOT/dependencies/uv.sh" pip install --no-deps --no-build-isolation -e .
    echo "$fingerprint" >.venv/.made-for
}

read -ra names <<<"${VERSIONS:-$SUPPORTED lowest}"
for name in "${names[@]}"; do
    [[ " $SUPPORTED lowest " == *" $name "* ]] || { say "unknown version $name: choose from $SUPPORTED lowest"; exit 2; }
done
failed=
for name in "${names[@]}"; do
    say "$name"
    set +e
    (
        set -e
        prepare "$name"
        .venv/bin/python -VV
        PYTHONHASHSEED=0 timeout --foreground --kill-after=20 "${TEST_LIMIT_S:-2400}" \
            .venv/bin/pytest -q --tier=quick,ci --require=root,fuse,corosync "$@"
    )
    status=$?
    set -e
    [ "$status" = 0 ] || failed+=" $name"
done
[ -z "$failed" ] || { say "failed with$failed"; exit 1; }
say "passed with ${names[*]}"
