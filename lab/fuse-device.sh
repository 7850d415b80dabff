#!/bin/sh
# Succeed if /dev/fuse can be opened, or print why not. Root first gets the module loaded and the device file made, as udev would.
opens() {
    [ -c /dev/fuse ] || { echo 'there is no device /dev/fuse' >&2; return 1; }
    (exec 8<>/dev/fuse)
}

if [ "$(id -u)" = 0 ] && ! opens 2>/dev/null; then
    modprobe fuse 2>/dev/null
    if [ ! -e /dev/fuse ] && mknod -m 666 /dev/fuse c 10 229 2>/dev/null; then
        opens || { rm /dev/fuse; exit 1; }  # a container may make the file, but not open it
    fi
fi
opens
