"""An operator on machines with systemd, who does what `explain` says until a write succeeds."""

import json
import os
import re
import shutil
from functools import partial
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.provider import on_all
from pmxcfs_lab.providers.machines.images import store

from pmxcfs.core.advice import Recipe
from tests.e2e.diagnosis.ha_machines import image
from tests.support.c_daemon import C_UNIT, libraries_of
from tests.support.recipes import is_printed, recipe_named

WITHIN_S = 60 * PATIENCE
WRITE = "test -e /etc/pve/.version && timeout 5 sh -c 'date +%N >/etc/pve/probe'"
START_AGAIN = "timeout 20 systemctl start pve-cluster corosync"
EXPECT_ONE = "corosync-quorumtool -e 1"
"""What `pvecm expected 1` executes."""


def image_with_the_c_daemon(layer):
    """Return the image of this checkout, with the C daemon and its unit in the place of ours."""
    base = store.find(image(), print)
    program = os.environ["PMXCFS_REFERENCE"]
    files = {"usr/bin/pmxcfs": program}
    for library in libraries_of(program):
        place = library.parent.resolve().relative_to("/") / library.name
        if not any(Path(each, place).exists() for each in base.split(":")):
            files[place] = library
    for place, source in files.items():
        (layer / place).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, layer / place)
    (layer / "usr/lib/systemd/system").mkdir(parents=True)
    (layer / "usr/lib/systemd/system/pve-cluster.service").write_text(C_UNIT)
    return f"{layer}:{base}"


class OnCall:
    """Types on the machines of a lab, and prints a transcript."""

    def __init__(self, lab):
        self.lab = lab
        self.nodes = lab.plan.names
        self.addresses = {node: lab.plan.address(node) for node in self.nodes}
        for node in self.nodes:
            lab.write(node, "/root/.ssh/lab", Path(lab.access(node).key_file).read_bytes())
            settings = b"IdentityFile ~/.ssh/lab\nStrictHostKeyChecking no\nLogLevel error\n"
            lab.write(node, "/root/.ssh/config", settings)
            lab.run(node, "chmod", "-R", "go=", "/root/.ssh")

    def shell(self, node, command):
        return self.lab.exec(
            node,
            "sh",
            "-c",
            f"exec 2>&1; EDITOR='cp /root/hosts'; {command}",
            timeout_s=2 * WITHIN_S,
        )

    def attempt(self, node, command):
        ended = self.shell(node, command)
        print(f"{node}# {command}\n{ended.stdout.decode()}", end="", flush=True)
        return ended

    def run(self, node, command, expected=""):
        ended = self.attempt(node, command)
        assert ended.exit_status == 0, ended.stdout.decode()
        assert is_printed(ended.stdout.decode(), expected)
        return ended.stdout.decode()

    def until(self, node, command, expected=""):
        def succeeds():
            self.run(node, command, expected)

        eventually(succeeds, within_s=WITHIN_S, every_s=3)

    def everywhere(self, command):
        on_all(self.nodes, partial(self.run, command=command))

    def finding(self, node, words):
        """Wait until the first finding has these words, and return it."""

        def look():
            said = json.loads(self.shell(node, "pmxcfs-ctl explain --json").stdout)
            first = [*said.get("causes", ()), *said.get("concerns", ()), said.get("error")][0]
            assert re.search(words, json.dumps(first)), json.dumps(said)
            return first

        first = eventually(look, within_s=WITHIN_S, every_s=3)
        assert self.attempt(node, "pmxcfs-ctl explain").stdout.count(b"Next step") <= 1
        return first

    def obey(self, node, words, *, knowing=None):
        """Take the next step of a finding. Of its choices, take the one that is known to apply."""
        finding = self.finding(node, words)
        if finding["fix"]:
            self.run(node, finding["fix"])
            return
        choices = [each for each in finding["choices"] if knowing and each["if"] == knowing.value]
        assert finding["recipe"] or choices, "there is no next step"
        named = finding["recipe"] or choices[0]
        self.follow(node, Recipe((named["page"], named["title"])))

    def follow(self, node, recipe):
        """Type a recipe, in which node3 has the problem, and node1 and node2 are the others."""
        others = [each for each in self.nodes if each != node] or [node]
        roles = {"1": others[0], "2": others[-1], "3": node}
        for step in recipe_named(*recipe.value).steps:
            line = re.sub(r"10\.97\.0\.(\d)", partial(self._address, roles), step.command)
            line = re.sub(r"\bnode(\d)", lambda match: roles[match[1]], line)
            type_in = self.until if step.only_looks else self.run
            type_in(roles[step.node[-1]], line, "\n".join(step.expected))

    def _address(self, roles, match):
        return self.addresses[roles[match[1]]]

    def assert_healthy(self):
        """Wait until each node's write reaches the others, and nothing needs attention."""
        for node in self.nodes:
            self.until(node, WRITE)
            written = self.run(node, "cat /etc/pve/probe")
            on_all(self.nodes, partial(self.until, command="cat /etc/pve/probe", expected=written))
        on_all(self.nodes, partial(self.until, command="pmxcfs-ctl explain"))
