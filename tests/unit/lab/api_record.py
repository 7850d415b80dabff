"""Records the public API of the lab in a release, from git.

    python -m tests.unit.lab.api_record COMMIT...

A line is a name, such as ``lab:Lab.kill``. That of a callable also has its parameters: "=" marks
an optional one, and those after "*" are keyword-only.
"""

import ast
import dataclasses
import inspect
import pkgutil
import re
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path

RECORDS = Path(__file__).with_name("released") / "api"
REPOSITORY = Path(__file__).parents[3]

ALWAYS = ("errors", "eventually", "lab", "plan", "plugin.clusters", "runs.session")
"""The modules that programs use, even if lab/README.md only names the package."""

FIRST_MANUAL = (
    "faults.applying",
    "faults.catalogue",
    "faults.timetable",
    "runs.scenario",
    "runs.traffic",
)
"""The further modules that the manual named before there was a lab/README.md."""


def public_modules(lab):
    """Return the modules that the README in the folder ``lab`` names, and those of the faults."""
    readme = lab / "README.md"
    named = FIRST_MANUAL
    if readme.exists():
        named = re.findall(r"pmxcfs_lab[./]([a-z_./]*[a-z])", readme.read_text())
    wanted = {*ALWAYS, *(name.removesuffix(".py").replace("/", ".") for name in named)}
    package = lab / "pmxcfs_lab"
    if readme.exists():
        wanted |= {f"faults.{each.name}" for each in pkgutil.iter_modules([package / "faults"])}
    files = [name for name in wanted if (package / f"{name.replace('.', '/')}.py").exists()]
    return ["", *sorted(files)]


def names_of(module):
    """Return the public names that a module defines or exports."""
    names = list(getattr(module, "__all__", ()))
    for statement in ast.parse(inspect.getsource(module)).body:
        match statement:
            case ast.FunctionDef(name) | ast.ClassDef(name) | ast.AnnAssign(ast.Name(name)):
                names.append(name)
            case ast.Assign(targets):
                parts = [part for target in targets for part in ast.walk(target)]
                names += [part.id for part in parts if isinstance(part, ast.Name)]
            case ast.ImportFrom(names=aliases):
                names += [alias.name for alias in aliases if alias.asname == alias.name]
    public = [name for name in names if name[0] != "_"]
    return [name for name in public if type(getattr(module, name)).__name__ != "TypeVar"]


def members_of(kind):
    """Return the public attributes of a class and its instances, without Python's own."""
    ours = [base for base in kind.__mro__ if base.__module__.startswith("pmxcfs_lab")]
    names = {name for base in ours for name in (*vars(base), *inspect.get_annotations(base))}
    if dataclasses.is_dataclass(kind):
        names |= {field.name for field in dataclasses.fields(kind)}
    return sorted(name for name in names if name[0] != "_")


def parameters_of(value):
    """Return the parameters of one of the lab's callables as text, and "" for anything else."""
    is_function = inspect.isroutine(value) or inspect.isclass(value)
    if not is_function or not str(getattr(value, "__module__", "")).startswith("pmxcfs_lab"):
        return ""
    if inspect.isclass(value) and issubclass(value, str):  # an enum's depend on Python's version
        return ""
    try:
        parameters = inspect.signature(value).parameters
    except ValueError:  # an exception with the built-in constructor
        return ""
    words = []
    for each in parameters.values():
        if each.kind is each.KEYWORD_ONLY and not any(word[0] == "*" for word in words):
            words.append("*")
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        words.append(f"{stars}{each.name}{'' if each.default is each.empty else '='}")
    return f"({' '.join(words)})"


def describe(lab):
    """Yield the lines of the record for the importable package in the folder ``lab``."""
    for short in public_modules(lab):
        module = import_module(f"pmxcfs_lab.{short}".rstrip("."))
        assert Path(module.__file__).is_relative_to(lab), module.__file__
        for name in sorted(set(names_of(module))):
            value = getattr(module, name)
            yield f"{short}:{name}{parameters_of(value)}"
            is_own = inspect.isclass(value) and (not short or value.__module__ == module.__name__)
            for member in members_of(value) if is_own else ():
                yield f"{short}:{name}.{member}{parameters_of(getattr(value, member, None))}"


def record_of(commit):
    """Return the record of a commit. Its code is imported in another process."""
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(
            ["git", "archive", commit, "lab", "pmxcfs"], cwd=REPOSITORY
        )
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
        program = (
            "import pathlib, runpy, sys; sys.path[:0] = sys.argv[2:]; "
            "describe = runpy.run_path(sys.argv[1])['describe']; "
            "print(*describe(pathlib.Path(sys.argv[2])), sep='\\n')"
        )
        argv = [sys.executable, "-Pc", program, __file__, f"{folder}/lab", folder]
        return subprocess.check_output(argv, text=True)


if __name__ == "__main__":
    for commit in sys.argv[1:]:
        (RECORDS / f"{commit}.txt").write_text(record_of(commit))
