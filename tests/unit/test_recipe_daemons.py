"""Each recipe has a test with both daemons, unless it says that it is only for one."""

import re
import tomllib

from pmxcfs.tools.system.c_daemon.verbs import INSTEAD
from tests.support.pages import section
from tests.support.recipes import DOCS, all_recipes, recipe_named

TESTS = DOCS.parent / "tests"
TYPED = tomllib.loads((TESTS / "typed_recipes.toml").read_text())

DAEMONS = {"either": {"ours", "stock"}, "ours": {"ours"}, "stock": {"stock"}}
EXCEPTION = re.compile(
    r"(?P<ours>\*\*Python pmxcfs only\.\*\* With the C daemon, \S)"
    r"|(?P<stock>\*\*C daemon only\.\*\* With Python pmxcfs, \S)"
)
NEEDS_THE_C_DAEMON = re.compile(r'NEEDS_C|EITHER_DAEMON|"reference"|"pve-packages"|\bc_image')


def sections_of(page):
    """Yield the title, the first paragraph and the text of each section."""
    for part in re.split(r"^#+ ", page.read_text(), flags=re.M)[1:]:
        title, _, text = part.partition("\n\n")
        yield title, " ".join(text.partition("\n\n")[0].split()), text


def recipes():
    """Yield the name, the daemons and the first paragraph of each section with a node's command."""
    for page in sorted(DOCS.glob("*.md")):
        sections = list(sections_of(page))
        of_page = EXCEPTION.match(sections[0][1])
        for title, opening, text in sections:
            if re.search(r"^    node\d# ", text, re.M):
                exception = EXCEPTION.match(opening) or of_page
                kind = exception.lastgroup if exception else "either"
                yield f"{page.name}: {title}", kind, opening


def test_each_exception_begins_its_section_and_names_the_alternative():
    for page in DOCS.glob("*.md"):
        for title, opening, text in sections_of(page):
            marks = re.findall(r"(?:pmxcfs|daemon) only\.\*\*|\*\*Applies to", text)
            assert len(marks) == bool(EXCEPTION.match(opening)), f"{page.name}: {title}"


def test_the_list_of_what_the_c_daemon_lacks_has_each_command_that_is_refused():
    listed = section("docs/install.md", "What works with which daemon")
    lacking = " ".join(row.split("|")[1] for row in listed.splitlines() if row.startswith("|"))
    assert [verb for verb in INSTEAD if f"`{verb}`" not in lacking] == []


def test_each_recipe_is_typed_with_the_daemons_that_it_claims():
    """A gap is only allowed if the page tells its reader."""
    claimed = set()
    for name, stated, opening in recipes():
        if "has no automated test" in opening:
            continue
        kind = "ours" if "only tested with Python pmxcfs" in opening else stated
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
