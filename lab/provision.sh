#!/usr/bin/env bash
# Make a Debian machine a node: host name, packages, corosync.conf and services. lab/Vagrantfile runs this as root.
#
# NODE is the machine's name. NODES, SUBNET (three octets; nodeN has .10+N) and CLUSTER describe the cluster.
# AUTOSTART=no leaves corosync.conf and the services to the lab. PATIENCE multiplies systemd's timeouts.
# A second run installs a new package, if one was uploaded, and keeps the database and the cluster's corosync.conf.
set -euo pipefail
export NODE=${NODE:-$(hostname)} NODES=${NODES:-3} SUBNET=${SUBNET:-192.168.56} CLUSTER=${CLUSTER:-lab}
export AUTOSTART=${AUTOSTART:-yes} DEBIAN_FRONTEND=noninteractive
readonly PATIENCE=${PATIENCE:-1} PACKAGE=/tmp/pmxcfs.deb POLICY=/usr/sbin/policy-rc.d

install_packages() {
    local wanted=()
    command -v corosync >/dev/null && command -v nft >/dev/null || wanted+=(corosync nftables)
    [ ! -e "$PACKAGE" ] || wanted+=("$PACKAGE")
    [ ${#wanted[@]} != 0 ] || return 0
    # No service may start yet: pmxcfs would create the database of a standalone node.
    if [ ! -e "$POLICY" ]; then
        trap 'rm -f "$POLICY"' EXIT
        printf '#!/bin/sh\nexit 101\n' >"$POLICY" && chmod 755 "$POLICY"
    fi
    apt-get -q update || true # a box that has all dependencies needs no mirror
    apt-get -q -y --allow-downgrades --no-install-recommends install "${wanted[@]}"
    rm -f "$PACKAGE"
}

describe_cluster() {
    echo "$NODE" >/etc/hostname
    hostname "$NODE"
    # Remove Debian's sample, but not this cluster's file, which may be newer than ours.
    grep -qs "cluster_name: $CLUSTER\$" /etc/corosync/corosync.conf || rm -f /etc/corosync/corosync.conf
    OFFSET=10 PYTHONPATH=/srv/pmxcfs/lab /usr/lib/pmxcfs/bin/python - <<'END'
import os
from dataclasses import replace
from pathlib import Path
from pmxcfs_lab.node import corosync_conf
from pmxcfs_lab.node import agent

plan = agent.plan_from(os.environ)
Path("/etc/hosts").write_text(corosync_conf.hosts(plan))
conf = Path(corosync_conf.CONF)
if os.environ["AUTOSTART"] != "no" and not conf.exists():
    token_ms = min(plan.options.token_ms * int(os.environ.get("PATIENCE", 1)), 60_000)
    plan = replace(plan, options=replace(plan.options, token_ms=token_ms))
    conf.write_text(corosync_conf.corosync_conf(plan))
END
}

stretch_timeouts() {
    local unit
    [ "$PATIENCE" != 1 ] || return 0
    for unit in corosync pve-cluster; do
        mkdir -p "/etc/systemd/system/$unit.service.d"
        printf '[Service]\nTimeoutStartSec=%s\nTimeoutStopSec=%s\n' $((120 * PATIENCE)) $((10 * PATIENCE)) \
            >"/etc/systemd/system/$unit.service.d/patience.conf"
    done
    echo "WatchdogSec=$((20 * PATIENCE))" >>/etc/systemd/system/pve-cluster.service.d/patience.conf
}

install_packages
describe_cluster
stretch_timeouts
# SYSTEMCTL_SKIP_SYSV: without corosync's init script, whose update reloads systemd three more times.
if [ "$AUTOSTART" = no ]; then
    SYSTEMCTL_SKIP_SYSV=1 systemctl disable -q corosync pve-cluster
else
    SYSTEMCTL_SKIP_SYSV=1 systemctl enable -q corosync pve-cluster
    systemctl restart corosync pve-cluster
fi
printf '%s is a node of "%s"\n' "$NODE" "$CLUSTER"
