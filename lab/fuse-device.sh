#!/bin/sh
# Succeed if /dev/fuse can be opened. Root first gets the module loaded and the device file made, as udev would.
opens() { [ -c /dev/fuse ] && (exec 8<>/dev/fuse); }

exec 2>/dev/null
opens && exit
[ "$(id -u)" = 0 ] || exit
modprobe fuse
if [ ! -e /dev/fuse ] && mknod -m 666 /dev/fuse c 10 229; then
    opens || rm /dev/fuse  # a container may make the file, but not open it
fi
opens
