# shellcheck shell=dash
# Hands /etc/pve from one daemon to the other. build-deb.sh puts diversions.sh and this file into each maintainer script.

UNIT=pve-cluster.service
DATA=/var/lib/pve-cluster
# During an upgrade, the daemon starts from a copy of the previous release as long as this link to it exists.
PREVIOUS_LINK=/usr/lib/pmxcfs/previous
PREVIOUS=/usr/lib/pmxcfs.previous

# Ctrl-C, a lost terminal or the end of dpkg must not interrupt a script between one daemon's stop and the other's
# start. So it runs in its own session, and the next script waits for it.
if [ -z "${PMXCFS_DETACHED:-}" ]; then
    (umask 077 && : >>/run/pve-cluster-handover.lock)
    export PMXCFS_DETACHED=1
    exec setsid --wait flock --close /run/pve-cluster-handover.lock "$0" "$@"
fi

say() { (printf 'pmxcfs: %s\n' "$@" >&2) || true; }
inform() { (echo "$1") || true; }
systemd_runs() { [ -d /run/systemd/system ]; }
is_active() { systemd_runs && systemctl --quiet is-active "$UNIT"; }
reload_units() { ! systemd_runs || systemctl --system daemon-reload >/dev/null || true; }

# Whether the service runs or has failed, and local policy lets a package restart it.
needs_restart() {
    systemd_runs || return 1
    case $(systemctl is-active "$UNIT") in inactive | unknown) return 1 ;; esac
    [ ! -x /usr/sbin/policy-rc.d ] || /usr/sbin/policy-rc.d "$UNIT" restart || [ $? != 101 ]
}

below_mount() { unshare --mount --propagation private sh -c "umount --lazy /etc/pve; $1" 2>/dev/null || true; }

# Make writes to the unmounted /etc/pve fail. Their files would keep the C daemon from starting.
lock_mount_point() { below_mount 'chattr +i /etc/pve'; }
unlock_mount_point() { below_mount 'chattr -i /etc/pve'; }

empty_mount_point() {
    below_mount '! mountpoint -q /etc/pve && [ -n "$(ls -A /etc/pve)" ] || exit
        chattr -i /etc/pve
        kept=$(mktemp -d "'$DATA'/found-below-mount-$(date -u +%Y%m%dT%H%M%SZ)-XXXXXX") &&
            find /etc/pve -mindepth 1 -maxdepth 1 -exec mv -t "$kept" {} + &&
            echo "pmxcfs: files that were hidden below /etc/pve are now in $kept"'
}

# The last changes of a crashed daemon are in its journal, which neither the C daemon nor an earlier release reads.
has_journal() { [ -e "$(readlink -f "$DATA/config.db")-redo" ]; }

settle() {
    has_journal || return 0
    for home in /usr/lib/pmxcfs "$PREVIOUS"; do
        if [ -x "$home/bin/python" ] && "$home/bin/python" -IB "$home/bin/pmxcfs-db" settle "$DATA/config.db"; then return; fi
    done
    say "cannot write the last changes from the journal to $DATA/config.db. The journal is kept."
}

remove_previous_release() { rm -rf "$PREVIOUS_LINK" "$PREVIOUS"; }

# Our daemon also runs under the C daemon's unit, but not the reverse. So it is the first to come, and the last to go.
put_ours_in_place() {
    for file in "$PROGRAM" "$UNIT_FILE" "$MANUAL"; do put_in_place pmxcfs "$file"; done
    update_diversions
}

# Stop our daemon, and put the C daemon in place, if there is one. With the argument "restart", also start it.
hand_back() {
    put_in_place pve-cluster "$MANUAL"
    put_in_place pve-cluster "$UNIT_FILE"
    reload_units
    if has_c_daemon; then empty_mount_point; fi
    lock_mount_point
    # On a busy host, each command would otherwise wait for the CPU while the node has no /etc/pve.
    chrt --rr --pid 1 $$ 2>/dev/null || true
    if [ "$1" = restart ]; then
        systemctl reset-failed "$UNIT" 2>/dev/null || true
        systemctl --job-mode=ignore-requirements stop "$UNIT" 2>/dev/null || true
        stat -f /etc/pve >/dev/null 2>&1 || umount --lazy /etc/pve 2>/dev/null || true # the mount of a crashed daemon
        rm -f /run/pve-cluster/control.sock # by which the pre-flight check tells the daemons apart
    fi
    settle
    put_in_place pve-cluster "$PROGRAM"
    if [ "$1" = restart ] && c_daemon_is_in_place; then
        systemctl --job-mode=ignore-requirements start "$UNIT" 2>/dev/null || true
    fi
    chrt --other --pid 0 $$ 2>/dev/null || true
    unlock_mount_point
    update_diversions
}

hand_back_for_removal() {
    if needs_restart; then hand_back restart; else hand_back files-only; fi
}
