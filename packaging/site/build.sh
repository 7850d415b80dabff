#!/usr/bin/env bash
# build.sh DIRECTORY [--strict]: replace DIRECTORY with the manual as a site, which needs neither a server nor a network.
#
# With --strict, a dead link or anchor fails the build. This needs Python, but neither git nor pmxcfs itself.
# SITE_TOOLS=build/site-tools is where the generator is installed on first use, from dependencies/locked/site.txt.
set -euo pipefail
INTO=$(realpath -m "$1")
shift
cd "$(dirname "$0")/../.."
TOOLS=$(realpath -m "${SITE_TOOLS:-build/site-tools}")
WORK=$(mktemp -d)
readonly INTO TOOLS WORK PYTHON=${PYTHON:-python3}
trap 'rm -rf "$WORK"' EXIT
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 PIP_ROOT_USER_ACTION=ignore
unset PYTHONPATH

fingerprint() { sha256sum <dependencies/locked/site.txt; "$PYTHON" --version; echo "$TOOLS"; }

install_tools() {
    "$PYTHON" -c 'import ensurepip' 2>/dev/null || dependencies/apt-install.sh --packages ca-certificates python3-venv
    [ "$(cat "$TOOLS/done" 2>/dev/null)" != "$(fingerprint)" ] || return 0
    echo "site: installing the generator" >&2
    "$PYTHON" -m venv --clear "$TOOLS"
    "$TOOLS/bin/pip" install -q --no-compile --no-deps --require-hashes -r dependencies/locked/site.txt
    fingerprint >"$TOOLS/done"
}

# The generator reads one folder. So the pages beside docs/ move into a copy of it, and their links follow.
gather_pages() {
    cp -r mkdocs.yml docs "$WORK"
    cp -r packaging/site/assets "$WORK/docs"
    cp LICENSE "$WORK/docs/LICENSE.txt"
    for page in CHANGELOG.md CONTRIBUTING.md; do sed 's|](docs/|](|g' "$page" >"$WORK/docs/$page"; done
    sed 's|](docs/|](|g' SECURITY.md >"$WORK/docs/security-policy.md"  # some file systems ignore case
    find "$WORK/docs" -name '*.md' -exec sed -i -E -e 's#\]\((\.\./)?SECURITY\.md#](security-policy.md#g' \
        -e 's#\]\(\.\./((\.\./)*(CHANGELOG\.md|CONTRIBUTING\.md|LICENSE))#](\1#g' -e 's#(\]\([./]*LICENSE)\)#\1.txt)#g' {} +
}

# Append the notices that come with the theme to those that it lacks.
add_licences() (
    cd "$TOOLS"/lib/python*/site-packages
    tail -v -n +1 zensical_ui-*/licenses/LICENSE zensical_ui/templates/assets/javascripts/LICENSE \
        zensical_ui/templates/.icons/{fontawesome,lucide,material,octicons}/LICENSE* >>"$WORK/site/assets/licences.txt"
)

install_tools
gather_pages
(cd "$WORK" && "$TOOLS/bin/python" -m zensical build "$@" >&2)
cat packaging/site/{vocabulary,search}.js >"$(ls "$WORK"/site/assets/javascripts/workers/search.*.js)"
add_licences
rm -f "$WORK"/site/{404.html,sitemap.xml*,objects.inv}  # these need the site's address
rm -rf "$WORK/site/assets/stylesheets/classic"  # the theme's other variant
rm -rf "$INTO"
mkdir -p "$(dirname "$INTO")"
mv "$WORK/site" "$INTO"
