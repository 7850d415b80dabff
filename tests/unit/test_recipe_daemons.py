"""Each recipe says which daemon it needs, and has a test with each daemon that it claims."""

import re
import tomllib

from tests.support.recipes import DOCS, all_recipes, recipe_named

TESTS = DOCS.parent / "tests"
TYPED = tomllib.loads((TESTS / "typed_recipes.toml").read_text())

DAEMONS = {"either": {"ours", "stock"}, "ours": {"ours"}, "stock": {"stock"}}
STATEMENT = re.compile(
    r"\*\*Applies to:\*\* (?:(?P<either>both daemons\.)"
    r"|(?P<ours>Python pmxcfs only\. With the C daemon, \S)"
    r"|(?P<stock>the C daemon only\. With Python pmxcfs, \S))"
)
NEEDS_THE_C_DAEMON = re.compile(r'NEEDS_C|EITHER_DAEMON|"reference"|"pve-packages"|\bc_image')


def recipes():
    """Yield the name and the first paragraph of each section with commands for a node."""
    for page in sorted(DOCS.glob("*.md")):
        for section in re.split(r"^#+ ", page.read_text(), flags=re.M):
            if re.search(r"^    node\d# ", section, re.M):
                title, opening, *_ = section.split("\n\n")
                yield f"{page.name}: {title}", " ".join(opening.split())


def test_each_recipe_begins_with_its_daemon_and_the_alternative():
    assert [name for name, opening in recipes() if not STATEMENT.match(opening)] == []


def test_each_recipe_is_typed_with_the_daemons_that_it_claims():
    """A gap is only allowed if the page tells its reader."""
    claimed = set()
    for name, opening in recipes():
        if "has no automated test" in opening:
            continue
        kind = STATEMENT.match(opening).lastgroup
        if "only tested with Python pmxcfs" in opening:
            kind = "ours"
        claimed |= {(name, daemon) for daemon in DAEMONS[kind]}
    typed = set()
    for by_kind in TYPED.values():
        for kind, names in by_kind.items():
            typed |= {(name, daemon) for name in names for daemon in DAEMONS[kind]}
    assert claimed == typed


def test_no_command_that_repairs_or_changes_a_cluster_has_an_example_address():
    """It takes addresses from corosync.conf, or from variables that the reader has to set."""
    steps = [
        step
        for page, title in all_recipes()
        if page in ("cluster.md", "network.md", "recovery.md")
        for step in recipe_named(page, title, sets_variables=False).steps
        if not step.command.startswith("EDITOR=")  # the test's own edit
    ]
    assert len(steps) > 100
    assert [step for step in steps if re.search(r"10\.\d+\.0\.|fd00:|node\d", step.command)] == []


def test_the_listed_tests_exist_and_ask_for_the_c_daemon():
    for test, by_kind in TYPED.items():
        module, function = test.split("::")
        source = (TESTS / module).read_text()
        assert f"def {function}(" in source, test
        assert list(by_kind) == ["ours"] or NEEDS_THE_C_DAEMON.search(source), test
