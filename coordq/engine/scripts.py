"""Loads the Lua scripts and checks their calls.

`lua/<folder>/<name>.lua` is a script. `lua/lib/<name>.lua` is a library that scripts include by
`--- @include lib/<name>`. Each begins with a comment that lists KEYS, ARGV and the result; from it
a call with missing arguments is refused by their names.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Final

from coordq.base import settings
from coordq.errors import CoordqError

_INCLUDE: Final = re.compile(r"^--- @include (\S+)\s*$", re.MULTILINE)
_HEADER: Final = re.compile(r"\A--\[\[\n(.*?)\]\]\n", re.DOTALL)
_ARGUMENT: Final = re.compile(r"^ARGV\[(\d+)(\.\.\.)?\]\s+(.*)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Script:
    """A script, ready to send."""

    name: str
    source: str
    sha: str
    header: str
    args: tuple[str, ...]
    """What each fixed ARGV is, as the header says."""
    open_ended: bool
    """Whether more arguments may follow the fixed ones."""
    checks_layout: bool
    """Whether it takes the caller's number of shards; see lua/lib/layout.lua."""

    def check(self, amount: int) -> None:
        """Raise CoordqError (script-error) if this number of arguments cannot be right."""
        missing = self.args[amount:]
        if missing:
            raise CoordqError(
                f"{self.name} was called without: {'; '.join(missing)}.", code="script-error"
            )
        if amount > len(self.args) and not self.open_ended:
            raise CoordqError(
                f"{self.name} takes {len(self.args)} arguments and was called with {amount}.",
                code="script-error",
            )


@cache
def lua_root() -> Traversable:
    """The folder of the scripts: COORDQ_LUA_DIR, that of the wheel, or that of a checkout."""
    chosen = settings.get("LUA_DIR")
    if chosen is not None:
        if not (Path(chosen) / "tasks").is_dir():
            raise CoordqError(
                f"COORDQ_LUA_DIR={chosen!r} does not hold coordq's Lua scripts: unset it.",
                code="script-missing",
            )
        return Path(chosen)
    installed = files("coordq") / "lua"
    if installed.is_dir():
        return installed
    checkout = Path(__file__).resolve().parents[2]
    if (checkout / "pyproject.toml").is_file():
        return checkout / "lua"
    raise CoordqError(
        "coordq's Lua scripts are not installed: reinstall the coordq package.",
        code="script-missing",
    )


def _read(name: str) -> str:
    file = lua_root().joinpath(*f"{name}.lua".split("/"))
    if not file.is_file():
        raise CoordqError(
            f"lua/{name}.lua is missing: reinstall the coordq package.", code="script-missing"
        )
    return file.read_text(encoding="utf-8")


def _without_header(text: str) -> str:
    return _HEADER.sub("", text, count=1)


def _resolve_includes(text: str, included: set[str]) -> str:
    """`text` with each include replaced by the library's body, the first time it is included."""

    def replace(match: re.Match[str]) -> str:
        name = match.group(1)
        if name in included:
            return ""
        included.add(name)
        return _resolve_includes(_without_header(_read(name)), included)

    return _INCLUDE.sub(replace, text)


def _read_arguments(header: str) -> tuple[tuple[str, ...], bool]:
    fixed: list[str] = []
    open_ended = False
    for number, more, text in _ARGUMENT.findall(header):
        if more:
            open_ended = True
        else:
            fixed.append(f"ARGV[{number}] {re.sub(' +', ' ', text.strip())}")
    return tuple(fixed), open_ended


@cache
def load(name: str) -> Script:
    """The script called `name`, such as "tasks/claim". Raises CoordqError (script-missing)."""
    text = _read(name)
    header = _HEADER.match(text)
    if header is None:
        raise CoordqError(
            f"lua/{name}.lua does not open with its header comment.", code="script-missing"
        )
    included: set[str] = set()
    source = _resolve_includes(_without_header(text), included)
    args, open_ended = _read_arguments(header.group(1))
    sha = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
    return Script(name, source, sha, header.group(1), args, open_ended, "lib/layout" in included)


def names() -> list[str]:
    """The names of all scripts."""
    folders = (entry for entry in lua_root().iterdir() if entry.is_dir() and entry.name != "lib")
    return sorted(
        f"{folder.name}/{file.name.removesuffix('.lua')}"
        for folder in folders
        for file in folder.iterdir()
        if file.name.endswith(".lua")
    )


def read_all() -> str:
    """The text of all scripts and libraries."""
    files = (file for one in lua_root().iterdir() if one.is_dir() for file in one.iterdir())
    return "".join(file.read_text("utf-8") for file in files if file.name.endswith(".lua"))
