#!/usr/bin/env bash
# Test docs/monitoring/alerts.yml against tests/monitoring/alerts.yml with Prometheus' own promtool.
#
# Debian ships promtool in the server's package. Installing that would start a server, so it is only unpacked in build/.
# With --find-promtool this only prints its path.
set -euo pipefail
cd "$(dirname "$0")/.."
promtool=$(command -v promtool || true)
if [ -z "$promtool" ]; then
    folder=$PWD/build/promtool
    promtool=$folder/usr/bin/promtool
    if [ ! -x "$promtool" ]; then
        command -v apt-get >/dev/null || { echo 'alerts: promtool is missing: install Prometheus' >&2; exit 1; }
        echo 'alerts: fetching promtool' >&2
        rm -rf "$folder" && mkdir -p "$folder"
        download() { (cd "$folder" && apt-get -q -o APT::Sandbox::User=root download prometheus) >>"$folder.log" 2>&1; }
        download || { apt-get -q update >>"$folder.log" 2>&1; download; } || {
            echo 'alerts: apt-get could not download prometheus: build/promtool.log' >&2
            exit 1
        }
        dpkg-deb -x "$folder"/prometheus_*.deb "$folder"
        rm "$folder"/prometheus_*.deb
    fi
fi
[ "${1:-}" != --find-promtool ] || exec echo "$promtool"
"$promtool" check config docs/monitoring/prometheus.yml
exec "$promtool" test rules tests/monitoring/alerts.yml
