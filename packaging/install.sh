#!/usr/bin/env bash
# make install, make uninstall: install pmxcfs with its own Python environment in PREFIX/lib/pmxcfs.
#
# PREFIX=/usr/local, DESTDIR= (prefix of every path), PYTHON=python3, UNITDIR=PREFIX/lib/systemd/system.
# COMMANDS: the commands to install. WHEELS: a directory from packaging/wheels.sh, otherwise they are built.
# `install.sh tools` adds commands, units and manual pages to the Debian package pmxcfs-tools (tools/build-deb.sh).
# Installing again upgrades. Uninstalling keeps data, and a modified /etc/default/pmxcfs.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly PREFIX=${PREFIX:-/usr/local} DESTDIR=${DESTDIR:-}
if [ "${1:-}" = tools ]; then NAME=pmxcfs-tools COMMANDS="pmxcfs-db pmxcfs-ctl"; else NAME=pmxcfs; fi
readonly UNITDIR=${UNITDIR-$PREFIX/lib/systemd/system} COMMANDS=${COMMANDS:-pmxcfs pmxcfs-db pmxcfs-ctl}
readonly NAME HOME_DIR=$PREFIX/lib/$NAME DEFAULTS=$DESTDIR/etc/default/pmxcfs
readonly TARGET=$DESTDIR$HOME_DIR
readonly LIST=$TARGET/installed-files

say() { printf '%s\n' "$*"; }
fail() { printf 'install: %s\n' "$*" >&2; exit 1; }

# place SOURCE PATH MODE: install a file, and add it to the list for uninstalling.
place() {
    install -D -m "$3" "$1" "$DESTDIR$2"
    printf '%s\n' "$2" >>"$LIST"
}

entry_point() {
    case $1 in
    pmxcfs) echo pmxcfs.__main__ ;;
    *) echo "pmxcfs.tools.${1#pmxcfs-}" ;;
    esac
}

# Print the first lines of a command's launcher. During a package upgrade the daemon runs the previous release (see
# debian/preinst). It raises its priority before its other imports, and waits for dpkg if a downgrade is being unpacked.
launcher_preamble() {
    [ "$1" != pmxcfs ] || cat <<PYTHON
import os
import sys

if os.path.exists(previous := f"{sys.prefix}/previous/bin/pmxcfs"):
    os.execv(os.path.realpath(previous), sys.argv)
from pmxcfs.daemon.process import boost

boost.begin_start()
from pmxcfs.daemon.process.installation import wait_until_unpacked

wait_until_unpacked()
PYTHON
}

make_environment() {
    local python
    # python3 may be a script that selects an interpreter.
    python=$("${PYTHON:-python3}" -c 'import os, sys; print(os.path.realpath(sys.executable))')
    rm -rf "$TARGET"
    mkdir -p "$TARGET"
    "$python" -m venv --without-pip "$TARGET"
    rm -f "$TARGET/.gitignore" # created by Python 3.13
    rm -f "$TARGET"/bin/*ctivate*
    sed -i '/^command = /d' "$TARGET/pyvenv.cfg"
    ln -sf "$python" "$TARGET/bin/python"
    ln -sf python "$TARGET/bin/python3"
    "$TARGET/bin/python" -c 'import sys; sys.exit(sys.prefix == sys.base_prefix)' ||
        fail "$python does not recognise $TARGET as a virtual environment: choose another interpreter with PYTHON="
    # Without --ignore-installed, pip would leave out packages that it finds in PYTHONPATH.
    "$1/venv/bin/pip" --quiet --python "$TARGET/bin/python" --disable-pip-version-check \
        install --ignore-installed --no-index --no-deps --no-compile --no-warn-script-location "$1"/*.whl
    find "$TARGET/bin" -type f -delete
    find "$TARGET" -name direct_url.json -delete
    # The wheel also contains the lab, with its pytest plugin and planted bugs, for `pip install 'pmxcfs[lab]'`.
    rm -rf "$TARGET"/lib/*/site-packages/{pmxcfs_lab,pmxcfs/daemon/planted.py,pmxcfs-*.dist-info/{entry_points,top_level}.txt}
    find "$TARGET/lib" -path '*/pmxcfs-*.dist-info/RECORD' -exec sed -Ei '/^pmxcfs_lab|planted.py,|(entry_points|top_level).txt,/d' {} +
    # Tests of other packages, SQLite's tools and loadable extensions are not needed.
    find "$TARGET/lib" -depth -type d \( -name _tests -o -name sqlite_extra_binaries \) -exec rm -rf {} +
    rmdir "$TARGET/include"/* "$TARGET/include" 2>/dev/null || true
}

# Isolated mode: root's environment and home must not affect what the daemon imports.
add_commands() {
    local name
    for name in $COMMANDS; do
        cat >"$TARGET/bin/$name" <<LAUNCHER
#!$HOME_DIR/bin/python -I
$(launcher_preamble "$name")
from $(entry_point "$name") import main

main()
LAUNCHER
        chmod 755 "$TARGET/bin/$name"
        mkdir -p "$DESTDIR$PREFIX/bin"
        ln -sf "../lib/$NAME/bin/$name" "$DESTDIR$PREFIX/bin/$name"
        printf '%s\n' "$PREFIX/bin/$name" >>"$LIST"
    done
}

add_manual() {
    local made name
    made=$(mktemp -d)
    PYTHONPATH=packaging PYTHONDONTWRITEBYTECODE=1 "${MANUAL_PYTHON:-$TARGET/bin/python}" -m manual "$made" $COMMANDS
    for name in "$made"/man/*; do
        place "$name" "$PREFIX/share/man/man${name##*.}/${name##*/}" 644
    done
    for name in $COMMANDS; do
        place "$made/bash/$name" "$PREFIX/share/bash-completion/completions/$name" 644
        place "$made/zsh/_$name" "$PREFIX/share/zsh/${ZSH_DIR:-site-functions}/_$name" 644
        place "$made/fish/$name.fish" "$PREFIX/share/fish/vendor_completions.d/$name.fish" 644
    done
    rm -rf "$made"
}

add_units() {
    local unit
    for unit; do
        sed "s|@BINDIR@|$PREFIX/bin|" "packaging/systemd/$unit" >"$TARGET/$unit"
        place "$TARGET/$unit" "$UNITDIR/$unit" 644
        rm "$TARGET/$unit"
    done
}

# A link, so that dpkg does not treat it as a configuration file, which would outlive the package.
add_motd() {
    local link=/etc/update-motd.d/60-pmxcfs
    sed "s|@HOME_DIR@|$HOME_DIR|" packaging/motd >"$TARGET/motd"
    chmod 755 "$TARGET/motd"
    mkdir -p "$DESTDIR${link%/*}"
    ln -sf "$HOME_DIR/motd" "$DESTDIR$link"
    printf '%s\n' "$link" >>"$LIST"
}

# Make the system use the environment in TARGET. The lab's images call this for an environment of their own.
integrate() {
    add_commands
    if [ -n "$UNITDIR" ]; then
        add_units pve-cluster.service pmxcfs-watch@.service pmxcfs-backup.{service,timer}
        place packaging/systemd/corosync.conf "$UNITDIR/corosync.service.d/pmxcfs.conf" 644
    fi
    add_motd
}

install_all() {
    local wheels=${WHEELS:-$PWD/build/wheels}
    [ -n "$DESTDIR" ] || ! dpkg-query --listfiles pmxcfs >/dev/null 2>&1 ||
        fail "the Debian package pmxcfs is already installed: use that, or remove it first with \`apt-get remove pmxcfs\`"
    [ -n "$DESTDIR" ] || [ ! -e /usr/lib/pmxcfs-tools ] ||
        fail "the Debian package pmxcfs-tools has the same commands: remove it first with \`apt-get remove pmxcfs-tools\`"
    mkdir -p "$TARGET" "${DEFAULTS%/*}" 2>/dev/null && [ -w "$TARGET" ] && [ -w "${DEFAULTS%/*}" ] ||
        fail "cannot write to $TARGET and ${DEFAULTS%/*}: run this as root, or set DESTDIR"
    rmdir "$TARGET" 2>/dev/null || true
    [ -n "${WHEELS:-}" ] || packaging/wheels.sh "$wheels"
    make_environment "$wheels"
    "$TARGET/bin/python" -IB -c 'import pmxcfs.daemon.main' || fail "the installed daemon cannot be imported: run make clean, then make install again"
    : >"$LIST"
    integrate
    add_manual
    [ -e "$DEFAULTS" ] || install -D -m 644 packaging/default/pmxcfs "$DEFAULTS"
    [ -n "$DESTDIR" ] || "$TARGET/bin/python" -m compileall -q "$TARGET/lib"
    say "pmxcfs is installed in $DESTDIR$PREFIX. Next: docs/install.md, \"The first start\"."
}

# MANUAL_PYTHON generates the manual pages, because the package may be for another Python than this host has.
install_tools() {
    add_commands
    add_units pmxcfs-backup.{service,timer}
    add_manual
    rm "$LIST"
}

# Stop the service, unless config.db would then lack changes.
retire_daemon() {
    local was_active=false
    # shellcheck source=debian/last_changes.sh
    . packaging/debian/last_changes.sh
    if [ -d /run/systemd/system ]; then
        if systemctl --quiet is-active pve-cluster.service; then
            was_active=true
            may_stop "$HOME_DIR" || fail "nothing was removed, and pmxcfs keeps running: ${obstacle:?}"
        fi
        systemctl stop pve-cluster.service 2>/dev/null || true
    fi
    if ! $was_active && grep -qsaF "$(readlink -m "$HOME_DIR")/lib/" "/proc/$(cat /run/pve-cluster.pid 2>/dev/null || echo none)/maps"; then
        fail "the daemon is still running, with pid $(cat /run/pve-cluster.pid): stop it, and try again"
    fi
    if ! settle "$HOME_DIR"; then
        ! $was_active || systemctl start pve-cluster.service || true
        fail "nothing was removed: $obstacle"
    fi
    [ ! -d /run/systemd/system ] || systemctl disable pve-cluster.service 2>/dev/null || true
    [ ! -d /run/systemd/system ] || systemctl disable --now pmxcfs-backup.timer 2>/dev/null || true
}

uninstall_all() {
    local path
    [ -f "$LIST" ] || fail "pmxcfs is not installed in $DESTDIR$PREFIX"
    [ -w "$LIST" ] || fail "cannot write to $TARGET: run this as root"
    [ -n "$DESTDIR" ] || (retire_daemon)
    # Earlier releases made the directory below the mount immutable. Then even root cannot write to it.
    if [ -z "$DESTDIR" ] && [ -d /etc/pve ] && [ ! -w /etc/pve ] && ! mountpoint -q /etc/pve; then
        chattr -i /etc/pve 2>/dev/null || say "/etc/pve is still immutable: install e2fsprogs, and run \`chattr -i /etc/pve\`."
    fi
    while read -r path; do rm -f "$DESTDIR$path"; done <"$LIST"
    rm -rf "$TARGET"
    if cmp -s packaging/default/pmxcfs "$DEFAULTS"; then rm "$DEFAULTS"; fi
    if [ -z "$DESTDIR" ] && [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
    say "pmxcfs was removed from $DESTDIR$PREFIX. Kept: /var/lib/pve-cluster$([ ! -e "$DEFAULTS" ] || echo ", and $DEFAULTS")."
}

case ${1:-} in
install) install_all ;;
uninstall) uninstall_all ;;
integrate) integrate ;;
tools) install_tools ;;
*) sed -n '2,8s/^# \{0,1\}//p' "$0" && exit 2 ;;
esac
