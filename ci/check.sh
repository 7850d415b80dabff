#!/usr/bin/env bash
# Run the static checks: ruff, shellcheck, mypy and the import contracts. All of them run, even if one fails.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
bin=$PWD/.venv/bin
failed=()

# run_check TITLE COMMAND...
run_check() {
    local title=$1
    shift
    printf -- '--- %s\n' "$title"
    "$@" || failed+=("$title")
}

# Shell scripts are named *.sh, or name a shell in their first line.
check_scripts() {
    dependencies/apt-install.sh shellcheck shellcheck || return
    find .ci bench ci dependencies examples lab packaging pmxcfs-ctl pmxcfs-db pmxcfs-lab tests -type f \( -name '*.sh' -o -name '*.p*inst' -o -name '*.p*rm' -o ! -name '*.*' \) \
        -exec awk 'FILENAME ~ /\.sh$/ || /^#!.*[ \/](ba)?sh( |$)/ { printf "%s%c", FILENAME, 0 } { nextfile }' {} + |
        xargs -0 shellcheck --severity=warning
}

run_check 'ruff check' "$bin/ruff" check .
run_check 'ruff format' "$bin/ruff" format --check .
run_check shellcheck check_scripts
run_check 'mypy --strict' "$bin/mypy" --strict
run_check 'mypy for Debian 13' "$bin/mypy" --strict --python-version 3.13  # its package is compiled with these types
run_check 'mypy for ci' env MYPYPATH=ci "$bin/mypy" --strict -m release_check
run_check 'import layers' "$bin/lint-imports" --no-logo

if [ ${#failed[@]} -gt 0 ]; then
    printf 'check: failed: %s\n' "${failed[*]}" >&2
    exit 1
fi
printf 'check: passed in %s s\n' "$SECONDS"
