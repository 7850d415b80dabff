"""The page of findings: each ``Advice(code, sentence)`` in the source, and a database's problems.

No run produces all findings, so they are read from the syntax tree.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from pathlib import Path

from pmxcfs.tools.offline.findings import ProblemKind
from reference.markdown import Blocks, prose, table, terms
from reference.source import fields

SOURCE = Path(__file__).parents[2] / "pmxcfs"
VARIES = "…"


def page() -> Blocks:
    """List the codes of findings with their messages."""
    yield "# Findings and their codes"
    yield (
        "`pmxcfs-ctl explain`, `status`, `preflight` and a failed start report findings. Each has "
        "a stable `code` in [JSON](json.md#explain), while its wording may change. The next step "
        "depends on what else the node observes, so run `explain` to get it. "
        "[Troubleshooting](../troubleshooting.md) is ordered by symptom."
    )
    yield "## Findings of a node"
    yield f"Each code is followed by its messages. {VARIES} stands for a part that varies."
    found: dict[str, set[str]] = defaultdict(set)
    for path in SOURCE.rglob("*.py"):
        if "Advice(" in (text := path.read_text()):
            for code, sentence in messages(text):
                found[code].add(f'"{prose(sentence)}"')
    yield terms((f"`{code}`", ", or ".join(sorted(found[code]))) for code in sorted(found))
    yield "## Problems of a database"
    yield "[`pmxcfs-db check --json`](pmxcfs-db.md#check) reports these kinds."
    about = fields(ProblemKind)
    yield table(("kind", "meaning"), ((f"`{k}`", about[k.name].about) for k in ProblemKind))


def messages(source: str) -> Iterator[tuple[str, str]]:
    """Yield the code and sentence of each finding in a module; ValueError if a code is computed."""
    module = ast.parse(source)
    for function in ast.walk(module):
        if isinstance(function, ast.FunctionDef):
            for call in _calls(function, "Advice"):
                codes, sentences = (_texts(each, function, module) for each in call.args[:2])
                if any(VARIES in code for code in codes):
                    raise ValueError(f"{function.name}: the code of a finding must be a literal")
                for code, sentence in product(codes, sentences):
                    yield code, re.sub(f"{VARIES}( ?{VARIES})+", VARIES, sentence)


def _calls(scope: ast.AST, name: str) -> Iterator[ast.Call]:
    for node in ast.walk(scope):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == name:
            yield node


def _texts(node: ast.expr, function: ast.FunctionDef, module: ast.Module) -> list[str]:
    """Return the texts that an expression in a function can have."""
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.FormattedValue(value):
            return _texts(value, function, module)
        case ast.IfExp():
            return _texts(node.body, function, module) + _texts(node.orelse, function, module)
        case ast.BinOp(left, ast.Add(), right):
            return _texts(ast.JoinedStr([left, right]), function, module)
        case ast.JoinedStr(parts):
            return [*map("".join, product(*(_texts(part, function, module) for part in parts)))]
        case ast.Call(ast.Attribute(attr="join"), [ast.GeneratorExp(element)]):
            return _texts(element, function, module)
        case ast.Name(name):
            if values := _assigned(node, function):
                # Each finding of a function reuses this name. Other names have a value per branch.
                values = values[-1:] if name == "sentence" else values
                return [text for value in values for text in _texts(value, function, module)]
            if name == "code":  # a parameter
                index = [each.arg for each in function.args.args].index(name)
                return [ast.literal_eval(c.args[index]) for c in _calls(module, function.name)]
    return [VARIES]


def _assigned(name: ast.Name, function: ast.FunctionDef) -> list[ast.expr]:
    values: list[ast.expr] = []
    for node in ast.walk(function):
        if isinstance(node, ast.Assign) and (node.end_lineno or node.lineno) < name.lineno:
            target, value = node.targets[0], node.value
            pairs = [(target, value)]
            if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
                pairs = [*zip(target.elts, value.elts, strict=False)]
            values += [right for left, right in pairs if ast.unparse(left) == name.id]
    return sorted(values, key=lambda value: value.lineno)
