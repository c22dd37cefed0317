"""Parses conditions on a parent's result, such as `quality_score > 0.8 and not flagged`.

A condition is written as a string and sent to Redis as a JSON tree. The script that ends the parent
evaluates the tree with lua/flows/lib/condition.lua, which defines the semantics. For a large
result, the worker evaluates it instead (`condition_eval.py`). The string is parsed with `ast` and
never executed. Any syntax that is not in this table is rejected.

    text                        tree
    score > 0.8                 [">", ["get", "score"], 0.8]
    result.tags[0] == "new"     ["==", ["get", "tags", 0], "new"]
    a < b <= 3                  ["and", ["<", ["get", "a"], ["get", "b"]], ["<=", ["get", "b"], 3]]
    not flagged                 ["not", ["get", "flagged"]]
    kind in ["x", "y"]          ["in", ["get", "kind"], ["lit", ["x", "y"]]]
    len(files) > 10             [">", ["len", ["get", "files"]], 10]
    has(report.error)           ["has", "report", "error"]

A name refers to a field of the result, and `result` to the whole result. Names and strings are
compared by code point, without normalization. A field whose name is not an identifier is written as
`result["m²"]`.
"""

from __future__ import annotations

import ast
import json
import math
import re
import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NoReturn

from coordq.base.number_validation import is_number, is_whole
from coordq.errors import InvalidFlow

TEXT_MAX: Final = 1000
"""The maximum length of a condition, in characters."""
DEPTH_MAX: Final = 24
"""The maximum nesting depth of a user's condition.

The Lua evaluator allows 32, which leaves room for the levels that `Flow.branch` adds.
"""
SIZE_MAX: Final = 200
"""The maximum number of operators and values in one condition."""
ENCODED_MAX: Final = 8192
"""The maximum size of a condition tree as JSON, in bytes."""
EXACT_MAX: Final = 2**53
"""The largest integer allowed in a condition. Doubles cannot hold larger integers exactly."""
SHOWN_MAX: Final = 40
"""How many characters of an invalid expression an error message quotes."""

_OPERATORS: Final[dict[type, str]] = {
    ast.Eq: "==",
    ast.NotEq: "!=",
    ast.Is: "==",
    ast.IsNot: "!=",
    ast.Lt: "<",
    ast.LtE: "<=",
    ast.Gt: ">",
    ast.GtE: ">=",
    ast.In: "in",
    ast.NotIn: "not in",
}
_CONSTANTS: Final = {"true": True, "false": False, "null": None}
_OTHER_OPERATORS: Final = {"&&": "and", "||": "or", "===": "==", "!": "not", "=": "=="}
_ALLOWED: Final = (
    "use field names, strings, numbers, and or not, == != < <= > >= in, len(...) and has(...)"
)


@dataclass(frozen=True, slots=True)
class Condition:
    """A parsed condition."""

    text: str
    tree: Any
    """The tree as nested tuples. The module docstring shows its JSON form."""

    def encode(self) -> str:
        """Returns the tree as JSON, for Redis."""
        return json.dumps(self.tree, separators=(",", ":"), ensure_ascii=False)

    def negated(self) -> Condition:
        """Returns the condition that holds whenever this one does not."""
        return Condition(f"not ({self.text})", ("not", self.tree))

    def __str__(self) -> str:
        return self.text


def all_of(conditions: Iterable[Condition]) -> Condition:
    """Combines conditions with `and`.

    Raises InvalidFlow (invalid-condition) if the combined condition is too large.
    """
    parts = list(conditions)
    if len(parts) == 1:
        return parts[0]
    texts = map(_as_operand, parts)
    return _check_size(Condition(" and ".join(texts), ("and", *(part.tree for part in parts))))


def _as_operand(condition: Condition) -> str:
    """Returns a condition's text for use in an `and`, with parentheses unless it is a negation."""
    # Check the parsed tree as well as the text. "not (a) or b" also begins with "not (", but as a
    # whole it is an `or`, which needs parentheses.
    is_negation = condition.text.startswith("not (") and condition.tree[0] == "not"
    return condition.text if is_negation else f"({condition.text})"


def parse(text: object) -> Condition:
    """Parses a condition. Raises InvalidFlow (invalid-condition) with the error's position."""
    if not isinstance(text, str):
        kind = type(text).__name__
        _refuse(text, 0, f"it is {kind}, not a string: write something like 'score > 0.8'")
    return _parsed(text)


@lru_cache(maxsize=1024)
def _parsed(text: str) -> Condition:
    if not text.strip():
        _refuse(text, 0, "it is empty: write something like score > 0.8")
    if len(text) > TEXT_MAX:
        _refuse(text, 0, f"it has over {TEXT_MAX:,} characters: decide it in a task")
    line = re.sub(r"\r\n?|\n", " ", text).strip()
    return _check_size(Condition(line, _ConditionParser(line).read()))


def _check_size(condition: Condition) -> Condition:
    if _depth(condition.tree) > DEPTH_MAX:
        _refuse(condition.text, 0, f"it is nested more than {DEPTH_MAX} levels deep: split it")
    if len(condition.encode().encode()) > ENCODED_MAX:
        _refuse(condition.text, 0, f"it takes over {ENCODED_MAX:,} bytes: decide it in a task")
    return condition


def _depth(tree: Any) -> int:
    return 1 + max(map(_depth, tree[1:]), default=0) if isinstance(tree, tuple) else 0


def _refuse(text: Any, offset: int, why: str) -> NoReturn:
    shown = repr(text) if len(repr(text)) <= 2 * SHOWN_MAX else f"{repr(text)[: 2 * SHOWN_MAX]}..."
    where = f", at character {offset + 1}" if offset else ""
    raise InvalidFlow(
        f"condition {shown}{where}: {why}.", code="invalid-condition", condition=text, at=offset
    )


class _ConditionParser:
    """Parses a single-line condition into a tree."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._size = 0
        self._uses_result = False
        self._parsers: dict[type, Callable[[Any], Any]] = {
            ast.BoolOp: self._boolean,
            ast.UnaryOp: self._unary,
            ast.Compare: self._comparison,
            ast.Call: self._call,
            ast.Constant: self._constant,
            ast.List: self._list,
            ast.Tuple: self._list,
            ast.Name: self._name,
            ast.Attribute: self._get,
            ast.Subscript: self._get,
        }

    def read(self) -> Any:
        try:
            tree = self._tree(self._parsed())
        except RecursionError:
            _refuse(self.text, 0, "it is nested too deep to be read: split it")
        if not self._uses_result:
            _refuse(self.text, 0, "it does not use the result: name one of its fields")
        return tree

    def _parsed(self) -> ast.expr:
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # Allow unknown escapes in string literals.
                return ast.parse(self.text, mode="eval").body
        except SyntaxError as error:
            # Python counts columns from 1, and reports 0 for the end of the text.
            column = 1 if error.offset is None else error.offset
            offset = len(self.text) if column == 0 else column - 1
            _refuse(self.text, offset, self._hint(error.msg))
        except ValueError, MemoryError:
            _refuse(self.text, 0, "it cannot be read: make it shorter, with fewer levels")

    def _hint(self, message: str) -> str:
        # Remove the valid operators !=, <=, >= and ==, so that the loop below does not report their
        # "=" or "!" as a mistake. Keep "===", which has its own hint.
        bare = re.sub(r"!=|<=|>=|(?<!=)==(?!=)", " ", self.text)
        for operator, better in _OTHER_OPERATORS.items():
            if operator in bare:
                return f"there is no {operator!r} here: write `{better}`"
        return f"this cannot be read ({message}): write something like score > 0.8"

    def _refuse_node(self, node: ast.expr, why: str) -> NoReturn:
        before = self.text.encode()[: node.col_offset].decode(errors="replace")
        source = ast.get_source_segment(self.text, node) or type(node).__name__
        shown = source if len(source) <= SHOWN_MAX else f"{source[: SHOWN_MAX - 3]}..."
        _refuse(self.text, len(before), f"{shown!r} {why}")

    def _tree(self, node: ast.expr) -> Any:
        self._size += 1
        if self._size > SIZE_MAX:
            _refuse(self.text, 0, f"it has over {SIZE_MAX} parts: decide it in a task")
        read = self._parsers.get(type(node))
        if read is None:
            self._refuse_node(node, f"cannot be used in a condition: {_ALLOWED}")
        return read(node)

    def _boolean(self, node: ast.BoolOp) -> Any:
        word = "and" if isinstance(node.op, ast.And) else "or"
        return (word, *map(self._tree, node.values))

    def _unary(self, node: ast.UnaryOp) -> Any:
        if isinstance(node.op, ast.Not):
            return ("not", self._tree(node.operand))
        number = getattr(node.operand, "value", None)
        if not isinstance(node.op, ast.USub) or not is_number(number):
            self._refuse_node(node, f"cannot be used in a condition: {_ALLOWED}")
        return -self._tree(node.operand)

    def _comparison(self, node: ast.Compare) -> Any:
        values = [self._tree(operand) for operand in (node.left, *node.comparators)]
        parts = []
        for operator, left, right in zip(node.ops, values, values[1:], strict=False):
            word = _OPERATORS[type(operator)]
            comparison = (word.removeprefix("not "), left, right)
            parts.append(("not", comparison) if word == "not in" else comparison)
        return parts[0] if len(parts) == 1 else ("and", *parts)

    def _call(self, node: ast.Call) -> Any:
        name = getattr(node.func, "id", "")
        if name not in ("len", "has") or len(node.args) != 1 or node.keywords:
            self._refuse_node(node, f"cannot be called here: {_ALLOWED}")
        path = self._path(node.args[0])
        return ("len", ("get", *path)) if name == "len" else ("has", *path)

    def _constant(self, node: ast.Constant) -> Any:
        value = node.value
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, str):
            return self._text(node, value)
        if not isinstance(value, int | float):
            self._refuse_node(node, "is not a string, a number, true, false or null")
        fits_double = value <= EXACT_MAX if isinstance(value, int) else math.isfinite(value)
        if not fits_double:
            self._refuse_node(node, "is too large a number to be compared exactly")
        return value

    def _text(self, node: ast.expr, text: str) -> str:
        try:
            text.encode()
        except UnicodeEncodeError:
            self._refuse_node(node, "holds half a surrogate pair, which is not Unicode")
        return text

    def _list(self, node: ast.List | ast.Tuple) -> Any:
        members = tuple(self._tree(element) for element in node.elts)
        for element, tree in zip(node.elts, members, strict=True):
            if isinstance(tree, tuple):
                self._refuse_node(element, "cannot be in a list: write strings and numbers")
        return ("lit", members)

    def _name(self, node: ast.Name) -> Any:
        name = self._as_written(node)
        return _CONSTANTS[name] if name in _CONSTANTS else self._get(node)

    def _as_written(self, node: ast.Name | ast.Attribute) -> str:
        """Returns an identifier exactly as it appears in the source.

        Python's parser normalizes some characters, such as the micro sign.
        """
        source = self.text.encode()[node.col_offset : node.end_col_offset].decode()
        return source.rpartition(".")[2].strip()

    def _get(self, node: ast.expr) -> Any:
        return ("get", *self._path(node))

    def _path(self, node: ast.expr) -> list[str | int]:
        """Converts an expression such as `a.b[0]` to a list of keys and indexes."""
        self._uses_result = True
        segments: list[str | int] = []
        inner = node
        while not isinstance(inner, ast.Name):
            segment, inner = self._segment(inner)
            segments.append(segment)
        if (name := self._as_written(inner)) != "result":
            segments.append(name)
        return segments[::-1]

    def _segment(self, node: ast.expr) -> tuple[str | int, ast.expr]:
        """Returns the last segment of a path, and the path before it."""
        if isinstance(node, ast.Attribute):
            return self._as_written(node), node.value
        if isinstance(node, ast.Subscript):
            match node.slice:
                case ast.Constant(value=str() as word):
                    return self._text(node, word), node.value
                case ast.Constant() | ast.UnaryOp():
                    index = self._tree(node.slice)
                    if is_whole(index):
                        return index, node.value
        return self._refuse_node(node, 'is not a path: write a.b, a["b"] or a[0]')
