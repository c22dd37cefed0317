"""Loads the Lua scripts and checks their calls.

`lua/<feature>/<name>.lua` is a script, and a file in a `lib` folder is a module. Each begins with
a header comment, which lists KEYS, ARGV and the result. Before a script is sent to Redis:

- The modules that it imports are added to it; see `lua_linker.py`.
- `--- @once` wraps the script in `lib/receipt`, which answers a retry with the stored reply.
- `--- @embed topology/get` inserts that script into a Lua table, as a function that takes ARGV.
- `ARG.queue` becomes `ARGV[2]`, and `ARG_INDEX.queue` becomes `2`, as the header says.
- `FLAG.HOLDS_PERMITS` and the other names in `codes.py` become strings. Concatenations of these
  names with string literals are folded at load time, so the names cost nothing at runtime.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any, Final

from coordq.base import settings
from coordq.engine import codes
from coordq.engine.lua_linker import Linker, LuaFile, script_error
from coordq.errors import CoordqError

_EMBED: Final = re.compile(r"^ *--- @embed (\S+)$", re.MULTILINE)
_ONCE: Final = re.compile(r"^--- @once$", re.MULTILINE)
_RUN_ONCE: Final = (
    "--- @import run_once from lib/receipt\nreturn run_once(ARGV, function()\n{}end)\n"
)
_HEADER: Final = re.compile(r"\A--\[\[\n(.*?)\]\]\n", re.DOTALL)
# Matches an argument in a script's header, such as "ARGV[2]  queue".
_ARGUMENT_LINE: Final = re.compile(r"^ARGV\[\d+(\.\.\.)?\] +(\w*)", re.MULTILINE)
_ARGUMENT_NAME: Final = re.compile(r"(ARG|ARG_INDEX)\.(\w+)")
# Matches the name of a constant from `codes.py`, such as "FLAG.HOLDS_PERMITS".
_CODE_NAME: Final = re.compile(r"([A-Z][A-Z_]+)\.([A-Z]\w*)")
_CODE_QUOTE: Final = "\0"
"""A temporary quote character around values that were inlined from `codes.py`.

It lets `_JOINT` find these values and merge them with adjacent Lua string literals.
"""
_JOINT: Final = re.compile(r"\0\s*\.\.\s*['\0]|'\s*\.\.\s*\0")


@dataclass(frozen=True, slots=True)
class Script:
    """A script, ready to send."""

    name: str
    source: str
    sha: str
    header: str
    args: tuple[str, ...]
    """The names of the fixed arguments, in the order of ARGV."""
    rest: str | None
    """The name of the script's variadic argument, like Python's `*args`, or None if it has none."""
    checks_layout: bool
    """Whether the script verifies the caller's number of shards; see lua/lib/layout.lua."""
    may_use_reserve: bool
    """Whether a running task may call the script even if Redis is at `maxmemory`.

    See lua/lib/reserve.lua.
    """
    reads_info: bool
    """Whether the script may need a copy of INFO. See lua/lib/server_info.lua."""
    runs_once: bool
    """Whether the script deduplicates retries, using a nonce that is passed as its last argument.

    See lua/lib/receipt.lua.
    """
    embedded: frozenset[str]
    """The names of the scripts that this script embeds; see lua/engine/tick.lua."""

    def check(self, amount: int) -> None:
        """Raises CoordqError (script-error) if the script does not accept `amount` arguments."""
        missing = self.args[amount:]
        if missing:
            raise script_error(f"{self.name} was called without: {', '.join(missing)}.")
        if amount > len(self.args) and self.rest is None:
            raise script_error(
                f"{self.name} takes {len(self.args)} arguments and was called with {amount}."
            )

    def order(self, arguments: Mapping[str, Any]) -> tuple[Any, ...]:
        """Returns named arguments in the order of ARGV. The value of `rest` is an iterable.

        Raises:
            CoordqError: If a name is missing or unknown (`script-error`).
        """
        expected = self.args if self.rest is None else (*self.args, self.rest)
        if arguments.keys() != set(expected):
            raise script_error(
                f"{self.name} takes {', '.join(expected)}, "
                f"and was called with {', '.join(arguments)}."
            )
        values = [arguments[name] for name in self.args]
        if self.rest is not None:
            values.extend(arguments[self.rest])
        return tuple(values)


def _script_missing(message: str) -> CoordqError:
    return CoordqError(message, code="script-missing")


@cache
def lua_root() -> Traversable:
    """Returns the folder with the Lua scripts.

    This is COORDQ_LUA_DIR if set, and otherwise the folder in the installed package or source
    checkout.
    """
    chosen = settings.get("LUA_DIR")
    if chosen is not None:
        if not (Path(chosen) / "tasks").is_dir():
            raise _script_missing(
                f"COORDQ_LUA_DIR={chosen!r} does not hold coordq's Lua scripts: unset it."
            )
        return Path(chosen)
    installed = files("coordq") / "lua"
    if installed.is_dir():
        return installed
    checkout = Path(__file__).resolve().parents[2]
    if (checkout / "pyproject.toml").is_file():
        return checkout / "lua"
    raise _script_missing("coordq's Lua scripts are not installed: reinstall the coordq package.")


def _read(name: str) -> str:
    file = lua_root().joinpath(*f"{name}.lua".split("/"))
    if not file.is_file():
        raise _script_missing(f"lua/{name}.lua is missing: reinstall coordq, or correct the name.")
    return file.read_text(encoding="utf-8")


def _resolve_arguments(name: str, body: str, arguments: list[str]) -> str:
    """Replaces `ARG.<name>` and `ARG_INDEX.<name>` in the body of a script or module."""

    def replace(match: re.Match[str]) -> str:
        prefix, argument = match.groups()
        if arguments.count(argument) != 1:
            raise script_error(
                f"lua/{name}.lua uses {match[0]}, but its header does not name exactly one such "
                "argument. A module has no arguments, so pass it a parameter."
            )
        index = arguments.index(argument) + 1
        return f"ARGV[{index}]" if prefix == "ARG" else str(index)

    return _ARGUMENT_NAME.sub(replace, body)


def _resolve_codes(name: str, body: str) -> str:
    """Inlines the constants from `codes.py`, and merges them with adjacent string literals.

    For example, `' ' .. OPTION.FLOW .. '='` becomes `' f='`.
    """

    def replace(match: re.Match[str]) -> str:
        group, member = match.groups()
        code = getattr(getattr(codes, group, None), member, None)
        if code is None:
            raise script_error(
                f"lua/{name}.lua uses {match[0]}, which coordq/engine/codes.py does not define."
            )
        if isinstance(code, int | float):
            return str(code)
        return f"{_CODE_QUOTE}{code}{_CODE_QUOTE}"

    replaced = _CODE_NAME.sub(replace, body)
    return _JOINT.sub("", replaced).replace(_CODE_QUOTE, "'")


def _resolve(name: str, text: str, arguments: list[str]) -> str:
    """Returns the code of a file, without its header and with values in place of names."""
    body = _HEADER.sub("", text, count=1)
    return _resolve_codes(name, _resolve_arguments(name, body, arguments))


def _module(name: str) -> LuaFile:
    return _parse_module(lua_root(), name)  # type: ignore[arg-type]  # paths are hashable


@cache  # many scripts import the same modules
def _parse_module(_root: Traversable, name: str) -> LuaFile:
    return LuaFile(name, _resolve(name, _read(name), []), is_module=True)


def link(code: str) -> str:
    """Returns Lua code together with the modules that it imports, for trying them out."""
    return Linker("code", LuaFile("code", code, is_module=False), _module).source()


@cache
def load(name: str) -> Script:
    """Returns the script called `name`, such as "tasks/claim".

    Raises:
        CoordqError: If a file is missing (`script-missing`) or has an unknown name in it
            (`script-error`).
    """
    text = _read(name)
    header = _HEADER.match(text)
    if header is None:
        raise _script_missing(f"lua/{name}.lua does not open with its header comment.")
    declared = _ARGUMENT_LINE.findall(header[1])
    code = _resolve(name, text, [argument for _, argument in declared])
    runs_once = _ONCE.search(text) is not None
    if runs_once:
        code = _RUN_ONCE.format(code)
    embedded = frozenset(_EMBED.findall(text))
    if embedded:  # Such a script imports nothing, since each embedded one has its own modules.
        source, modules = _EMBED.sub(_embed, code), {}
    else:
        linker = Linker(name, LuaFile(name, code, is_module=False), _module)
        source, modules = linker.source(), linker.exports
    return Script(
        name=name,
        source=source,
        sha=hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest(),
        header=header[1],
        args=tuple(argument for dots, argument in declared if not dots),
        rest=next((argument for dots, argument in declared if dots), None),
        checks_layout="lib/layout" in modules,
        may_use_reserve="lib/reserve" in modules,
        reads_info="lib/server_info" in modules or any(load(one).reads_info for one in embedded),
        runs_once=runs_once,
        embedded=embedded,
    )


def _embed(match: re.Match[str]) -> str:
    script = load(match[1])
    parameter = "ARGV" if script.args or script.rest else ""
    return f"['{script.name}'] = function({parameter})\n{script.source}end,"


def _file_names(folder: Traversable, prefix: str = "") -> Iterator[str]:
    """Yields the names of all scripts and modules below a folder."""
    for entry in folder.iterdir():
        if entry.is_dir():
            yield from _file_names(entry, f"{prefix}{entry.name}/")
        elif entry.name.endswith(".lua"):
            yield prefix + entry.name.removesuffix(".lua")


def names() -> list[str]:
    """Returns the names of all scripts, without the modules."""
    return sorted(name for name in _file_names(lua_root()) if "lib" not in name.split("/"))


def read_all() -> str:
    """Returns the text of all scripts and modules."""
    return "".join(map(_read, _file_names(lua_root())))
