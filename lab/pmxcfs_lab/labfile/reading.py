"""Reads YAML into the types of a model, and names the line of each mistake.

The model decides what a value means, and YAML does not guess: the key `on` is no boolean, and a
file's content `007` no number.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml
from msgspec import inspect as types

from pmxcfs_lab.errors import LabError, did_you_mean, warn

Place = tuple[str | int, ...]
"""The keys and list positions that lead to a value."""

Pairs = dict[str, tuple[yaml.Node, yaml.Node]]

SIZE_BYTES_MAX = 256 * 1024
VALUES_MAX = 100_000
"""Aliases can repeat a value far more often than the size of a file suggests."""

BOOLEANS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(
    ("false", "no", "off", "0"), False
)
NUMBERS: dict[type, str] = {
    types.IntType: r"[+-]?[0-9]{1,18}(_[0-9]{3}){0,5}",
    types.FloatType: r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?",
}
NOUNS: dict[type, str] = {
    types.BoolType: "true or false",
    types.IntType: "a whole number",
    types.FloatType: "a number",
    types.StrType: "text",
    types.LiteralType: "a name",
    types.VarTupleType: "a list",
    types.DictType: "keys with values",
    types.StructType: "keys with values",
}
VARIABLE = re.compile(r"\$\{(\w+)(?::-([^}]*))?\}")


class Document:
    """A YAML file, and the line of each value that has been read from it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lines: dict[Place, int] = {}
        self._values = 0

    def read(self, model: type) -> Any:  # noqa: ANN401  # an object of `model`
        """Return the file's content; LabError at the first mistake."""
        content = self._content()
        try:
            documents = yaml.compose_all(content, yaml.SafeLoader)
            roots = [root for root in documents if not _is_null(root)]
            if not roots:
                raise LabError(f"{self.path} is empty.", "The shortest lab file is `nodes: 3`.")
            if len(roots) > 1:
                raise self._error(_line(roots[1]), "A file can only describe one lab.")
            return self._value(roots[0], types.type_info(model), ())
        except yaml.MarkedYAMLError as error:
            raise self._syntax_error(error) from None
        except yaml.reader.ReaderError as error:
            raise self._text_error(error, content) from None
        except RecursionError:
            raise LabError(f"{self.path} is nested too deeply.") from None

    @contextmanager
    def at(self, *place: str | int) -> Iterator[None]:
        """Add the line of a value, or else of its nearest parent, to a LabError of the block."""
        try:
            yield
        except LabError as error:
            while place and place not in self._lines:
                place = place[:-1]
            if place not in self._lines or error.line:
                raise
            raise self._error(self._lines[place], str(error), error.hint) from None

    def host_path(self, text: str) -> str:
        """Expand ~, ${NAME} and ${NAME:-DEFAULT} in a path, which is relative to the file."""

        def expand(match: re.Match[str]) -> str:
            if not (value := os.environ.get(match[1]) or match[2]):
                raise LabError(f"The environment variable {match[1]} is not set.")
            return value

        path = self.path.parent / os.path.expanduser(VARIABLE.sub(expand, text))  # noqa: PTH111
        if not os.path.exists(path):  # noqa: PTH110  # unlike pathlib, these accept any text
            raise LabError(f"There is no file or folder {path}.")
        return str(path.resolve())

    def _content(self) -> bytes:
        try:
            with self.path.open("rb") as file:
                content = file.read(SIZE_BYTES_MAX + 1)
        except OSError as error:
            raise LabError(f"The lab file {self.path} cannot be read: {error.strerror}.") from None
        if len(content) > SIZE_BYTES_MAX:
            advice = "Keep large contents in separate files, and refer to them with `from`."
            raise LabError(f"{self.path} is larger than {SIZE_BYTES_MAX // 1024} KiB.", advice)
        return content

    def _text_error(self, error: yaml.reader.ReaderError, content: bytes) -> LabError:
        advice = "Save the file as plain text in UTF-8."
        if error.encoding == "unicode":  # it was decoded, and has a character that YAML forbids
            position = content.find(chr(error.character).encode())
            message = "This is not text: it has a control character."
        else:
            position = error.position
            message = f"This is not valid {error.encoding.upper()}."
        return self._error(content.count(b"\n", 0, position) + 1, message, advice)

    def _syntax_error(self, error: yaml.MarkedYAMLError) -> LabError:
        text = (error.problem_mark and error.problem_mark.buffer) or ""
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        began = error.context_mark.line + 1 if error.context_mark else line
        context = f", {error.context} from line {began}" if began != line else ""
        hint = 'Check the indentation, and put text that contains ": " in quotes.'
        if re.search("[\t\xa0]", "".join(text.splitlines()[began - 1 : line])):
            hint = "This part has a tab or a no-break space. YAML needs plain spaces."
        if re.match(r"\ufeff?\s*```", text):
            hint = "Remove the lines with ```, which belong to Markdown."
        return self._error(line, f"This is not valid YAML: {error.problem}{context}.", hint)

    def _error(self, line: int, message: str, hint: str = "") -> LabError:
        error = LabError(f"{self.path}, line {line}: {message}", hint)
        error.line = line
        return error

    def _count(self) -> None:
        self._values += 1
        if self._values > VALUES_MAX:
            raise LabError(f"The file has more than {VALUES_MAX} values.")

    def _value(self, node: yaml.Node, wanted: types.Type, place: Place) -> object:
        self._lines.setdefault(place, _line(node))
        name = next((f'"{key}"' for key in place[::-1] if isinstance(key, str)), "A lab file")
        with self.at(*place):
            self._count()
            if not node.tag.startswith("tag:yaml.org,2002:") or "python" in node.tag:
                raise LabError(f"The tag {node.tag} is not supported.", "Put text in quotes.")
            kinds = list(_alternatives(wanted))
            for kind, is_path in kinds:
                match kind, node:
                    case types.StructType(), yaml.MappingNode():
                        return self._section(node, [each for each, _ in kinds], place)
                    case types.DictType(value_type=inner), yaml.MappingNode():
                        pairs = self._pairs(node, place).items()
                        return {
                            key: self._value(it, inner, (*place, key)) for key, (_, it) in pairs
                        }
                    case types.VarTupleType(item_type=inner) as bounds, yaml.SequenceNode():
                        _require_range(
                            f"The length of {name}",
                            len(node.value),
                            bounds.min_length,
                            bounds.max_length,
                        )
                        items = enumerate(node.value)
                        return tuple(self._value(it, inner, (*place, at)) for at, it in items)
                    case _, yaml.ScalarNode():
                        if (value := _scalar(node.value, kind, name)) is not None:
                            return self.host_path(node.value) if is_path else value
            nouns = " or ".join(dict.fromkeys(NOUNS[type(kind)] for kind, _ in kinds))
            found = "a list" if isinstance(node, yaml.SequenceNode) else "keys with values"
            guess = ""
            if isinstance(node, yaml.ScalarNode):
                found = f'"{node.value[:60]}"'
                guess = did_you_mean(node.value, ("true", "false") if "true" in nouns else ())
            raise LabError(f"{name} takes {nouns}, not {found}.{guess}")

    def _section(self, node: yaml.Node, kinds: list[types.Type], place: Place) -> object:
        pairs = self._pairs(node, place)
        tagged = {str(kind.tag): kind for kind in kinds if isinstance(kind, types.StructType)}
        section = next(iter(tagged.values()))
        if tag := section.tag_field:
            if tag not in pairs:
                raise LabError(f'The key "{tag}" is missing.', f"Its values: {', '.join(tagged)}.")
            names = types.LiteralType(tuple(tagged))
            section = tagged[str(self._value(pairs.pop(tag)[1], names, (*place, tag)))]
        fields = {field.encode_name: field for field in section.fields}
        values = {}
        for key, (_, value) in pairs.items():
            if key not in fields:
                with self.at(*place, key):
                    if getattr(node, "flow_style", False) and _is_null(value):
                        advice = "Inside {}, put text that has a comma in quotes."
                        raise LabError(f'There is no key "{key}" here.', advice)
                    raise _unknown_key(key, section)
            if not _is_null(value):
                values[fields[key].name] = self._value(value, fields[key].type, (*place, key))
            elif not value.value:  # unlike an explicit null, this may be meant to switch it on
                extra = getattr(fields[key].type, "extra", None) or {}
                if "if_empty" in extra:
                    values[fields[key].name] = extra["if_empty"]
                else:
                    line = _line(pairs[key][0])
                    warn(f'{self.path}, line {line}: "{key}" has no value, so it is ignored.')
        for key, field in fields.items():
            if field.required and field.name not in values:
                raise LabError(f'The key "{key}" is missing.')
        return section.cls(**values)

    def _pairs(self, node: yaml.Node, place: Place) -> Pairs:
        """Return the keys and values of a mapping, with those that `<<` adds."""
        if not isinstance(node, yaml.MappingNode):
            raise self._error(_line(node), '"<<" takes keys with values.')
        own: Pairs = {}
        merged: Pairs = {}
        for key, value in node.value:
            self._count()
            if not isinstance(key, yaml.ScalarNode):
                raise self._error(_line(key), "A key must be text.")
            if key.value == "<<":
                for other in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                    merged = self._pairs(other, place) | merged
            elif key.value in own:
                first = _line(own[key.value][0])
                raise self._error(_line(key), f'"{key.value}" is already given in line {first}.')
            else:
                own[key.value] = (key, value)
        self._lines |= {(*place, name): _line(key) for name, (key, _) in own.items()}
        return merged | own


def _line(node: yaml.Node) -> int:
    return int(node.start_mark.line) + 1


def _is_null(node: yaml.Node) -> bool:
    return node.tag.endswith(":null")


def _alternatives(kind: types.Type, is_path: bool = False) -> Iterator[tuple[types.Type, bool]]:
    if isinstance(kind, types.Metadata):
        yield from _alternatives(kind.type, is_path or "is_path" in (kind.extra or {}))
    elif isinstance(kind, types.UnionType):
        for each in kind.types:
            yield from _alternatives(each, is_path)
    elif not isinstance(kind, types.NoneType):
        yield kind, is_path


def _scalar(text: str, kind: types.Type, name: str) -> object:
    """Return a text as a value of this type, or None if it is not one."""
    match kind:
        case types.BoolType():
            return BOOLEANS.get(text.strip().lower())
        case types.IntType() | types.FloatType() if re.fullmatch(NUMBERS[type(kind)], text.strip()):
            number = int(text) if isinstance(kind, types.IntType) else float(text)
            _require_range(name, number, kind.ge, kind.le)
            return number
        case types.LiteralType():
            known = list(map(str, kind.values))
            if text not in known:
                message = f'{name} cannot be "{text}".{did_you_mean(text, known)}'
                raise LabError(message, f"Known: {', '.join(known)}.")
            return text
        case types.StrType():
            if kind.pattern and not re.fullmatch(kind.pattern, text):
                raise LabError(f'{name} cannot be "{text}".', "Use letters, digits and dashes.")
            # JSON writes some characters as two escapes, which PyYAML leaves apart.
            return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return None


def _require_range(name: str, number: float, least: float | None, most: float | None) -> None:
    if least is not None and number < least:
        raise LabError(f"{name} must be at least {least}, not {number}.")
    if most is not None and number > most:
        raise LabError(f"{name} must be at most {most}, not {number}.")


def _unknown_key(key: str, section: types.StructType) -> LabError:
    known = _keys(section)
    homes = [
        f'"{field.name}"'
        for field in section.fields
        for kind, _ in _alternatives(field.type)
        if isinstance(kind, types.StructType) and key in _keys(kind)
    ]
    guess = f" It belongs under {homes[0]}." if homes else did_you_mean(key, known)
    if key == "name" and "provider" in known:
        guess = " Name the lab with --lab or $LAB, so that one file can start several."
    if known == ["from"] and not guess:
        guess = " If this is the file's text, write | after the colon of its name."
    if "\xa0" in key:
        guess = " It has a no-break space, and YAML needs plain spaces."
    return LabError(f'There is no key "{key}" here.{guess}', f"Known: {', '.join(known)}.")


def _keys(section: types.StructType) -> list[str]:
    return [field.encode_name for field in section.fields]
