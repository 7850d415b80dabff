"""Creates a database with each class of corruption, starting from an intact one.

Rows are corrupted with SQL, and files by overwriting bytes. Each case states what the daemon and
``check`` must report, so that every class has a test.
"""

import re
import sqlite3
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.schema import CREATE_TABLE
from pmxcfs.core.tree.operations import Create, Mkdir, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.tools.offline.findings import ProblemKind, Severity

NOW_S = 1_700_000_000
PAGE = 4096

DIRECTORIES = (
    b"nodes",
    b"nodes/n1",
    b"nodes/n1/qemu-server",
    b"nodes/n1/lxc",
    b"nodes/n2",
    b"nodes/n2/qemu-server",
    b"priv",
    b"priv/lock",
)
FILES = {
    b"storage.cfg": b"dir: local\n",
    b"user.cfg": b"user:root@pam:1:0:::\n",
    b"nodes/n1/qemu-server/100.conf": b"memory: 512\n",
    b"nodes/n1/lxc/101.conf": b"memory: 256\n",
    **{b"file-%d" % number: b"content of file %d\n" % number * 8 for number in range(60)},
    b"priv/large": bytes(range(256)) * 400,
}


def make_sound(path):
    """Create an intact database with several pages, overflow pages, and an empty log.

    It has the same page size as the C daemon's databases.
    """
    with sqlite3.connect(path) as connection:
        connection.execute(f"PRAGMA page_size = {PAGE}")
        connection.execute(CREATE_TABLE)
    connection.close()
    database = Database.open(path, NOW_S)
    memdb = Memdb(database.load(), 0)
    operations = [Mkdir(name) for name in DIRECTORIES]
    for name, content in FILES.items():
        operations += [Create(name), Write(name, 0, content)]
    for operation in operations:
        outcome = memdb.apply(operation, 1, NOW_S, 0)
        assert outcome.result >= 0, operation
        database.commit(outcome.changes)
    database.close()


def inode_of(path, name):
    """Return the inode of the only entry with this name."""
    with sqlite3.connect(path) as connection:
        ((inode,),) = connection.execute("SELECT inode FROM tree WHERE name = ?", [name])
    connection.close()
    return int(inode)


def sql(path, *statements):
    """Change rows directly with SQL."""
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA ignore_check_constraints = 1")
    for statement in statements:
        connection.execute(statement)
    connection.close()


def patch(path, at, content):
    """Overwrite bytes of a file."""
    whole = bytearray(path.read_bytes())
    whole[at : at + len(content)] = content
    path.write_bytes(whole)


@dataclass(frozen=True, slots=True)
class Damage:
    """One way to corrupt an intact database, and the expected diagnosis.

    ``is_readable`` is whether any rows remain. ``said`` is a part of the daemon's message.
    """

    name: str
    inflict: Callable[[Path], None]
    kind: ProblemKind
    severity: Severity = Severity.REFUSED
    said: str = ""
    is_readable: bool = True

    def __str__(self):
        return self.name


def rows(name, kind, said, *statements, wrong=False):
    """Return a corruption made with SQL. ``{x}`` in a statement is the inode of the entry x."""

    def inflict(path):
        numbers = {
            key: inode_of(path, found)
            for key, found in NUMBERED.items()
            if any("{" + key + "}" in statement for statement in statements)
        }
        sql(path, *(statement.format(**numbers) for statement in statements))

    return Damage(name, inflict, kind, Severity.WRONG if wrong else Severity.REFUSED, said)


NUMBERED = {
    "storage": "storage.cfg",
    "user": "user.cfg",
    "nodes": "nodes",
    "priv": "priv",
    "n1": "n1",
    "n2": "n2",
    "conf": "100.conf",
    "lxc": "lxc",
    "lock": "lock",
}


def damages_in(name):
    """Parse a file of corruptions: ``name: KIND: daemon's message``, then the SQL to cause it.

    If the daemon tolerates a corruption, a word after the kind says so.
    """
    found = []
    for paragraph in re.split(
        r"\n(?=\S)", (Path(__file__).parents[1] / "golden" / name).read_text()
    ):
        head, *statements = paragraph.splitlines()
        title, kind, *said = head.split(": ", 2)
        kind, _, tolerated = kind.partition(" ")
        found.append(
            rows(title, ProblemKind[kind], *(said or [""]), *statements, wrong=bool(tolerated))
        )
        if tolerated == "warning":
            found[-1] = replace(found[-1], severity=Severity.WARNING)
    return found


ROW_DAMAGES = damages_in("damaged_rows.txt")


def _empty(path):
    path.write_bytes(b"")


def _one_byte(path):
    path.write_bytes(b"x")


def _cut(path):
    content = path.read_bytes()
    path.write_bytes(content[: len(content) // PAGE // 2 * PAGE])


def _cut_within_a_page(path):
    path.write_bytes(path.read_bytes()[: 3 * PAGE + 1234])


def _only_the_header(path):
    path.write_bytes(path.read_bytes()[:60])


def _without_its_log(path):
    """Produce a database whose write-ahead log was never checkpointed, and is missing."""
    path.unlink()
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA journal_mode = wal")
    connection.close()


def _leaf_page(path):
    """Return the number of a page with rows that is not the first of the table."""
    content = path.read_bytes()
    return next(
        number for number in range(3, len(content) // PAGE) if content[number * PAGE] == 0x0D
    )


def _destroy_a_leaf(path):
    patch(path, _leaf_page(path) * PAGE, b"\xa5" * PAGE)


def _flip_a_bit_of_a_leaf(path):
    at = _leaf_page(path) * PAGE + 4  # the page's cell count
    patch(path, at, bytes([path.read_bytes()[at] ^ 4]))


def _destroy_the_first_page_of_the_table(path):
    patch(path, PAGE, b"\xa5" * PAGE)


def _forget_the_rows(path):
    """Make the first page of the table a leaf without cells."""
    patch(path, PAGE, b"\x0d\x00\x00\x00\x00\x10\x00\x00")


def _text_file(path):
    path.write_text("totem {\n}\n" * 1000)


def _other_magic(path):
    patch(path, 0, b"SQLite format 4\0")


def _other_encoding(path):
    patch(path, 56, (2).to_bytes(4, "big"))


def _two_bytes_a_letter(path):
    path.unlink()
    sql(path, "PRAGMA encoding = 'UTF-16le'", CREATE_TABLE)


def _another_database(path):
    path.unlink()
    sql(path, "CREATE TABLE cookies (host, value)", "INSERT INTO cookies VALUES (1, 2)")


FILE_DAMAGES = [
    Damage("zero bytes", _empty, ProblemKind.NO_ROWS, Severity.WRONG, is_readable=False),
    Damage("only the header", _only_the_header, ProblemKind.TRUNCATED, is_readable=False),
    Damage("cut in half", _cut, ProblemKind.TRUNCATED),
    Damage("cut within a page", _cut_within_a_page, ProblemKind.TRUNCATED),
    Damage(
        "without its log",
        _without_its_log,
        ProblemKind.SCHEMA,
        said="without its -wal",
        is_readable=False,
    ),
    Damage("a page destroyed", _destroy_a_leaf, ProblemKind.CORRUPT),
    Damage("a bit flipped", _flip_a_bit_of_a_leaf, ProblemKind.CORRUPT),
    Damage("first page destroyed", _destroy_the_first_page_of_the_table, ProblemKind.CORRUPT),
    Damage("all rows forgotten", _forget_the_rows, ProblemKind.CORRUPT),
    Damage("a text file", _text_file, ProblemKind.NOT_A_DATABASE, is_readable=False),
    Damage("another magic", _other_magic, ProblemKind.NOT_A_DATABASE),
    Damage("another encoding", _other_encoding, ProblemKind.SCHEMA, said="malformed"),
    Damage("UTF-16", _two_bytes_a_letter, ProblemKind.SCHEMA, said="UTF-16le", is_readable=False),
    Damage("one byte", _one_byte, ProblemKind.NOT_A_DATABASE, said="one byte", is_readable=False),
    Damage(
        "another program's database",
        _another_database,
        ProblemKind.SCHEMA,
        said="unexpected table 'cookies'",
        is_readable=False,
    ),
    rows(
        "all rows deleted", ProblemKind.NO_ROWS, "shows that it once had rows", "DELETE FROM tree"
    ),
]

SCHEMA_DAMAGES = damages_in("damaged_schemas.txt")
UNREADABLE_SCHEMAS = frozenset(
    {
        "no table",
        "a column less",
        "an endless view instead of the table",
        "a virtual table instead of the table",
        "without row ids",
        "all rows deleted",
    }
)

DAMAGES = [*ROW_DAMAGES, *FILE_DAMAGES, *SCHEMA_DAMAGES]
