"""Advice cannot carry a line that may do harm, and its recipes exist."""

import re
import shlex

import pytest

from pmxcfs.advice import Advice, Recipe
from tests.support.recipes import DOCS

HARMFUL = [
    "systemctl restart corosync",
    "systemctl stop pve-cluster",
    "ssh 10.0.0.2 systemctl restart pve-cluster",
    "ssh -oProxyCommand=reboot node2 ls",
    "corosync-quorumtool -e 1",
    "pvecm expected 1",
    "pmxcfs-ctl cluster leave",
    "pmxcfs-ctl undo --force /etc/pve",
    "pmxcfs-ctl cluster edit --force",
    "nft delete rule inet filter input handle 4",
    "rm /etc/corosync/authkey",
    "find /etc/pve -delete",
    "journalctl --vacuum-size 1",
    "ip link set eth0 down",
    "cat /dev/null >/etc/pve/corosync.conf",
    "ls; reboot",
    "ls $(reboot)",
    "ls\nreboot",
    "ls | xargs rm",
    "systemctl start corosync && reboot",
    "systemctl reset-failed pve-cluster; systemctl start pve-cluster",
    "systemctl start corosync   # only if it was stopped by mistake",
]


@pytest.mark.parametrize("line", HARMFUL)
def test_a_harmful_or_conditional_line_is_neither_a_check_nor_a_fix(line):
    with pytest.raises(ValueError, match="not known to change nothing"):
        Advice("code", "sentence", checks=(line,))
    with pytest.raises(ValueError, match="name a recipe"):
        Advice("code", "sentence", fix=line)


def test_a_fix_is_no_check_and_there_is_only_one_next_step():
    with pytest.raises(ValueError, match="not known to change nothing"):
        Advice("code", "sentence", checks=("systemctl start corosync",))
    with pytest.raises(ValueError, match="one next step"):
        Advice("code", "sentence", fix="systemctl start corosync", recipe=Recipe.STOP_HA)


@pytest.mark.parametrize("name", ["a b", "it's", "$(x); y | z && w\n", '"', "", "-x y"])
def test_any_quoted_value_is_accepted(name):
    word = shlex.quote(name)
    advice = Advice("code", "sentence", (), (f"ssh {word} ls {word}",), f"chown root {word}")
    assert advice.as_json()["commands"] == (*advice.checks, advice.fix)


@pytest.mark.parametrize("recipe", Recipe)
def test_each_recipe_is_a_heading_of_the_manual(recipe):
    page, title = recipe.value
    assert title in re.findall(r"(?m)^#+ (.*)", (DOCS / page).read_text())
