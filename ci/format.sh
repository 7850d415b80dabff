#!/bin/sh
# make format. Without .venv, only the pinned ruff is installed, and none of the daemon's dependencies.
set -eu
cd "$(dirname "$0")/.."
pinned=$(sed -n '/^ruff==/,/# via/p' dependencies/locked/development.txt)
version=$(echo "$pinned" | sed -n '1s/^ruff==\([^ ]*\).*/\1/p')

ruff=.venv/bin/ruff
if [ "$($ruff --version 2>/dev/null)" != "ruff $version" ]; then
    tools=build/ruff/$version
    ruff=$tools/bin/ruff
    if [ ! -x "$ruff" ]; then
        "${PYTHON:-python3}" -c 'import ensurepip' 2>/dev/null || dependencies/apt-install.sh --packages ca-certificates python3-venv
        "${PYTHON:-python3}" -m venv "$tools"
        echo "$pinned" >"$tools/ruff.txt"
        "$tools/bin/pip" install -q --disable-pip-version-check --require-hashes -r "$tools/ruff.txt"
    fi
fi
"$ruff" format .
"$ruff" check --fix .
