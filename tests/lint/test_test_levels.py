"""Each guarantee has a quick test, and each long form of a test is run."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = {path: path.read_text() for path in (ROOT / "tests").rglob("test_*.py")}
PROMISES, _, INDEX = (
    (ROOT / "docs/explanation/guarantees.md").read_text().partition("### The tests of each promise")
)
ROWS = dict(re.findall(r"^\| (.+?) \| (`test_.+) \|$", INDEX, re.MULTILINE))
NEEDS_MORE_THAN_PIP = re.compile(r"\(needs (etcd|Postgres|the model|the SDK)\)")


def named_tests(cell: str) -> set[str]:
    """The names of the tests in a cell of the table."""
    return set(re.findall(r"`(test_\w+)`", cell))


def defined_tests(source: str) -> set[str]:
    """The names of the tests in a module."""
    return set(re.findall(r"^(?:async )?def (test_\w+)", source, re.MULTILINE))


def test_each_guarantee_names_its_tests() -> None:
    """The table at the end of guarantees.md repeats the bold words of each promise."""
    promises = re.findall(r"^\| \*\*(.+?)\*\*", PROMISES, re.MULTILINE)
    without_links = [re.sub(r"\[(.+?)\]\(.+?\)", r"\1", promise) for promise in promises]

    assert promises
    assert set(ROWS) == {promise.rstrip(".,:") for promise in without_links}


def test_the_tests_of_guarantees_exist() -> None:
    """A test that is renamed or deleted leaves no promise without evidence."""
    assert named_tests(INDEX) - defined_tests("\n".join(SOURCES.values())) == set()


def test_the_tests_of_guarantees_are_quick() -> None:
    """`./scripts/test` checks every promise that needs only packages from pip."""
    wanted = named_tests(
        " ".join(one for one in ROWS.values() if not NEEDS_MORE_THAN_PIP.search(one))
    )
    files = [str(path) for path, source in SOURCES.items() if wanted & defined_tests(source)]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "--level", "quick", *files]

    collected = subprocess.check_output(command, cwd=ROOT, text=True)

    assert wanted - set(re.findall(r"::(test_\w+)", collected)) == set()


def test_each_long_form_is_selected() -> None:
    """`./scripts/test-full` repeats a test with its larger numbers only if it is marked."""
    unmarked = [
        str(path.relative_to(ROOT))
        for path, source in SOURCES.items()
        if re.search(r"^from tests\.forms import", source, re.MULTILINE)
        and not re.search(r"mark\.(has_long_form|long)\b", source)
    ]

    assert unmarked == []
