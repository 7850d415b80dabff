#!/usr/bin/env bash
# build-wheel.sh DIRECTORY [SOURCE]: build the wheel of pmxcfs-tools in DIRECTORY, and print its path. This needs no compiler.
#
# SOURCE is a copy of the source from packaging/export.sh. By default, the last commit is exported.
set -euo pipefail
INTO=$(realpath -m "$1")
source=${2:+$(realpath "$2")}
cd "$(dirname "$0")/../.."
ENVIRONMENT=$(packaging/tools/environment.sh)
WORK=$(mktemp -d)
readonly INTO ENVIRONMENT WORK
trap 'rm -rf "$WORK"' EXIT
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 PIP_ROOT_USER_ACTION=ignore

if [ -z "$source" ]; then
    source=$WORK/source
    mkdir "$source"
    packaging/export.sh "$source"
fi
sed -n '/^setuptools==/,/# via/p' "$source/dependencies/locked/build.txt" >"$WORK/setuptools.txt"
"$ENVIRONMENT/bin/python" -I "$ENVIRONMENT/pip.whl/pip" install -q --no-compile --no-deps --only-binary=:all: --require-hashes \
    --target "$WORK/setuptools" -r "$WORK/setuptools.txt" >&2
(cd "$source/packaging/tools" && PYTHONPATH=$WORK/setuptools "$ENVIRONMENT/bin/python" -PB -c \
    'import sys, setuptools.build_meta as backend; backend.build_wheel(sys.argv[1])' "$WORK/wheel") >"$WORK/log" 2>&1 ||
    { cat "$WORK/log" >&2 && exit 1; }
wheel=$(basename "$WORK"/wheel/*.whl)
install -D -m 644 "$WORK/wheel/$wheel" "$INTO/$wheel"
echo "$INTO/$wheel"
