#!/bin/sh
# make test: natively where that is possible, and otherwise in a container. Arguments go to pytest.
set -eu
cd "$(dirname "$0")/.."
if reason=$(lab/container/needed.sh tests); then exec lab/container/test.sh "$reason" "$@"; fi
ci/setup.sh
exec ci/suite.sh test "$@"
