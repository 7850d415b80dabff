#!/usr/bin/env bash
# make lab-image: build an image for machines, with our package. See docs/lab-runtimes.md.
#
# IMAGE is its name, and RELEASE that of Debian. DEB is our package, or "none"; by default the last commit is built.
# PACKAGES are further packages, and SOURCES further lines of sources.list, separated by semicolons.
set -euo pipefail
cd "$(dirname "$0")/.."

dependencies/setup.sh lab
.venv/bin/pmxcfs-lab images >/dev/null  # fails without root, before the long build
dependencies/apt-install.sh mmdebstrap mmdebstrap
dependencies/apt-install.sh ssh openssh-client
deb=${DEB:-$(packaging/build-deb.sh "${RELEASE:-}" | tee >(cat >&2) | tail -n 1)}

options=(${RELEASE:+--release "$RELEASE"})
read -ra packages <<<"${PACKAGES:-}"
[ "$deb" = none ] || packages+=("$deb")
for package in "${packages[@]}"; do options+=(--package "$package"); done
while read -rd ';' source; do
    [ -z "$source" ] || options+=(--source "$source")
done <<<"${SOURCES:-};"
exec .venv/bin/pmxcfs-lab image "${IMAGE:-debian}" "${options[@]}"
