"""What the plugin preserves when an exception leaves the block of a fault."""

import pytest
from pmxcfs_lab import Active
from pmxcfs_lab.plugin.failures import LabUnderTest

from .fake_provider import PLAN, FakeProvider


@pytest.fixture(params=[False, True], ids=["plain", "keep"])
def lab(layout, request):
    lab = LabUnderTest(layout, [FakeProvider(layout)])
    lab.may_be_kept = request.param
    lab.up(PLAN)
    return lab


def fail(lab):
    try:
        with lab.fault("isolate", node=1), lab.fault("kill", node=2):
            pytest.fail("as a test does")
    finally:
        lab.run(1, "clean", "up")


def test_the_evidence_has_all_faults_and_only_serves_its_own_error(lab):
    with pytest.raises(pytest.fail.Exception) as caught:
        fail(lab)
    status = lab.evidence_of(caught.value).text("")
    for words in ("node2: corosync down", "active fault: isolate", "injected kill node=node2"):
        assert words in status
    assert lab.evidence_of(AssertionError()) is None
    assert len(Active(lab).faults()) == (2 if lab.may_be_kept else 0)


def test_a_test_that_catches_the_error_goes_on_with_a_healed_cluster(lab):
    with pytest.raises(pytest.fail.Exception):
        fail(lab)
    assert lab.services(2)["pmxcfs"]["pid"]
    assert len(lab.groups()) == 1


def test_reading_a_property_heals_nothing(lab):
    with pytest.raises(pytest.fail.Exception):
        fail(lab)
    before = Active(lab).faults()
    assert (lab.plan.names, lab.provider.name) == (PLAN.names, "paper")
    assert Active(lab).faults() == before


def test_a_fault_can_be_repeated_after_a_caught_error(lab):
    with pytest.raises(pytest.fail.Exception):
        fail(lab)
    again = lab.fault("kill", node=2)
    assert Active(lab).faults() == [again.fault]
