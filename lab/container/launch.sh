#!/bin/sh
# launch.sh PLACE REASON ARGUMENT...: run pmxcfs-lab in the user's container or nested kernel. lab-session is the other side.
#
# The first command starts the place, and it is removed once it has neither a lab nor a command.
# lab/PLACE/place.sh has what differs between the two.
set -eu
CHECKOUT=$(cd "$(dirname "$0")/../.." && pwd -P)
. "$CHECKOUT/lab/container/engine.sh"
. "$CHECKOUT/lab/arguments.sh"
HERE=$(pwd -P)
DETACHED=$(command -v setsid || true)  # Ctrl-C would end the engine's client, and with it the command's last output
# shellcheck disable=SC2034  # the places use it
readonly CHECKOUT HERE DETACHED PLACE="$1" REASON="$2"
shift 2
# The lab is root there, and would give its results to the user who called `sudo -u`.
[ "$(id -u)" = 0 ] || unset SUDO_UID SUDO_GID

# Start a process that closes the session when descriptor 7 closes, even if this script is killed.
guard_session() {
    mkfifo "$scratch/guard"
    $DETACHED "$CHECKOUT/lab/container/guard.sh" "$PLACE" "$id" "$scratch" <"$scratch/guard" >/dev/null 2>&1 &
    guard=$!
    exec 7>"$scratch/guard"
    trap 'exec 7>&- 8>&-; wait $guard || true' EXIT
}

# Print the options that pass on the environment, without what describes this system.
environment() {
    awk 'BEGIN { for (name in ENVIRON) if (name ~ /^[A-Za-z][A-Za-z0-9_]*$/ &&
        name !~ /^(PATH|PWD|SHELL|ENV|TMP|TMPDIR|TEMP|LANG|PMXCFS_LAB_(LISTEN|STATE)|(LC_|LD_|BASH|PYTHON|XDG_).*)$/) print "-e", name }'
}

# become_client OPTIONS ARGUMENT...: replace this subshell with the place's client.
become_client() {
    options=$1 wrapper=$DETACHED
    shift
    # shellcheck disable=SC2034  # become_exec uses it
    [ "$options" != '-i -t' ] || wrapper=
    # shellcheck disable=SC2046,SC2086  # several options
    become_exec $options $(environment) -e "PMXCFS_LAB_VERB=$verb" -e "PMXCFS_LAB_CHECKOUT=$CHECKOUT" "$NAME" \
        "${SESSION_PROGRAM:-lab-session}" run "$id" "$inside" pmxcfs-lab "$@" 7>&-
}

# `docker exec` passes on no signals.
pass_on_signals() {
    signalled=
    trap 'signalled=130; session signal INT || true' INT
    trap 'signalled=143; session signal TERM || true' TERM
    trap 'signalled=129; session signal HUP || true' HUP
}

# Set status to that of the process $client. A signal ends `wait`, but not the process.
wait_for_client() {
    while status=0; wait "$client" || status=$?; [ $status -gt 128 ] && kill -0 "$client" 2>/dev/null; do :; done
    [ -z "$signalled" ] || { session wait || true; status=$signalled; }
}

run_command() {
    input='' terminal=''
    case $verb:$* in exec:* | ssh:* | */dev/stdin*) input=-i ;; esac
    if [ -t 0 ] && [ -t 1 ] && [ -t 2 ]; then terminal=-t; fi
    pass_on_signals
    exec 6<&0  # a background job gets /dev/null otherwise
    become_client "$input $terminal" "$@" <&6 &
    client=$!
    wait_for_client
}

# The command of `with` runs on the host. In the place, a stand-in reports the lab's name, and waits for the status.
run_with() {
    mkfifo "$scratch/status" "$scratch/lab"
    (
        count=0
        for word do
            shift
            count=$((count + 1))
            [ $count -gt "$own_count" ] || set -- "$@" "$word"
        done
        become_client -i "$@" sh -c 'echo "$LAB"; read -r status; exit "${status:-130}"'
    ) <"$scratch/status" >"$scratch/lab" &
    client=$!
    exec 8>"$scratch/status"
    shift "$own_count"
    pass_on_signals
    if read -r lab <"$scratch/lab"; then
        trap : INT  # the terminal has sent it to the command too
        trap - HUP TERM  # a trap would wait for the command. The guard ends that, and the lab.
        status=0
        LAB=$lab PMXCFS_LAB_PLACE=$PLACE PATH=$CHECKOUT:$PATH \
            sh -c 'echo $$ >"$1"; shift; exec "$@"' pmxcfs-lab "$scratch/command" "$@" 7>&- 8>&- || status=$?
        rm "$scratch/command"
        (echo $status >&8) 2>/dev/null || true
    fi
    wait_for_client
}

parse "$@"
if [ "$PLACE" = nowhere ]; then  # lab/where.sh has said why
    refuse_bad_arguments nowhere
    [ -n "$wants_help" ] || fail
    echo "Until then, the help of all commands is in $CHECKOUT/docs/reference/pmxcfs-lab.md."
    exit 0
fi
# shellcheck source=/dev/null
. "$CHECKOUT/lab/$PLACE/place.sh"
prepare_place "$@"
folder_is=
scratch=$(mktemp -d)
id=${scratch##*/} inside=$(inner_path "$HERE")
guard_session
open_session "$@" 7>&-
warn_of_stale_files
if [ "$folder_is" = copied ] && reads_files "$@"; then copy_in; fi
if [ -n "$own_count" ]; then run_with "$@"; else run_command "$@"; fi
[ "$folder_is" != copied ] || copy_out
exit $status
