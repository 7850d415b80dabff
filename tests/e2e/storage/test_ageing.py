"""A small version of `make long-run`: a daemon's memory, descriptors and files reach a plateau."""

import pytest
from pmxcfs_lab.plan import Options

from bench.long_run import Ageing, findings_in

pytestmark = pytest.mark.lab_has("namespaces")


@pytest.mark.tier("release")
def test_nothing_keeps_growing_while_guests_names_and_clients_come_and_go(make_lab):
    run = Ageing(make_lab(1, local=True, options=Options(daemon=("--history", "1"))))
    for _ in range(8):
        run.run_round(2000)
    looks = run.series["node1"]
    assert looks[-1]["history.db, KiB"] > 256
    # The daemon still holds the authors of the last minute, which may be all of this run.
    assert not [*findings_in(looks, history_mib=1, slack_mib=4)], looks
