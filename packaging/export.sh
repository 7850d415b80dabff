#!/usr/bin/env bash
# export.sh DIRECTORY: copy the last commit into an existing directory, with its version recorded for builds without git.
set -euo pipefail
into=$(realpath "$1")
cd "$(dirname "$0")/.."
version=$(packaging/version.sh)
revision=$(git describe --always --exclude='*')
git archive HEAD | tar -x -C "$into"
printf '"""The version and commit of this build."""\n\nVERSION = "%s"\nREVISION = "%s"\n' "$version" "$revision" \
    >"$into/pmxcfs/_revision.py"
