# shellcheck shell=sh disable=SC2034,SC2154
# Reads the arguments of pmxcfs-lab where no Python is available yet. All rules are in arguments.txt, which is generated.
#
# The caller sets CHECKOUT. This keeps to POSIX sh, for hosts that only have a container engine.

# fail [MESSAGE [HINT [STATUS]]]: exit as pmxcfs-lab does after a failure of its own.
fail() {
    [ $# = 0 ] || printf 'pmxcfs-lab: %s\n' "$1" >&2
    [ -z "${2:-}" ] || printf '%s\n' "$2" >&2
    case ${verb:-} in exec | with | nested | wait-for-exit) exit 125 ;; ssh) exit 255 ;; esac
    [ -z "${wants_json:-}" ] || printf '{"error": {"message": "%s", "hint": "%s", "line": null, "exit_status": %s}}\n' \
        "$(json_text "${1:-The container or nested kernel of the lab has failed.}")" "$(json_text "${2:-See standard error.}")" "${3:-1}"
    exit "${3:-1}"
}

json_text() { printf %s "$1" | LC_ALL=C tr '[:cntrl:]' ' ' | LC_ALL=C sed 's/[\\"]/\\&/g'; }

# look_up SUBCOMMAND OPTION: set rule and limits, or fail.
look_up() {
    while read -r listed_verb listed_option rule limits; do
        [ "$listed_verb $listed_option" != "$1 $2" ] || return 0
    done <"$CHECKOUT/lab/arguments.txt"
    return 1
}

# note_mistake STATUS MESSAGE [HINT]: remember the first one for refuse_bad_arguments.
note_mistake() { [ -n "$mistake" ] || mistake_status=$1 mistake=$2 mistake_hint=${3:-See --help.}; }

# check_value OPTION VALUE, after look_up. What is not certainly wrong is left to Python.
check_value() {
    case $rule in
    number)
        case $2 in '' | *[!0-9_+\ -]*) note_mistake 2 "$1 must be a number, not \"$2\"." ;; esac
        if [ "$2" -lt "${limits% *}" ] || [ "$2" -gt "${limits#* }" ]; then
            note_mistake 1 "$1 must be between ${limits% *} and ${limits#* }, not $2."
        fi 2>/dev/null ;;
    duration)
        case $2 in
        -[0-9.]*) note_mistake 1 "$1 must not be negative." ;;
        '' | *[!0-9_+.eE\ -]*) note_mistake 2 "$1 must be a number, not \"$2\"." ;;
        esac ;;
    scenario)
        case $2 in
        *.py | */*) [ -f "$2" ] || note_mistake 1 "There is no file $2." ;;
        *) case " $limits " in *" $2 "*) ;; *) note_mistake 1 "There is no scenario \"$2\"." "Known: $limits." ;; esac ;;
        esac ;;
    file) [ -r "$2" ] || note_mistake 1 "The lab file $2 cannot be read." 'Check its path and its permissions.' ;;
    image) image_wanted=$2 ;;
    name) printf '%s\n' "$2" | LC_ALL=C grep -Eqx "$limits" ||
        note_mistake 1 "\"$2\" is not a valid name for a lab." 'Use lower-case letters, digits and dashes.' ;;
    provider) case " $limits " in *" $2 "*) ;; *)
        note_mistake 1 "There is no provider \"$2\"." "Known: $limits. docs/lab-runtimes.md explains Podman." ;; esac ;;
    esac
}

# read_option WORD: check it. If its value is the next word, set option.
read_option() {
    case $1 in
    --*=*) name=${1%%=*} value=${1#*=} ;;
    -[!-]?*) value=${1#??} name=${1%"${1#??}"} ;;
    *) name=$1 ;;
    esac
    if ! look_up "${verb:--}" "$name"; then
        look_up "$verb" '*' || note_mistake 2 "No such option: $name"
    elif [ "$name" != "$1" ]; then check_value "$name" "$value"
    elif [ "$rule" != flag ]; then option=$name
    fi
}

read_verb() {
    verb=$1
    if ! look_up "$verb" -; then note_mistake 2 "No such command \"$verb\"."
    elif [ "$rule" = starts ]; then starts_lab=yes
    fi
}

# parse ARGUMENT...: set verb, starts_lab, wants_help, wants_json, and for `with` own_count, the number of words before its command.
parse() {
    verb='' starts_lab='' wants_help='' wants_json='' own_count='' image_wanted='' mistake='' option='' count=0
    case " $* " in *' --json '*) wants_json=yes ;; esac
    for word do
        if [ -n "$option" ]; then
            check_value "$option" "$word"
            option=
        else
            case $verb:$starts_lab:$word in
            *:*:-h | *:*:--help) wants_help=yes starts_lab='' mistake=; return 0 ;;
            ?*::*) return 0 ;;  # the other subcommands only read their arguments in Python
            with:yes:--) [ $# = $((count + 1)) ] || own_count=$((count + 1)); return 0 ;;
            *:*:--) [ -z "$verb" ] || return 0 ;;
            *) case $verb:$word in
                "$verb":-?*) read_option "$word" ;;
                :*) read_verb "$word" ;;
                with:*) own_count=$count; return 0 ;;
                esac ;;
            esac
        fi
        count=$((count + 1))
    done
    [ -z "$option" ] || note_mistake 2 "The option $option needs a value."
}

# refuse_bad_arguments PLACE: fail if parse has found a mistake, or if that place cannot run such a lab.
refuse_bad_arguments() {
    [ -z "$wants_help" ] || return 0
    case ${PMXCFS_LAB_PATIENCE:-} in *[!0-9_+.eE\ ]*)
        note_mistake 1 "PMXCFS_LAB_PATIENCE must be a positive number, not \"$PMXCFS_LAB_PATIENCE\"." "It multiplies the lab's timeouts." ;;
    esac
    [ -z "$mistake" ] || fail "$mistake" "$mistake_hint" "$mistake_status"
    [ -n "$image_wanted" ] || return 0
    case $1 in container | nested-kernel)
        fail "The lab would run in a $(echo "$1" | tr - ' '), which only supports light nodes (nodes without systemd)." \
            'For machines from an image, run the lab natively, as root on Debian. On a derivative such as Ubuntu, also set PMXCFS_LAB_PLACE=host.' ;;
    esac
}
