"""Beside either daemon, an old setting is found and reverted in two commands."""

import pytest

from tests.e2e.recipes import Cook
from tests.e2e.stock import EITHER_DAEMON, lab_with

pytestmark = pytest.mark.lab_has("namespaces")

OLD, NEW = (f"/etc/pve/nodes/{node}/qemu-server/100.conf" for node in ("node1", "node2"))


@pytest.mark.parametrize("daemon", EITHER_DAEMON)
def test_a_setting_of_a_moved_guest_is_found_and_reverted(make_lab, daemon):
    cook = Cook(lab := lab_with(daemon, make_lab, 2))
    cook.run("node1", f"mkdir -p $(dirname {OLD} {NEW})")
    cook.run("node1", f"printf 'cipassword: hunter2\\ncores: 1\\nmemory: 2048\\n' >{OLD}")
    cook.until("node2", f"grep 2048 {OLD}")
    cook.run("node2", "pmxcfs-ctl backup")
    cook.run("node1", f"sed -i s/2048/64/ {OLD}")
    cook.run("node1", f"mv {OLD} {NEW}")
    cook.run("node1", f"sed -i -e 's/cores: 1/cores: 2/' -e s/hunter2/hunter3/ {NEW}")
    cook.until("node2", f"grep hunter3 {NEW}")

    compared = cook.run("node2", "pmxcfs-ctl diff latest 2>/dev/null").decode()
    assert compared.splitlines() == [
        "guest 100, moved node1/qemu-server -> node2/qemu-server",
        "    cipassword HIDDEN -> HIDDEN-NEW",
        "    cores 1 -> 2",
        "    memory 2048 -> 64",
    ]
    said = cook.run("node2", "pmxcfs-ctl history --only memory 100 2>&1").decode()
    assert "100: memory 2048 -> 64, " + ("by" if daemon == "ours" else "since /") in said
    cook.run("node2", said.rpartition("other keys: ")[2].strip() + " --yes")
    assert cook.run("node2", f"cat {NEW}") == b"cipassword: hunter3\ncores: 2\nmemory: 2048\n"
    lab.down()
