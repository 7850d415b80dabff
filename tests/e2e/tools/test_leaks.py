"""No command, log, hook, metric or report contains a secret, unless the operator asks for it.

The same run shows that no command changes /etc/pve without the operator's consent.

Alerts are made from the metrics, and from the output of ``status`` and ``backup``.
"""

import json
import os
from hashlib import sha256

import pytest

from tests.e2e.nodes import PYTHON, REPOSITORY
from tests.support.planted_secrets import IN_TREE, MARKER, ordinary, planted

pytestmark = pytest.mark.lab_has("namespaces")

USAGE_ERROR = 255


@pytest.fixture(
    scope="module",
    params=[
        "mock",
        pytest.param("real", marks=[pytest.mark.needs("perl"), pytest.mark.tier("release")]),
    ],
)
def node(make_lab, request):
    lab = make_lab(1)
    modules = f"PERL5LIB={os.environ['PVE_PERL_LIB']}" if request.param == "real" else ""
    script = (
        f"mkdir /run/leaks && cd /run/leaks && PATH=$(dirname {PYTHON}):$PATH "
        f"{modules} PYTHONPATH={REPOSITORY} {PYTHON} -m tests.e2e.tools.every_command"
    )
    ended = lab.exec("node1", "sh", "-c", script, timeout_s=1100)
    assert ended.exit_status == 0, ended.stderr.decode()
    result = json.loads(ended.stdout)
    for name, path in lab.logs("node1").items():
        text = path.read_text(errors="replace") if path.exists() else ""
        result["said"].append({"line": ["log", name], "status": 0, "text": text})
    lab.down()
    return result


def said_by(node, *words):
    return [each for each in node["said"] if {*words} <= {*each["line"]}]


def is_asked_for(line):
    return "--show-secrets" in line or line[:2] == ["pmxcfs-ctl", "show"]


def is_its_own_consent(line):
    """These commands exist to change corosync.conf, and only ask if that is risky."""
    is_edit = line[1] == "cluster" and line[2] in ("edit", "invite", "leave")
    return is_edit and "--dry-run" not in line


def test_nothing_contains_a_secret_or_a_hash_that_would_confirm_a_guess(node):
    files = (content for number in range(1, 9) for content in planted(IN_TREE, number).values())
    hashes = {sha256(content).hexdigest()[:16] for content in files}
    leaks = {}
    for each in node["said"]:
        found = MARKER.findall(each["text"]) + [x for x in hashes if x in each["text"]]
        if found and not is_asked_for(each["line"]):
            text = next(line for line in each["text"].splitlines() if found[0] in line)
            leaks[" ".join(each["line"])] = text[:200]
    assert not leaks, json.dumps(leaks, indent=1)


def test_only_a_command_that_was_agreed_to_changes_the_tree(node):
    """A new command is covered too, since the lines come from the argument parsers."""
    runs = [each for each in node["said"] if each.get("changed")]
    unasked = (x for x in runs if "--yes" not in x["line"] and not is_its_own_consent(x["line"]))
    assert {" ".join(each["line"]): each["changed"] for each in unasked} == {}
    assert runs, "no command has changed anything"
    assert not any("/etc/pve/made-by-proxmox" in each["changed"] for each in runs)


def test_every_command_has_run(node):
    assert len(node["commands"]) > 30
    for words in node["commands"]:
        assert {each["status"] for each in said_by(node, *words)} - {USAGE_ERROR}, words
    assert [each for each in node["said"] if "Traceback" in each["text"]] == []


@pytest.mark.parametrize(
    "command", ["pmxcfs-db diff", "pmxcfs-db --host-files", "restore", "undo", "merge", "edit"]
)
def test_a_diff_was_printed_and_has_the_secrets_on_request(node, command):
    runs = said_by(node, *command.split())
    assert any("HIDDEN" in each["text"] for each in runs)
    assert any(MARKER.search(each["text"]) for each in runs if "--show-secrets" in each["line"])


@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("pmxcfs-ctl diff status.cfg", f"\tport {ordinary(6)}"),
        ("pmxcfs-ctl diff status.cfg --show-secrets", "token c0ffee"),
        ("pmxcfs-ctl history 100", "cipassword HIDDEN -> HIDDEN-NEW"),
        ("pmxcfs-ctl history --patch", "+cipassword: HIDDEN-NEW"),
        ("pmxcfs-ctl history --by-key --json", '"key": "token"'),
        ("pmxcfs-ctl diff --since", "token HIDDEN -> HIDDEN-NEW"),
        ("pmxcfs-ctl diff old.tar.gz", "token HIDDEN -> HIDDEN-NEW"),
        ("left.txt", "HIDDEN"),
        ("advice", "HIDDEN"),
        ("watch --json", "user.cfg"),
        ("watch --run", "PATH="),
        ("metrics", "pmxcfs_"),
        ("log pmxcfs", "debug"),
    ],
)
def test_the_search_has_covered(node, source, text):
    assert any(text in each["text"] for each in said_by(node, *source.split()))
