#!/usr/bin/env bash
# Run uv, which is installed in build/uv on first use.
set -euo pipefail
root=$(realpath "$(dirname "$0")/..")
tools=$root/build/uv/$(grep -oP '^uv==\K\S+' "$root/dependencies/locked/uv.txt")

[ -x "$tools/bin/uv" ] ||
    { "${PYTHON:-python3}" -m venv "$tools" && "$tools/bin/pip" install -q --require-hashes -r "$root/dependencies/locked/uv.txt"; }
exec "$tools/bin/uv" --quiet --no-config "$@"
