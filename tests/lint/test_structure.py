"""The structure of the package: which module may import which, and who reads clocks."""

from __future__ import annotations

import ast
import tomllib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = sorted(path for path in (ROOT / "coordq").rglob("*.py") if "_sync" not in path.parts)

CYCLE_MAX = 87

# The only modules that read the machine's clock, and its environment.
CLOCKS = {"coordq/base/clock.py"}
ENVIRONMENTS = {"coordq/base/settings.py"}


def test_there_are_no_import_cycles() -> None:
    """Also inside a package: two modules that need each other are one module, or three."""
    graph = grimp.build_graph("coordq", cache_dir=None, exclude_type_checking_imports=True)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    for contract in project["tool"]["importlinter"]["contracts"]:
        for exception in contract.get("ignored_imports", ()):  # local imports of later folders
            importer, imported = exception.split(" -> ")
            imports.get(importer, set()).discard(imported)

    TopologicalSorter(imports).prepare()  # raises CycleError, which names the modules


@pytest.mark.parametrize(
    ("package", "may_import"),
    [
        ("coordq.errors", ()),
        ("coordq.base", ("coordq.errors",)),
        ("coordq.engine", ("coordq.errors", "coordq.base")),
    ],
)
def test_the_lowest_folders_import_nothing_from_above(
    package: str, may_import: tuple[str, ...]
) -> None:
    """Every module imports them, so one import for a type would put all into one cycle."""
    imported = {
        other
        for module, others in imports_with_types().items()
        if module.startswith(package)
        for other in others
    }

    assert {other for other in imported if not other.startswith((package, *may_import))} == set()


def test_tasks_import_nothing_of_the_fleet() -> None:
    """The contracts would allow that for a type."""
    for module, others in imports_with_types().items():
        if module.startswith(("coordq.work.tasks", "coordq.work.journal", "coordq.work.values")):
            assert not any(other.startswith("coordq.fleet") for other in others), module


def test_the_largest_cycle_does_not_grow() -> None:
    """With the imports for types, the client and the handlers need each other, but few others."""
    imports = imports_with_types()
    # Of all that the top of the package exports lazily, the package itself uses only the clients.
    imports["coordq"] = {"coordq.connection", "coordq.client"}
    importers: defaultdict[str, set[str]] = defaultdict(set)
    for module, others in imports.items():
        for other in others:
            importers[other].add(module)

    cycle = reachable(imports, "coordq.client") & reachable(importers, "coordq.client")

    assert len(cycle) <= CYCLE_MAX


@cache
def imports_with_types() -> dict[str, set[str]]:
    """Returns what each hand-written module imports, also in functions and for types."""
    graph = grimp.build_graph("coordq", cache_dir=None)
    modules = {module for module in graph.modules if "._sync" not in module}
    return {module: graph.find_modules_directly_imported_by(module) & modules for module in modules}


def reachable(edges: Mapping[str, set[str]], start: str) -> set[str]:
    """Returns the modules to which some chain of edges leads."""
    found: set[str] = set()
    left = [start]
    while left:
        new = edges[left.pop()] - found
        found |= new
        left += new
    return found


def test_only_the_clock_reads_time() -> None:
    """Leases are decided by Redis's clock; ours is read in one place, so that is easy to see."""
    readers = {"time", "time_ns", "monotonic", "monotonic_ns", "now", "utcnow"}
    found = {
        where
        for path in PACKAGE
        for where, owner, name in attributes(path)
        if (owner in {"time", "datetime"} and name in readers)
    }

    assert {where for where in found if where.split(":")[0] not in CLOCKS} == set()


def test_only_settings_reads_the_environment() -> None:
    """One place to look for every COORDQ_ variable."""
    found = {
        where
        for path in PACKAGE
        for where, owner, name in attributes(path)
        if owner == "os" and name in {"environ", "getenv", "environb"}
    }

    assert {where for where in found if where.split(":")[0] not in ENVIRONMENTS} == set()


def attributes(path: Path) -> Iterator[tuple[str, str, str]]:
    """Every `owner.name` in a file, with where it stands."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            yield f"{path.relative_to(ROOT)}:{node.lineno}", node.value.id, node.attr
