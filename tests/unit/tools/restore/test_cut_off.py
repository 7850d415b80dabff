"""A guest's file that is cut off at any byte returns, or nothing suggests that it is whole."""

import pytest

from pmxcfs.core.pve.guests import guest_of
from tests.unit.tools.restore.scene import DISK, VM, advised, past, restored, vm

SECOND, MOVED = "tank:vm-100-disk-1", "thin:vm-100-disk-1"
WHOLE = vm(virtio1=f"{SECOND},size=1G", vmgenid="1234")
CUTS = range(WHOLE.index("net0"), len(WHOLE), 3)


def repair(length, in_backup, offline, has_history):
    history = {"guests": {100: past(VM, WHOLE)}} if has_history else {}
    facts = {"volumes": [DISK, SECOND], "offline": offline, **history}
    return restored({VM: WHOLE[:length]}, {VM: in_backup}, "100", **facts)


@pytest.mark.parametrize("offline", [(), ("tank",)])
def test_with_a_history_it_returns_whether_or_not_its_storage_answers(offline):
    results = {length: repair(length, WHOLE, offline, True) for length in CUTS}
    assert [WHOLE[:x][-20:] for x, (files, _) in results.items() if files[VM] != WHOLE] == []


@pytest.mark.parametrize("has_history", [True, False])
@pytest.mark.parametrize("offline", [(), ("tank",)])
@pytest.mark.parametrize("in_backup", [WHOLE, WHOLE.replace(SECOND, MOVED)], ids=["same", "older"])
def test_no_advice_takes_other_keys_and_leaves_half_a_volume(in_backup, offline, has_history):
    misleading = {}
    for length in CUTS:
        files, plan = repair(length, in_backup, offline, has_history)
        if guest_of(files[VM].encode()).volumes - {DISK, SECOND, MOVED}:
            assert plan.failures
            only = [x for x in advised(plan) if "--only" in x]
            key = files[VM].splitlines()[-1].partition(":")[0]
            misleading |= {files[VM][-20:]: x for x in only if key not in x}
    assert misleading == {}
