"""Builds the databases that benchmarks start from, with a given number and size of files."""

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

FILES_IN_A_DIRECTORY = 500


@dataclass(frozen=True, slots=True)
class Content:
    """The content of a tree: the number of files, and the size of each."""

    name: str
    files: int
    size_bytes: int


def make_database(content: Content, folder: Path) -> Path:
    """Return a config.db with this content, and with a file `last` that is created last.

    Args:
        content: the files; they differ from each other.
        folder: a scratch directory; its contents may be removed afterwards.
    """
    tree, database = folder / "tree", folder / "config.db"
    tree.mkdir()
    for number in range(content.files):
        place = tree / "content" / f"{number // FILES_IN_A_DIRECTORY:03}" / f"file{number:06}"
        place.parent.mkdir(parents=True, exist_ok=True)
        place.write_bytes(
            (b"%08d\n" % number * (content.size_bytes // 9 + 1))[: content.size_bytes]
        )
    (tree / "last").write_bytes(b"all is there\n")
    return import_tree(tree, database)


def import_tree(tree: Path, database: Path) -> Path:
    """Create a config.db with the files of a directory, and return its path."""
    program = [
        sys.executable,
        "-m",
        "pmxcfs.tools.db",
        "import",
        str(tree),
        str(database),
    ]
    subprocess.run(program, check=True, stdout=subprocess.DEVNULL)
    return database
