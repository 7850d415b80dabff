#!/usr/bin/env bash
# Make a Debian machine a node: the project's package, corosync.conf, services. Run as root by lab/Vagrantfile.
#
# NODES, SUBNET (three octets; nodeN has .10+N) and CLUSTER describe the cluster. The package for this release comes
# from DEBS, else it is built of the repository in SOURCE. AUTOSTART=no leaves corosync.conf and the services to the
# lab. May be run again: it installs what has changed, and leaves the database and a newer corosync.conf alone.
set -euo pipefail
readonly NODES=${NODES:-3} SUBNET=${SUBNET:-192.168.56} CLUSTER=${CLUSTER:-lab} AUTOSTART=${AUTOSTART:-yes}
readonly SOURCE=${SOURCE:-/srv/pmxcfs} DEBS=${DEBS:-/srv/deb} PYTHON=/usr/lib/pmxcfs/bin/python
export DEBIAN_FRONTEND=noninteractive RUNLEVEL=1

package() { find "$DEBS" -name "pmxcfs_*~deb$(. /etc/os-release && echo "$VERSION_ID")_*.deb" 2>/dev/null | sort -V | tail -n 1; }

install_pmxcfs() {
    apt-get -q update
    apt-get -q -y --no-install-recommends install corosync nftables
    if [ -z "$(package)" ]; then
        apt-get -q -y --no-install-recommends install git
        git config --global --add safe.directory "$SOURCE"
        OUT=$DEBS "$SOURCE/packaging/build-deb.sh"
    fi
    apt-get -q -y --no-install-recommends install "$(package)"
}

# Debian's corosync.conf is nobody's cluster; one of ours may be newer than what we would write.
describe_cluster() {
    grep -qs "cluster_name: $CLUSTER\$" /etc/corosync/corosync.conf || rm -f /etc/corosync/corosync.conf
    export NODES SUBNET CLUSTER AUTOSTART
    OFFSET=10 PYTHONPATH=$SOURCE/lab "$PYTHON" - <<'END'
import os
from pathlib import Path
from pmxcfs_lab import corosync_conf
from pmxcfs_lab.node import agent

plan = agent.plan_from(os.environ)
Path("/etc/hosts").write_text(corosync_conf.hosts(plan))
conf = Path(corosync_conf.CONF)
if os.environ["AUTOSTART"] != "no" and not conf.exists():
    conf.write_text(corosync_conf.corosync_conf(plan))
END
}

install_pmxcfs
describe_cluster
if [ "$AUTOSTART" = no ]; then
    systemctl disable -q --now corosync pve-cluster
else
    systemctl enable -q corosync pve-cluster
    systemctl restart corosync pve-cluster
fi
printf '%s is a node of "%s"\n' "$(hostname)" "$CLUSTER"
