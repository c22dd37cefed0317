"""Finds the names that a module defines under `if TYPE_CHECKING:`, for hints that use them.

Such an import is usually there to break a cycle, or because a linter has moved it. By the time a
task is first used, the modules are loaded and the import works.
"""

from __future__ import annotations

import ast
import linecache
from collections.abc import Iterator, Mapping
from typing import Any


def load_name(name: str, module_globals: Mapping[str, Any]) -> Any:
    """Runs the `if TYPE_CHECKING:` statements that define `name`, and returns its value.

    The module itself is not changed.

    Raises:
        NameError: There is no such statement, or it has failed.
    """
    file = module_globals.get("__file__") or ""
    source = "".join(linecache.getlines(file, dict(module_globals)))
    statements = list(_type_checking_statements(ast.parse(source)))
    namespace = dict(module_globals)
    try:
        _define(name, statements, namespace)
    except Exception as error:
        raise NameError(f"{name!r} exists only for type checkers ({error})", name=name) from error
    if name not in namespace:
        raise NameError(f"name {name!r} is not defined", name=name)
    return namespace[name]


def _type_checking_statements(module: ast.Module) -> Iterator[ast.stmt]:
    """Yields the statements in `if TYPE_CHECKING:` blocks.

    `from a import B, C` is yielded as two statements, one for each name.
    """
    for block in module.body:
        if not isinstance(block, ast.If) or not _is_type_checking(block.test):
            continue
        for statement in block.body:
            if isinstance(statement, ast.ImportFrom):
                for alias in statement.names:
                    single = ast.ImportFrom(statement.module, [alias], statement.level)
                    yield ast.copy_location(single, statement)
            else:
                yield statement


def _is_type_checking(test: ast.expr) -> bool:
    match test:
        case ast.Name(id="TYPE_CHECKING") | ast.Attribute(attr="TYPE_CHECKING"):
            return True
    return False


def _define(name: str, statements: list[ast.stmt], namespace: dict[str, Any]) -> None:
    for position, statement in enumerate(statements):
        if name not in _defined_names(statement):
            continue
        # First define the names that this statement uses. For example, `Ids = list[UUID]` needs the
        # earlier import of `UUID`.
        used_names = {node.id for node in ast.walk(statement) if isinstance(node, ast.Name)}
        for used_name in used_names - namespace.keys():
            _define(used_name, statements[:position], namespace)
        code = compile(ast.Module([statement], []), namespace["__file__"], "exec")
        exec(code, namespace)  # noqa: S102 - a line of the module that defines the task


def _defined_names(statement: ast.stmt) -> list[str]:
    match statement:
        case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
            return [alias.asname or alias.name.partition(".")[0] for alias in aliases]
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return [name]
        case ast.ClassDef(name=name):
            return [name]
    return []
