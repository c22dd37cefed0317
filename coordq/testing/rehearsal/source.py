"""Reads from the application's source which variables and attributes each line uses."""

from __future__ import annotations

import ast
import linecache
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Final, Literal, NamedTuple

FILLING_METHODS: Final = frozenset({"extend", "setdefault", "update"})
_CHANGING_METHODS: Final = FILLING_METHODS | frozenset(
    "add append appendleft clear discard insert pop popitem popleft remove reverse sort".split()  # noqa: SIM905
)
_LOGGING_CALLS: Final = frozenset(
    "critical debug error exception info log print progress warning".split()  # noqa: SIM905
)
_Function = ast.FunctionDef | ast.AsyncFunctionDef


class Use(NamedTuple):
    """One use of an expression such as `self.notes[key]`."""

    expression: ast.expr
    action: Literal["read", "assign", "update", "call"]
    """An "update" is `+=` or `del`. A "call" is that of a method that may change a container."""
    method: str = ""


class SourceFile:
    """The uses in one source file."""

    def __init__(self, path: str) -> None:
        self.uses: dict[int, list[Use]] = defaultdict(list)
        """The uses by line."""
        self.tested: dict[int, dict[str, int]] = {}
        """Maps each function's first line to the names that it tests, and the line of each test."""
        self.cached_functions: set[int] = set()
        """The first lines of the functions with a decorator such as `functools.cache`."""
        with suppress(SyntaxError):
            self._visit(ast.parse("".join(linecache.getlines(path))))
        for uses in self.uses.values():  # Python evaluates the right side of an assignment first.
            uses.sort(key=lambda use: use.action != "read")

    def _visit(self, node: ast.AST, *, is_statement: bool = False) -> None:
        children = list(ast.iter_child_nodes(node))
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                self._record_function(node)
            case ast.Call(ast.Name(name) | ast.Attribute(attr=name)) if (
                is_statement and name in _LOGGING_CALLS
            ):
                return  # A lost value does no harm in a log.
            case ast.Call(ast.Attribute(owner, method)) if method in _CHANGING_METHODS:
                self.uses[owner.lineno].append(Use(owner, "call", method))
                if is_statement:  # Appending to a list does not depend on its items.
                    children = [*node.args, *node.keywords, *_inner_expressions(owner)]
            case ast.AugAssign(target, value=value):
                self.uses[target.lineno].append(Use(target, "update"))
                children = [value, *_inner_expressions(target)]
            case ast.Name() | ast.Attribute() | ast.Subscript():
                self.uses[node.lineno].append(Use(node, _action_of(node.ctx)))
                children = list(_inner_expressions(node))
        for child in children:
            self._visit(child, is_statement=isinstance(node, ast.Expr))

    def _record_function(self, function: _Function) -> None:
        first_line = min(node.lineno for node in [function, *function.decorator_list])
        if any("cache" in ast.unparse(decorator) for decorator in function.decorator_list):
            self.cached_functions.add(first_line)
        tests = [(name, test.lineno) for test in _tests_in(function) for name in _names_in(test)]
        tested = dict(sorted(tests, key=lambda test: -test[1]))
        # In `found = cache.get(key)`, followed by `if found`, the cache is tested too.
        for node in ast.walk(function):
            match node:
                case ast.Assign([ast.Name(local)], value) if local in tested:
                    tested = dict.fromkeys(_names_in(value), node.lineno) | tested
        self.tested[first_line] = tested


def _action_of(context: ast.expr_context) -> Literal["read", "assign", "update"]:
    if isinstance(context, ast.Load):
        return "read"
    return "assign" if isinstance(context, ast.Store) else "update"


def _inner_expressions(node: ast.expr) -> Iterator[ast.expr]:
    """Yields the parts of `a.b[c].d` that are not simply its path, such as `c`."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        if isinstance(node, ast.Subscript):
            yield node.slice
        node = node.value
    if not isinstance(node, ast.Name):
        yield node


def _tests_in(function: _Function) -> Iterator[ast.expr]:
    """Yields the expressions with which a function could ask whether a cache has a value."""
    for node in ast.walk(function):
        match node:
            case ast.If(test) | ast.IfExp(test) | ast.BoolOp(ast.Or(), [test, *_]):
                yield test
            case ast.Try([ast.Return(ast.expr() as test) | ast.Assign(value=test)]):
                yield test
            case ast.Call(ast.Attribute(test, "setdefault")):
                yield test


def _names_in(node: ast.AST) -> Iterator[str]:
    """Yields the names in an expression, except those that it only passes to a function."""
    children = list(ast.iter_child_nodes(node))
    match node:
        case ast.Name(name) | ast.Attribute(attr=name):
            yield name
        case ast.Call(ast.Name("hasattr" | "getattr"), [_, ast.Constant(str(name)), *_]):
            yield name
        case ast.Call(function) if ast.unparse(function) != "len":
            children = [function]
    for child in children:
        yield from _names_in(child)


source_file: Final = cache(SourceFile)
