#!/usr/bin/env bash
# make coverage: run tests, and write the branch coverage of pmxcfs to build/coverage/html. Arguments go to pytest.
#
# The daemon and the lab remove variables from their children's environments. So the tests run in a virtual environment
# whose interpreter always measures (tests/support/coverage_hook.py), and which takes all other packages from .venv.
# The exit status is that of pytest. The report is written even if tests fail.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly OUT=$PWD/build/coverage
readonly BIN=$OUT/venv/bin

site_of() { "$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

rm -rf "$OUT"
.venv/bin/python -m venv --without-pip "$OUT/venv"
site=$(site_of "$BIN/python")
.venv/bin/python -m pip install -q --disable-pip-version-check --root-user-action=ignore --target "$site" \
    --no-deps --require-hashes -r dependencies/locked/coverage.txt
for command in pmxcfs pmxcfs-ctl pmxcfs-db pmxcfs-lab pytest; do
    sed "s|$PWD/.venv/bin/|$BIN/|" ".venv/bin/$command" >"$BIN/$command"
    chmod +x "$BIN/$command"
done
mkdir -m 1777 "$OUT/data" # some tests run commands as other users
cp tests/support/coverage_hook.py "$site"
echo "import site; site.addsitedir('$(site_of .venv/bin/python)')" >"$site/1-packages.pth"
echo "import coverage_hook; coverage_hook.start('$PWD', '$OUT/data')" >"$site/2-measure.pth"

[ $# -gt 0 ] || set -- --tier=quick
status=0
# Measured code is slower.
PMXCFS_LAB_PATIENCE=${PMXCFS_LAB_PATIENCE:-3} "$BIN/pytest" "$@" || status=$?

rm "$site/2-measure.pth"
export COVERAGE_FILE=$OUT/combined
"$BIN/python" -m coverage combine --quiet "$OUT/data"
"$BIN/python" -m coverage report --show-missing --skip-covered >"$OUT/missing.txt"
"$BIN/python" -m coverage html --quiet --directory "$OUT/html"
tail -n 3 "$OUT/missing.txt"
echo "Open $OUT/html/index.html. The uncovered lines are also listed in $OUT/missing.txt."
exit "$status"
