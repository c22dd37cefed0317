"""Names say what is behind them: no class name twice, and no metaphors."""

from __future__ import annotations

import ast
import re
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


def words(name: str) -> set[str]:
    """The words of a name: {"worker", "monitor"} for WorkerMonitor and for worker_monitor."""
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}


METAPHORS = words(
    """
    arranger bell brood buried bury cadence census chatter chronicle clerk compass crew deed
    delist deputy desk disown door ear ears enlist enroll envoy errand errands fuses gathering
    ghost glance graft guardian hands haunt heard inaugurate knot knots leash menu morgue mourn
    office parcel posting postbox pulse pump recipe roster said scribe seat shelf sketch sweeper
    tender tether told town tray unhost watchman weave weaver wish wishes patience scenes
    """
)
"""Words that once named files and classes here. Nobody could guess what was behind them."""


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


def test_no_name_is_a_metaphor() -> None:
    """An engineer who knows Celery or Kubernetes guesses what is in a file or class."""
    names = [*classes(), *((path.stem, str(path.relative_to(ROOT))) for path in FILES)]
    scripts = [(path.stem, str(path.relative_to(ROOT))) for path in (ROOT / "lua").rglob("*.lua")]

    assert [(name, path) for name, path in names + scripts if words(name) & METAPHORS] == []


def test_no_function_or_argument_is_a_metaphor() -> None:
    """The same words are refused where they would spread from: in signatures."""
    found = [
        (name, str(path.relative_to(ROOT)))
        for path in FILES
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.arg)
        if words(name := node.arg if isinstance(node, ast.arg) else node.name) & METAPHORS
    ]

    assert found == []


def test_no_file_of_the_tests_is_a_metaphor() -> None:
    """Tests and their helpers are found by the same words as the code."""
    assert [path for path in (ROOT / "tests").rglob("*.py") if words(path.stem) & METAPHORS] == []
