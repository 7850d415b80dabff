# shellcheck shell=dash
# Switches the files that both this package and pve-cluster contain: the daemon, its unit and its manual page.
#
# One package's file is in place. The other's is diverted to a spare beside it, named after that package. While the
# C daemon is in place, dpkg unpacks or removes only our spares, so it can be interrupted anywhere. A switch is a
# hard link and a rename, so the file is never missing.

PROGRAM=/usr/bin/pmxcfs
UNIT_FILE=/lib/systemd/system/pve-cluster.service
MANUAL=/usr/share/man/man8/pmxcfs.8.gz

# /lib is a link to /usr/lib, so the unit has two names, which dpkg treats as two files.
names_of() { case $1 in /lib/*) echo "$1 /usr$1" ;; *) echo "$1" ;; esac; }

# target_of PACKAGE NAME. Each name needs its own: an upgrade may switch names, and dpkg removes the old one last.
target_of() { case $2 in /usr/lib/*) echo "$2.$1-usr" ;; *) echo "$2.$1" ;; esac; }

contains() { dpkg-query --listfiles "$1" 2>/dev/null | grep -qxF "$2"; }
rival_of() { if [ "$1" = pmxcfs ]; then echo pve-cluster; else echo pmxcfs; fi; }

# find_spare PACKAGE FILE: set $spare, or fail if there is none.
find_spare() {
    for spare in "$2.$1-usr" "$2.$1"; do
        if [ -e "$spare" ] || [ -L "$spare" ]; then return 0; fi
    done
    return 1
}

c_daemon_is_in_place() { [ -e "$PROGRAM" ] && [ ! "$PROGRAM" -ef /usr/lib/pmxcfs/bin/pmxcfs ]; }
has_c_daemon() { c_daemon_is_in_place || find_spare pve-cluster "$PROGRAM"; }

# undivert NAME. If dpkg-divert knew our architecture, it would keep the diversion of a package with another one.
undivert() {
    holder=$(dpkg-divert --listpackage "$1")
    case $holder in
    pmxcfs | pve-cluster) env -u DPKG_MAINTSCRIPT_ARCH dpkg-divert --quiet --package "$holder" --remove --no-rename "$1" ;;
    esac
}

# divert PACKAGE FILE: tell dpkg that the package's file is the spare.
divert() {
    for name in $(names_of "$2"); do
        target=$(target_of "$1" "$name")
        [ "$(dpkg-divert --truename "$name")" != "$target" ] || continue
        undivert "$name"
        dpkg-divert --quiet --package "$(rival_of "$1")" --add --no-rename --divert "$target" "$name"
    done
}

# put_in_place PACKAGE FILE: swap a file for its spare, if it has one. Call update_diversions before and afterwards.
put_in_place() {
    find_spare "$1" "$2" || return 0
    rival=$(rival_of "$1") name=$2
    if [ "$2" = "$UNIT_FILE" ] && contains "$rival" "/usr$2"; then name=/usr$2; fi
    [ ! -e "$2" ] || ln -Pf "$2" "$(target_of "$rival" "$name")"
    mv -f "$spare" "$2"
}

# belongs_to_c_daemon FILE: whether the file in place is the C daemon's.
belongs_to_c_daemon() {
    if find_spare pmxcfs "$1"; then return 0; fi
    if find_spare pve-cluster "$1" || [ ! -e "$1" ] || [ "$PROGRAM" -ef /usr/lib/pmxcfs/bin/pmxcfs ]; then return 1; fi
    # Our files are not unpacked yet, or partly removed.
    if [ "$1" = "$PROGRAM" ] || contains pve-cluster "$1" || contains pve-cluster "/usr$1"; then return 0; fi
    # A C daemon that belongs to no package may lack this file.
    c_daemon_is_in_place && [ "$(dpkg-divert --listpackage "$1")" != pmxcfs ]
}

# Make the diversions match the files, also after an interrupted switch.
update_diversions() {
    for file in "$PROGRAM" "$UNIT_FILE" "$MANUAL"; do
        for package in pmxcfs pve-cluster; do
            if find_spare "$package" "$file" && [ "$spare" -ef "$file" ]; then rm "$spare"; fi
        done
        if belongs_to_c_daemon "$file"; then divert pmxcfs "$file"; else divert pve-cluster "$file"; fi
    done
}

remove_diversions() {
    for name in "$PROGRAM" $(names_of "$UNIT_FILE") "$MANUAL"; do undivert "$name"; done
}
