#!/usr/bin/env bash
# Manage a Docker engine for the lab: docker-engine.sh start | stop | run COMMAND...
#
# start  installs docker.io and docker-compose if they are missing (Debian, root), and starts the engine if none
#        is running: through systemd if present, otherwise by running dockerd directly.
# stop   stops only a dockerd that `start` ran directly from this checkout, and only if no container is running.
#        It restores the iptables FORWARD policy and removes docker0. Images are kept.
# run    start, COMMAND, and stop if this run started the engine; the exit status is COMMAND's.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
readonly RECORD=$PWD/build/dockerd.process LOG=$PWD/build/dockerd.log
export DEBIAN_FRONTEND=noninteractive

say() { printf 'docker: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }
answers() { docker info --format '{{.ServerVersion}}' >/dev/null 2>&1; }
has_compose() { docker compose version >/dev/null 2>&1 || command -v docker-compose >/dev/null; }
started_ticks() { sed 's/.*) //' "/proc/$1/stat" 2>/dev/null | cut -d' ' -f20; }

# The record includes the process's start time, which guards against PID reuse.
our_pid() {
    local pid ticks
    read -r pid ticks _ 2>/dev/null <"$RECORD" && [ -n "$ticks" ] && [ "$(started_ticks "$pid")" = "$ticks" ] && echo "$pid"
}

install() {
    command -v docker >/dev/null && has_compose && { answers || command -v dockerd >/dev/null; } && return
    local compose=docker-compose
    ! grep -qx ID=ubuntu /etc/os-release || compose=docker-compose-v2  # its version 1 does not run on Python 3.12
    dependencies/apt-install.sh --packages docker.io $compose iptables || exit
    dependencies/apt-install.sh docker docker-cli || exit  # a package of its own since Debian 13
}

start() {
    mkdir -p build
    install
    answers && return
    [ "$(id -u)" = 0 ] || fail "no Docker engine is running, and only root can start one: use sudo"
    if [ -d /run/systemd/system ]; then
        systemctl start docker || fail "systemctl start docker failed: journalctl -u docker"
    else
        local forward bridge=new
        forward=$(iptables -S FORWARD 2>/dev/null | sed -n 's/^-P FORWARD //p')
        [ ! -e /sys/class/net/docker0 ] || bridge=old
        lab/container/nest-cgroups.sh || exit
        setsid env -u PMXCFS_CI_RUN dockerd >"$LOG" 2>&1 </dev/null 9>&- &
        printf '%s %s %s %s\n' $! "$(started_ticks $!)" "${forward:-ACCEPT}" "$bridge" >"$RECORD"
    fi
    local deadline=$((SECONDS + 60))
    until answers; do
        [ $SECONDS -lt $deadline ] || fail "dockerd does not answer after 60 s: $(tail -n 1 "$LOG" 2>/dev/null)"
        sleep 0.2
    done
    say "the engine is running"
}

stop() {
    local pid forward bridge
    pid=$(our_pid) || return 0
    if answers && [ -n "$(docker ps -q)" ]; then
        say "not stopping the engine, because containers are still running"
        return 0
    fi
    kill "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
    read -r _ _ forward bridge <"$RECORD"
    [ -z "$forward" ] || iptables -P FORWARD "$forward"
    [ "$bridge" != new ] || ip link delete docker0
    rm -f "$RECORD"
    say "the engine that was started here is stopped; its images stay in /var/lib/docker"
}

run() {
    answers || trap stop EXIT
    trap 'exit 130' INT TERM  # this waits until COMMAND has cleaned up
    start
    "$@"
}

case ${1:-} in
start | stop) "$1" ;;
run) shift && run "$@" ;;
*) sed -n '2,8s/^# \{0,1\}//p' "$0" && exit 2 ;;
esac
