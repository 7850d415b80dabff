"""Each page, heading and code block of the manual that a program or a test names exists.

Many tests that type the manual's commands are slow, and a message is only read when something is
broken. This module finds their references in the source text instead.
"""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

from tests.support import pages, recipes
from tests.support.doc_links import anchors_of

ROOT = Path(__file__).parents[3]
FOLDERS = (".github", "bench", "ci", "docs/monitoring", "examples", "lab", "packaging", "pmxcfs")

PREFIX = r"\{MANUAL_DIR\}/|/usr/share/doc/pmxcfs/|\$\w+/|(?:\.\./)+"
PAGE = rf"(?<![\w/.:$-])(?:{PREFIX})?(?P<page>\w[\w/-]*\.md)\b"
QUOTED = r'\\?"([^"\\{}]+)\\?"'
PAGE_FIRST = re.compile(
    rf"{PAGE}(?:#(?P<anchor>[\w-]+)|[,:] (?P<headings>{QUOTED}(?:,? (?:and )?{QUOTED})*))?"
)
HEADING_FIRST = re.compile(rf"(?P<headings>{QUOTED}) in {PAGE}(?P<anchor>)")

READERS = {
    "blocks": pages.blocks,
    "typed": pages.typed,
    "recipes_in": recipes.recipes_in,
    "recipe_named": lambda page, title: recipes.recipe_named(page, title).steps,
    "type_from": lambda page, title: recipes.recipe_named(page, title).steps,
}


@cache
def sources(*folders):
    """Return the text of each file in these folders that names a page, except the pages."""
    files = (path for folder in folders for path in ROOT.glob(folder) if path.is_file())
    texts = {
        path: path.read_text(errors="replace")
        for path in files
        if path.suffix not in (".md", ".pyc", ".so", ".c")
        and not any(part.endswith(".egg-info") for part in path.parts)
        and path != Path(__file__)
    }
    return {path: text for path, text in texts.items() if ".md" in text}


def programs():
    return sources("[A-Za-z]*", *(f"{folder}/**/*" for folder in FOLDERS))


def page_at(name, folder=ROOT):
    """Return the page with this path in the repository, in docs or in the folder, or None."""
    return next((at / name for at in (ROOT, ROOT / "docs", folder) if (at / name).is_file()), None)


def headings_of(page):
    return re.findall(r"(?m)^#+ (.*)", page.read_text().replace("`", ""))


def broken_references(text, folder=ROOT):
    """Yield each `PAGE`, `PAGE#anchor`, `PAGE, "Heading"` and `"Heading" in PAGE` that is wrong."""
    text = re.sub(r"\s*\n\s*(?:# )?", " ", text)
    for found in (*PAGE_FIRST.finditer(text), *HEADING_FIRST.finditer(text)):
        page = page_at(found["page"], folder)
        if (
            page is None
            or (found["anchor"] and found["anchor"] not in anchors_of(page))
            or not {*re.findall(QUOTED, found["headings"] or "")} <= {*headings_of(page)}
        ):
            yield found[0]


def test_a_wrong_reference_is_found():
    right = 'docs/cluster.md, "Cluster" and\n  "Add a host"; "Add a host" in cluster.md#add-a-host'
    wrong = ["docs/gone.md", "cluster.md#gone", 'cluster.md, "Gone"', '"Gone" in cluster.md']
    assert list(broken_references("; ".join([right, *wrong]))) == wrong


def test_messages_docstrings_and_scripts_name_existing_sections():
    assert len(programs()) > 50
    broken = [
        f"{path.relative_to(ROOT)}: {reference}"
        for path, text in programs().items()
        if path.name not in ("mkdocs.yml", "build.sh") and path.parent.name != "reference"
        for reference in broken_references(text, path.parent)
    ]
    assert not broken, "\n".join(broken)


def strings_of(nodes, constants):
    """Return the leading arguments that are literal strings, or names of such."""
    found = []
    for node in nodes:
        text = constants.get(node.id) if isinstance(node, ast.Name) else getattr(node, "value", 0)
        if not isinstance(text, str):
            break
        found.append(text)
    return found


def assert_unpacks(target, value):
    """Assert that an assignment to this target would find as many values as it expects."""
    if isinstance(target, ast.Tuple | ast.List):
        fixed = [each for each in target.elts if not isinstance(each, ast.Starred)]
        if fixed != target.elts:
            assert len(value) >= len(fixed)
            return
        for part, each in zip(fixed, value, strict=True):
            assert_unpacks(part, each)


def readings():
    """Yield each call that reads the manual: its reader, arguments, and the node that uses it."""
    for path, text in sources("tests/**/*.py").items():
        if not re.search(rf"\b({'|'.join(READERS)})\(", text):
            continue
        module = ast.parse(text)
        constants = {
            node.targets[0].id: node.value.value
            for node in module.body
            if isinstance(node, ast.Assign)
            and isinstance(node.targets[0], ast.Name)
            and isinstance(node.value, ast.Constant)
        }
        for user in ast.walk(module):
            for call in ast.iter_child_nodes(user):
                name = getattr(call.func, "id", "") if isinstance(call, ast.Call) else ""
                arguments = strings_of(call.args[:2], constants) if name in READERS else []
                if arguments and len(arguments) == len(call.args[:2]):
                    yield pytest.param(name, arguments, user, id=f"{path.name}:{call.lineno}")


@pytest.mark.parametrize(("reader", "arguments", "user"), list(readings()))
def test_a_test_finds_the_blocks_that_it_types(reader, arguments, user):
    found = READERS[reader](*arguments)
    assert found
    if isinstance(user, ast.Assign):
        assert_unpacks(user.targets[0], found)
    if isinstance(user, ast.Subscript) and isinstance(user.slice, ast.Constant):
        assert found[user.slice.value]


def test_the_tests_name_existing_pages():
    named = {
        name
        for text in sources("tests/**/*.py").values()
        for name in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", text)
    }
    assert len(named) > 5
    assert {name for name in named if not page_at(name)} == set()


def test_the_site_names_existing_sections_and_lists_every_page():
    def source_of(name):
        return page_at(name.replace(".html", ".md").replace("security-policy", "SECURITY"))

    listed = re.findall(r"(?m)^ +- .*?(\S+\.md)$", (ROOT / "mkdocs.yml").read_text())
    assert {*ROOT.glob("docs/**/*.md")} <= {*map(source_of, listed)}
    rows = (ROOT / "tests/site/queries.tsv").read_text().splitlines()
    answers = [name for row in rows for name in row.split("\t")[1].split()]
    assert {name for name in (*listed, *answers) if not source_of(name)} == set()

    vocabulary = (ROOT / "packaging/site/vocabulary.js").read_text()
    broken = [
        f"{name}#{anchor}"
        for name, anchor in re.findall(r"(?m)^(\S+\.html)#?(\S*)", vocabulary)
        if not source_of(name) or (anchor and anchor not in anchors_of(source_of(name)))
    ]
    assert not broken, "\n".join(broken)
