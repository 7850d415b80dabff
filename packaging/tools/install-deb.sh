#!/usr/bin/env bash
# make install-tools: build the Debian package pmxcfs-tools for this host, and install it. No service is restarted.
set -euo pipefail
cd "$(dirname "$0")/../.."

fail() { printf 'install-tools: %s\n' "$*" >&2; exit 1; }

[ "$(id -u)" = 0 ] || fail "only root can install a package. To use the tools without installing them, run ./pmxcfs-db or ./pmxcfs-ctl"
# apt would remove that package, and so restart pve-cluster.
[ "$(dpkg-query -W -f='${db:Status-Status}' pmxcfs 2>/dev/null)" != installed ] ||
    fail "the package pmxcfs is installed, and already contains the tools. To replace it, see docs/upgrade.md"
package=$(packaging/tools/build-deb.sh)
# apt reads the package as the user _apt, who cannot enter /root.
public=$(mktemp -d)
trap 'rm -rf "$public"' EXIT
chmod 755 "$public"
install -m 644 "$package" "$public"
apt-get -y -o DPkg::Lock::Timeout=300 --no-install-recommends --no-remove install "$public/${package##*/}"
echo "The tools are installed. Next, run: pmxcfs-ctl explain"
