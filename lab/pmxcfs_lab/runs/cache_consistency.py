"""A check for stale caches: clients take turns to lock a folder, read it and change it at random.

Each change is also applied to a dictionary, which holds the folder's expected content. If the next
client reads anything else, it got a stale or wrong result.

The lab's test runs and tests/e2e/consistency/test_turns.py both use this module on the nodes, so
it may only import the standard library.
"""

import hashlib
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

Model = dict[str, str | None]
"""The content of each file, and None for each directory, by relative path."""

DIRECTORIES = ("d", "e", "f", "d/d")
FILES = tuple(f"{place}{name}" for place in ("", "d/", "e/", "d/d/") for name in ("a", "b", "a~"))
"""The test files' paths. There are few, so each is reused while it is still in kernel caches."""

LENGTHS = (0, 12, 12, 12, 40, 5000, 70_000)
"""The sizes of written files. Many are equal, so that a change often leaves the size the same."""

APPENDED_UP_TO_BYTES = 200_000


def read_folder(folder: Path, chance: Random) -> Model:
    """Read a test folder into a dictionary from each path to its content (None for a directory).

    Each path is checked with read, stat and readdir. If their results contradict each other, the
    dictionary gets an extra entry that describes the contradiction. The system calls are made in
    random order, since one call can refresh the kernel's cache for the next.
    """
    texts: Model = {}
    sizes: dict[str, int | None] = {}
    listed: set[str] = set()

    def read(name: str) -> None:
        texts[name] = (folder / name).read_bytes().decode(errors="replace")

    def measure(name: str) -> None:
        found = (folder / name).stat()
        sizes[name] = None if stat.S_ISDIR(found.st_mode) else found.st_size

    def list_names(name: str) -> None:
        listed.update(str(path.relative_to(folder)) for path in (folder / name).iterdir())

    calls: list[tuple[Callable[[str], None], str]] = [(read, name) for name in FILES]
    calls += [(measure, name) for name in (*FILES, *DIRECTORIES)]
    calls += [(list_names, name) for name in ("", *DIRECTORIES)]
    chance.shuffle(calls)
    for call, name in calls:
        with suppress(FileNotFoundError):
            call(name)
    found = texts | {name: None for name, size in sizes.items() if size is None}
    for name in {*found, *sizes, *listed}:
        text = found.get(name)
        size = None if text is None else len(text)
        if name not in found or name not in listed or sizes.get(name, "none") != size:
            found[f"{name}?"] = f"read {size}, stat {sizes.get(name)}, listed {name in listed}"
    return found


def change(folder: Path, model: Model, chance: Random) -> str:
    """Apply one random change to a folder and to the dictionary that models the folder.

    Return a description of the change.
    """
    while True:
        operation = chance.choice(_OPERATIONS)
        name, other = chance.sample(DIRECTORIES if operation in _DIRECTORY_OPERATIONS else FILES, 2)
        places = {path.rpartition("/")[0] for path in (name, other)} - {""}
        text = (f"{chance.getrandbits(32):08x}-" * 8000)[: chance.choice(LENGTHS)]
        if places <= model.keys() and operation(folder, model, name, other, text):
            return f"{operation.__name__.strip('_')} {name} {other} {text[:9]}{len(text)}"


def digest(model: Model) -> str:
    """Return a short hash of the dictionary that models a folder's content."""
    return hashlib.sha256(repr(sorted(model.items())).encode()).hexdigest()[:16]


# Each operation returns False, and changes nothing, if the model's state does not allow it.


def _rewrite(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    (folder / name).write_text(text)
    model[name] = text
    return True


def _overwrite(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    old = model.get(name)
    if old is None:
        return False
    offset = max(0, len(old) - len(text))
    with (folder / name).open("r+") as file:
        file.seek(offset)
        file.write(text)
    model[name] = old[:offset] + text
    return True


def _append(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    old = model.get(name) or ""
    if len(old) > APPENDED_UP_TO_BYTES:
        return False
    with (folder / name).open("a") as file:
        file.write(text)
    model[name] = old + text
    return True


def _shorten(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    old = model.get(name)
    if old is None:
        return False
    os.truncate(folder / name, len(old) // 2)
    model[name] = old[: len(old) // 2]
    return True


def _move(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    if name not in model:
        return False
    (folder / name).rename(folder / other)
    model[other] = model.pop(name)
    return True


def _replace(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    return _rewrite(folder, model, other, name, text) and _move(folder, model, other, name, text)


def _back_up(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    return _move(folder, model, name, other, text) and _rewrite(folder, model, name, other, text)


def _remove(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    if name not in model:
        return False
    (folder / name).unlink()
    del model[name]
    return True


def _make_directory(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    if name in model:
        return False
    (folder / name).mkdir()
    model[name] = None
    return True


def _remove_directory(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    if name not in model:
        return False
    _empty(folder, model, name)
    (folder / name).rmdir()
    del model[name]
    return True


def _move_directory(folder: Path, model: Model, name: str, other: str, text: str) -> bool:
    if name not in model or other in model or other.startswith(f"{name}/"):
        return False
    _empty(folder, model, name)  # only empty directories can be moved
    return _move(folder, model, name, other, text)


def _empty(folder: Path, model: Model, directory: str) -> None:
    for name in sorted((name for name in model if name.startswith(f"{directory}/")), reverse=True):
        (Path.rmdir if model.pop(name) is None else Path.unlink)(folder / name)


_FILE_OPERATIONS = (_rewrite, _overwrite, _append, _shorten, _move, _replace, _back_up, _remove)
_DIRECTORY_OPERATIONS = (_make_directory, _make_directory, _remove_directory, _move_directory)
_OPERATIONS = (*_FILE_OPERATIONS, *_FILE_OPERATIONS, *_DIRECTORY_OPERATIONS)
