#!/usr/bin/env bash
# make test-arm64: build and test the last commit in an emulated Debian 13 for arm64. See CONTRIBUTING.md, "arm64".
#
# A run skips the parts that this commit has passed. PARTS names parts to run in any case, after those that they need.
set -euo pipefail
cd "$(dirname "$0")/../.."
readonly FOLDER=$PWD/build/arm64 ALL='setup golden mount lab deb install exchange compiled'
readonly ROOT=$FOLDER/root CLONE=/root/pmxcfs
readonly MOUNT_TESTS=(--tier=quick tests/fuse/{ipc,system_calls} tests/fuse/consistency/test_page_cache.py)
declare -rA NEEDS=([golden]=setup [mount]=setup [lab]=setup [install]=deb [exchange]='setup deb install' [compiled]=setup)
export CFLAGS=${CFLAGS--O0 -g0} PMXCFS_MYPYC=${PMXCFS_MYPYC:-} PIP_COMPILE=no

say() { printf 'test-arm64: %s\n' "$*" >&2; }
fail() { say "$@"; exit 2; }

# Emulated programs on the host's kernel are several times as fast as a whole machine, and what they write stays.
in_root() { ci/arm64/root.sh "$FOLDER" env -C $CLONE PMXCFS_LAB_PATIENCE=10 "$@"; }

# in_machine KERNEL COMMAND...
in_machine() { KERNEL_ARCHITECTURE=arm64 KERNEL_ROOT=$ROOT ci/kernels.sh "$1" env -C $CLONE "${@:2}"; }

# A machine forgets its bytecode, so that is compiled here.
part_setup() {
    in_root env -u PMXCFS_MYPYC make setup
    in_root .venv/bin/python -m compileall -q pmxcfs lab/pmxcfs_lab
    in_root .venv/bin/python -c 'import pmxcfs.daemon.main, pmxcfs_lab.cli'
}

part_golden() { in_root .venv/bin/pytest -q --tier=quick tests/golden; }

part_mount() {
    in_root .venv/bin/pytest -qq --collect-only "${MOUNT_TESTS[@]}"
    in_machine 6.12-16k .venv/bin/pytest -v --maxfail=3 --tb=short --require=root,fuse "${MOUNT_TESTS[@]}"
}

part_lab() {
    in_machine 6.12 sh -exc '
        make lab-up TOKEN=20000
        ./pmxcfs-lab exec 1 -- sh -c "echo hello >/etc/pve/greeting"
        ./pmxcfs-lab exec 2 -- grep -x hello /etc/pve/greeting
        make lab-down'
}

part_deb() { in_root make deb; }

# Debian has no kernel with pages of 64 KiB. Such a kernel only loads libraries whose segments are aligned to them.
part_install() {
    in_root bash -exo pipefail -c '
        for package in pmxcfs-tools pmxcfs; do
            apt-get -q -y --no-install-recommends install ./build/deb/$package-trixie.deb
            pmxcfs-ctl --version
        done
        find /usr/lib/pmxcfs -type f -name "*.so*" -exec readelf --segments --wide {} + |
            awk "/^File:/ { file = \$2 } /^ *LOAD/ && !/0000$/ { print file, \$0; bad = 1 } END { exit bad }"'
}

# The machine runs the package's daemon. Its disk carries an archive in each direction.
part_exchange() {
    local disk=$FOLDER/exchange/disk
    rm -rf "$FOLDER/exchange"
    ci/arm64/exchange.sh write "$FOLDER/exchange/amd64"
    tar -C "$FOLDER/exchange" -cf "$disk" amd64
    truncate -s 128M "$disk"
    KERNEL_DISK=$disk in_machine 6.12-16k sh -exc '
        modprobe virtio_blk
        tar -C build -xf /dev/vda
        export BINARY=/usr/bin/pmxcfs
        ci/arm64/exchange.sh read "$PWD/build/amd64"
        ci/arm64/exchange.sh write "$PWD/build/arm64"
        tar -C build -cf /dev/vda arm64'
    tar -C "$FOLDER/exchange" -xf "$disk" arm64
    ci/arm64/exchange.sh read "$FOLDER/exchange/arm64"
}

# A sample of what the packages compile: the modules that pack bytes and wrap integers.
part_compiled() {
    in_root bash -exc '
        rm -rf build/sample && mkdir build/sample && cp -a pmxcfs tests pyproject.toml build/sample
        PATH=$PWD/.venv/bin:$PATH
        cd build/sample
        MYPYC_OPT_LEVEL=1 MYPYC_DEBUG_LEVEL=0 mypyc --config-file= pmxcfs/{core/tree/{entry,index,paths,state,tree},daemon/replication/wire}.py
        python -c "from pmxcfs.core.tree import index; print(index.__file__)" | grep "aarch64-linux-gnu.so$"
        python -m pytest -q --tier=quick tests/golden/test_{filesystem_vectors,replay}.py'
}

check_host() {
    [ "$(uname -m)" = x86_64 ] || fail 'this emulates arm64 on x86-64. On arm64 itself, run `make test` and `make deb`'
    [ "$(id -u)" = 0 ] || fail 'this needs root: use sudo'
    unshare --user --map-root-user --mount mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc 2>/dev/null ||
        fail 'this needs binfmt_misc in a user namespace: use Linux 6.7 or later, as in Debian 13, outside a container'
}

prepare_root() {
    dependencies/apt-install.sh --packages debian-archive-keyring mmdebstrap
    ci/arm64/root.sh "$FOLDER" true
    git init --quiet "$ROOT$CLONE"
    git -C "$ROOT$CLONE" fetch --quiet --update-shallow "$PWD" "$commit"
    git -C "$ROOT$CLONE" checkout --quiet --force --detach "$commit"
}

has_passed() { grep -qsx "$commit" "$FOLDER/$1.passed"; }

run_part() {
    local began=$SECONDS
    say "running $1; the output is also in $FOLDER/$1.log"
    rm -f "$FOLDER/$1.passed"
    # shellcheck disable=SC2064  # the part's name is meant to be expanded now
    trap "say '$1 has not passed: see $FOLDER/$1.log. \`make test-arm64\` resumes there'" EXIT
    "part_$1" </dev/null 2>&1 | tee "$FOLDER/$1.log"
    trap - EXIT
    echo "$commit" >"$FOLDER/$1.passed"
    say "$1 took $((SECONDS - began)) s"
}

for part in ${PARTS:-}; do
    declare -F "part_$part" >/dev/null || fail "there is no part $part: choose from $ALL"
done
check_host
commit=$(git rev-parse HEAD) || fail 'this tests the last commit: install git, and run it in a clone'
[ -z "$(git status --porcelain)" ] || say 'uncommitted changes are not included'
mkdir -p "$FOLDER"
exec 7>"$FOLDER/lock"
flock -n 7 || fail 'another run is using build/arm64: wait until it has finished'
prepare_root
for part in ${PARTS:-}; do rm -f "$FOLDER/$part.passed"; done
for part in ${PARTS:-$ALL}; do
    for each in ${NEEDS[$part]:-} "$part"; do has_passed "$each" || run_part "$each"; done
done
for part in $ALL; do
    if has_passed "$part"; then say "$part: passed"; else say "$part: not run, or not passed"; fi
done
