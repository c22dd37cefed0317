"""Which tests run at which level."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
PLAIN_MODULE = """
import pytest

def test_plain(): ...

def test_fixture(new_worker): ...

@pytest.mark.has_long_form
def test_scaled(): ...
"""
MARKED_MODULE = """
import pytest

pytestmark = pytest.mark.integration

def test_module(): ...

@pytest.mark.quick
@pytest.mark.parametrize("size", ["small", pytest.param("large", marks=pytest.mark.long)])
def test_exempt(new_worker, size): ...
"""
QUICK = {"plain", "scaled", "exempt[small]"}
INTEGRATION = {"fixture", "module"}
LONG = {"scaled", "exempt[large]"}


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], QUICK),
        (["--level", "integration"], INTEGRATION),
        (["--level", "long"], LONG),
        (["."], QUICK | INTEGRATION | LONG),
        (["-k", "large"], {"exempt[large]"}),
        (["--level", "quick", "test_marked.py"], {"exempt[small]"}),
    ],
)
def test_a_run_takes_its_level_or_what_it_names(
    tmp_path: Path, arguments: list[str], expected: set[str]
) -> None:
    """A test that no level selects would never run, and nobody would notice."""
    (tmp_path / "test_plain.py").write_text(PLAIN_MODULE)
    (tmp_path / "test_marked.py").write_text(MARKED_MODULE)
    command = [sys.executable, "-m", "pytest", "-p", "tests.levels", "--collect-only", "-q"]
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    output = subprocess.check_output(
        [*command, "--disable-warnings", *arguments], cwd=tmp_path, env=env, text=True
    )

    assert {line.split("::test_")[1] for line in output.splitlines() if "::" in line} == expected
