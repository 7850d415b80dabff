# shellcheck shell=sh disable=SC2034,SC2154
# The user's container as a place for launch.sh.

NAME=${PMXCFS_LAB_CONTAINER_NAME:-pmxcfs-lab-$(id -u)}
readonly COPY_KIB_MAX=262144 OPEN_ATTEMPTS=50
export DOCKER_CLI_HINTS=false

become_exec() { exec ${wrapper:-} "$CONTAINER_ENGINE" exec "$@"; }
close_session() { [ "$(session close)" != idle ] || "$CONTAINER_ENGINE" rm -f "$NAME"; }

prepare_place() {
    find_engine && return
    for variable in ${PMXCFS_LAB_PLACE:+PMXCFS_LAB_PLACE} ${PMXCFS_LAB_CONTAINER:+PMXCFS_LAB_CONTAINER}; do
        say "Or unset $variable, so that the lab chooses another runtime."
    done
    fail
}

# Print a folder's path in the container. It is the same, unless it would cover the image's own files.
inner_path() {
    case $1/ in
    /usr/src/* | /usr/local/src/*) printf '%s\n' "$1" ;;
    // | /dev/* | /etc/* | /opt/ | /opt/pmxcfs/* | /proc/* | /run/* | /sys/* | /usr/* | /var/ | /var/lib/) printf '/host%s\n' "${1%/}" ;;
    *) printf '%s\n' "$1" ;;
    esac
}

inode() { ls -di "$1" | awk '{ print $1; exit }'; }
mount_option() { printf 'type=bind,"source=%s","target=%s"' "$1" "$(inner_path "$1")"; }

# An engine on another machine may have a folder of the same name.
engine_sees() (
    case $1 in / | *:*) exit 1 ;; esac
    proof=$(mktemp "$1/.pmxcfs-lab.XXXXXX" 2>/dev/null) && trap 'rm -f "$proof"' EXIT || proof=$(ls -A "$1" | head -n 1)
    trap 'exit 1' HUP INT TERM
    "$ENGINE" run --rm --network none --security-opt label=disable --mount "$(mount_option "$1")" --entrypoint test \
        "$image" -e "$(inner_path "$1")/${proof##*/}" >/dev/null 2>&1
)

# Set refusal if the engine cannot do it.
start_container() {
    refuse_bad_arguments container
    [ -z "$starts_lab" ] || announce "the lab runs in the $ENGINE container $NAME"
    image=${PMXCFS_LAB_CONTAINER_IMAGE:-$("$CHECKOUT/lab/build-image.sh" lab)} || { refusal='its image could not be built.'; return 0; }
    # shellcheck disable=SC2046  # several options
    set -- --detach --rm --name "$NAME" --no-healthcheck --env "PMXCFS_LAB_OWNER=$(id -u):$(id -g)" $(privileges "$image")
    [ -n "${PMXCFS_LAB_CONTAINER_IMAGE:-}" ] || set -- "$@" --label "sources=$(sources_checksum)"
    # In the host's network, the lab binds any port of its loopback at any time, as it does natively.
    [ -n "${PMXCFS_LAB_PUBLISH:-}" ] || set -- "$@" --network host --env PMXCFS_LAB_LISTEN=127.0.0.1
    for port in ${PMXCFS_LAB_PUBLISH:-}; do set -- "$@" --publish "127.0.0.1:$port:$port"; done
    set -- "$@" --env "PMXCFS_LAB_PUBLISHED=${PMXCFS_LAB_PUBLISH:-}" --label "folder=$(inode "$HERE") $HERE"
    mounted=: rest=.:${PMXCFS_LAB_MOUNTS:-}:
    while [ -n "$rest" ]; do
        folder=$(CDPATH='' cd "${rest%%:*}" && pwd -P) || fail '$PMXCFS_LAB_MOUNTS must name folders.'
        rest=${rest#*:}
        rest=${rest#:}
        case $mounted in *":$(inner_path "$folder"):"*) continue ;; esac
        if engine_sees "$folder"; then
            set -- "$@" --mount "$(mount_option "$folder")"
            mounted=$mounted$(inner_path "$folder"):
        elif [ "$folder" != "$HERE" ]; then
            fail "The container engine does not see $folder." 'Move its files below the current folder, which is copied.'
        fi
    done
    # Another command may have been faster.
    "$ENGINE" run "$@" --env "PMXCFS_LAB_HOST_FOLDERS=$mounted" "$image" lab-session serve >/dev/null 2>"$scratch/error" ||
        grep -q 'already in use' "$scratch/error" || refusal=$(cat "$scratch/error")
}

# An engine may answer, and yet have no image or grant no privilege. Unless the user has asked for it, another place is sought.
go_elsewhere() {
    if [ -n "${PMXCFS_LAB_PLACE:-}${PMXCFS_LAB_CONTAINER:-}${PMXCFS_LAB_CONTAINER_IMAGE:-}" ] ||
        ! PMXCFS_LAB_CONTAINER=no "$CHECKOUT/lab/where.sh" lab >/dev/null 2>&1; then
        fail "The container did not start: $refusal" 'See "Privileges" in docs/lab-runtimes.md.'
    fi
    say "note: the container did not start: $refusal"
    PMXCFS_LAB_CONTAINER=no exec "$CHECKOUT/pmxcfs-lab" "$@"
}

open_session() {
    attempts=0
    refusal=
    until folder_is=$(session open "$inside" 2>"$scratch/error"); do
        attempts=$((attempts + 1))
        [ $attempts -lt $OPEN_ATTEMPTS ] ||
            fail "The container $NAME does not answer: $(cat "$scratch/error")" "\`$ENGINE rm -f $NAME\` removes it, with its labs."
        case $("$ENGINE" container inspect --format '{{.State.Status}}' "$NAME" 2>/dev/null) in
        '') start_container; [ -z "$refusal" ] || go_elsewhere "$@" ;;
        exited | dead) "$ENGINE" rm "$NAME" >/dev/null 2>&1 || true ;;
        *) sleep 0.2 ;;  # it is starting or ending
        esac
    done
}

# A mount keeps showing a folder that was deleted or renamed.
warn_of_replaced_folder() {
    label=$("$ENGINE" container inspect --format '{{.Config.Labels.folder}}' "$NAME") || return 0
    folder=${label#* }
    case $HERE/ in "$folder"/*) ;; *) return 0 ;; esac
    [ "$(inode "$folder")" = "${label%% *}" ] ||
        say "note: $folder was replaced, and the container still sees the old one. Remove all labs with \`down\` to get a new container."
}

warn_of_stale_files() {
    [ "$folder_is" != mounted ] || warn_of_replaced_folder
    [ -n "$starts_lab" ] && [ -z "${PMXCFS_LAB_CONTAINER_IMAGE:-}" ] || return 0
    [ "$("$ENGINE" container inspect --format '{{.Config.Labels.sources}}' "$NAME")" = "$(sources_checksum)" ] ||
        say 'warning: the sources have changed, but the container still has the old code. Remove all labs with `down` to get a new container.'
}

# Whether a command may read the current folder.
reads_files() {
    case $verb in check | judge | replay | report | save | with) return 0 ;; esac
    for word do
        case $word in *"$HERE/"* | -f* | --file* | --folder* | --database*) return 0 ;; /*) continue ;; esac
        word=${word##*=}
        [ ! -e "${word%:*}" ] || return 0
    done
    return 1
}

copy_in() {
    set -- --exclude .git --exclude .venv --exclude node_modules .
    [ "$(pack "$@" 2>/dev/null | head -c $((COPY_KIB_MAX * 1024)) | wc -c)" -lt $((COPY_KIB_MAX * 1024)) ] ||
        fail "$HERE is not mounted in the container, and is too large to copy." 'Run this in a smaller folder.'
    pack "$@" | "$ENGINE" exec -i "$NAME" lab-session copy "$id" receive "$inside" || fail "$HERE could not be copied."
}

copy_out() {
    session copy send "$inside" >"$scratch/results" || fail "The results could not be read from the container."
    owner=-o
    [ -z "${SUDO_UID:-}" ] || owner=  # private results keep their owner, the user who called sudo
    # Not every tar accepts an empty archive.
    [ -z "$(head -c 1 "$scratch/results" | LC_ALL=C tr -d '\0')" ] || tar -x $owner -f "$scratch/results" ||
        fail "The results could not be copied to $HERE."
}
