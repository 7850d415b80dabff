#!/usr/bin/env bash
# Pin every Python package with the hashes of its files: dependencies/locked/*.txt from pyproject.toml and dependencies/locked/*.in.
#
# Existing pins are kept while they satisfy the requirements; UPGRADE=1 takes the newest versions. This needs a package
# registry. Afterwards run make test, and make test-versions if a minimum has changed. Add new packages to docs/licences.md.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly OLDEST_PYTHON=3.11

# pin NAME SOURCE [OPTION...]: each file is valid for all supported Pythons.
pin() {
    local name=$1 source=$2
    shift 2
    dependencies/uv.sh pip compile --universal --python-version "$OLDEST_PYTHON" --generate-hashes \
        --custom-compile-command 'make lock' ${UPGRADE:+--upgrade} "$@" "$source" --output-file "dependencies/locked/$name.txt"
}

pin development pyproject.toml --extra dev
pin daemon pyproject.toml --constraint dependencies/locked/development.txt
pin tools packaging/tools/pyproject.toml --constraint dependencies/locked/daemon.txt
pin build dependencies/locked/build.in --constraint dependencies/locked/development.txt
pin lab pyproject.toml --extra lab dependencies/locked/lab.in --no-emit-package rrdtool-bindings --no-emit-package pyfuse3 \
    --constraint dependencies/locked/build.txt
pin uv dependencies/locked/uv.in
pin site dependencies/locked/site.in --constraint dependencies/locked/development.txt
pin coverage dependencies/locked/coverage.in
pin mutants pyproject.toml --extra mutants --constraint dependencies/locked/development.txt
# For make test-versions: each direct dependency at its declared minimum.
pin lowest pyproject.toml --extra lab dependencies/locked/lowest.in --resolution lowest-direct
