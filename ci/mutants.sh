#!/usr/bin/env bash
# Mutation testing with mutmut. pyproject.toml selects the code to mutate, and the tests to run.
#
# MODULES='pmxcfs/core/tree/*' narrows it, MUTANTS=200 takes a random sample (SEED=1), and WORKERS=2 sets the parallelism.
# Exits with 1 if a mutant survives; `mutmut show NAME` shows its change. The results are in build/mutants.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly BIN=$PWD/.venv/bin
mutmut() { "$BIN/python" -m mutmut "$@"; }

"$BIN/python" -c 'import mutmut' 2>/dev/null ||
    "$BIN/python" -m pip install -q --disable-pip-version-check --no-deps --require-hashes -r dependencies/locked/mutants.txt

pattern=${MODULES:-pmxcfs/*}
pattern=${pattern%.py}
pattern=${pattern//\//.}
case $pattern in *'*') ;; *) pattern="$pattern.*" ;; esac
chosen=("$pattern")
if [ -n "${MUTANTS:-}" ]; then
    mutmut run 'none of them' >/dev/null 2>&1 || true  # this only generates the mutants
    # shellcheck disable=SC2254  # a pattern is meant
    mapfile -t chosen < <(mutmut results --all true | sed -n 's/^ *\(.*\): .*/\1/p' |
        while read -r name; do case $name in $pattern) echo "$name" ;; esac; done |
        shuf -n "$MUTANTS" --random-source=<(yes "${SEED:-1}"))
fi
[ ${#chosen[@]} -gt 0 ] || { echo "mutants: there are no mutants in $pattern; see [tool.mutmut] in pyproject.toml" >&2; exit 2; }
mutmut run ${WORKERS:+--max-children "$WORKERS"} "${chosen[@]}"
! mutmut results | grep survived
