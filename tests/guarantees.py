"""A pytest plugin that gives the tests in guarantees.toml the marker `guarantee`."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import pytest

INDEX: dict[str, dict[str, Any]] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())


def named_tests(level: str) -> set[str]:
    """The tests of one level that the index names."""
    return {name for entry in INDEX.values() for name in entry.get(level, ())}


_NAMED = named_tests("quick") | named_tests("integration")


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.name.partition("[")[0] in _NAMED:
        item.add_marker("guarantee")
