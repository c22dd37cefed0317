"""What the short form of the suites leaves out."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.forms import ONE_OF, only_in_long_form

ROOT = Path(__file__).parents[2]
FILE = "tests/runtime/worker/test_shutdown.py"


def test_the_table_names_tests_that_exist() -> None:
    """After a renaming the short form would grow unnoticed."""
    for group in ONE_OF:
        file, _, name = group.partition("::")
        assert f"def {name}" in (ROOT / file).read_text(), group


def test_the_first_of_a_group_and_all_other_tests_stay() -> None:
    """No file of the table is left out as a whole."""
    tests = [f"{FILE}::test_{name}" for name in "abc"] + ["tests/test_other.py::test_a"]

    assert only_in_long_form(tests) == {f"{FILE}::test_b"}


@pytest.mark.parametrize(
    ("full", "arguments", "leaves_out"), [("", [], True), ("1", [], False), ("", [FILE], False)]
)
def test_only_the_short_form_of_all_suites_leaves_out_tests(
    full: str, arguments: list[str], *, leaves_out: bool
) -> None:
    """Else there would be tests that never run."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-o", f"testpaths={FILE}"]
    env = os.environ | {"FULL_SUITES": full}

    output = subprocess.check_output([*command, *arguments], cwd=ROOT, env=env, text=True)

    assert ("deselected" in output) is leaves_out
