"""The Lua is the protocol: a client in another language is written from these files alone."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from coordq.engine import scripts
from tests.lint.lua_bytecode import globals_of

LUA = Path(__file__).resolve().parents[2] / "lua"
MODULES = sorted(LUA.glob("**/lib/*.lua"))

# What Redis 7 and 8, Valkey and fakeredis all offer; the others lack cmsgpack, bit,
# struct and redis.sha1hex somewhere.
DIALECT = {
    *("KEYS", "ARGV", "redis", "cjson", "string", "table", "math"),
    *("assert", "error", "ipairs", "next", "pairs", "pcall", "select", "tonumber", "tostring"),
    *("type", "unpack", "rawget", "setmetatable"),
}
NOT_EVERYWHERE = r"redis\.(sha1hex|setresp|breakpoint|debug|acl_check_cmd|register_function)"

FILES = sorted(LUA.glob("**/*.lua"))

every_script = pytest.mark.parametrize("name", scripts.names())


def test_there_is_something_to_check() -> None:
    """An empty folder passes every rule."""
    assert "tasks/claim" in scripts.names()


@every_script
def test_a_script_has_a_header(name: str) -> None:
    """Its header: the name, a sentence, KEYS, ARGV in order, and what it returns."""
    header = scripts.load(name).header
    numbers = [int(number) for number in re.findall(r"^ARGV\[(\d+)", header, re.MULTILINE)]

    assert re.match(rf"{name}: \S.*[^\s:]$", header.splitlines()[0])
    assert re.search(r"^KEYS\[1\]\s+root\s+\S", header, re.MULTILINE)
    assert re.search(r"^Returns  \S", header, re.MULTILINE)
    assert numbers == list(range(1, len(numbers) + 1))


@every_script
def test_a_script_uses_what_its_header_names_and_nothing_else(name: str) -> None:
    """A position that only the header knows, or only the body, is a mistake in one of them."""
    script = scripts.load(name)
    code = without_comments(script.source)
    used = {int(position) for position in re.findall(r"\bARGV\[(\d+)\]", code)}
    rest = {int(position) for position in re.findall(r"\bunpack\(ARGV, (\d+)", code)}
    passes_arguments_on = r"\b(read_\w+|_lib\[\d+\])\(ARGV, \d"
    counted_through = re.search(rf"\bARGV\[[a-z]|{passes_arguments_on}", code) is not None
    fixed = set(range(1, len(script.args) + 1))

    assert counted_through or fixed - used - rest == set(), "in the header, not in the body"
    assert script.rest is not None or used <= fixed, "in the body, not in the header"
    keys = {"1", "2"} if script.checks_layout else {"1"}
    assert set(re.findall(r"\bKEYS\[(\w+)\]", code)) <= keys


@every_script
def test_a_script_keeps_to_the_common_dialect(name: str) -> None:
    """No global is set, and none is read that some server does not have."""
    source = scripts.load(name).source
    touches = globals_of(source)

    assert [touch for touch in touches if touch.sets] == []
    assert [touch for touch in touches if touch.name not in DIALECT] == []
    asks_first = (
        {"acl_check_cmd"}
        if "redis.acl_check_cmd and" in source or "not redis.acl_check_cmd" in source
        else set()
    )
    assert set(re.findall(NOT_EVERYWHERE, source)) == asks_first


@every_script
def test_a_script_builds_every_key_from_its_root(name: str) -> None:
    """A key outside the root is in another hash slot: a Cluster would refuse the call."""
    code = without_comments(scripts.load(name).source)

    # of XGROUP, XINFO and XREADGROUP the key comes after a word
    words = r"(?!(?:CREATE|DESTROY|DELCONSUMER|SETID|CONSUMERS|GROUPS?)')"
    assert re.findall(rf"redis\.p?call\('(?!INFO'|MEMORY')[A-Z]+',\s*'{words}", code) == []
    assert re.findall(r"['\"]cq:", code) == []


@pytest.mark.parametrize("path", MODULES, ids=lambda path: path.stem)
def test_a_module_has_a_header(path: Path) -> None:
    """Modules have a header as well: their name and a sentence."""
    first, second = path.read_text().splitlines()[:2]

    assert first == "--[["
    assert second.startswith(f"{path.relative_to(LUA).with_suffix('')}: ")


def test_arguments_are_read_by_name() -> None:
    """A script writes ARG.queue or ARG_INDEX.ids, so that only its header has positions."""
    by_position = re.compile(r"ARGV\[\d+\]|\(ARGV, \d|= [2-9]\d*, #ARGV")

    assert [path for path in FILES if by_position.search(without_comments(path.read_text()))] == []


def test_the_reader_of_bytecode_sees_globals() -> None:
    """The checker itself: a leak in a nested function is found, with its line."""
    touches = globals_of("local a = 1\nlocal function f()\n  leak = a + tonumber('1')\nend\nf()")

    assert {(touch.name, touch.sets, touch.line) for touch in touches} == {
        ("leak", True, 3),
        ("tonumber", False, 3),
    }


def without_comments(lua: str) -> str:
    """`lua` without its comments; our strings hold no `--`."""
    return re.sub(r"--[^\n]*", "", re.sub(r"--\[\[.*?\]\]", "", lua, flags=re.DOTALL))
