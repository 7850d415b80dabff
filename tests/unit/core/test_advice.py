"""Advice cannot carry a line that may do harm, and its recipes exist."""

import ast
import re
import shlex

import pytest

from pmxcfs.core.advice import Advice, Recipe
from tests.support.recipes import DOCS, recipe_named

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


PRINTED_BY_EARLIER_RELEASES = [
    ("cluster.md", "Clusters of two nodes"),
    ("recovery.md", "Damaged or lost database"),
    ("recovery.md", "No other node is left"),
    ("recovery.md", "On a single host: restore a copy"),
    ("upgrade.md", "If a removal or downgrade stops"),
]


@pytest.mark.parametrize(
    ("page", "title"), [*(each.value for each in Recipe), *PRINTED_BY_EARLIER_RELEASES]
)
def test_each_recipe_is_a_heading_of_the_manual(page, title):
    assert title in re.findall(r"(?m)^#+ (.*)", (DOCS / page).read_text())


@pytest.mark.parametrize(
    "page", ["backup", "cluster", "merge", "network", "recovery", "undo", "upgrade"]
)
def test_each_recipe_begins_with_a_check_and_needs_no_other_hosts_name(page):
    checks_itself = r"pmxcfs-ctl (backup|cluster|merge|move-node|restore|undo) |apt-get "
    checks_itself += "|pmxcfs-db snapshot "
    prepares = r"mkdir -p /mnt/\S+|sed .* \S+ >/root/\S+"
    for title in re.findall(r"(?m)^#+ (.*)", (DOCS / f"{page}.md").read_text()):
        recipe = recipe_named(f"{page}.md", title)
        lines = [each.command for each in recipe.steps if not re.fullmatch(prepares, each.command)]
        # A command's own check does not cover the shell commands after it.
        changes = {*lines} - {each.command for each in recipe.steps if each.only_looks}
        assert recipe.checks or all(re.search(checks_itself, each) for each in changes), title
        assert not re.search(r"ssh node\d|scp .*node\d:", "\n".join(lines)), title
        assert not re.search(r"pmxcfs-.* (--yes|-y)\b", "\n".join(lines)), title


@pytest.mark.parametrize("recipe", [each for each in Recipe if each.needs])
def test_a_recipe_is_only_the_next_step_if_its_preconditions_were_observed(recipe):
    with pytest.raises(ValueError, match="not observed"):
        Advice("code", "sentence", recipe=recipe)
    for is_seen in (False, True):
        advice = Advice("c", "s").leading_to(recipe, seen=dict.fromkeys(recipe.needs, is_seen))
        assert (advice.recipe, advice.choices) == ((recipe, ()) if is_seen else (None, (recipe,)))


def test_no_text_of_a_finding_contains_a_harmful_command():
    """People also paste from sentences. These can quote logs, so the sources are checked."""
    harmful = re.compile(
        r"pvecm (e|delnode (?!does))|quorumtool -e|systemctl (stop|kill|restart corosync)|pmxcfs -l"
        r"|\b(rm|rmdir|pkill|killall) [-/]|kill -9|corosync-keygen|cluster (leave|remove)|--force"
    )
    sources = [path.read_text() for path in (DOCS.parent / "pmxcfs").rglob("*.py")]
    nodes = [node for text in sources if "Advice(" in text for node in ast.walk(ast.parse(text))]
    texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant)]
    assert len(texts) > 500
    assert [*filter(harmful.search, texts)] == []
