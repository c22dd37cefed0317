"""The planted bugs follow the code. Only a long test runs them, and it would tell much later."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.planted_bugs import BUGS
from coordq.engine import codes
from coordq.engine.lua_linker import LuaFile
from tests.lint.lua_bytecode import globals_of

ROOT = Path(__file__).parents[2]


def test_each_planted_bug_has_one_place() -> None:
    """If this fails, adapt the bug in scripts/chaos/planted_bugs.py to the changed code."""
    places = {name: (ROOT / bug.file).read_text().count(bug.correct) for name, bug in BUGS.items()}

    assert [name for name, amount in places.items() if amount != 1] == []


@pytest.mark.parametrize("name", [name for name in BUGS if BUGS[name].file.endswith(".lua")])
def test_planted_lua_uses_only_names_that_it_has(name: str) -> None:
    """Otherwise the script would fail, and a run would find that instead of the bug."""
    correct = (ROOT / BUGS[name].file).read_text()
    wrong = BUGS[name].planted_in(correct)
    added = {one.name for one in globals_of(wrong)} - {one.name for one in globals_of(correct)}
    imported = LuaFile(name, wrong, is_module=False).imports

    assert added - {*imported, *vars(codes), "ARGV", "ARG_INDEX", "string", "tonumber"} == set()
