#!/bin/sh
# Run it as: pmxcfs-lab with -f lab.yml -- ./test.sh
set -eu

# expect STATUS NODE: run the tool on a node. A failure of the lab itself has the status 125.
expect() {
    status=0
    pmxcfs-lab exec "$2" -- "$PWD/set-option.sh" keyboard de || status=$?
    [ "$status" = "$1" ] || { echo "FAILED: status $status on $2, and not $1"; exit 1; }
}

has_keyboard() { pmxcfs-lab exec "$1" -- grep -qx "keyboard: $2" /etc/pve/datacenter.cfg; }

echo '# The minority refuses the change, and gets it from the majority later'
pmxcfs-lab fault isolate node=pve3
pmxcfs-lab wait-for-log pve3 'lost quorum'
expect 3 pve3
pmxcfs-lab wait pve1 pve2
expect 0 pve1
pmxcfs-lab heal
has_keyboard pve3 de

pmxcfs-lab reset

echo '# The tool gives up while another node holds the lock'
pmxcfs-lab fault held_lock node=pve2 lock=file-datacenter_cfg
expect 4 pve1
has_keyboard pve1 en-us
pmxcfs-lab heal held_lock
expect 0 pve1

echo 'All tests have passed.'
