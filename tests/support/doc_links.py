"""Finds broken links in a Markdown document."""

import re

_LINK = re.compile(r"\]\(([^)\s]+)\)")
_CODE = re.compile(r"`[^`]*`|^ {4}[^\n]*$|^```.*?^```", re.M | re.S)


def anchors_of(document):
    """Return the anchors of a document's headings."""
    found = set[str]()
    for heading in re.findall(r"^#+ (.*)$", document.read_text(), re.M):
        word = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        number = 0
        while (anchor := f"{word}-{number}" if number else word) in found:
            number += 1
        found.add(anchor)
    return found


def dead_links(document):
    """Yield the links whose target in the repository does not exist."""
    for link in _LINK.findall(_CODE.sub("", document.read_text())):
        if "://" in link:
            continue
        name, _, anchor = link.partition("#")
        target = (document.parent / name).resolve() if name else document
        if not target.exists() or (anchor and anchor not in anchors_of(target)):
            yield link
