#!/bin/sh
# make clean: remove .venv, build and all caches. Running labs stay, except in a nested kernel, which needs these files.
set -eu
cd "$(dirname "$0")/.."
for lab in $(.venv/bin/pmxcfs-lab list 2>/dev/null); do
    echo "The lab \"$lab\" is not removed. To remove it: make lab-down LAB=$lab" >&2
done
CHECKOUT=$(pwd -P)
. lab/container/engine.sh
if nested_kernel_is_running; then
    say "Ending the nested kernel of $CHECKOUT, with its labs."
    . lab/nested-kernel/place.sh
    end_nested_kernel
fi
dependencies/ownership.sh check
rm -rf .venv build ./*.egg-info .hypothesis .mypy_cache .pytest_cache .ruff_cache .import_linter_cache
for extension in pmxcfs/daemon/_corosync pmxcfs/daemon/_libfuse; do rm -f "$extension"*.so "$extension".c "$extension"*.o; done
find pmxcfs lab tests bench -name __pycache__ -type d -prune -exec rm -rf {} +
