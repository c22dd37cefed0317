"""The structure of the Lua: its layers, and what modules offer each other.

scripts/checks/check_lua.py checks that each file imports what it uses, and uses what it imports.
"""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

from coordq.engine import scripts
from coordq.engine.lua_linker import Import, LuaFile
from tests.lint.lua_bytecode import globals_of

LUA = Path(__file__).resolve().parents[2] / "lua"
TEXTS = {
    path.relative_to(LUA).with_suffix("").as_posix(): path.read_text()
    for path in sorted(LUA.glob("**/*.lua"))
}
FILES = {
    name: LuaFile(name, text.partition("]]\n")[2], is_module="lib/" in name)  # without its header
    for name, text in TEXTS.items()
}

GROUPS = {
    "base": ["lib", "durability"],
    "work": [
        "tasks jobs limits catalog history shards blobs",
        "journal run_cache",
        "flows schedules claims engine",
    ],
    "fleet": ["demand supervisor breakers", "agents", "topology", "bus sessions", "spawner"],
    "coordination": ["consensus memory work_history", "plans plan_tasks verdicts"],
    "integrations": ["rq a2a http"],
}
"""The layers of folders, in the order of the Python packages. A module imports from its own layer
and earlier ones. A script, which nothing imports, may also import from the rest of its group."""

LATER_IMPORTS = {
    ("lib/features", "bus/lib/await_task"),
    ("lib/features", "sessions/lib/session"),
    ("lib/features", "plan_tasks/lib/plan_hooks"),
    ("lib/features", "plan_tasks/lib/item_cost"),
    # What has to be atomic with the claim, the suspension or the end of a task.
    ("tasks/lib/finalize_task", "flows/lib/propagate_completion"),
    ("tasks/lib/promote", "flows/lib/propagate_completion"),
    ("jobs/lib/cancel_job", "flows/lib/propagate_completion"),
    ("tasks/lib/requeue_task", "flows/lib/propagate_completion"),
    ("tasks/lib/requeue_task", "flows/lib/retry_flow"),
    ("tasks/lib/backlog", "flows/lib/reserved_room"),
    ("tasks/lib/retention", "journal/lib/earlier_rounds"),
    ("tasks/lib/suspend", "journal/lib/entries"),
    ("tasks/lib/reroute", "run_cache/lib/reservation"),
    ("tasks/lib/grant_claims", "agents/lib/claim_preference"),
}
TOP_LEVEL_LOCALS_MAX = 100


def without_comments(lua: str) -> str:
    return re.sub(r"--\[\[.*?\]\]|--[^\n]*", "", lua, flags=re.DOTALL)


def imports_from_later_layers(files: dict[str, LuaFile]) -> set[tuple[str, str]]:
    place_of = {
        folder: (group, layer)
        for group, layers in enumerate(GROUPS.values())
        for layer, folders in enumerate(layers)
        for folder in folders.split()
    }
    found = set()
    for name, file in files.items():
        group, layer = place_of[name.partition("/")[0]]
        last_allowed = (group, layer if "lib/" in name else len(place_of))
        modules = {imported.module for imported in file.imports.values()}
        found |= {(name, one) for one in modules if place_of[one.partition("/")[0]] > last_allowed}
    return found


def test_a_folder_imports_only_those_before_it() -> None:
    advice = "move the code to an earlier folder, or add a hook to lib/features"

    assert imports_from_later_layers(FILES) == LATER_IMPORTS, advice


@pytest.mark.parametrize(
    ("name", "module"), [("tasks/new", "plans/lib/plan"), ("limits/lib/new", "flows/lib/condition")]
)
def test_the_check_of_layers_finds_a_wrong_import(name: str, module: str) -> None:
    file = LuaFile(name, f"--- @import anything from {module}\n", is_module=False)

    assert imports_from_later_layers({name: file}) == {(name, module)}


def test_work_knows_nothing_of_plans() -> None:
    """It tells their hooks in lib/features what has happened."""
    folders = tuple(f"{folder}/" for folder in " ".join(GROUPS["work"]).split())
    code = {
        name: without_comments(text) for name, text in TEXTS.items() if name.startswith(folders)
    }

    assert [name for name in code if re.search(r"PLAN|\bplan[-_:']", code[name])] == []


def test_imports_stand_at_the_top() -> None:
    for name, text in TEXTS.items():
        code = re.sub(r"\A--\[\[.*?\]\]\n(--- @[^\n]*\n)*", "", text, flags=re.DOTALL)
        assert re.findall(r"--- @(?!embed).*", code) == [], name


def test_no_file_assigns_to_an_import() -> None:
    """A module's state is changed through its functions or its table."""
    for name, text in TEXTS.items():
        assert [one.name for one in globals_of(without_comments(text)) if one.sets] == [], name


def test_a_module_takes_parameters() -> None:
    """Only a script knows its arguments."""
    modules = [name for name in TEXTS if "lib/" in name]

    assert [name for name in modules if "ARGV" in without_comments(TEXTS[name])] == []


@pytest.mark.parametrize("module", [name for name in FILES if "lib/" in name])
def test_an_exported_variable_never_changes(module: str) -> None:
    """Importers would keep the value that it had when the module loaded. Export a function."""
    code = without_comments(TEXTS[module])
    as_globals = re.sub(r"(?m)^local (?=[\w, ]+ = )", "", code)
    assigned = Counter(one.name for one in globals_of(as_globals) if one.sets)
    values = [one for one in FILES[module].exports.values() if f"function {one}(" not in code]

    assert [one for one in values if assigned[one] != 1] == []


def test_every_export_is_imported() -> None:
    imported = {one for file in FILES.values() for one in file.imports.values()}
    exported = {Import(name, one) for name, file in FILES.items() for one in file.exports}

    assert exported - imported == {Import("lib/receipt", "run_once")}  # The loader imports it.


@pytest.mark.parametrize("module", [name for name in FILES if "" in FILES[name].exports])
def test_the_fields_of_a_table_exist_and_are_used(module: str) -> None:
    """Luacheck does not look inside the table of a module that is imported as a whole."""
    table = FILES[module].exports[""]
    users = [name for name, file in FILES.items() if Import(module, "") in file.imports.values()]
    renaming = [name for name in users if table not in FILES[name].imports]
    assert renaming == [], f"import it as `{table}`, so that a search finds every use"
    code = "".join(without_comments(TEXTS[name]) for name in (module, *users))
    constructor = re.findall(rf"(?m)^local {table} = \{{([^}}]*)", code)[0]

    functions = set(re.findall(rf"function {table}\.(\w+)", code))
    values = set(re.findall(rf"\b{table}\.(\w+) = ", code) + re.findall(r"(\w+) =", constructor))
    read = set(re.findall(rf"(?<!function )(?<![\w.']){table}\.(\w+)\b(?! = )", code))

    assert read - functions - values == set(), "read, but not defined"
    is_used_as_a_whole = f"{table}[" in code
    assert is_used_as_a_whole or functions - read == set(), "defined, but not used"


def test_no_shared_constant_is_written_twice() -> None:
    """A value that Python needs too belongs in coordq/engine/codes.py."""
    copied = re.compile(r"(?i)must match[^.]*coordq/")

    assert [name for name, text in TEXTS.items() if copied.search(text)] == []


@pytest.mark.parametrize("name", scripts.names())
def test_a_script_is_far_from_the_limit_on_locals(name: str) -> None:
    """Lua allows 200 in a function, so the script must compile with the difference added."""
    spare = ", ".join(f"spare_{number}" for number in range(200 - TOP_LEVEL_LOCALS_MAX))

    assert globals_of(f"local {spare}\n{scripts.load(name).source}")
