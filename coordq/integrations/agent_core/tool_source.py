"""Reads from a function's source which attributes it uses, and which names it assigns."""

from __future__ import annotations

import ast
import linecache
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from types import CodeType
from typing import Final

from coordq.integrations.agent_core.lifetimes import with_nested

Names = frozenset[str] | None
"""None stands for any name. It is also the answer for a function whose source is not found."""

_SETS_ANY_NAME: Final = frozenset({"globals", "setattr", "__dict__"})


@lru_cache(maxsize=1024)
def attributes_used(code: CodeType, variable: str) -> Names:
    """Returns None if the code uses the variable as a whole, as in `helper(self)`."""
    if (definition := _definition_of(code)) is None:
        return None
    nodes = list(ast.walk(definition))
    uses = {node for node in nodes if isinstance(node, ast.Name) and node.id == variable}
    attributes = [one for one in nodes if isinstance(one, ast.Attribute) and one.value in uses]
    names = frozenset(one.attr for one in attributes)
    # The file may have been edited since it was imported.
    return names if len(attributes) == len(uses) and names <= _names_in(code) else None


@lru_cache(maxsize=1024)
def names_assigned(code: CodeType) -> Names:
    """Returns the attributes and outer variables that code sets, other than on first use."""
    if code.co_name in {"__init__", "__post_init__"}:
        return frozenset()
    definition, names = _definition_of(code), _names_in(code)
    if definition is None or names & _SETS_ANY_NAME:
        return None
    return frozenset(_assigned(definition, frozenset())) & {*names, *code.co_freevars}


def _assigned(node: ast.AST, empty: frozenset[str]) -> Iterator[str]:
    """`empty` has the expressions that a condition around the node has found to be empty."""
    match node:
        case ast.If(
            ast.UnaryOp(ast.Not(), tested) | ast.Compare(tested, [ast.Is()], [ast.Constant(None)])
        ):
            for statement in node.body + node.orelse:
                filled = {ast.unparse(tested)} if statement in node.body else set()
                yield from _assigned(statement, empty | filled)
            return
        case ast.AugAssign(value=ast.Constant(int())):  # That is a counter.
            return
        case ast.Assign(value=ast.BoolOp(op=ast.Or(), values=[tested, *_])):
            empty |= {ast.unparse(tested)}
        case ast.Name(id=name, ctx=ast.Store()) | ast.Attribute(attr=name, ctx=ast.Store()):
            if ast.unparse(node) not in empty:
                yield name
    for child in ast.iter_child_nodes(node):
        yield from _assigned(child, empty)


def _names_in(code: CodeType) -> set[str]:
    return {name for one in with_nested(code) for name in one.co_names}


def _definition_of(code: CodeType) -> ast.AST | None:
    found = _definitions(code.co_filename).get((code.co_name, code.co_firstlineno), [])
    return found[0] if len(found) == 1 else None


@lru_cache(maxsize=32)
def _definitions(path: str) -> dict[tuple[str, int], list[ast.AST]]:
    """Returns the functions of a file, by their names and first lines."""
    found: dict[tuple[str, int], list[ast.AST]] = defaultdict(list)
    with suppress(SyntaxError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(path)))):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                first = min(one.lineno for one in [node, *node.decorator_list])
                found[node.name, first].append(node)
            elif isinstance(node, ast.Lambda):
                found["<lambda>", node.lineno].append(node)
    return dict(found)
