# shellcheck shell=sh disable=SC2034,SC2154
# The nested kernel as a place for lab/container/launch.sh. pmxcfs_lab/nested_kernel/__init__.py has a picture.

NAME=$(nested_kernel_folder)
readonly PYTHON_OF_LAB="$CHECKOUT/.venv/bin/python" CONSOLE_LOG="$CHECKOUT/build/log/guest.log"

SESSION_PROGRAM=$CHECKOUT/lab/container/lab-session

become_exec() { exec ${wrapper:-} "$PYTHON_OF_LAB" -IPm pmxcfs_lab.nested_kernel.client "$@"; }
inner_path() { printf '%s\n' "$1"; }
set_up() { [ -x "$CHECKOUT/.venv/bin/pmxcfs-lab" ] || "$CHECKOUT/dependencies/setup.sh" "$1" >&2 || fail; }

# The caller holds the lock `turn`.
end_nested_kernel() {
    rm -f "$NAME/socket"
    flock -s "$NAME/pid" true
}

close_session() {
    [ -S "$NAME/socket" ] || return 0
    { flock 9 && [ "$(session close)" != idle ] || end_nested_kernel; } 9>"$NAME/turn"
}

# The lab's own command line refuses bad arguments here, before anything is downloaded or booted.
check_arguments() {
    PMXCFS_LAB_CHECK_ONLY=1 PMXCFS_LAB_IN_GUEST=1 PMXCFS_LAB_STATE=$NAME/no-labs \
        "$CHECKOUT/.venv/bin/pmxcfs-lab" "$@" </dev/null >"$scratch/output" 2>"$scratch/error" && return
    status=$?
    cat "$scratch/output"
    cat "$scratch/error" >&2
    exit $status
}

start_nested_kernel() {
    [ -x "$CHECKOUT/.venv/bin/pmxcfs-lab" ] || refuse_bad_arguments nested-kernel
    "$CHECKOUT/dependencies/ownership.sh" check || fail
    [ -x "$CHECKOUT/.venv/bin/pmxcfs-lab" ] || announce 'the lab runs in a nested kernel'
    set_up nested-kernel
    # A pipe, as in `-f <(...)`, can only be read once. lab-session refuses it.
    case " $* " in *' /dev/'* | *=/dev/*) ;; *) check_arguments "$@" ;; esac
    announce 'the lab runs in a nested kernel'
    sources_checksum >"$NAME/sources"
    status=0
    KERNEL_CACHE=$CHECKOUT/build/kernels KERNEL_INSTALLER=$CHECKOUT/dependencies/apt-install.sh \
        "$PYTHON_OF_LAB" -IPm pmxcfs_lab.nested_kernel.starting "$NAME" "$CONSOLE_LOG" || status=$?
    "$CHECKOUT/dependencies/ownership.sh" restore
    [ $status = 0 ] || fail
}

# Without a nested kernel there is no lab, and the host can say so, or do whatever else needs none.
prepare_place() {
    if [ -z "$starts_lab" ] && ! nested_kernel_is_running; then
        if is_own_folder "$NAME" && [ -S "$NAME/socket" ]; then
            say "note: the nested kernel has died, and its labs with it. Its console is in $CONSOLE_LOG."
            [ "$verb" != down ] || flock -n "$NAME/turn" rm -f "$NAME/socket" || true
        fi
        [ -x "$CHECKOUT/.venv/bin/pmxcfs-lab" ] || refuse_bad_arguments nested-kernel
        set_up lab
        PMXCFS_LAB_IN_GUEST=1 PMXCFS_LAB_STATE=$NAME/no-labs exec "$CHECKOUT/.venv/bin/pmxcfs-lab" "$@"
    fi
    # With a longer token, a run's faults would go unnoticed, and its invariants would not hold.
    case $verb in run | replay) export PMXCFS_LAB_TOKEN_MS=1000 ;; esac
    mkdir -m 700 "$NAME" 2>/dev/null || is_own_folder "$NAME" || fail "$NAME is not a folder of yours."
    case $HERE/ in /dev/* | /proc/* | /run/* | /sys/*) fail "The nested kernel does not see $HERE." 'Run this in another folder.' ;; esac
}

open_session() {
    {
        flock -n 9 || { [ -S "$NAME/socket" ] || say 'waiting for another command to start the nested kernel'; flock 9; }
        if [ -n "$starts_lab" ] && ! nested_kernel_is_running; then start_nested_kernel "$@" 9>&-; fi
        folder_is=$(session open "$inside") || fail
    } 9>"$NAME/turn"
}

warn_of_stale_files() {
    [ -z "$starts_lab" ] || [ "$(cat "$NAME/sources")" = "$(sources_checksum)" ] ||
        say 'note: the sources have changed. Daemons that are running keep the old code until you restart them.'
}
