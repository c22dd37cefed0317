"""Tests of workers/audit.py."""

import ast
import json
import os
import textwrap
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from coordq import Reject
from tests.workers.conftest import worker_module

audit = worker_module("audit")


def complexity(body: str) -> int:
    tree = ast.parse("def f(a, b, c):\n" + textwrap.indent(textwrap.dedent(body), "    "))
    assert isinstance(tree.body[0], ast.FunctionDef)
    return int(audit.complexity(tree.body[0]))


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("return a", 1),
        ("if a: pass", 2),
        ("if a: pass\nelse: pass", 2),
        ("if a: pass\nelif b: pass\nelse: pass", 3),
        ("return a if b else c", 2),
        ("for x in a: pass", 2),
        ("for x in a: pass\nelse: pass", 2),
        ("while a: pass", 2),
        ("with a: pass", 1),
        ("assert a", 1),
        ("try: pass\nexcept A: pass\nexcept B: pass", 3),
        ("try: pass\nfinally: pass", 1),
        ("return a and b", 2),
        ("return a and b and c or a", 4),
        ("return [x for x in a]", 2),
        ("return {x for x in a if x if b}", 4),
        ("return (x for y in a for x in y)", 3),
        ("match a:\n    case 1: pass\n    case 2: pass\n    case _: pass", 3),
        ("match a:\n    case x if b: pass\n    case 1 | 2: pass", 3),
        ("return lambda: a if b else c", 2),
        ("def inner():\n    if a: pass\nreturn inner", 1),
        ("class Inner:\n    x = 1 if a else 2", 1),
    ],
)
def test_complexity(body: str, expected: int) -> None:
    """It is one more than the number of branches."""
    assert complexity(body) == expected


def test_complexity_of_async_functions() -> None:
    """`async for` is a branch; `await` and `async with` are not."""
    tree = ast.parse("async def f(a):\n async for x in a:\n  async with x: await x\n")
    assert isinstance(tree.body[0], ast.AsyncFunctionDef)

    assert audit.complexity(tree.body[0]) == 2


EXAMPLE = '''
"""A module."""
# a comment

import os.path, sys
import os
from . import sibling
from json import loads


class Public:
    """Documented."""

    def method(self):
        """Documented, over
        two lines.
        """
        if os:
            return """
# not a comment
"""

    def bare(self): ...

    def _private(self): ...


def outer():
    def inner():
        return [x for x in sys if x]
    return inner
'''.lstrip()


def test_a_file_becomes_its_metrics() -> None:
    """One example with something of everything, counted by hand."""
    metrics = audit.measure("example.py", EXAMPLE)

    assert asdict(metrics) == {
        "path": "example.py",
        "lines": 30,
        "code_lines": 16,
        "functions": 5,
        "classes": 1,
        "complexity_sum": 8,
        "most_complex": {"name": "outer.inner", "line": 28, "complexity": 3},
        "imports": [".", "json", "os", "sys"],
        "documented": 3,
        "documentable": 6,
        "parsed": True,
    }
    assert metrics.complexity_mean == 8 / 5
    assert metrics.complexity_max == 3
    assert metrics.docstring_coverage == 0.5


def test_an_empty_file_has_metrics_too() -> None:
    """Half the __init__.py of the world are empty; none of them may divide by zero."""
    metrics = audit.measure("empty.py", "")

    assert (metrics.lines, metrics.code_lines, metrics.functions) == (0, 0, 0)
    assert (metrics.complexity_mean, metrics.complexity_max) == (0.0, 0)


def test_metrics_of_a_module() -> None:
    """They agree with simple searches in its text."""
    path = textwrap.__file__

    metrics = audit.audit_file(path)

    text = Path(path).read_text(encoding="utf-8")
    assert metrics.lines == len(text.splitlines())
    assert metrics.classes == text.count("\nclass ")
    assert metrics.imports == ["re"]


@pytest.mark.parametrize(
    ("content", "first_import"),
    [
        (b"# -*- coding: latin-1 -*-\nimport caf\xe9\n", "caf\u00e9"),
        (b"\xef\xbb\xbfimport bom\n", "bom"),
        ("import \u00fcber\n".encode(), "\u00fcber"),
        (b"import crlf\r\nx = 1\r\n", "crlf"),
    ],
)
def test_encodings(tmp_path: Path, content: bytes, first_import: str) -> None:
    """Comments with encodings, byte order marks and line ends are supported."""
    file = tmp_path / "encoded.py"
    file.write_bytes(content)

    assert audit.audit_file(str(file)).imports == [first_import]


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"def f(:\n", "bad.py:1 does not parse"),
        (b"x = 1\nprint 'two'\n", "bad.py:2 does not parse"),
        (b"x = '\xff'\n", "does not decode"),
        (b"# coding: no-such-codec\n", "does not decode"),
        (b"x = 1\0\n", "null bytes"),
        (b"(" * 5000 + b")" * 5000, "does not parse"),
        (b"-" * 100_000 + b"1", "does not parse"),
    ],
)
def test_invalid_files_are_rejected(tmp_path: Path, content: bytes, reason: str) -> None:
    """A retry would not help."""
    file = tmp_path / "bad.py"
    file.write_bytes(content)

    with pytest.raises(Reject, match=reason):
        audit.audit_file(str(file))


def test_other_paths_are_rejected(tmp_path: Path) -> None:
    """Missing files, folders and devices."""
    for path in (tmp_path / "missing.py", tmp_path, Path("/dev/null"), tmp_path / "a" / "b"):
        with pytest.raises(Reject):
            audit.audit_file(str(path))


def test_large_files_are_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They could use up the memory."""
    monkeypatch.setattr(audit, "FILE_MAX", 10)
    file = tmp_path / "large.py"
    file.write_text("x = 1  # more than ten bytes\n")

    with pytest.raises(Reject, match="more than the 10 allowed"):
        audit.audit_file(str(file))


def metrics_of(number: int) -> Any:
    body = "".join(f"def f{n}(a):\n    return a if a else {n}\n" for n in range(number))
    return audit.measure(f"file{number}.py", f"import os, lib{number}\n" + body)


def test_summary() -> None:
    """It has totals, a ranking and imports."""
    summary = audit.summarize([metrics_of(3), metrics_of(0), metrics_of(2)])

    assert (summary.files, summary.functions, summary.complexity_sum) == (3, 5, 10)
    assert summary.imports["os"] == 3
    assert [one.path for one in summary.top_files] == ["file3.py", "file2.py"]
    assert summary.complexity_mean == 2.0


def test_merged_summaries() -> None:
    """The result does not depend on the groups of files."""
    files = [metrics_of(number) for number in range(12)]

    grouped = audit.merge(
        [audit.summarize(files[:5]), audit.summarize(files[5:6]), audit.summarize(files[6:])]
    )

    assert grouped == audit.summarize(files)
    assert audit.merge([]) == audit.Summary()


def test_size_of_a_summary() -> None:
    """It does not grow with the number of files."""
    small = audit.summarize(metrics_of(number) for number in range(40))
    large = audit.merge([small] * 200)

    assert len(json.dumps(asdict(large))) < 2 * len(json.dumps(asdict(small))) < 20_000
    assert large.files == 200 * small.files


COMPLEX = (
    """
class Knot:
    def tie(self, a, *rest, loose=False):
"""
    + "".join(f"        {'el' * (n > 0)}if a == {n}:\n            return {n}\n" for n in range(24))
    + """
        while a:
            with self:
                for one in rest:
                    a = one and a

def plain(a):
    return a
"""
)


def test_complex_functions() -> None:
    """Only functions above the threshold are analyzed."""
    (spot,) = audit.complex_functions("knot.py", COMPLEX)

    assert (spot.name, spot.complexity) == ("Knot.tie", 28)
    assert (spot.depth, spot.parameters, spot.line) == (3, 4, 3)
    assert audit.complex_functions("plain.py", "def plain(a):\n    return a\n") == []


def test_invalid_files_have_lines(tmp_path: Path) -> None:
    """The fallback of `audit_file` counts them."""
    file = tmp_path / "bad.py"
    file.write_bytes(b"def f(:\n\n  \xff\n")

    metrics = audit.audit_text(str(file))

    assert (metrics.lines, metrics.code_lines, metrics.parsed) == (3, 2, False)
    assert audit.audit_summary([metrics, None]).unparsed == 1
    with pytest.raises(Reject):
        audit.audit_text(str(tmp_path / "missing.py"))


def test_summary_of_complex_functions() -> None:
    """All are counted, and the most complex ones are listed."""
    spots = [audit.ComplexFunction("a.py", f"f{n}", n, n, 10, 2, 1) for n in range(30)]

    together = audit.summarize([], spots)
    apart = audit.merge([audit.summarize([], spots[:10]), audit.summarize([], spots[10:])])

    assert together == apart
    assert (
        together.complex_functions,
        len(together.top_functions),
        together.top_functions[0].name,
    ) == (30, 20, "f29")


@pytest.mark.parametrize("task", ["audit_file", "audit_functions", "audit_text"])
def test_files_without_an_end_are_rejected(task: str, tmp_path: Path) -> None:
    """They would hold a thread for ever, or fill the memory."""
    os.mkfifo(tmp_path / "pipe")
    with (tmp_path / "large").open("wb") as file:
        file.truncate(audit.TEXT_MAX + 1)

    for path in (tmp_path / "pipe", tmp_path / "large", "/dev/zero", "a\0b"):
        with pytest.raises(Reject):
            getattr(audit, task)(str(path))


@pytest.mark.parametrize("codec", ["punycode", "idna", "zlib", "undefined"])
def test_a_file_cannot_choose_any_codec(codec: str, tmp_path: Path) -> None:
    """Python has codecs that are slow, or are not for text."""
    (tmp_path / "a.py").write_text(f"# coding: {codec}\n#-a")

    with pytest.raises(Reject, match="does not decode"):
        audit.audit_file(str(tmp_path / "a.py"))


def test_a_summary_of_files_without_functions_has_no_division_by_zero() -> None:
    """Files that could not be read are counted apart, and a last line needs no line break."""
    file = audit.measure("empty.py", "x = 1\ny = 2")

    summary = audit.audit_summary([file, None], [[], None])

    assert (file.lines, summary.missing, summary.complexity_mean) == (2, 1, 0)
    assert (summary.docstring_coverage, audit.audit_summary([]).docstring_coverage) == (0, 1)


def test_a_loop_in_an_else_is_nested_but_an_elif_is_not() -> None:
    """Python's syntax tree has both in the same place."""

    def depth(rest: str) -> int:
        return int(audit._depth(ast.parse(f"def f(a):\n  if a: pass\n  {rest}").body[0]))

    assert (depth("elif a: pass"), depth("else:\n    while a: pass")) == (1, 2)
