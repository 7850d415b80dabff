"""The holder of a dead mount is named by its cgroup."""

import pytest

from pmxcfs.tools.explain.facts import DeadMount
from tests.unit.tools.reports import WORKS, findings, status


@pytest.mark.parametrize(
    ("cgroup", "name"),
    [
        ("/lxc/101/ns/init.scope", "container 101"),
        ("/machine.slice/libpod-0123456789abcdef.scope", "container 0123456789ab"),
        ("/machine.slice/machine-ct.scope/payload", "container ct"),
        ("/machine.slice/systemd-nspawn@ct.service/payload", "container ct"),
        ("/system.slice/web.service", "web.service"),
        ("/user.slice", "process 7"),
    ],
)
def test_the_holder_is_named_but_not_restarted(cgroup, name):
    mount = DeadMount(7, f"0::{cgroup}\n", ["/etc/pve"])
    [notice] = findings(status(), WORKS, dead_mounts=[mount]).notices
    assert notice.sentence.startswith(f"{name} still has a dead mount")
    assert not notice.has_step
