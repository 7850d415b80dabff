# Files that the C daemon's package also contains. If /lib is a link to /usr/lib, the unit has two names, which dpkg treats as two files.
PATHS="/usr/bin/pmxcfs /usr/share/man/man8/pmxcfs.8.gz
/lib/systemd/system/pve-cluster.service /usr/lib/systemd/system/pve-cluster.service"

# Print the diversion target of a path. Each of the unit's names needs its own: an upgrade of that package may switch
# names, and dpkg removes the file with the old name last.
diversion_of() { case $1 in /usr/lib/*) echo "$1.pve-cluster-usr" ;; *) echo "$1.pve-cluster" ;; esac; }
