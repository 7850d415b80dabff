#!/bin/sh
# environment.sh: print the path of a virtual environment in which this checkout's tools run, and create it if necessary.
#
# The environment is build/tools, or a directory in the user's cache if the checkout is read-only. This needs no compiler.
# It only needs root if Python is missing. PYTHON=python3.12 chooses the interpreter of a new environment.
set -eu
root=$(CDPATH='' cd "$(dirname "$0")/../.." && pwd -P)

fail() { printf 'pmxcfs: %s\n' "$*" >&2; exit 2; }

# The stamp is written last. A moved checkout, other pins or a removed Python make the environment unusable.
stamp() { echo "$root"; cat "$root/dependencies/locked/tools.txt" "$root/packaging/tools/create_environment.py" | cksum; }
is_ready() { [ -x "$1/bin/python" ] && [ "$(cat "$1/stamp" 2>/dev/null)" = "$(stamp)" ]; }
is_writable() { if [ -e "$1" ]; then [ -w "$1" ]; else is_writable "$(dirname "$1")"; fi; }

is_usable() { "$1" -I -c 'import ssl, sys, venv; sys.exit(not (3, 11) <= sys.version_info < (3, 15))' 2>/dev/null; }
find_python() {
    for python in ${PYTHON:-/usr/bin/python3 python3 python3.14 python3.13 python3.12 python3.11}; do
        if is_usable "$python"; then return 0; fi
    done
    return 1
}

environment=$root/build/tools
if ! is_ready "$environment" && ! is_writable "$environment"; then
    environment=${XDG_CACHE_HOME:-$HOME/.cache}/pmxcfs/tools-$(echo "$root" | cksum | cut -d ' ' -f 1)
fi
if ! is_ready "$environment"; then
    # A minimal Debian lacks Python, or the certificates with which pip verifies its index.
    if [ -z "${PYTHON:-}" ] && [ -e /etc/debian_version ] && ! { find_python && [ -e /etc/ssl/certs/ca-certificates.crt ]; }; then
        "$root/dependencies/apt-install.sh" --packages ca-certificates python3 >&2 </dev/null || exit 2
    fi
    find_python || fail "the tools need Python 3.11 to 3.14. Install it, or choose an interpreter with PYTHON=/path/to/python3"
    "$python" -IB "$root/packaging/tools/create_environment.py" "$environment" "$(stamp)" >&2 </dev/null || exit 2
fi
echo "$environment"
