"""No two classes have the same name."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FILES = sorted(
    path
    for folder in ("coordq", "scripts")
    for path in (ROOT / folder).rglob("*.py")
    if "_sync" not in path.parts
)


def classes() -> Iterator[tuple[str, str]]:
    """Name and file of each class."""
    for path in FILES:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ClassDef):
                yield node.name, str(path.relative_to(ROOT))


def test_no_class_name_stands_twice() -> None:
    """A search for a class has one result."""
    found = defaultdict(list)
    for name, path in classes():
        found[name].append(path)

    assert {name: paths for name, paths in found.items() if len(paths) > 1} == {}
