"""Measures Python files: one task for each file, and tasks that add up the results.

Run it with `coordq worker coordq.workers.audit --processes 4`, then

    coordq enqueue audit_file path=/usr/lib/python3.14/ast.py --wait

`audit_file` measures one file, `audit_functions` analyzes its complex functions, `audit_summary`
adds up the results of up to 500 files, and `audit_report` adds up any number of summaries. A
summary is only a few kilobytes, however many files it covers. `audit_and_publish` measures a file
and publishes a finding to the topic `audit.findings`. `coordq demo` runs these tasks as a flow over
Python's standard library, while it kills and freezes workers.

A file that cannot be decoded or parsed is rejected: a retry would not help. Its task becomes a dead
letter with the reason, and the other tasks continue. `audit_text` can count such a file's lines as
a fallback.

Anyone who can enqueue these tasks can learn the line count, function names and imports of any file
that the worker can read. The files are never executed.
"""

from __future__ import annotations

import ast
import codecs
import io
import os
import re
import stat
import tokenize
import warnings
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Annotated, Final

from pydantic import Field

from coordq import Agent, Reject, SyncContext

from ._metrics import (
    COMPLEX,
    ComplexFunction,
    FileMetrics,
    FunctionMetrics,
    Summary,
    merge,
    summarize,
)

agent = Agent("audit", role="auditor", capabilities={"python"})

FILE_MAX: Final = 8 * 1024 * 1024
"""The largest accepted file, in bytes. Parsing takes about 100 times the file's size in memory."""

TEXT_MAX: Final = 32 * 1024 * 1024
"""The largest file whose lines `audit_text` counts, in bytes."""

_SOURCE: Final = "<audited>"

# Silence the warnings that Python emits while parsing audited files, such as for invalid escapes.
warnings.filterwarnings("ignore", module=re.escape(_SOURCE))


# -- The code audit tasks --------------------------------------------------------------------------


@agent.task(timeout=60, max_attempts=3, result_ttl=3600)
def audit_file(path: str) -> FileMetrics:
    """Measure one Python file.

    Rejects a path that is not a regular file, a file over 8 MiB, and a file that this version of
    Python cannot decode or parse.
    """
    return measure(path, _read(Path(path)))


@agent.task(timeout=60, max_attempts=3, result_ttl=3600)
def audit_functions(path: str) -> list[ComplexFunction]:
    """Analyze the complex functions of a file: their length, nesting and parameters."""
    return complex_functions(path, _read(Path(path)))


@agent.task(timeout=60, max_attempts=3, result_ttl=3600)
def audit_text(path: str) -> FileMetrics:
    """Count the lines of a regular file of up to 32 MiB, for files that `audit_file` rejects."""
    lines = _read_bytes(Path(path), TEXT_MAX).splitlines()
    not_blank = sum(bool(line.strip()) for line in lines)
    return FileMetrics(
        path=path,
        lines=len(lines),
        code_lines=not_blank,
        functions=0,
        classes=0,
        complexity_sum=0,
        most_complex=None,
        imports=[],
        documented=0,
        documentable=0,
        parsed=False,
    )


@agent.task(timeout=3600, max_attempts=5, result_ttl=3600)
def audit_and_publish(ctx: SyncContext, path: str) -> FileMetrics:
    """Measure one file, and publish a finding about it to the topic `audit.findings`.

    For invalid Python, only the lines are counted. The task waits while the topic is full.
    """
    try:
        metrics = audit_file(path)
    except Reject:
        metrics = audit_text(path)
    finding = {
        "task": ctx.task_id,
        "path": path,
        "lines": metrics.lines,
        "complexity": metrics.complexity_max,
    }
    # `ctx.publish` deduplicates, so a rerun after a crash does not publish the finding twice.
    ctx.publish("audit.findings", finding, on_full="wait", timeout=None)
    return metrics


@agent.task(timeout=120, max_attempts=3, result_ttl=3600)
def audit_summary(
    files: Annotated[list[FileMetrics | None], Field(max_length=500)],
    functions: list[list[ComplexFunction] | None] | None = None,
) -> Summary:
    """Add up the metrics of files and of their complex functions.

    Files without metrics, such as dead letters, are counted as `missing`.
    """
    measured = [file for file in files if file is not None]
    analyzed = chain.from_iterable(of_file for of_file in functions or () if of_file is not None)
    return replace(summarize(measured, analyzed), missing=len(files) - len(measured))


@agent.task(timeout=60, max_attempts=3, result_ttl=3600)
def audit_report(summaries: list[Summary]) -> Summary:
    """Add up summaries: the totals and the most complex files of a whole project."""
    return merge(summaries)


# -- Measuring source files ------------------------------------------------------------------------


def _read_bytes(path: Path, limit: int) -> bytes:
    """Returns the content of a regular file of at most `limit` bytes. Raises Reject."""
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            raise Reject(f"{path} is not a regular file")
        # Read without blocking, and only up to the limit. Some files in /proc look like empty
        # regular files, but reading them blocks or never ends.
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            data = file.read(limit + 1) or b""
    except (FileNotFoundError, NotADirectoryError, PermissionError) as error:
        raise Reject(f"{path} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise Reject(f"{str(path)!r} is not a path: {error}") from error
    if len(data) > limit:
        raise Reject(f"{path} has too many bytes, more than the {limit} allowed")
    return data


def _read(path: Path) -> str:
    """Return a source file's text, detecting its encoding as the Python interpreter does.

    Raises Reject if the file cannot be read or decoded.
    """
    data = _read_bytes(path, FILE_MAX)
    try:
        encoding, _ = tokenize.detect_encoding(io.BytesIO(data).readline)
        # Decoding with these codecs takes quadratic time.
        if codecs.lookup(encoding).name in {"punycode", "idna"}:
            raise Reject(f"{path} does not decode: {encoding} is not an encoding for files")
        return io.TextIOWrapper(io.BytesIO(data), encoding).read()
    except (SyntaxError, UnicodeError, LookupError) as error:
        raise Reject(f"{path} does not decode: {error}") from error


def measure(path: str, source: str) -> FileMetrics:
    """Returns the metrics of the text of a file. Raises Reject if it cannot be parsed."""
    tree = _parse(path, source)
    nodes = list(ast.walk(tree))
    functions = [
        FunctionMetrics(name, node.lineno, complexity(node)) for name, node in _functions(tree)
    ]
    documented, documentable = _documentation(tree, nodes)
    lines = source.count("\n")
    if source and not source.endswith("\n"):
        lines += 1
    return FileMetrics(
        path=path,
        lines=lines,
        code_lines=_code_lines(source, nodes),
        functions=len(functions),
        classes=sum(isinstance(node, ast.ClassDef) for node in nodes),
        complexity_sum=sum(function.complexity for function in functions),
        most_complex=max(
            functions, key=lambda function: (function.complexity, -function.line), default=None
        ),
        imports=sorted(set(_imports(nodes))),
        documented=documented,
        documentable=documentable,
    )


def _parse(path: str, source: str) -> ast.Module:
    try:
        return ast.parse(source, filename=_SOURCE)
    except SyntaxError as error:
        raise Reject(f"{path}:{error.lineno or 0} does not parse: {error.msg}") from error
    except (ValueError, RecursionError, MemoryError) as error:
        raise Reject(f"{path} does not parse: {error or type(error).__name__}") from error


# -- Measuring function complexity -----------------------------------------------------------------

Function = ast.FunctionDef | ast.AsyncFunctionDef


def _functions(tree: ast.Module) -> Iterator[tuple[str, Function]]:
    """Yields each function, including nested functions, with its dotted name.

    The walk is iterative, because generated files can be nested too deeply for recursion.
    """
    stack: list[tuple[ast.AST, str]] = [(tree, "")]
    while stack:
        node, prefix = stack.pop()
        for child in ast.iter_child_nodes(node):
            inner = prefix
            if isinstance(child, ast.ClassDef | Function):
                inner = f"{prefix}{child.name}."
            if isinstance(child, Function):
                yield prefix + child.name, child
            stack.append((child, inner))


def complexity(function: Function) -> int:
    """Returns the cyclomatic complexity by McCabe: one, plus one for each branch.

    Branches are `if`, `elif`, conditional expressions, `for`, `while`, `except`, each `for` and
    `if` of a comprehension, each `and` and `or`, and each `case` that may not match. Nested
    functions and classes are counted separately; lambdas belong to their function.
    """
    total = 1
    stack: list[ast.AST] = list(function.body)
    while stack:
        node = stack.pop()
        if isinstance(node, ast.ClassDef | Function):
            continue
        total += _branches(node)
        stack.extend(ast.iter_child_nodes(node))
    return total


_BRANCHES: Final = (ast.If, ast.IfExp, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler)


def _branches(node: ast.AST) -> int:
    match node:
        case ast.BoolOp(values=values):
            return len(values) - 1
        case ast.comprehension(ifs=ifs):
            return 1 + len(ifs)
        case ast.match_case(pattern=ast.MatchAs(pattern=None), guard=None):
            return 0  # `case _:` and `case name:` always match, so they add no branch.
        case ast.match_case():
            return 1
        case _:
            return int(isinstance(node, _BRANCHES))


_BLOCKS: Final = (ast.If, ast.For, ast.AsyncFor, ast.While, ast.With, ast.AsyncWith, ast.Try)


def complex_functions(path: str, source: str) -> list[ComplexFunction]:
    """Returns the details of all functions with at least the complexity COMPLEX."""
    details = []
    for name, node in _functions(_parse(path, source)):
        score = complexity(node)
        if score >= COMPLEX:
            details.append(
                ComplexFunction(
                    path, name, node.lineno, score, _length(node), _depth(node), _parameters(node)
                )
            )
    return details


def _length(function: Function) -> int:
    return (function.end_lineno or function.lineno) - function.lineno + 1


def _depth(function: Function) -> int:
    """Returns the highest number of nested blocks. An `elif` counts as the same level."""
    deepest = 0
    stack: list[tuple[ast.AST, int]] = [(node, 0) for node in function.body]
    while stack:
        node, depth = stack.pop()
        if isinstance(node, _BLOCKS):
            depth += 1
        deepest = max(deepest, depth)
        or_else = node.orelse[:1] if isinstance(node, ast.If) else []
        for child in ast.iter_child_nodes(node):
            is_elif = or_else == [child] and isinstance(child, ast.If)
            stack.append((child, depth - 1 if is_elif else depth))
    return deepest


def _parameters(function: Function) -> int:
    args = function.args
    named = (*args.posonlyargs, *args.args, *args.kwonlyargs)
    return len(named) + sum(starred is not None for starred in (args.vararg, args.kwarg))


# -- Counting lines, imports and docstrings --------------------------------------------------------


def _code_lines(source: str, nodes: Iterable[ast.AST]) -> int:
    """Count the lines of code, excluding blank lines, comments and docstrings.

    Inside a multi-line string, a line that starts with `#` counts as code.
    """
    docstrings = set[int]()
    strings = set[int]()
    for node in nodes:
        if isinstance(node, ast.Expr) and _is_string(node.value):
            docstrings.update(range(node.lineno, (node.end_lineno or node.lineno) + 1))
        elif isinstance(node, ast.Constant | ast.JoinedStr) and node.end_lineno != node.lineno:
            strings.update(range(node.lineno + 1, (node.end_lineno or node.lineno) + 1))
    numbered = enumerate(map(str.strip, source.split("\n")), start=1)
    return sum(
        1
        for number, line in numbered
        if line and number not in docstrings and (line[0] != "#" or number in strings)
    )


def _is_string(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def _imports(nodes: Iterable[ast.AST]) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield "." if node.level else (node.module or "").partition(".")[0]


def _documentation(tree: ast.Module, nodes: Iterable[ast.AST]) -> tuple[int, int]:
    public = [
        node
        for node in nodes
        if isinstance(node, ast.ClassDef | Function) and not node.name.startswith("_")
    ]
    documentable = [tree, *public]
    documented = sum(ast.get_docstring(node, clean=False) is not None for node in documentable)
    return documented, len(documentable)
