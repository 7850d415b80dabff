"""The built site is complete, and needs nothing from outside."""

import html
import os
import re
import shutil
import subprocess
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

REPOSITORY = Path(__file__).parents[2]


def addresses(text, tags):
    found = re.findall(rf'<(?:{tags})\b[^>]*?\s(?:href|src)="([^"]*)"', text)
    return {urlsplit(html.unescape(each)) for each in found}


@pytest.fixture(scope="module")
def pages(site):
    return {path: path.read_text() for path in site.rglob("*.html")}


def test_every_page_is_in_the_navigation(site, pages):
    docs = REPOSITORY / "docs"
    written = {str(path.relative_to(docs).with_suffix(".html")) for path in docs.rglob("*.md")}
    navigation = pages[site / "index.html"].partition("<article")[0]
    assert written <= {os.path.normpath(each.path) for each in addresses(navigation, "a")}


def test_every_linked_file_and_picture_exists(pages):
    """The generator only checks links to pages."""
    files = {
        path.parent / unquote(each.path)
        for path, text in pages.items()
        for each in addresses(text, r"\w+")
        if each.path and not each.scheme
    }
    assert [path for path in files if not path.is_file()] == []


def test_nothing_is_loaded_from_another_host(site, pages):
    for path in (*pages, *site.rglob("*.css"), *site.rglob("*.svg")):
        text = path.read_text()
        assert not [each for each in addresses(text, "script|link|img|iframe") if each.netloc], path
        assert not re.findall(r"""(?:url\(|@import )["']?(?:https?:)?//""", text), path


def test_lists_and_tables_are_rendered_as_on_github(pages):
    """Unlike GitHub, the generator needs a blank line before them, and four spaces to nest them."""
    unrendered = [
        (path.name, line)
        for path, text in pages.items()
        for line in re.sub(r"<pre.*?</pre>", "", text, flags=re.S).splitlines()
        if re.match(r" *(- |\d\. |\| ?---)", line)
    ]
    assert unrendered == []


@pytest.mark.parametrize("link", ["nowhere.md", "../CHANGELOG.md#nowhere"])
def test_a_dead_link_fails_the_build(site, tmp_path, link):
    for folder in ("packaging/site", "dependencies/locked"):
        shutil.copytree(REPOSITORY / folder, tmp_path / folder)
    settings = (REPOSITORY / "mkdocs.yml").read_text().partition("\nnav:")[0]
    (tmp_path / "mkdocs.yml").write_text(settings)
    for name in ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "LICENSE"):
        (tmp_path / name).write_text("# Title\n")
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/index.md").write_text(f"# Title\n\n[dead]({link})\n")
    ended = subprocess.run(
        ["make", "-f", REPOSITORY / "Makefile", "site"],
        cwd=tmp_path,
        env={"SITE_TOOLS": str(site.with_name("site-tools")), **os.environ},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode != 0
    assert "does not exist" in ended.stderr
