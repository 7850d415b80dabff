"""Finds the fault classes of other projects, also in a process that has not imported them."""

import ast
import runpy
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from types import ModuleType

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.fault import OWN_KINDS, Fault, Origin

DEFINITIONS = (ast.Import, ast.ImportFrom, ast.ClassDef, ast.FunctionDef)


def named(name: str) -> type[Fault] | None:
    """Return the newest class with this name. "FILE.py:NAME" loads that file first."""
    path, _, name = name.rpartition(":")
    file = str(Path(path).resolve()) if path else None
    if file and not _kinds(name, file):
        with _loading(file, Path(file).parent):
            runpy.run_path(file, run_name=Path(file).stem)
    return next(reversed(_kinds(name, file)), None)


def load(origin: Origin) -> type[Fault]:
    """Return the class that another process has injected; LabError if that is not possible."""
    if not _classes(origin) and origin.file and "<locals>" not in origin.qualname:
        path = Path(origin.file)
        is_module = origin.module.split(".") == list(
            path.with_suffix("").parts[-1 - origin.module.count(".") :]
        )
        with _loading(origin.file, path.parents[origin.module.count(".") if is_module else 0]):
            if is_module and origin.module != "__main__":
                import_module(origin.module)
            if not _classes(origin):
                _run_definitions(path)
    if not (kinds := _classes(origin)):
        raise LabError(f"Its class {origin.qualname} is not at the top level of a file.")
    return kinds[-1]


def _kinds(name: str, file: str | None) -> list[type[Fault]]:
    return [kind for kind in OWN_KINDS if kind.name == name and file in (None, kind.origin.file)]


def _classes(origin: Origin) -> list[type[Fault]]:
    wanted = (origin.file, origin.qualname)
    return [kind for kind in OWN_KINDS if (kind.origin.file, kind.origin.qualname) == wanted]


def _run_definitions(script: Path) -> None:
    """Run a script's imports, definitions and constants. The rest might start a whole test."""
    tree = ast.parse(script.read_bytes(), script)
    tree.body = [each for each in tree.body if isinstance(each, DEFINITIONS) or _is_constant(each)]
    module = sys.modules[f"<{script}>"] = ModuleType(f"<{script}>")
    module.__file__ = str(script)
    exec(compile(tree, script, "exec"), vars(module))


def _is_constant(statement: ast.stmt) -> bool:
    if not isinstance(statement, ast.Assign | ast.AnnAssign):
        return False
    target = statement.targets[0] if isinstance(statement, ast.Assign) else statement.target
    has_call = any(isinstance(part, ast.Call) for part in ast.walk(statement))
    return isinstance(target, ast.Name) and target.id.isupper() and not has_call


@contextmanager
def _loading(file: str, import_root: Path) -> Iterator[None]:
    if not Path(file).is_file():
        raise LabError(f"There is no file {file}.")
    if str(import_root) not in sys.path:
        sys.path.append(str(import_root))
    try:
        yield
    except Exception as error:
        raise LabError(f"Cannot load {file}: {type(error).__name__}: {error}") from error
