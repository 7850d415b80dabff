"""Three corosync nodes for tests that need no pmxcfs. Partitions are healed before each test."""

import pytest

from tests.cluster.corosyncs import Corosyncs, remove_abandoned_labs


@pytest.fixture(scope="session")
def three_corosyncs():
    remove_abandoned_labs()
    corosyncs = Corosyncs(3)
    try:
        corosyncs.up()
        yield corosyncs
    finally:
        corosyncs.down()


@pytest.fixture
def corosyncs(three_corosyncs):
    three_corosyncs.make_whole()
    return three_corosyncs
