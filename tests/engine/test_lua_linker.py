"""The linker: a call runs each module at most once, and only if it uses the module."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coordq.engine.lua_linker import Linker, LuaFile
from coordq.engine.sync_engine import Engine
from tests.raising import raises_code

COUNTER = """\
redis.call('RPUSH', KEYS[1], 'counter')
local count = 0

local function add(amount)
  count = count + amount
  return count
end

local function unused()
  return 'never linked'
end

return { add = add, unused = unused }
"""
TWICE = """\
--- @import add from lib/counter
redis.call('RPUSH', KEYS[1], 'twice')

local function add_twice(amount)
  add(amount)
  return add(amount)
end

return { add_twice = add_twice }
"""
EVEN = """\
--- @import lib/odd as odd
local even = { ZERO = 'even' }

function even.check(number)
  return number == 0 and even.ZERO or odd.check(number - 1)
end

function even.other()
  return 'other'
end

return even
"""
ODD = """\
--- @import lib/even as even
local odd = {}

function odd.check(number)
  return number == 0 and 'odd' or even.check(number - 1)
end

return odd
"""
GUARD = """\
local function closed_error()
  return ARGV[1] == 'closed' and 'refused' or nil
end

return { closed_error = closed_error }
"""
MODULES = {
    "lib/counter": COUNTER,
    "lib/twice": TWICE,
    "lib/even": EVEN,
    "lib/odd": ODD,
    "lib/guard": GUARD,
    "lib/unfinished": "local a = 1\n",
    "lib/computed": "local a = 1\nreturn { a = a * 1000 }\n",
}
IMPORTS = """\
--- @import add from lib/counter
--- @import add_twice from lib/twice
--- @import lib/even as even
"""

type Run = Callable[..., tuple[Any, list[bytes]]]


def link(code: str) -> str:
    def read_module(name: str) -> LuaFile:
        return LuaFile(name, MODULES[name], is_module=True)

    return Linker("script", LuaFile("script", f"{code}\n", is_module=False), read_module).source()


@pytest.fixture
def run(engine: Engine, namespace: str) -> Run:
    """Runs a script on the server. Returns its reply, and the modules that have run."""

    def run(code: str, *arguments: str) -> tuple[Any, list[bytes]]:
        key = f"cq:{{{namespace}.0}}:loaded"
        engine.execute(0, "DEL", key)
        reply = engine.execute(0, "EVAL", link(code), 1, key, *arguments)
        return reply, engine.execute(0, "LRANGE", key, 0, -1)

    return run


@pytest.mark.parametrize("inline", ["", "lib/counter", "lib/twice", "lib/counter lib/twice"])
def test_importers_share_the_state_of_a_module(run: Run, inline: str) -> None:
    directive = f"--- @inline {inline}" if inline else ""
    reply, loaded = run(f"{directive}\n{IMPORTS}add(1)\nadd_twice(10)\nreturn add(100)")

    assert (reply, sorted(loaded)) == (121, [b"counter", b"twice"])


def test_a_call_runs_only_the_modules_that_it_uses(run: Run) -> None:
    code = f"{IMPORTS}if ARGV[1] == 'add' then return add(1) end\nreturn ARGV[2] and add_twice(1)"

    assert run(code, "nothing") == (None, [])
    assert run(code, "add") == (1, [b"counter"])
    assert run(code, "add", "both")[1] == [b"counter"]
    assert run(code, "", "both") == (2, [b"twice", b"counter"])


def test_modules_may_import_each_other(run: Run) -> None:
    assert run(f"{IMPORTS}return {{ even.check(4), even.check(5) }}")[0] == [b"even", b"odd"]


def test_is_loaded_does_not_load(run: Run) -> None:
    code = f"{IMPORTS}local before = is_loaded(add) and 1 or 0\n"

    assert run(f"{code}return before") == (0, [])
    assert run(f"{code}add(1)\nreturn {{ before, is_loaded(add) and 1 or 0 }}")[0] == [0, 1]


def test_only_variables_are_replaced(run: Run) -> None:
    """A string, a field and a key may have the name of an import, and a comment may have quotes."""
    code = f"""{IMPORTS}local t = {{ add = add(2) }} -- it's a key
return {{ t.add, 'add -- it\\'s', "add'", 'x' .. add(1), add == nil and 1 or 0 }}"""

    assert run(code)[0] == [2, b"add -- it's", b"add'", b"x3", 0]


def test_long_comments_and_strings_are_no_code(run: Run) -> None:
    code = f"{IMPORTS}--[[\nadd(5)\n--]]\nlocal lib = [[an add]]\nreturn {{ lib, add(1) }}"

    assert run(code)[0] == [b"an add", 1]


def test_functions_that_cannot_be_reached_are_left_out() -> None:
    source = link(f"{IMPORTS}return add(1), even.check(1)")

    assert [name for name in ("never linked", "add_twice", "even.other") if name in source] == []


def test_a_table_that_is_used_as_a_whole_keeps_all_functions(run: Run) -> None:
    assert run(f"{IMPORTS}return even[ARGV[1]]()", "other")[0] == b"other"


def test_a_guard_answers_before_the_script_runs(run: Run) -> None:
    code = f"--- @guard closed_error from lib/guard\n{IMPORTS}return add(1)"

    assert run(code, "closed") == (b"refused", [])
    assert run(code, "open") == (1, [b"counter"])


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("--- @import count from lib/counter\nreturn count", "imports count from lua/lib/counter"),
        ("--- @import lib/counter as all\nreturn all", "imports a table from lua/lib/counter"),
        ("--- @import a from lib/unfinished\nreturn a", "unfinished.lua does not end by returning"),
        ("--- @import a from lib/computed\nreturn a", "computed.lua does not end by returning"),
        ("--- @guard a, b from lib/guard\nreturn 1", "has '--- @guard a, b from lib/guard'"),
        ("--- @include lib/counter\nreturn 1", "has '--- @include lib/counter'"),
        (f"{IMPORTS}local a, add = 1, 2\nreturn add", "declares add, which it also imports"),
        ("--- @inline lib/counter\nreturn 1", "inlines lib/counter, but does not use it"),
    ],
)
def test_a_wrong_import_is_refused_when_linking(code: str, message: str) -> None:
    """Redis would notice only when it gets to that line, with half of the work done."""
    with raises_code("script-error", match=message):
        link(code)
