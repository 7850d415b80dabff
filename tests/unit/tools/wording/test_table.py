"""A plan is one table, which shows all that is written in 100 columns."""

import re

import pytest

from pmxcfs.tools.planner.decisions import EntryName, Kind, Reason
from pmxcfs.tools.planner.plan import FileChange, Plan
from pmxcfs.tools.wording import table

THIN = b"lvmthin: thin\n\tthinpool data\n\tvgname pve\n\n"
USB = b"dir: usb\n\tpath /usb\n\n"


def guest(vmid, before, after):
    return FileChange(b"nodes/pve/qemu-server/%d.conf" % vmid, before, after)


def shown(plan):
    lines = table.table_lines(table.rows_of_plan(plan, "backup"))
    assert max(map(len, lines)) <= 100
    return [" ".join(each.split()) for each in (*lines, *table.lines_below(plan.decisions))]


def test_each_unit_has_its_keys_its_source_and_its_action_or_reason():
    firewall = FileChange(
        b"firewall/cluster.fw", b"[OPTIONS]\nenable: 1\n", b"[OPTIONS]\nenable: 0\n"
    )
    changes = [
        FileChange(b"storage.cfg", THIN, THIN + USB),
        guest(101, None, b"cores: 2\n"),
        guest(100, b"memory: 64\n", b"memory: 512\n"),
    ]
    decisions = [
        Kind.EFFECT.of(101, Reason.FROM_HISTORY),
        Kind.IMPOSSIBLE.of(firewall.path, Reason.NOT_UNDERSTOOD),
    ]
    *rows, reason = shown(Plan(changes, decisions, withheld={firewall.path: firewall}))
    assert rows == [
        "UNIT CHANGE SOURCE ACTION",
        "guest 100 memory 64 -> 512 backup change",
        "guest 101 on pve, cores 2 history create",
        "storage.cfg:usb type dir, path /usb backup create",
        "firewall/cluster.fw [OPTIONS] enable 1 -> 0 backup stay [1]",
    ]
    assert reason.startswith("not possible: [1] an older version is not known to be safe")


def test_a_mistyped_header_is_shown_and_no_healthy_storage():
    text = "\n".join(
        shown(Plan([FileChange(b"storage.cfg", USB + THIN.replace(b":", b""), USB + THIN)]))
    )
    assert ("-lvmthin thin" in text, "usb" in text) == (True, False)


def test_the_same_change_of_500_guests_is_one_row_and_another_one_is_not_hidden():
    def text(vmid, memory):
        return b"memory: %d\nname: vm%d\n" % (memory, vmid)

    changes = [guest(x, text(x, 7 if x == 300 else 64), text(x, 512)) for x in range(100, 600)]
    assert shown(Plan(changes))[1:] == [
        "guests 100-299, 301-599 memory 64 -> 512 backup change",
        "guest 300 memory 7 -> 512 backup change",
    ]


@pytest.mark.parametrize("count", [1, 50])
def test_long_values_are_wrapped_and_secrets_are_hidden(count):
    tags = ";".join(f"tag{number}" for number in range(30)).encode()
    before, after = b"cipassword: hunter2\ntags: a\n", b"cipassword: hunter3\ntags: %b\n" % tags
    text = "".join(shown(Plan([guest(100 + x, before, after) for x in range(count)])))
    assert "hunter" not in text
    assert "cipassword" in text
    assert tags.decode() in re.sub(r"\s|backup|change", "", text)


def test_a_job_of_vzdump_cron_is_not_named_by_its_line():
    job = b"0 1 * * * root vzdump 100 && curl hc.example/hunter2\n"
    decision = Kind.IMPOSSIBLE.of(EntryName(b"vzdump.cron", job.strip()), Reason.MAY_BE_DELETED)
    for plan in (Plan([FileChange(b"vzdump.cron", b"", job)]), Plan([], [decision])):
        text = " ".join(shown(plan))
        assert ("vzdump.cron" in text, "hunter2" in text) == (True, False)
