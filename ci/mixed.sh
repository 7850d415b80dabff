#!/usr/bin/env bash
# Run the lab scenarios in mixed clusters of our daemon and the C daemon; see docs/compatibility.md. Arguments go to pytest.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1

if [ ! -x "${PMXCFS_REFERENCE:-}" ]; then
    cat >&2 <<'TEXT'
make mixed: nothing was tested. Mixed clusters need the C daemon, which is not part of this repository.
  Set the path of its executable:  PMXCFS_REFERENCE=/path/to/pmxcfs make mixed
  How to get one: docs/compatibility.md.
TEXT
    [ -z "${PMXCFS_REFERENCE:-}" ] || echo "  There is no executable at $PMXCFS_REFERENCE." >&2
    exit 2
fi

dependencies/apt-install.sh qemu-system-x86_64 qemu-system-x86 || exit
exec .venv/bin/pytest --mixed --require=root,fuse,corosync,reference \
    tests/e2e/c_daemon/test_{differences,mixed,mixed_databases,mixed_logs,strict,versions,stock_diagnosis}.py \
    tests/e2e/tools/test_{contract,accidents,named_restore,way_back}.py \
    tests/e2e/replication/test_acknowledged.py::test_starting_daemon_waits_for_the_node_with_the_latest_change \
    tests/e2e/replication/test_acknowledged.py::test_all_nodes_report_who_must_merge_after_stale_tree_wins \
    tests/e2e/replication/test_{cluster,status,corosync_conf,hostile}.py \
    tests/e2e/consistency/test_{exclusive_create,soak,locks}.py \
    tests/e2e/availability/test_stale_members.py "$@"
