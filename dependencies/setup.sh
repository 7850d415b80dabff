#!/usr/bin/env bash
# Make this checkout ready to build, test and run: Debian packages, .venv, the cffi extension.
#
# setup.sh lab: a faster setup with only the dependencies of a local lab. Other targets install the rest when they need it.
# setup.sh nested-kernel: the same, with the packages that boot a nested kernel.
# apt installs Python first, then the compiler, then the rest, so that each is used while apt goes on. Nothing is built twice.
# It is idempotent, safe to run concurrently, and resumes after a kill -9. If nothing has changed, it takes under a second.
# PYTHON=python3.12 chooses the interpreter; the default is the system's, if supported. SKIP_APT=1 installs no Debian packages.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1

readonly ROOT=$PWD
readonly VENV=$ROOT/.venv
readonly FOR=${1:-all}
readonly STAMP=$VENV/.setup-done LAB_STAMP=$VENV/.setup-lab
readonly HALF_MADE=$VENV/.setup-running
readonly SERVICES_TO_DISABLE=$ROOT/build/disable-services
readonly WANTED_PYTHON=${PYTHON:-}
pip_needs='ca-certificates python3 python3-venv'
readonly OR_CONTAINER='Or install Docker or Podman: `make lab-up` and `make test` then need nothing else.'
readonly STEPS=3
readonly PYFUSE3_NEEDS=(gcc libc6-dev libfuse3-dev pkg-config python3-dev)
readonly PYFUSE3_LINES='/^pyfuse3==/,/# via/' RRDTOOL_LINES='/^rrdtool-bindings==/,/# via/'  # in dependencies/locked; they lack wheels
LOG=/dev/null
child=
beside=  # the background jobs

export LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 PIP_ROOT_USER_ACTION=ignore

say() { printf '%s\n' "$*"; }
step() { say "[$1/$STEPS] $2"; }
is_root() { [ "$(id -u)" = 0 ]; }

# fail SENTENCE [HINT...]: print the error and its hints, and exit.
fail() {
    # shellcheck disable=SC2086  # one argument a process
    [ -z "$child$beside" ] || kill $child $beside 2>/dev/null
    printf '\nsetup: %s\n' "$1" >&2
    shift
    [ $# -eq 0 ] || printf '       %s\n' "$@" >&2
    [ "$LOG" = /dev/null ] || printf '       the whole output: %s\n' "$LOG" >&2
    exit 1
}

last_lines() { grep -v '^[[:space:]]*$' "$LOG" | tail -n "${1:-12}" | cut -c1-200 | sed 's/^/       | /' >&2; }

# run LABEL COMMAND...: log the command's output, and show progress unless this is a background job.
# The lock (descriptor 9) stays with the command, so that a later run waits for it even if this script is killed.
run() {
    local label=$1 began=$SECONDS shown=$SECONDS every=10 status
    shift
    if [ "$BASHPID" != $$ ]; then every=3600; elif [ -t 1 ]; then every=1; fi
    printf '\n### %s\n' "$*" >>"$LOG"
    "$@" >>"$LOG" 2>&1 </dev/null &
    child=$!
    while kill -0 "$child" 2>/dev/null; do
        sleep 0.2
        [ $((SECONDS - shown)) -ge "$every" ] && shown=$SECONDS && progress "$label" $((SECONDS - began))
    done
    wait "$child"
    status=$?
    child=
    [ -t 1 ] && printf '\r\033[K'
    [ "$status" = 0 ] && say "      $label: $((SECONDS - began)) s"
    return "$status"
}

progress() {
    local line
    line="      $1: $2 s, $(tail -n 8 "$LOG" | grep -v -e '^[[:space:]]*$' -e '^WARNING' -e '^###' | tail -n 1 | cut -c1-60)"
    if [ -t 1 ]; then printf '\r\033[K%s' "$line"; else say "$line"; fi
}

stop() { fail "interrupted; run it again to resume"; }

# --- Debian packages ---------------------------------------------------------------------------------

wanted_packages() { dependencies/apt-list.sh wanted "$FOR"; }
missing_packages() { dependencies/apt-list.sh missing "$FOR"; }

# install_packages PACKAGE...: install those that are missing.
install_packages() {
    local missing
    [ -z "${SKIP_APT:-}" ] || return 0
    missing=$(missing_packages | grep -xF "$(printf '%s\n' "$@")")
    [ -n "$missing" ] || return 0
    command -v apt-get >/dev/null ||
        fail "there is no apt-get: install this system's equivalent of these Debian packages, and run make with SKIP_APT=1:" "$(missing_packages | tr '\n' ' ')" "$OR_CONTAINER"
    is_root || fail "these Debian packages are missing and only root can install them:" \
        "sudo apt-get update && sudo apt-get install -y --no-install-recommends $(missing_packages | tr '\n' ' ')" "$OR_CONTAINER"
    # Prevent the new packages from starting their services on the host.
    grep -x -e corosync -e corosync-qdevice -e corosync-qnetd -e rrdcached <<<"$missing" >>"$SERVICES_TO_DISABLE"
    if [ -z "${updated:-}" ]; then
        updated=yes
        if [ -n "$(dpkg --audit 2>/dev/null)" ]; then
            run "finishing an interrupted dpkg" dpkg --configure -a || say "      dpkg --configure -a failed; continuing anyway"
        fi
        run "apt-get update" apt-get -q update || say "      apt-get update failed; using the existing package lists"
    fi
    # shellcheck disable=SC2086  # one argument per package is meant
    if ! run "apt-get install, $(wc -l <<<"$missing") packages" env RUNLEVEL=1 apt-get -y -q \
        -o DPkg::Lock::Timeout=300 -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold \
        --no-install-recommends --no-remove install $missing; then
        last_lines
        fail "apt-get could not install: ${missing//$'\n'/ }"
    fi
}

keep_services_off_the_host() {
    local service
    [ -s "$SERVICES_TO_DISABLE" ] || return 0
    if [ -d /run/systemd/system ]; then
        sort -u "$SERVICES_TO_DISABLE" | while read -r service; do
            systemctl disable --now "$service" >>"$LOG" 2>&1
            say "      installed $service, and disabled its service on this host (the lab and the tests start their own)"
        done
    fi
    rm -f "$SERVICES_TO_DISABLE"
}

ensure_packages() {
    local missing
    # shellcheck disable=SC2046  # one argument per package is meant
    install_packages $(wanted_packages)
    missing=$(missing_packages | tr '\n' ' ')
    [ -z "$missing" ] || [ -n "${SKIP_APT:-}" ] || fail "still not installed after apt-get: $missing"
    keep_services_off_the_host
}

# --- .venv and its packages --------------------------------------------------------------------------

python_version() { "$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null; }
python_place() { "$1" -c 'import sys; print(sys.base_prefix, sys.version)' 2>/dev/null; }

can_be_used() {
    "$1" -c 'import ensurepip, os, sys, sysconfig
header = os.path.join(sysconfig.get_path("include"), "Python.h")
sys.exit(not ((3, 11) <= sys.version_info < (3, 15) and os.path.exists(header)))' 2>/dev/null
}

# Debian's Python is built with profile-guided optimisation. With pyenv's, which is not, a change takes 1.3 times as long.
choose_python() {
    PYTHON=${WANTED_PYTHON:-/usr/bin/python3}
    [ -n "$WANTED_PYTHON" ] || can_be_used "$PYTHON" || PYTHON=python3
}

check_python() {
    command -v "$PYTHON" >/dev/null || fail "$PYTHON was not found." "Install Python 3.11 or later (Debian: python3-venv), or choose one: PYTHON=python3.12 make setup"
    case $(python_version "$PYTHON") in
    3.11 | 3.12 | 3.13 | 3.14) ;;
    *) fail "$PYTHON is Python $(python_version "$PYTHON"); 3.11 to 3.14 is needed." \
        "Choose one: PYTHON=python3.12 make setup" ;;
    esac
}

# A venv is reusable if no installation into it was killed, it has the chosen Python, and it was created at this path.
venv_is_sound() {
    [ ! -e "$HALF_MADE" ] &&
        [ "$(python_place "$VENV/bin/python")" = "$(python_place "$PYTHON")" ] &&
        head -n 3 "$VENV/bin/pip" 2>/dev/null | grep -qF "$VENV/bin/" &&
        "$VENV/bin/python" -m pip --version >/dev/null 2>&1
}

ensure_venv() {
    if venv_is_sound; then
        say "      .venv is usable (Python $(python_version "$PYTHON"))"
        return
    fi
    [ ! -e "$VENV" ] || say "      .venv is incomplete, or was made for another Python or path: recreating it"
    rm -rf "$VENV"
    if ! run "python -m venv" "$PYTHON" -m venv "$VENV"; then
        last_lines
        fail "$PYTHON cannot make a venv."
    fi
}

# pip_install LABEL ARGUMENT...
pip_install() {
    local label=$1
    shift
    run "pip install: $label" "$VENV/bin/python" -m pip install --progress-bar off "$@" && return
    rm -f "$HALF_MADE"  # pip rolls back a failed installation; only a kill leaves a partial one
    last_lines 20
    fail "pip could not install: $label."
}

# Install only pinned packages with hashes, also as build dependencies. The lists are complete, so pip's resolver is not
# used: for a dependency on another package's extra, it would consider releases newer than the pinned one.

# uv_install ARGUMENT...: uv takes a fifth of pip's time, but does not read pip's settings. It gets the common ones.
uv_install() {
    local key value
    local -A pip=()
    while IFS="=" read -r key value; do  # the environment is listed first, and wins
        : "${pip[${key##*.}]:=${value:1:-1}}"
    done < <("$VENV/bin/python" -m pip config list 2>/dev/null)
    [ -z "${pip[no-index]:-}" ] || return
    [ -z "${pip[index-url]:-}" ] || local -x UV_DEFAULT_INDEX=${pip[index-url]}
    [ -z "${pip[cert]:-}" ] || local -x SSL_CERT_FILE=${pip[cert]}
    [ -z "${pip[proxy]:-}" ] || local -x ALL_PROXY=${pip[proxy]}
    run "pip install: uv" "$VENV/bin/python" -m pip install --progress-bar off --only-binary :all: --require-hashes -r dependencies/locked/uv.txt &&
        run "uv: Python packages" "$VENV/bin/uv" --no-config --system-certs pip install --python "$VENV" --link-mode copy --no-build "$@"
}

# Bytecode is compiled on import, because most modules are never imported.
install_wheels() {
    local wanted=(--no-deps --require-hashes -r build/wheels.txt)
    ensure_venv
    touch "$HALF_MADE"
    sed -e "${PYFUSE3_LINES}d" -e "${RRDTOOL_LINES}d" "dependencies/locked/$([ "$FOR" != all ] && echo lab || echo development).txt" >build/wheels.txt
    uv_install "${wanted[@]}" -r dependencies/locked/build.txt && return
    say "      uv could not install the packages; using pip, which is slower"
    pip_install "build tools" --no-compile --no-deps --require-hashes -r dependencies/locked/build.txt
    pip_install "Python packages" --no-compile --no-build-isolation "${wanted[@]}"
}

# build_package NAME LINES [OPTION...]: compile a dependency, unless that version is installed.
build_package() {
    sed -n "$2p" dependencies/locked/daemon.txt >"build/$1.txt"
    pip_install "$1" "${@:3}" --no-compile --no-deps --no-build-isolation --require-hashes -r "build/$1.txt"
}

# Full optimization doubles the build time, and this code is a small part of a request. Packages and `make compile` have it,
# so this build is kept out of pip's cache.
build_pyfuse3() { CFLAGS="-Og -g0 -fwrapv -DNDEBUG ${CFLAGS:-}" build_package pyfuse3 "$PYFUSE3_LINES" --no-cache-dir; }

# in_background FUNCTION: run it with a separate log. wait_for_background ends this script if it has failed.
in_background() {
    (trap 'kill $child 2>/dev/null; exit 1' TERM; LOG=${LOG%.log}-pip.log; "$1") &
    beside=$!
}

wait_for_background() {
    local began=$SECONDS shown=$SECONDS
    while kill -0 "$beside" 2>/dev/null; do
        sleep 0.1
        [ $((SECONDS - shown)) -ge 10 ] && shown=$SECONDS && say "      waiting for the Python packages: $((SECONDS - began)) s"
    done
    [ -z "$beside" ] || wait "$beside" || exit 1
    beside=
}

build_the_rest() {
    if [ "$FOR" != all ]; then
        export PMXCFS_WITHOUT_RRD=1
    else
        build_package rrdtool-bindings "$RRDTOOL_LINES"
        modules=", rrdtool"
    fi
    { extension_is_built && stamp_fits "$LAB_STAMP"; } ||
        pip_install "pmxcfs and its extensions" --no-build-isolation --no-deps -e .
    wait_for_background
    "$VENV/bin/python" -c "import apsw, pyfuse3, trio, pmxcfs.daemon._corosync, pmxcfs.daemon._libfuse${modules:-}" >>"$LOG" 2>&1 || {
        last_lines
        fail "the Python packages are installed, but cannot be imported."
    }
    rm -f "$HALF_MADE"
}

# --- the stamp ---------------------------------------------------------------------------------------

# A fingerprint of the inputs; pyproject.toml and the rest change rarely, so a matching stamp means "done".
fingerprint() {
    {
        say "$ROOT"
        python_place "$PYTHON"
        cat pyproject.toml setup.py pmxcfs/daemon/corosync/ffi_build.py pmxcfs/daemon/fuse/ffi_build.py pmxcfs/daemon/*/*.c dependencies/apt-packages.txt dependencies/locked/*.txt dependencies/setup.sh
    } 2>/dev/null | sha256sum | cut -d' ' -f1
}

extension_is_built() { compgen -G "$ROOT/pmxcfs/daemon/_corosync*.so" >/dev/null && compgen -G "$ROOT/pmxcfs/daemon/_libfuse*.so" >/dev/null; }

# A full setup includes a lab setup, and writes both stamps.
write_stamp() { fingerprint >"$1.new" && mv "$1.new" "$1"; }
stamp_fits() { [ "$(cat "$1" 2>/dev/null)" = "$(fingerprint)" ]; }

is_done() {
    [ -x "$VENV/bin/python" ] && [ ! -e "$HALF_MADE" ] && extension_is_built &&
        stamp_fits "$LAB_STAMP" && { [ "$FOR" != all ] || stamp_fits "$STAMP"; } &&
        { [ -n "${SKIP_APT:-}" ] || [ -z "$(missing_packages)" ]; }
}

take_lock() {
    exec 9>>"$ROOT/build/setup.lock" || fail "cannot write $ROOT/build"
    flock -n 9 && return
    say "setup: another setup is running in this checkout; waiting for it (at most 15 minutes)"
    flock -w 900 9 || fail "the other setup did not end within 15 minutes." "To see which process holds the lock: fuser -v $ROOT/build/setup.lock"
}

main() {
    [ "$(uname -s)" = Linux ] || fail "this needs Linux: use a virtual machine or containers, see docs/lab-runtimes.md, \"Where it runs\"."
    choose_python
    lab/fuse-device.sh 2>/dev/null || true  # for the tests and labs that follow. The setup itself needs no privilege.
    if is_done; then return 0; fi
    dependencies/ownership.sh check || exit
    trap 'dependencies/ownership.sh restore' EXIT
    # A later `sudo ./pmxcfs-lab` must not be the one that creates these.
    mkdir -p "$ROOT"/build/{log,runs,evidence} || fail "cannot write $ROOT/build"
    take_lock
    if is_done; then return 0; fi
    trap stop INT TERM
    LOG=$ROOT/build/log/setup-$(date +%Y%m%d-%H%M%S)-$$.log
    say "setup: a first run takes about a minute; details go to $LOG"
    step 1 "Python"
    # The headers may upgrade Python, which must not happen while pip works. And without them, another Python would be chosen.
    ! command -v python3 >/dev/null || pip_needs+=' python3-dev'
    # shellcheck disable=SC2086  # one argument per package is meant
    install_packages $pip_needs
    choose_python
    check_python
    step 2 "Python packages (dependencies/locked), and the compiler at the same time"
    in_background install_wheels
    install_packages "${PYFUSE3_NEEDS[@]}"
    wait_for_background
    step 3 "What is compiled, and Debian's packages (dependencies/apt-packages.txt) at the same time"
    in_background build_pyfuse3
    ensure_packages
    build_the_rest
    write_stamp "$LAB_STAMP"
    [ "$FOR" != all ] || write_stamp "$STAMP"
    say "setup: done in $SECONDS s"
}

main
