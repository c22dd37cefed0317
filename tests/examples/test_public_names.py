"""The examples are what a user could have written."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import coordq

EXAMPLES = sorted((Path(__file__).parents[2] / "docs" / "examples").rglob("*.py"))


@pytest.mark.integration
def test_examples_import_only_public_names() -> None:
    """People copy them, and every other name may change with the next release."""
    imported = {
        f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
        for path in EXAMPLES
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    }
    ours = {name.split(".")[1] for name in imported if name.startswith("coordq.")}

    assert ours
    assert ours - {*coordq.__all__, "errors", "integrations", "interfaces", "testing"} == set()
