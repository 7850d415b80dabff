"""Converts an SQL dump of a config.db to a database, without executing any of its SQL.

It parses the rows that the ``.dump`` and ``.recover`` commands of ``sqlite3`` write, and those of
other SQLite clients. Executing them would need a sandbox, and would fail for names that are not
valid UTF-8.
"""

import codecs
import re
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import TypeAlias

import apsw

from pmxcfs.core.errors import StorageError
from pmxcfs.core.storage import schema
from pmxcfs.core.storage.statements import INSERT
from pmxcfs.core.terminal.output import plural, printable
from pmxcfs.tools.offline.archive_reader import MIB, LimitError
from pmxcfs.tools.offline.findings import ROWS_MAX

Value: TypeAlias = int | float | bytes | None

STATEMENT_BYTES_MAX = 16 * MIB
_OTHER_STATEMENTS_MAX = 1000
_TOKENS_MAX = 50 * ROWS_MAX
_COMMENTS_MAX = 1000  # in a row
_NESTING_MAX = 8

_COLUMNS = [name.encode() for name in schema.COLUMNS]
_TABLES = (b"tree", b"table")  # the latter is the default name of ``.mode insert``

_COMMENT = rb"--[^\r\n]*+|/\*.*?\*/"
_QUOTED = rb"""'[^']*+'|"[^"]*+"|`[^`]*+`"""
# What precedes a statement: blanks, comments, and commands of the sqlite3 shell. Groups are atomic
# instead of possessive, which Python only matches correctly since 3.11.5.
_GAP = rb"\s*+(?>(?:(?:%s|\.[a-z][^\r\n]*+)\s*+){0,%d})" % (_COMMENT, _COMMENTS_MAX)
_STATEMENT = re.compile(
    rb"""(%s)((?>(?:[^;'"`/-]++|%s|%s|-|/(?!\*)){0,100000}));""" % (_GAP, _QUOTED, _COMMENT),
    re.DOTALL,
)
_TOKEN = re.compile(
    rb"""%s|[xX]'[^']*+'|(?>(?:'[^']*+')+)|"[^"]*+"|`[^`]*+`|\[\w*+\]|[-+]?[\w.]++|\S""" % _COMMENT,
    re.DOTALL,
)
_START = re.compile(_GAP + rb"(?:PRAGMA|BEGIN|CREATE|DROP|INSERT)\b", re.DOTALL | re.IGNORECASE)
_IS_INSERT = re.compile(rb"(?:INSERT|REPLACE)\b", re.IGNORECASE)
_CREATES_TREE = re.compile(rb"CREATE\s++TABLE\b[^(]{0,40}\btree\b\W{0,9}\(", re.IGNORECASE)
_MENTIONS_TREE = re.compile(rb"\btree\b.{0,400}(?:\bwriter\b|__version__)|__version__'", re.DOTALL)
_IS_IGNORED = re.compile(
    rb"(?:PRAGMA|ANALYZE|DROP\s++TABLE|CREATE\s++(?:TABLE|(?:UNIQUE\s++)?INDEX)"
    rb"|DELETE\s++FROM\W++sqlite_\w++)\b|$",
    re.IGNORECASE,
)
_IS_WIDE = re.compile(rb"\xff\xfe|\0{0,2}\xfe\xff|\0?(?:[^\0]\0){4}")
_ESCAPE = re.compile(rb"\\(?:\\|u?([0-9a-fA-F]{4}))")


def is_dump(head: bytes) -> bool:
    """Whether a file that begins with these bytes is an SQL dump, of any database."""
    return bool(_START.match(_ascii_of(head)))


def has_tree_table(head: bytes) -> bool:
    """Whether the beginning of a dump or a database shows that it belongs to pmxcfs."""
    return bool(_MENTIONS_TREE.search(_ascii_of(head)))


def _ascii_of(head: bytes) -> bytes:
    """Return enough of a text to recognise a dump, also one that ``load`` will refuse as wide."""
    if _IS_WIDE.match(head):
        return head.translate(None, b"\0\xfe\xff")
    return head.removeprefix(codecs.BOM_UTF8)


def refuse_oversized(chunks: Iterable[bytes]) -> None:
    """Raise LimitError if a dump plainly exceeds a limit. ``load`` takes far longer to notice."""
    rows = 0
    for chunk in chunks:
        rows += chunk.count(b";\nINSERT ") + chunk.count(b";\r\nINSERT ")
        if rows > ROWS_MAX:
            raise LimitError(f"has more than {ROWS_MAX} rows, which is the limit")


def load(chunks: Iterable[bytes], database: Path) -> list[str]:
    """Write the rows of a dump to a new database; return why rows may be missing from it.

    Raises:
        StorageError: the dump has a statement that cannot be read. The message is a predicate.
    """
    dump = _Dump()
    try:
        with closing(apsw.Connection(str(database))) as connection:
            # Invalid values are stored, so that the check reports them as in any other database.
            connection.execute(
                "PRAGMA journal_mode = off; PRAGMA synchronous = off; "
                f"PRAGMA ignore_check_constraints = 1; {schema.CREATE_TABLE}; BEGIN"
            ).fetchall()
            connection.executemany(INSERT, dump.rows(chunks))
            connection.execute("COMMIT")
    except apsw.ConstraintError:
        raise StorageError(f"has a second row with the same inode in line {dump.line}") from None
    except apsw.Error as error:
        raise StorageError(f"cannot be converted in {database.parent.parent}: {error}") from error
    return dump.faults()


class _Dump:
    """The state of reading one dump. ``line`` is where the current statement begins."""

    def __init__(self) -> None:
        self.line = 1
        self._is_cut_off = self._is_in_transaction = self._has_errors = False
        self._rows = self._foreign_rows = self._others = self._tokens = 0

    def faults(self) -> list[str]:
        faults = []
        if self._has_errors:
            faults.append("the SQL dump was made from a damaged database, and may lack rows")
        elif self._is_cut_off or self._is_in_transaction:
            faults.append(f"the SQL dump is truncated in line {self.line}")
        if self._foreign_rows:
            rows = plural(self._foreign_rows, "row")
            faults.append(
                f"the SQL dump has {rows} outside of the table 'tree', which are not read"
            )
        return faults

    def rows(self, chunks: Iterable[bytes]) -> Iterator[list[Value]]:
        for statement in self._statements(chunks):
            rows_before = self._rows
            try:
                if _IS_INSERT.match(statement):
                    yield from self._insert(statement)
                else:
                    self._other(statement)
            except (ValueError, IndexError, OverflowError):
                raise StorageError(
                    f"has a statement in line {self.line} that does not belong in a dump of "
                    f"config.db: {printable(statement[:60])}"
                ) from None
            if self._rows == rows_before:
                self._others += 1
            if self._others > _OTHER_STATEMENTS_MAX:
                raise LimitError(f"has more than {_OTHER_STATEMENTS_MAX} statements without rows")

    def _statements(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        pending = b""
        has_crlf = None
        for chunk in chunks:
            pending = pending + chunk
            at = 0
            if has_crlf is None:
                if _IS_WIDE.match(pending):
                    raise StorageError(
                        "is an SQL dump in UTF-16 or UTF-32, as PowerShell saves its output. "
                        "Convert it to UTF-8, for example with iconv -f UTF-16 -t UTF-8"
                    )
                pending = pending.removeprefix(codecs.BOM_UTF8)
                has_crlf = pending.partition(b"\n")[0].endswith(b"\r")
            while match := _STATEMENT.match(pending, at):
                gap, statement = match.groups()
                self.line += gap.count(b"\n")
                self._has_errors |= b"ERROR" in gap and b"/**" in gap
                self._spend(gap.count(b"--") + gap.count(b"/*") + gap.count(b"."))
                # Some clients write line feeds within strings as they are.
                yield statement.replace(b"\r\n", b"\n") if has_crlf else statement
                self.line += statement.count(b"\n")
                at = match.end()
            pending = pending[at:]
            if len(pending) > STATEMENT_BYTES_MAX:
                raise LimitError(
                    f"has a statement of more than {STATEMENT_BYTES_MAX // MIB} MiB after line "
                    f"{self.line}"
                )
        self._is_cut_off = not re.fullmatch(_GAP + rb"\x1a?", pending, re.DOTALL)

    def _spend(self, tokens: int) -> None:
        self._tokens += tokens
        if self._rows > ROWS_MAX or self._tokens > _TOKENS_MAX:
            raise LimitError(f"has more than {ROWS_MAX} rows, or more SQL than that many rows need")

    def _other(self, statement: bytes) -> None:
        verb = statement[:9].upper()
        if verb.startswith(b"BEGIN"):
            self._is_in_transaction = True
        elif verb.startswith((b"COMMIT", b"END")):
            self._is_in_transaction = False
        elif verb.startswith(b"ROLLBACK"):  # sqlite3 ends with this after a read error
            self._has_errors = True
        elif _CREATES_TREE.match(statement):
            if self._rows > self._foreign_rows:
                raise StorageError(
                    f"contains a second dump, which begins in line {self.line}; split the file"
                )
            words = re.findall(rb"\w+", statement[:4096].lower())
            if list(dict.fromkeys(word for word in words if word in _COLUMNS)) != _COLUMNS:
                raise ValueError
        elif not _IS_IGNORED.match(statement):
            raise ValueError

    def _insert(self, statement: bytes) -> Iterator[list[Value]]:
        """Yield the rows of ``INSERT INTO table [(columns)] VALUES (values), ...``."""
        tokens = _TOKEN.findall(statement)
        self._spend(len(tokens))
        # The next token is the last one of the list.
        tokens = [each for each in reversed(tokens) if not each.startswith((b"--", b"/*"))]
        while tokens.pop().upper() != b"INTO":
            pass
        table = _name(tokens.pop())
        columns = _COLUMNS
        while tokens[-1].startswith(b"."):  # after the name of the schema
            table = _name(tokens.pop()[1:] or tokens.pop())
        if tokens[-1] == b"(":
            columns = [_name(tokens.pop()) for _ in _items(tokens)]
        _expect(tokens, b"VALUES")
        while True:
            values = [_value(tokens, 0) for _ in _items(tokens)]
            if not table.startswith(b"sqlite_"):
                self._rows += 1
            self._spend(0)
            if table in _TABLES:
                yield _row(dict(zip(columns, values, strict=True)))
            elif not table.startswith(b"sqlite_"):
                self._foreign_rows += 1
            if not tokens:
                return
            _expect(tokens, b",")


def _row(values: dict[bytes, Value]) -> list[Value]:
    *required, data = (values.get(column) for column in _COLUMNS)
    if not isinstance(required[0], int):
        raise ValueError  # noqa: TRY004  # the text is wrong, not a type in the program
    return [*(b"" if value is None else value for value in required), data]


def _name(token: bytes) -> bytes:
    return token.strip(b"'\"`[]").lower().removeprefix(b"main.")


def _expect(tokens: list[bytes], word: bytes) -> None:
    if tokens.pop().upper() != word:
        raise ValueError


def _items(tokens: list[bytes]) -> Iterator[None]:
    """Consume the punctuation of a list in parentheses. The caller consumes an item each time."""
    _expect(tokens, b"(")
    yield
    while tokens[-1] == b",":
        tokens.pop()
        yield
    _expect(tokens, b")")


def _value(tokens: list[bytes], depth: int) -> Value:
    """Consume a literal, or one of the calls with which sqlite3 writes control characters."""
    token = tokens.pop()
    if token.startswith(b"'"):
        return token[1:-1].replace(b"''", b"'")
    if token.endswith(b"'"):
        return bytes.fromhex(token[2:-1].decode())
    if tokens[-1] != b"(":
        if token.upper() == b"NULL":
            return None
        is_integer = token.lstrip(b"+-").isdigit() and -(2**63) <= int(token) < 2**63
        return int(token) if is_integer else float(token)
    if depth == _NESTING_MAX:
        raise ValueError
    match token.lower(), *(_value(tokens, depth + 1) for _ in _items(tokens)):
        case b"char", int(code):
            return chr(code).encode()
        case b"replace", bytes(text), bytes(old), bytes(new) if len(new) <= len(old):
            return text.replace(old, new)
        case b"unistr", bytes(text):
            return _ESCAPE.sub(lambda at: chr(int(at[1] or b"5c", 16)).encode(), text)
    raise ValueError
