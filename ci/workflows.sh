#!/usr/bin/env bash
# Check our GitHub workflows, and those that we offer to other projects, with actionlint.
#
# Debian has no package of it. If it is not installed, micromamba fetches conda-forge's build into build/.
set -euo pipefail
cd "$(dirname "$0")/.."
PATH=$PATH:$PWD/build/actionlint/bin
if ! command -v actionlint >/dev/null; then
    command -v micromamba >/dev/null ||
        { echo 'workflows: actionlint is missing: install it, or micromamba, which can fetch it' >&2; exit 1; }
    micromamba create --quiet --yes --prefix "$PWD/build/actionlint" --channel conda-forge actionlint
fi
actionlint .github/workflows/*.yml examples/*/.github/workflows/*.yml lab/ci-job.yml
sed -n '/^### GitHub Actions/,/^### GitLab/s/^    //p' docs/lab-tests.md | actionlint -stdin-filename docs/lab-tests.md -
echo 'workflows: actionlint found no problems'
