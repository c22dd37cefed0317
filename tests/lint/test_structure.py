"""The structure of the package: which module may import which, and how large things may get."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

import measure

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = sorted(path for path in (ROOT / "coordq").rglob("*.py") if "_sync" not in path.parts)

FILE_LINES_MAX = 600
FUNCTION_LINES_MAX = 60
FOLDER_FILES_MAX = 30
IMPORT_DEPTH_MAX = 18  # may only become less

# The only modules that read the machine's clock, and its environment.
CLOCKS = {"coordq/base/clock.py"}
ENVIRONMENTS = {"coordq/base/settings.py"}


@pytest.fixture(scope="module")
def code_size() -> measure.CodeSize:
    """The measures of the project, taken once."""
    return measure.measure(ROOT)


def test_there_are_no_import_cycles(code_size: measure.CodeSize) -> None:
    """Also inside a package: two modules that need each other are one module, or three."""
    assert code_size.import_cycles == []
    assert code_size.import_depth <= IMPORT_DEPTH_MAX


def test_files_stay_readable() -> None:
    """A file holds one subject. Split by meaning, never to satisfy this number."""
    lengths = {str(path.relative_to(ROOT)): lines for path, lines in measure.lengths(ROOT)}

    assert [path for path, lines in lengths.items() if lines > FILE_LINES_MAX] == []


def test_folders_stay_readable() -> None:
    """Somebody who looks for a file can read all names of a folder."""
    files = [*PACKAGE, *(ROOT / "scripts").rglob("*.py")]
    folders = Counter(str(path.parent.relative_to(ROOT)) for path in files)

    assert [folder for folder, count in folders.items() if count > FOLDER_FILES_MAX] == []


def test_functions_stay_readable(code_size: measure.CodeSize) -> None:
    """A function fits on a screen."""
    longest = max(folder.function_max for folder in code_size.folders.values())

    assert longest <= FUNCTION_LINES_MAX, code_size.longest_function


def test_every_test_says_why_it_matters(code_size: measure.CodeSize) -> None:
    """The name says what, the docstring says why."""
    assert code_size.tests_with_docstring == 1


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
