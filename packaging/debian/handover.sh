# shellcheck shell=dash
# Hands /etc/pve from one daemon to the other. build-deb.sh puts this file into each maintainer script, after
# diversions.sh and last_changes.sh.

UNIT=pve-cluster.service
# During an upgrade, the daemon starts from a copy of the previous release as long as this link to it exists.
PREVIOUS_LINK=/usr/lib/pmxcfs/previous
PREVIOUS=/usr/lib/pmxcfs.previous
# During a downgrade, a drop-in runs before-downgrade from a copy of this release.
LATER=/usr/lib/pmxcfs.later
DOWNGRADE_DROP_IN=/run/systemd/system/$UNIT.d/pmxcfs-downgrade.conf
START_S_MAX=15

# Ctrl-C, a lost terminal or the end of dpkg must not interrupt a script between one daemon's stop and the other's
# start. So it runs in its own session, and the next script waits for it.
if [ -z "${PMXCFS_DETACHED:-}" ]; then
    (umask 077 && : >>/run/pve-cluster-handover.lock)
    export PMXCFS_DETACHED=1
    exec setsid --wait flock --close /run/pve-cluster-handover.lock "$0" "$@"
fi

systemd_runs() { [ -d /run/systemd/system ]; }
is_active() { systemd_runs && systemctl --quiet is-active "$UNIT"; }
reload_units() { ! systemd_runs || systemctl --system daemon-reload >/dev/null || true; }
main_pid() { systemctl show --value -p MainPID "$UNIT"; }

is_active_after_start() {
    systemd_runs || return 1
    for _ in $(seq "$START_S_MAX"); do
        [ "$(systemctl is-active "$UNIT")" = activating ] || break
        sleep 1
    done
    is_active
}

policy_allows_restart() { [ ! -x /usr/sbin/policy-rc.d ] || /usr/sbin/policy-rc.d "$UNIT" restart || [ $? != 101 ]; }

runs_or_has_failed() {
    systemd_runs || return 1
    case $(systemctl is-active "$UNIT") in inactive | unknown) return 1 ;; esac
}

# Without a restart, it goes on running after our files were put in place. The PID file can be stale.
c_daemon_runs() {
    pid=$(cat /run/pve-cluster.pid 2>/dev/null) || return 1
    case $(readlink "/proc/$pid/exe") in
    '' | *python*) return 1 ;;
    */pmxcfs*) return 0 ;;
    esac
    systemd_runs && [ "$pid" = "$(main_pid)" ]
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

remove_previous_release() { rm -rf "$PREVIOUS_LINK" "$PREVIOUS"; }
forget_downgrade() { rm -rf "$DOWNGRADE_DROP_IN" "$LATER"; }

# Our daemon also runs under the C daemon's unit, but not the reverse. So it is the first to come, and the last to go.
put_ours_in_place() {
    for file in "$PROGRAM" "$UNIT_FILE" "$MANUAL"; do put_in_place pmxcfs "$file"; done
    update_diversions
}

# On a stalled disk, systemd gives up on a daemon that no signal ends. No other one can start while it exists.
stop_daemon() {
    pid=$(main_pid)
    systemctl reset-failed "$UNIT" 2>/dev/null || true
    systemctl --job-mode=ignore-requirements stop "$UNIT" 2>/dev/null || true
    if [ "${pid:-0}" != 0 ] && [ -e "/proc/$pid" ]; then
        say "waiting for the disk of $DATA: the stopped daemon is blocked on it."
        while [ -e "/proc/$pid" ]; do sleep 0.2; done
    fi
    stat -f /etc/pve >/dev/null 2>&1 || umount --lazy /etc/pve 2>/dev/null || true # the mount of a crashed daemon
}

# hand_back restart|files-only OTHERWISE: put the C daemon in place, if there is one, and with "restart" start it.
# If config.db lacks changes, the function OTHERWISE gets the first argument, and can call keep_ours and exit.
hand_back() {
    put_in_place pve-cluster "$MANUAL"
    put_in_place pve-cluster "$UNIT_FILE"
    reload_units
    if has_c_daemon; then empty_mount_point; fi
    lock_mount_point
    # On a busy host, each command would otherwise wait for the CPU while the node has no /etc/pve.
    chrt --rr --pid 1 $$ 2>/dev/null || true
    if [ "$1" = restart ]; then stop_daemon; fi
    c_daemon_runs || settle /usr/lib/pmxcfs "$PREVIOUS" || "$2" "$1"
    rm -f /run/pve-cluster/control.sock # by which the pre-flight check tells the daemons apart
    put_in_place pve-cluster "$PROGRAM"
    if [ "$1" = restart ] && c_daemon_is_in_place; then
        systemctl --job-mode=ignore-requirements start "$UNIT" 2>/dev/null || true
    fi
    chrt --other --pid 0 $$ 2>/dev/null || true
    unlock_mount_point
    update_diversions
}

# keep_ours restart|files-only: undo hand_back, or as much of it as has happened.
keep_ours() {
    put_ours_in_place
    reload_units
    if [ "$1" = restart ]; then
        systemctl reset-failed "$UNIT" 2>/dev/null || true
        systemctl restart "$UNIT" 2>/dev/null || true
    fi
    unlock_mount_point
}

# refuse ACTION: end the script, and say why.
refuse() {
    say "THE $1 WAS STOPPED, because changes could be lost: ${obstacle:?}" \
        "No change is lost, and this daemon stays in use. For details, run: pmxcfs-ctl explain" \
        "Remove the cause, and try again. See \"If a removal or downgrade stops\" in upgrade.md."
    exit 1
}

refuse_removal() {
    keep_ours "$1"
    refuse REMOVAL
}

# hand_back_for_removal HOME OTHERWISE: a daemon that could not write its last changes is not even stopped.
hand_back_for_removal() {
    if c_daemon_runs || ! runs_or_has_failed; then
        hand_back files-only "$2"
        return
    fi
    if is_active && ! may_stop "$1"; then "$2" files-only; fi
    if policy_allows_restart; then
        hand_back restart "$2"
    elif systemctl --quiet is-failed "$UNIT"; then
        hand_back files-only "$2"
    else
        say "stopping this daemon although policy-rc.d forbids restarts: it cannot run without its files."
        hand_back restart "$2"
    fi
}
