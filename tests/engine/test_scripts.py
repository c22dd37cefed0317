"""The loader: finds, joins and checks the Lua, and refuses a wrong call by name."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path

import pytest

from coordq.engine import codes, scripts
from coordq.engine.call import Call
from coordq.engine.scripts import load
from coordq.engine.wire import CommandEncoder
from coordq.errors import InvalidArguments
from tests.raising import raises_code


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty folder from which the loader reads Lua."""
    monkeypatch.setattr(scripts, "lua_root", lambda: tmp_path)
    load.cache_clear()
    (tmp_path / "group").mkdir()
    (tmp_path / "lib").mkdir()
    return tmp_path


@pytest.fixture(autouse=True)
def _clear_cache() -> None:
    """Clears scripts that were cached from another folder."""
    load.cache_clear()


HEADER = """--[[
group/script: does something.

KEYS[1]  root   prefix
ARGV[1]  first  the first
ARGV[2]  second the second

Returns  nothing
]]
"""


def test_a_script_is_read_with_its_header(folder: Path) -> None:
    """The header declares the arguments and is not sent to Redis."""
    (folder / "group/script.lua").write_text(HEADER + "return ARGV[1] .. ARGV[2]\n")

    script = load("group/script")

    assert script.source == "return ARGV[1] .. ARGV[2]\n"
    assert script.sha == hashlib.sha1(script.source.encode()).hexdigest()  # noqa: S324
    assert script.args == ("first", "second")
    assert script.rest is None


def test_a_wrong_number_of_arguments_is_refused_by_name(folder: Path) -> None:
    """The message names the missing argument."""
    (folder / "group/script.lua").write_text(HEADER + "return 1\n")
    script = load("group/script")

    script.check(2)
    with raises_code("script-error", match="without: second"):
        script.check(1)
    with raises_code("script-error", match="takes 2 arguments and was called with 3"):
        script.check(3)


def test_an_open_ended_script_takes_any_number_of_arguments(folder: Path) -> None:
    """Some scripts take lists of members, ids or groups."""
    text = HEADER.replace("ARGV[2]  second", "ARGV[2...] others")
    (folder / "group/script.lua").write_text(text + "return 1\n")
    script = load("group/script")

    assert (len(script.args), script.rest) == (1, "others")
    script.check(1)
    script.check(100)


@pytest.mark.parametrize("name", ["group/nothing", "nothing/script", "group/../../secret"])
def test_a_missing_script_says_so(folder: Path, name: str) -> None:
    """The installation is broken; the message says what to do."""
    assert folder.is_dir()
    with raises_code("script-missing"):
        load(name)


def test_a_missing_module_is_named(folder: Path) -> None:
    """The script that imports it is not the file to look for."""
    (folder / "group/script.lua").write_text(HEADER + "--- @import a from lib/nothing\nreturn a\n")

    with raises_code("script-missing", match=r"lua/lib/nothing\.lua"):
        load("group/script")


def test_a_script_without_a_header_is_refused(folder: Path) -> None:
    """It could not be checked."""
    (folder / "group/script.lua").write_text("return 1\n")

    with raises_code("script-missing", match="header"):
        load("group/script")


@pytest.mark.integration
def test_names_lists_scripts_and_no_modules() -> None:
    """`coordq doctor` checks this list."""
    names = scripts.names()

    assert {"engine/hello", "tasks/claim", "tasks/finish"} <= set(names)
    assert not any(name.startswith("lib/") for name in names)
    assert len({load(name).sha for name in names}) == len(names)


def test_a_call_is_packed_as_evalsha_and_whole_as_eval() -> None:
    """The first carries 40 bytes for the script, the second all of it."""
    call: Call[None] = Call("tasks/unregister_worker", 3, ("w1",), lambda _: None)
    encoder = CommandEncoder("ns")

    assert encoder.pack(call).startswith(b"*5\r\n$7\r\nEVALSHA\r\n$40\r\n")
    assert b"cq:{ns.3}:" in encoder.pack(call)
    assert encoder.pack_eval(call).startswith(b"*5\r\n$4\r\nEVAL\r\n")


def test_half_a_surrogate_pair_is_refused_when_packed() -> None:
    """It is not Unicode, and cannot be sent."""
    call: Call[None] = Call("tasks/unregister_worker", 0, ("\ud800",), lambda _: None)

    with pytest.raises(InvalidArguments):
        CommandEncoder("ns").pack(call)
    with pytest.raises(InvalidArguments):
        CommandEncoder("ns").pack_eval(call)


def test_the_scripts_may_come_from_another_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A copy with a bug planted in it is tried without touching the product."""
    copy = tmp_path / "lua"
    shutil.copytree(Path(__file__).parents[2] / "lua", copy)
    (copy / "tasks/unregister_worker.lua").write_text(HEADER + "return 'from elsewhere'\n")
    monkeypatch.setenv("COORDQ_LUA_DIR", str(copy))
    monkeypatch.setattr(scripts, "lua_root", scripts.lua_root.__wrapped__)

    assert load("tasks/unregister_worker").source == "return 'from elsewhere'\n"


def test_a_folder_without_scripts_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message names the setting."""
    monkeypatch.setenv("COORDQ_LUA_DIR", str(tmp_path))
    monkeypatch.setattr(scripts, "lua_root", scripts.lua_root.__wrapped__)

    with raises_code("script-missing", match="COORDQ_LUA_DIR"):
        load("tasks/unregister_worker")


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("ARG.second, ARG_INDEX.first", "ARGV[2], 1"),
        ("FLAG.HOLDS_PERMITS .. id", "'h' .. id"),
        ("'[' .. FLAG.HOLDS_PERMITS\n  .. FLAG.PAID_LIMITS .. ']'", "'[hg]'"),
        ("STATE.READY .. ' .. ' .. STATE.FAILED, '..'", "'q .. f', '..'"),
    ],
)
def test_names_are_replaced(folder: Path, written: str, sent: str) -> None:
    """Redis gets constants, so a name costs it nothing."""
    (folder / "group/script.lua").write_text(f"{HEADER}return {written}")

    assert scripts.load("group/script").source == f"return {sent}"


@pytest.mark.parametrize("name", ["ARG.third", "FLAG.HOLD_PERMITS", "FLAGS.HOLDS_PERMITS"])
def test_an_unknown_name_is_refused(folder: Path, name: str) -> None:
    """Redis would notice only when it gets to that line, with half of the work done."""
    (folder / "group/script.lua").write_text(f"{HEADER}return {name}")

    with raises_code("script-error", match=f"lua/group/script.lua uses {name}"):
        scripts.load("group/script")


def test_named_arguments_follow_the_header(folder: Path) -> None:
    """A wrong or missing name is refused."""
    (folder / "group/script.lua").write_text(HEADER.replace("ARGV[2]", "ARGV[2...]"))
    script = scripts.load("group/script")

    assert script.order({"second": [2, 3], "first": 1}) == (1, 2, 3)
    with raises_code("script-error", match="takes first, second, and was called with first, third"):
        script.order({"first": 1, "third": []})


def test_no_code_has_two_names() -> None:
    """Two flags with one letter would set and clear each other."""
    groups = [group for name, group in vars(codes).items() if name.isupper()]

    assert codes.FLAG in groups
    for group in groups:
        values = [value for name, value in vars(group).items() if name.isupper()]
        letters = [value for value in values if isinstance(value, str)]
        assert len(letters) == len(set(letters)), group
