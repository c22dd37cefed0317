"""Joins a Lua script and the modules that it imports into one text, since Redis has no `require`.

Redis runs a script from its first line at every call, and creates each function again. So the text
is arranged for a call to pay only for the modules that it uses. Each imported name becomes a slot
of one table, as `now` becomes `_lib[7]`, and reading an empty slot runs the module that fills it.
Two modules can therefore import each other, as long as no module needs itself while it loads.

That costs Redis about half a command for each module. So a script that is called for every task
names the modules of its usual path in `--- @inline`. They run at its start, in that order, and
fill the first slots.

Functions that the script cannot reach are left out.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Final, NamedTuple

from coordq.errors import CoordqError

_DIRECTIVE: Final = re.compile(r"--- @.*")
_IMPORT_NAMES: Final = re.compile(r"^--- @(?:import|guard) (.+) from (\S+)$", re.MULTILINE)
_IMPORT_TABLE: Final = re.compile(r"^--- @import (\S+) as (\w+)$", re.MULTILINE)
_GUARD: Final = re.compile(r"--- @guard (\w+) from \S+")
_INLINE: Final = re.compile(r"^--- @inline (.+)$", re.MULTILINE)
_UNKNOWN_DIRECTIVE: Final = re.compile(
    r"^--- @(?!once$|embed |inline |guard \w+ from \S+$|import ([\w, ]+ from \S+|\S+ as \w+)$).*",
    re.MULTILINE,
)
_COMMENT: Final = re.compile(r"^ *--(\[(=*)\[(?s:.*?)\]\2\]|.*\n)", re.MULTILINE)
_DECLARATION: Final = re.compile(r"\b(?:local|for) (?:\w+, )*(\w+) = ")
_IS_LOADED: Final = re.compile(r"is_loaded\(_lib\[(\d+)\]\)")
_MARKED: Final = re.compile(r"\0(\w+)\0")

# The next three patterns rely on the format of StyLua.
_FUNCTION: Final = re.compile(
    r"^((?:local )?function ([\w.]+)\(.*\n(?:[ )].*\n|\n)*+end\n)", re.MULTILINE
)
_RETURN: Final = re.compile(r"^return (?:(\w+)|\{((?:\s+(\w+) = \3\b,?)+)\s\})\n\Z", re.MULTILINE)
_VARIABLE: Final = re.compile(
    r"""(
        '(?:[^'\\\n]|\\.)*+' | "(?:[^"\\\n]|\\.)*+" | \[\[(?s:.*?)\]\] | --.*  # To skip them.
        | (?<![\w.:]) [A-Za-z_]\w*+ (?!\ =[^=]) (?:\.\w+)?  # A variable that is read.
    )""",
    re.VERBOSE,
)

_LOADER: Final = """\
local _lib
_lib = {{ {empty_slots}__index = function(_, _slot)
{lazy_modules}return _lib[_slot]
end }}
setmetatable(_lib, _lib)
{inlined_modules}{script}"""


class Import(NamedTuple):
    """What an imported name stands for."""

    module: str
    export: str
    """The field of the module's table, or "" for the whole table."""


class _Part:
    """A top-level function, or the code between two of them."""

    def __init__(self, function: str, text: str, file: LuaFile) -> None:
        self.function = function
        """The name of the function, or "" for code that has to run whenever its file does."""
        self._text = text
        self._file = file

    @cached_property  # Most parts are never reached, and the others by many scripts.
    def parsed(self) -> tuple[str, tuple[str, ...]]:
        """The code, and the imports and functions that it uses, as `name` or `name.field`.

        In the code, each imported name stands between two null characters.
        """
        used: dict[str, None] = {}
        pieces = _VARIABLE.split(self._text)
        for at in range(1, len(pieces), 2):
            variable, dot, field = pieces[at].partition(".")
            if variable in self._file.imports:
                used[pieces[at]] = None
                pieces[at] = f"\0{variable}\0{dot}{field}"
            elif pieces[at] in self._file.parts_of:
                used[pieces[at]] = None
        return "".join(pieces), tuple(used)


class LuaFile:
    """A script or module, divided into the parts that the linker may keep or leave out."""

    def __init__(self, name: str, text: str, *, is_module: bool) -> None:
        # Search only these lines, since every process links its scripts when it starts.
        directives = "\n".join(_DIRECTIVE.findall(text))
        if unknown := _UNKNOWN_DIRECTIVE.search(directives):
            raise script_error(f"lua/{name}.lua has {unknown[0]!r}; see lua/README.md.")
        self.imports: dict[str, Import] = {}
        for names, module in _IMPORT_NAMES.findall(directives):
            self.imports |= {one: Import(module, one) for one in names.split(", ")}
        for module, alias in _IMPORT_TABLE.findall(directives):
            self.imports[alias] = Import(module, "")
        self.inlined: list[str] = " ".join(_INLINE.findall(directives)).split()
        text = _GUARD.sub(r"do local refusal = \1() if refusal then return refusal end end", text)
        text = _COMMENT.sub("", text)
        # Other declarations of an imported name become syntax errors, but these would be ignored.
        if hidden := self.imports.keys() & _DECLARATION.findall(text):
            raise script_error(f"lua/{name}.lua declares {min(hidden)}, which it also imports.")

        self.exports: dict[str, str] = {}
        """Maps each `Import.export` that the module offers to the local variable that holds it."""
        if is_module:
            returned = _RETURN.search(text)
            if returned is None:
                raise script_error(
                    f"lua/{name}.lua does not end by returning its table, or its local variables "
                    "as in `return { a = a }`."
                )
            names = re.findall(r"(\w+) =", returned[2] or "")
            self.exports = {"": returned[1]} if returned[1] else {one: one for one in names}
            text = text[: returned.start()]

        self.parts = list(self._split(text))
        self.parts_of: dict[str, list[_Part]] = {}
        """The parts that define a function, or the functions of the returned table."""
        for part in self.parts:
            for definition in {part.function, part.function.partition(".")[0]}:
                self.parts_of.setdefault(definition, []).append(part)

    def _split(self, text: str) -> Iterator[_Part]:
        before, *rest = _FUNCTION.split(text)
        yield _Part("", before, self)
        for code, function, after in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
            # The functions of other tables, such as handlers, may be looked up by a string.
            is_in_returned_table = function.partition(".")[0] == self.exports.get("")
            is_optional = code.startswith("local") or is_in_returned_table
            yield _Part(function if is_optional else "", code, self)
            if after.strip():
                yield _Part("", after, self)


class Linker:
    """Links one script.

    Args:
        read_module: Returns the module with a name such as "lib/clock".
    """

    def __init__(self, name: str, script: LuaFile, read_module: Callable[[str], LuaFile]) -> None:
        self._read_module = read_module
        self._script = name
        self._files = {name: script}
        self._kept: set[tuple[str, str]] = set()
        """The file and the name of each definition that the script can reach."""
        self.exports: dict[str, set[str]] = {}
        """The modules that the script can reach, with the exports that are used."""
        self._keep(name, "")
        if unused := set(script.inlined) - self.exports.keys():
            raise script_error(f"lua/{name}.lua inlines {min(unused)}, but does not use it.")
        self._lazy = [module for module in self.exports if module not in script.inlined]
        used = self._imports_of(script.inlined + self._lazy)
        self._slots = {imported: slot for slot, imported in enumerate(used, 1)}

    def source(self) -> str:
        """Returns the plain Lua of the script."""
        script = self._code_of(self._script)
        if not self.exports:
            return script
        inlined = self._files[self._script].inlined
        return _LOADER.format(
            # Lua would otherwise resize the table several times in each call.
            empty_slots="nil, " * len(self._imports_of(inlined)),
            lazy_modules=self._choose(self._lazy) if self._lazy else "",
            inlined_modules="".join(f"do\n{self._code_of(module)}end\n" for module in inlined),
            script=script,
        )

    def _keep(self, name: str, definition: str) -> None:
        """Keeps a function of a file, and all that it uses. The name of a table keeps all of it."""
        if (name, definition) in self._kept:
            return
        self._kept.add((name, definition))
        file = self._files[name]
        for part in file.parts_of.get(definition, ()):
            self._kept.add((name, part.function))
            for read in part.parsed[1]:
                variable, dot, field = read.partition(".")
                if variable in file.imports:
                    self._keep_import(name, file.imports[variable], dot + field)
                else:
                    self._keep(name, read)

    def _keep_import(self, importer: str, imported: Import, field: str) -> None:
        module, export = imported
        file = self._files[module] = self._read_module(module)
        if export not in file.exports:
            raise script_error(
                f"lua/{importer}.lua imports {export or 'a table'} from lua/{module}.lua, which "
                "does not return it."
            )
        self.exports.setdefault(module, set()).add(export)
        self._keep(module, "")
        self._keep(module, file.exports[export] + ("" if export else field))

    def _imports_of(self, modules: list[str]) -> list[Import]:
        return [Import(module, one) for module in modules for one in sorted(self.exports[module])]

    def _variable(self, imported: Import) -> str:
        return f"_lib[{self._slots[imported]}]"

    def _choose(self, modules: list[str]) -> str:
        """Returns a binary search for the module that fills `_slot`, with the modules as leaves."""
        if len(modules) == 1:
            return self._code_of(modules[0])
        before, after = modules[: len(modules) // 2], modules[len(modules) // 2 :]
        first_after = self._slots[self._imports_of(after[:1])[0]]
        return (
            f"if _slot < {first_after} then\n{self._choose(before)}else\n{self._choose(after)}end\n"
        )

    def _code_of(self, name: str) -> str:
        file = self._files[name]
        kept = (part for part in file.parts if (name, part.function) in self._kept)
        code = "".join(part.parsed[0] for part in kept)
        code = _MARKED.sub(lambda match: self._variable(file.imports[match[1]]), code)
        for export in sorted(self.exports.get(name, ())):
            code += f"{self._variable(Import(name, export))} = {file.exports[export]}\n"
        return _IS_LOADED.sub(r"rawget(_lib, \1)", code)


def script_error(message: str) -> CoordqError:
    """Returns the error for a mistake in a script, or in a call of it."""
    return CoordqError(message, code="script-error")
