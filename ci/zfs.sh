#!/usr/bin/env bash
# make test-zfs: test on real ZFS in qemu. PARTS chooses among the functions below; SEED and ROUNDS are for the model,
# and ARGS for the sweep of the free space.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly BIN=.venv/bin ALL='reset pools space storage model'

on_zfs() { ci/kernels.sh zfs $BIN/python -m "$@"; }

part_reset() { $BIN/pytest -v --require=root tests/zfs/test_reset.py; }
part_pools() { on_zfs pytest -v --require=root,fuse tests/zfs/test_pools.py; }
part_space() {
    # shellcheck disable=SC2086  # one argument per word is meant
    ci/kernels.sh zfs env ${PMXCFS_REFERENCE:+"PMXCFS_REFERENCE=$PMXCFS_REFERENCE"} $BIN/python -m tests.zfs.pool 160 \
        $BIN/python -m tests.fuse.storage.space_sweep --file-system zfs --directory '{directory}' --saves 30 ${ARGS:-}
}
part_storage() { on_zfs tests.zfs.pool 640 env TMPDIR='{directory}' $BIN/pytest -q tests/unit/{core,daemon}/storage; }

part_model() {
    $BIN/python -m tests.fuse.storage.operator_model --rounds 0  # builds the earlier releases
    $BIN/python -m compileall -q build/releases/*/pmxcfs
    on_zfs tests.zfs.pool 160 $BIN/python -m tests.fuse.storage.operator_model --stories --seed "${SEED:-1}" \
        --rounds "${ROUNDS:-4}" --keep-going --directory '{directory}' \
        --stall 'dmsetup --noudevsync --nolockfs suspend {device}' --thaw 'dmsetup --noudevsync resume {device}'
}

for part in ${PARTS:=$ALL}; do
    declare -F "part_$part" >/dev/null || { echo "test-zfs: there is no part $part: choose from $ALL" >&2; exit 2; }
done
# Under emulation, compiling the bytecode would take minutes.
$BIN/python -m compileall -q pmxcfs lab/pmxcfs_lab tests/zfs tests/support
for part in $PARTS; do "part_$part"; done
