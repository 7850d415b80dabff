#!/usr/bin/env bash
# Use the lab as another project does: install our wheel into a new environment outside the checkout, and run the
# examples and the README's test there. Arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/.."
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 PIP_ROOT_USER_ACTION=ignore
unset PYTHONPATH
readonly BIN=$PWD/.venv/bin DEPENDENCIES=$PWD/build/example-wheels
AWAY=$(mktemp -d)
readonly AWAY
trap 'rm -rf --one-file-system "$AWAY"' EXIT

# Only pinned packages, as everywhere. pip chooses among them below, so the extra "lab" has to name all that is needed.
pinned=$(cat dependencies/locked/{lab,daemon}.txt | sha256sum)
if [ "$(cat "$DEPENDENCIES/.made-for" 2>/dev/null)" != "$pinned" ]; then
    echo "example: making wheels of the dependencies"
    rm -rf "$DEPENDENCIES"
    # Optimizing pyfuse3 would take longer than the tests. The result is kept out of pip's cache.
    CFLAGS='-O0 -g0' "$BIN/pip" wheel -q --no-cache-dir --no-deps --no-build-isolation --require-hashes \
        -r dependencies/locked/lab.txt -r dependencies/locked/daemon.txt -w "$DEPENDENCIES"
    echo "$pinned" >"$DEPENDENCIES/.made-for"
fi

echo "example: building our wheel, and installing it in $AWAY"
printf '[build]\nbuild_base = %s\n' "$AWAY/build" >"$AWAY/build.cfg"  # or the wheel would include the output of `make compile`
DIST_EXTRA_CONFIG=$AWAY/build.cfg "$BIN/pip" wheel -q --no-deps --no-build-isolation -w "$AWAY" .
"$BIN/python" -m venv --without-pip "$AWAY/venv"
"$BIN/pip" --python "$AWAY/venv/bin/python" install -q --no-compile --no-index --find-links "$DEPENDENCIES" \
    "$(echo "$AWAY"/pmxcfs-*.whl)[lab]"

cp -r examples/config-backup "$AWAY/project"
mkdir "$AWAY/empty"
sed -n '/^    def test_/,/^[^ ]/s/^    //p' README.md >"$AWAY/empty/test_readme.py"
evidence=$PWD/build/evidence
for folder in project empty; do
    (cd "$AWAY/$folder" && "$AWAY/venv/bin/pytest" --pmxcfs-evidence="$evidence" "$@")
done

cp -r examples/shell "$AWAY/shell"
cd "$AWAY/shell"
PATH=$AWAY/venv/bin:$PATH pmxcfs-lab with -f lab.yml --evidence "$evidence" -- ./test.sh
