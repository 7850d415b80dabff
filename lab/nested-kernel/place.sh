# shellcheck shell=sh disable=SC2034,SC2154
# The nested kernel as a place for lab/container/launch.sh. pmxcfs_lab/nested_kernel/__init__.py has a picture.

NAME=$(nested_kernel_folder)
readonly PYTHON_OF_LAB="$CHECKOUT/.venv/bin/python" CONSOLE_LOG="$CHECKOUT/build/log/guest.log"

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

# with_progress LABEL COMMAND...
with_progress() {
    label=$1
    shift
    # The loop ends with the pipe, however the command ends.
    { "$@" 3>&1 >&2 && echo 'done'; } | {
        seconds=0
        while word=$(timeout --foreground 10 head -n 1); [ $? = 124 ]; do say "      $label: $((seconds += 10)) s"; done
        [ -n "$word" ]
    }
}

# boot TITLE KERNEL [VARIABLE=VALUE]
boot() {
    with_progress "getting $1" "$CHECKOUT/lab/pmxcfs_lab/nested_kernel/boot.sh" "$2" --prepare || return
    say "booting $1"
    with_progress booting env "KERNEL_MEMORY_MB=$memory_mb" ${3:+"$3"} \
        "$PYTHON_OF_LAB" -IPm pmxcfs_lab.nested_kernel.keeper "$NAME" "$2" "$CONSOLE_LOG" && return
    say "$1 does not boot here:" "$(tail -n 3 "$CONSOLE_LOG" | sed 's/^/  | /')"
    return 1
}

has_kernel() { [ -e "$CHECKOUT/build/kernels/$1/vmlinuz" ]; }

# The newest version is the fastest. If the mirror had none, it is not asked at each start again.
boot_uml() {
    [ "$(uname -m)" = x86_64 ] || return  # Debian has it for no other
    if has_kernel uml-newest || ! has_kernel uml-6.12; then
        boot 'User-mode Linux' uml-newest && return
        say 'trying the one of Debian 13 instead'
    fi
    boot 'User-mode Linux 6.12' uml-6.12
}

boot_qemu() {
    [ -w /dev/kvm ] && boot 'Linux in qemu with KVM' 6.12 KERNEL_KVM=1 && return
    boot 'Linux in qemu without KVM, which is slow' 6.12
}

start_nested_kernel() {
    memory_mb=${PMXCFS_LAB_GUEST_MB:-4096}
    [ "$memory_mb" -ge 512 ] 2>/dev/null || fail "PMXCFS_LAB_GUEST_MB must be a number, at least 512, not \"$memory_mb\"."
    case ${PMXCFS_LAB_GUEST:-uml} in uml | qemu) ;; *) fail "PMXCFS_LAB_GUEST must be uml or qemu, not \"$PMXCFS_LAB_GUEST\"." ;; esac
    if [ "${PMXCFS_LAB_GUEST:-}" = uml ] && [ "$(uname -m)" != x86_64 ]; then
        fail 'Debian only has User-mode Linux for x86-64.' 'Set PMXCFS_LAB_GUEST=qemu.'
    fi
    say "$REASON, so the lab runs in a nested kernel."
    set_up nested-kernel
    # shellcheck disable=SC2046  # one argument per package
    "$CHECKOUT/dependencies/apt-install.sh" --packages $("$CHECKOUT/dependencies/apt-list.sh" missing nested-kernel) || fail
    mkdir -p "${CONSOLE_LOG%/*}"
    sources_checksum >"$NAME/sources"
    for machine in ${PMXCFS_LAB_GUEST:-uml qemu}; do
        if "boot_$machine"; then
            grep -a '^note:' "$CONSOLE_LOG" >&2 || true
            return
        fi
    done
    fail 'No nested kernel could be started: see above.' 'Without one, the lab needs Docker, Podman, or a container with `--privileged`.'
}

# Without a nested kernel there is no lab, and the host can say so, or do whatever else needs none.
prepare_place() {
    if [ -z "$starts_lab" ] && ! nested_kernel_is_running; then
        if is_own_folder "$NAME" && [ -S "$NAME/socket" ]; then
            say "note: the nested kernel has died, and its labs with it. Its console is in $CONSOLE_LOG."
            [ "$verb" != down ] || flock -n "$NAME/turn" rm -f "$NAME/socket" || true
        fi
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
        if [ -n "$starts_lab" ] && ! nested_kernel_is_running; then start_nested_kernel 9>&-; fi
        folder_is=$(session open "$inside") || fail
    } 9>"$NAME/turn"
}

warn_of_stale_files() {
    [ -z "$starts_lab" ] || [ "$(cat "$NAME/sources")" = "$(sources_checksum)" ] ||
        say 'note: the sources have changed. Daemons that are running keep the old code until you restart them.'
}
