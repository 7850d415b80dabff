#!/bin/sh
# make test: on the host where that is possible, or else in a container. Arguments go to pytest.
#
# A nested kernel is slow. So without either, this runs what the machine allows, and `make test-nested` runs the rest.
set -eu
cd "$(dirname "$0")/.."
. lab/container/engine.sh
place=$(lab/where.sh tests)
REASON=${place#* }
[ "${place%% *}" != container ] || exec lab/container/test.sh "$REASON" "$@"
dependencies/ownership.sh check
dependencies/setup.sh
if [ "$place" = host ]; then
    [ "$(id -u)" != 0 ] || exec ci/suite.sh test "$@"
    exec ci/suite.sh test-as-user "$@"
fi
announce 'the tests that mount a file system or start a cluster are skipped'
exec ci/suite.sh test-unprivileged "$@"
