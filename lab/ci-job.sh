#!/usr/bin/env bash
# A job for somebody's CI: three nodes under load, faults that a seed chooses, and a report that stays.
#
# Root on Debian 12 or 13 with /dev/fuse. SEED and SCENARIO choose what happens (`pmxcfs-lab scenarios`), REPORT is the
# folder to keep: report.html, the nodes' logs, their databases. Exit status 3: an invariant did not hold.
# Exit status 5: the run is inconclusive, since the runner stalled. The job fails then too; run it again.
# Arguments go to `pmxcfs-lab run`.
set -euo pipefail
cd "$(dirname "$0")/.."
make --no-print-directory setup
exec .venv/bin/pmxcfs-lab run --scenario "${SCENARIO:-brisk}" --seed "${SEED:-1}" --folder "${REPORT:-build/lab-report}" "$@"
