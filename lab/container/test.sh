#!/bin/sh
# test.sh REASON [ARGUMENT...]: run `make test` on a copy of this checkout, in a container. The arguments go to pytest.
set -eu
cd "$(dirname "$0")/../.."
. lab/container/engine.sh
find_engine
REASON=$1
announce "the tests run in a $ENGINE container"
shift
image=$(lab/build-image.sh tests)
terminal=
[ ! -t 1 ] || terminal=--tty

# The tests mount overlays, whose upper layers cannot be on the container's own overlay.
# shellcheck disable=SC2046  # several options
container=$("$ENGINE" create $(privileges "$image") $terminal --network none --shm-size 2g --volume /tmp --volume /var/tmp \
    --cap-add IPC_LOCK --cap-add LINUX_IMMUTABLE --cap-add SYS_PTRACE \
    --env CI --env TEST_LIMIT_S --env "PMXCFS_LAB_PATIENCE=${PMXCFS_LAB_PATIENCE:-1}" --env PMXCFS_LAB_PLACE=host "$image" \
    tini -g -- sh -c 'chown -R root: . && ln -s /opt/pmxcfs .venv && exec ci/suite.sh test "$@"' sh "$@")
trap '"$ENGINE" rm --force --volumes "$container" >/dev/null' EXIT
trap 'exit 130' HUP INT TERM

set --
for name in * .[!.]*; do
    case $name in build | .venv | .*_cache | .hypothesis | *.egg-info) ;; *) set -- "$@" "./$name" ;; esac
done
tar --version 2>&1 | grep -qv bsdtar || set -- --no-xattrs "$@"  # the engine refuses those of macOS
pack --exclude '*.so' --exclude __pycache__ "$@" | "$ENGINE" cp - "$container:/opt/pmxcfs/src"

status=0
"$ENGINE" start --attach "$container" || status=$?
if [ $status != 0 ] && mkdir -p build && "$ENGINE" cp "$container:/opt/pmxcfs/src/build/evidence" build/ 2>/dev/null; then
    say 'The logs of failed labs are in build/evidence.'
fi
exit $status
