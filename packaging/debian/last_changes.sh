# shellcheck shell=dash
# Our daemon's last changes can be in its spool, which the C daemon and earlier releases may not read.
# So no other daemon may start before config.db has them, and ours must not be stopped if it cannot write them.

DATA=/var/lib/pve-cluster
DISK_S_MAX=20

say() { (printf 'pmxcfs: %s\n' "$@" >&2) || true; }
inform() { (echo "$1") || true; }

has_logs() {
    database=$(readlink -m "$DATA/config.db")
    for log in "$database-redo" "$database-wal" "${database%/*}/.pmxcfs.spool" /run/pve-cluster/*spool*; do
        [ ! -e "$log" ] || return 0
    done
    return 1
}

# settle HOME...: write the logs of a stopped daemon to config.db, or set $obstacle and fail.
# The first installation that works decides, since an earlier release may overlook a log.
settle() {
    has_logs || return 0
    obstacle="pmxcfs-db is missing"
    for home; do
        [ -e "$home/bin/pmxcfs-db" ] || continue
        if obstacle=$("$home/bin/python" -IB "$home/bin/pmxcfs-db" settle "$DATA/config.db" 2>&1); then
            inform "$obstacle"
            return 0
        elif [ $? = 2 ]; then
            break
        fi
    done
    obstacle="config.db lacks the last changes. $obstacle"
    return 1
}

# probe_disk MIB: write and sync that much beside the database. The status is 124 if the disk does not respond.
# The writer is left behind then, as no signal ends it. Its data is random, since ZFS does not store zeros.
probe_disk() {
    # shellcheck disable=SC2016  # the inner shell expands these
    timeout --foreground "$DISK_S_MAX" sh -c '
        { file=$(mktemp "$(readlink -m "$0").probe-XXXXXX") && exec >"$file" && rm "$file" &&
            dd if=/dev/urandom bs=1M count="$1" iflag=fullblock conv=fsync; } &
        wait $!' "$DATA/config.db" "$1" </dev/null >/dev/null 2>&1
}

# may_stop HOME: check that the running daemon could write its last changes, or set $obstacle and fail.
# Once stopped, it could not start on a stalled disk, and would be read-only on a full one. HA would fence the node.
may_stop() {
    spooled_mib=$(($(cat /run/pve-cluster/*spool* 2>/dev/null | wc -c) / 1048576 + 1))
    needed_mib=$((4 + 2 * spooled_mib)) # SQLite writes each change twice
    probe_disk "$needed_mib" || {
        case $? in
        124) obstacle="the disk of $DATA has not responded for $DISK_S_MAX s. Repair it, and do not restart pmxcfs until then." ;;
        *) obstacle="the disk of $DATA is full or cannot be written. Free at least $needed_mib MiB there." ;;
        esac
        return 1
    }
    obstacle="the daemon cannot write to config.db."
    case $(timeout "$DISK_S_MAX" "$1/bin/python" -IB "$1/bin/pmxcfs-ctl" status --json 2>/dev/null || true) in
    *'"is_final": true'* | *'"behind_because": "'*) return 1 ;;
    esac
}
