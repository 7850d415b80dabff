"""The holder of a dead mount is named by its cgroup."""

import pytest

from pmxcfs.tools.diagnosis.dead_mounts import _holder_of


@pytest.mark.parametrize(
    ("cgroup", "name", "command"),
    [
        ("/lxc/101/ns/init.scope", "container 101", "pct reboot 101"),
        ("/machine.slice/libpod-0123456789abcdef.scope", "container 0123456789ab", "podman"),
        ("/machine.slice/machine-ct.scope/payload", "container ct", "machinectl reboot"),
        ("/machine.slice/systemd-nspawn@ct.service/payload", "container ct", "machinectl reboot"),
        ("/system.slice/web.service", "web.service", "systemctl restart web.service"),
    ],
)
def test_holder_is_named_with_its_restart_command(tmp_path, cgroup, name, command):
    (tmp_path / "cgroup").write_text(f"0::{cgroup}\n")
    holder, [advice] = _holder_of(tmp_path)
    assert holder == name
    assert advice.startswith(command)
