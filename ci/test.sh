#!/bin/sh
# make test: on the host where that is possible, or else in a container. Arguments go to pytest.
#
# A nested kernel is slow. So without either, this runs what the machine allows, and `make test-guest` runs the rest.
set -eu
cd "$(dirname "$0")/.."
place=$(lab/where.sh tests)
[ "${place%% *}" != container ] || exec lab/container/test.sh "${place#* }" "$@"
dependencies/setup.sh
[ "$place" = host ] || exec ci/suite.sh test-unprivileged "$@"
exec ci/suite.sh test "$@"
