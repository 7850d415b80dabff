"""Reads docstrings, fields and signatures as they are written, which no Python version alters."""

import ast
import inspect
import re
import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from reference.markdown import paragraphs, prose, terms

_SECTION = re.compile(r"^(Args|Attributes|Raises|Returns):\n((?: {4}.*\n?)+)", re.M)
SIGNATURE_COLUMNS_MAX = 80


@dataclass(frozen=True, slots=True)
class Field:
    """A field of a class, described by its comment or by the class's ``Attributes``."""

    annotation: str
    about: str


def description(subject: object) -> str:
    """Return a docstring as Markdown, without its ``Attributes``."""
    text = inspect.getdoc(subject) or ""
    blocks = [paragraphs(_SECTION.sub("", text))]
    for title, body in _SECTION.findall(text):
        if title == "Args":
            blocks.append(terms((f"`{name}`", about) for name, about in _entries(body).items()))
        elif title != "Attributes":
            blocks.append(f"{title}: {prose(body)}")
    return "\n\n".join(blocks)


def _entries(body: str) -> dict[str, str]:
    found = re.findall(r"^ {4}\**(\w+): (.*(?:\n {8}.*)*)", body, re.M)
    return {name: prose(text) for name, text in found}


def fields(kind: type) -> dict[str, Field]:
    """Return the public fields of a class and its bases, or the members of an enum."""
    if not kind.__module__.startswith("pmxcfs"):
        return {}
    found = {name: field for base in kind.__bases__ for name, field in fields(base).items()}
    listed = _entries(dict(_SECTION.findall(inspect.getdoc(kind) or "")).get("Attributes", ""))
    lines, classes = _module(inspect.getfile(kind))
    for node in classes[kind.__name__].body:
        match node:
            case ast.AnnAssign(target=ast.Name(name)):
                annotation = ast.unparse(node.annotation)
            case ast.Assign(targets=[ast.Name(name)]) if name.isupper():
                annotation = ""
            case _:
                continue
        if not name.startswith("_") and not annotation.startswith("ClassVar"):
            comment = prose(lines[node.lineno - 1].partition("  # ")[2])
            inherited = found[name].about if name in found else ""
            found[name] = Field(annotation, listed.get(name) or comment or inherited)
    return found


@cache
def _module(path: str) -> tuple[list[str], dict[str, ast.ClassDef]]:
    text = Path(path).read_text()
    classes = {node.name: node for node in ast.parse(text).body if isinstance(node, ast.ClassDef)}
    return text.splitlines(), classes


def signature(function: Callable[..., object], name: str) -> str:
    """Return how a function is called under this name, without ``self``."""
    node = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    assert isinstance(node, ast.FunctionDef)
    for group in (node.args.posonlyargs, node.args.args):
        group[:] = [each for each in group if each.arg not in ("self", "cls")]
    arguments = ast.unparse(node.args)
    result = f" -> {ast.unparse(node.returns)}" if node.returns and node.name != "__init__" else ""
    if len(name + arguments + result) > SIGNATURE_COLUMNS_MAX:
        arguments = "\n    " + re.sub(r", (?=\w+: |[*/])", ",\n    ", arguments) + ",\n"
    return f"{name}({arguments}){result}"
