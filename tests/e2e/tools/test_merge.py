"""After a partition in which both sides were changed, one command recovers what was lost."""

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.split_brain import ForcedQuorum
from pmxcfs_lab.faults.stalls import DiskStall
from pmxcfs_lab.plan import Options

from tests.e2e.nodes import PYTHON, REPOSITORY
from tests.e2e.recipes import Cook
from tests.support.recipes import recipes_in
from tests.support.scenes.history import printed_commands

GUESTS = "/etc/pve/nodes/node1/qemu-server"

BEFORE = f"""\
mkdir -p {GUESTS} /etc/pve/nodes/node2/qemu-server && cd /etc/pve
printf 'keyboard: de\\nconsole: html5\\nlanguage: de\\n' >datacenter.cfg
printf 'dir: local\\n\\tpath /var/lib/vz\\n' >storage.cfg
for id in 100 101 102 103; do echo "meta: ctime=$id" >{GUESTS}/$id.conf; done
"""
ON_ONE = f"""\
cd /etc/pve
sed -i 's/keyboard: de/keyboard: fr/' datacenter.cfg
printf '\\ndir: one\\n\\tpath /one\\n' >>storage.cfg
echo 'memory: 8192' >>{GUESTS}/100.conf
rm {GUESTS}/102.conf
mv {GUESTS}/101.conf nodes/node2/qemu-server/
echo 'name: made on node1' >{GUESTS}/104.conf
echo 'name: made on node1' >{GUESTS}/105.conf
"""
ON_TWO = """\
cd /etc/pve
sed -i 's/language: de/language: fr/' datacenter.cfg
sed -i 's/vz/two/' storage.cfg
echo 'cores: 2' >>nodes/node1/qemu-server/100.conf
echo 'name: made on node2' >nodes/node2/qemu-server/105.conf
for turn in $(seq 20); do echo $turn >notes; done
"""


@pytest.fixture(scope="module")
def lab(make_lab):
    return make_lab(2)


def test_the_manuals_recipe_merges_the_changes_of_both_sides(lab):
    cook = Cook(lab)
    cook.run("node1", BEFORE)
    lab.trees_are_equal()
    fault = ForcedQuorum((("node1",),))
    fault.split(lab)
    cook.run("node1", ON_ONE)
    cook.run("node2", ON_TWO)
    lab.partition("1", "2", wait=False)  # a second partition must not keep the first from ending
    fault.reconnect(lab)

    assert b"that the cluster does not have" in cook.shell("node1", "pmxcfs-ctl explain").stdout
    assert b"run pmxcfs-ctl merge on it" in cook.run("node2", "pmxcfs-ctl log")
    eventually(
        lambda: cook.run("node2", "pmxcfs-ctl status | grep 'node1 has changes'"), within_s=30
    )
    for recipe in recipes_in("merge.md"):
        cook.carry_out(recipe)

    lab.trees_are_equal()
    shown = cook.run("node2", "cd /etc/pve && cat datacenter.cfg storage.cfg notes")
    assert b" ".join(shown.split()) == (
        b"keyboard: fr console: html5 language: fr dir: local path /var/lib/two "
        b"dir: one path /one 20"
    )
    guests = cook.run("node2", "cd /etc/pve/nodes && echo */qemu-server/*.conf").split()
    assert guests == [
        *(b"node1/qemu-server/%d.conf" % number for number in (100, 103, 104)),
        *(b"node2/qemu-server/%d.conf" % number for number in (101, 105)),
    ]
    assert b"nothing to merge" in cook.run("node1", "pmxcfs-ctl merge")
    for node in ("node1", "node2"):
        assert cook.run(node, "pmxcfs-ctl explain") == b"%b is writable.\n" % node.encode()


@pytest.mark.tier("release")
@pytest.mark.lab_has("namespaces")
def test_a_crash_behind_a_stalled_disk_loses_no_change_and_the_writer_can_merge(make_lab):
    """node1 crashes before it has stored the merge base. It could not save anything itself."""
    cook = Cook(lab := make_lab(3, options=Options(disk=True)))
    cook.run("node1", BEFORE)
    lab.trees_are_equal()
    stall, split = DiskStall("node1"), ForcedQuorum((("node3",),))
    stall.inject(lab)
    split.split(lab)
    cook.run("node2", "echo 'memory: 8192' >>/etc/pve/nodes/node1/qemu-server/100.conf")
    cook.until("node1", f"grep 8192 {GUESTS}/100.conf")
    lab.kill("node1", ["pmxcfs"])
    stall.heal(lab)
    lab.wait(["node1", "node2"], busy=True)
    cook.run("node3", "for turn in $(seq 20); do echo $turn >/etc/pve/notes; done")
    split.reconnect(lab)

    cook.until("node1", "pmxcfs-ctl status | grep 'that the cluster does not have'")
    without_base = cook.shell("node1", "pmxcfs-ctl merge --yes")
    assert without_base.exit_status == 1
    assert b"nothing is merged automatically" in without_base.stdout
    assert b"guest 100" in without_base.stdout
    assert b"8192" in without_base.stdout
    cook.run("node1", f"grep 20 /etc/pve/notes && ! grep 8192 {GUESTS}/100.conf")

    cook.run("node2", "pmxcfs-ctl merge --yes")
    lab.trees_are_equal()
    cook.run("node1", f"grep 20 /etc/pve/notes && grep 8192 {GUESTS}/100.conf")
    assert b"nothing to merge" in cook.run("node1", "pmxcfs-ctl merge")
    lab.down()


@pytest.mark.tier("release")
@pytest.mark.lab_has("namespaces")
def test_a_guest_keeps_its_configuration_while_its_qemu_runs(make_lab):
    cook = Cook(lab := make_lab(2))
    cook.run("node1", BEFORE)
    pid_file, conf = "/run/qemu-server/101.pid", f"{GUESTS}/101.conf"
    qemu = f"qemu-system-x86_64 -S -machine none -display none -daemonize -pidfile {pid_file}"
    cook.run("node1", f"mkdir /run/qemu-server; {qemu}")
    undo = cook.shell("node1", f"pmxcfs-ctl undo --yes --exact {conf}")
    lab.trees_are_equal()
    fault = ForcedQuorum((("node1",),))
    fault.split(lab)
    cook.run("node1", f"mv {conf} /etc/pve/nodes/node2/qemu-server")
    cook.run("node2", ON_TWO)
    fault.reconnect(lab)
    merge = cook.shell("node1", "pmxcfs-ctl merge --yes")
    for ended in (undo, merge):
        assert ended.exit_status == 1
        assert b"guest 101 is running" in ended.stdout
    for line in printed_commands(undo.stdout.decode()):
        cook.shell("node1", line)
    cook.run("node1", f"ls {conf}")

    # A qemu that was killed leaves its PID file behind.
    cook.run("node1", f"kill -9 $(cat {pid_file})")
    moment = undo.stdout.decode().partition("Going back to ")[2].partition(".\n")[0]
    cook.run("node1", f"pmxcfs-ctl undo --yes --exact --since '{moment}' {conf}")
    cook.run("node1", f"test ! -e {conf}")


def report(state, age_s=0):
    """Return a command that publishes a sample of guest 101, as pvestatd does.

    It waits for the cache of ``.rrd`` to expire.
    """
    sample = f"0:a:{state}:0:$(($(date +%s) - {age_s})){':U' * 10}"
    tool = f"{PYTHON} {REPOSITORY}/tests/support/ipc_tool.py"
    return f"{tool} set rrd/pve2.3-vm/101 {sample} && sleep 2"


def started_at_the_prompt(command):
    """Return a script that confirms a command's question, but only after the guest has started."""
    waiting = f"for _ in $(seq 10); do grep -qF [y/N] screen && break; {report('stopped')}; done"
    return f": >screen; ({waiting}; {report('running')}; echo y) | script -qefc '{command}' screen"


@pytest.mark.tier("release")
@pytest.mark.lab_has("namespaces")
def test_only_a_new_sample_proves_that_a_guest_is_stopped(make_lab):
    cook = Cook(lab := make_lab(2))
    cook.run("node1", BEFORE)
    conf = f"{GUESTS}/101.conf"

    def assert_spares_the_guest(command, prepare):
        prepare()
        ended = cook.shell("node1", f"{report('stopped', age_s=60)}; {command} --yes")
        assert ended.exit_status == 1
        assert b"guest 101 may be running" in ended.stdout
        prepare()
        ended = cook.shell("node1", started_at_the_prompt(command))
        assert ended.exit_status == 1
        assert b"guest 101 is running" in ended.stdout.partition(b"[y/N]")[2]
        cook.run("node1", f"ls {conf}")

    def move_it_on_the_losing_side():
        fault = ForcedQuorum((("node1",),))
        fault.split(lab)
        cook.run("node1", f"mv {conf} /etc/pve/nodes/node2/qemu-server")
        cook.run("node2", "for turn in $(seq 20); do echo $turn >/etc/pve/notes; done")
        fault.reconnect(lab)

    assert_spares_the_guest(f"pmxcfs-ctl undo --exact {conf}", lab.trees_are_equal)
    assert_spares_the_guest("pmxcfs-ctl merge", move_it_on_the_losing_side)
