"""Each guarantee has a quick test, and each long form of a test is run."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from tests.guarantees import INDEX, named_tests

ROOT = Path(__file__).parents[2]
SOURCES = {path: path.read_text() for path in (ROOT / "tests").rglob("test_*.py")}
PAGE = (ROOT / "docs/concepts/guarantees.md").read_text()
DATA_LOSS = "When Redis loses data"
"""The only heading of the second level that has promises of its own."""


def defined_tests(source: str) -> set[str]:
    """The names of the tests in a module."""
    return set(re.findall(r"^(?:async )?def (test_\w+)", source, re.MULTILINE))


def test_each_guarantee_names_its_tests() -> None:
    """The index has an entry for each section of guarantees.md that promises something."""
    headings = re.findall(r"^### (.+)$", PAGE, re.MULTILINE)
    assert f"\n## {DATA_LOSS}\n" in PAGE
    assert list(INDEX) == [DATA_LOSS, *headings]
    for heading, entry in INDEX.items():
        assert entry.get("quick") or entry.get("integration"), heading
        assert set(entry) <= {"quick", "integration", "needs"}, heading


def test_a_guarantee_without_a_quick_test_says_why() -> None:
    """Otherwise a promise could leave `./scripts/test` without anybody deciding that."""
    for heading, entry in INDEX.items():
        assert bool(entry.get("quick")) != bool(entry.get("needs")), heading


def test_the_tests_of_guarantees_exist() -> None:
    """A test that is renamed or deleted leaves no promise without evidence."""
    named = named_tests("quick") | named_tests("integration")

    assert named - defined_tests("\n".join(SOURCES.values())) == set()


def test_the_tests_of_guarantees_are_quick() -> None:
    """`./scripts/test` checks every promise that needs only packages from pip."""
    wanted = named_tests("quick")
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
