"""The lab, its plugin and the test suite, typed from README.md and the manual."""

import re

import pytest

from tests.support.bare import CLONE
from tests.support.pages import blocks, typed

pytestmark = pytest.mark.needs("root", "fuse")


def test_make_lab_up_starts_a_cluster(machine):
    (clone, *start), partition = typed("README.md", "Try it")
    machine.run(clone.replace("URL", CLONE), cwd="/var/tmp")  # the rest runs in the machine's clone
    outputs = [machine.run(command) for command in start]
    assert outputs[-1] == "hello"
    for command in partition:
        if refusal := re.search("# (Permission denied|node3 is read-only)$", command):
            status, output = machine.attempt(command)
            assert status != 0
            assert refusal[1] in output
        else:
            machine.run(command)
    for command in typed("docs/lab.md", "Start it")[0]:
        machine.run(command)


def test_whole_machines_boot_from_an_image_that_is_built_on_demand(machine):
    for command in typed("docs/lab-runtimes.md", "Machines")[0]:
        machine.run(command)
    lab = ".venv/bin/pmxcfs-lab"
    machine.run(f"{lab} wait && {lab} ssh 3 'echo hello >/etc/pve/greeting' && {lab} wait")
    assert machine.run(f"{lab} ssh 1 cat /etc/pve/greeting") == "hello"
    machine.run("make lab-down")


@pytest.mark.parametrize("source", ["checkout", "wheel", "git"])
def test_plugin_installed_by_pip_runs_the_readme_test(machine, source):
    *preparation, install = typed("docs/lab-tests.md", "Install the plugin")[0]
    for command in preparation:
        machine.run(command)
    if source == "checkout":
        machine.run(install)
    else:
        others = typed("docs/lab-tests.md", "Install the plugin")[1]
        (install,) = (line for line in others if {"wheel": ".whl", "git": "git+"}[source] in line)
        if source == "wheel":
            machine.run("/opt/venv/bin/pip wheel --no-deps -w /root .")
            (wheel,) = machine.path("/root").glob("pmxcfs-*.whl")
            install = install.replace("pmxcfs-VERSION.whl", wheel.name)
        # Debian 12's pip refuses a URL without a host.
        machine.run(install.replace("git+URL", f"git+file://localhost{CLONE}"), cwd="/root")
    machine.run(f"cp -r examples/config-backup /root/project && rm -rf {CLONE}")
    test = blocks("README.md", "Test your own tools on a cluster that breaks")[0]
    machine.path("/root/project/test_readme.py").write_text(test)
    output = machine.run("/opt/venv/bin/pytest", cwd="/root/project")
    assert re.search(r"test_readme.py \.", output)


def test_make_test_passes(machine):
    command = typed("README.md", "Test it")[0][0]
    assert re.search(r"\d+ passed", machine.run(command))
