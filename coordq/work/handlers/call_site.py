"""Finds where in its code a handler calls its context, and in which loops.

It reads bytecode, because a deploy may replace the source files under a running worker.

With that, `CallCounter` gives a handler's equal waits, or its spawns without a key, the same
numbers in all of its runs. A run that has read its checkpoint may leave out calls that came before
it, so the checkpoint stores the counter. A call that was made before the checkpoint gets its old
number again. One in a loop with the checkpoint, or at a new place, counts on from there.
"""

from __future__ import annotations

import dis
import inspect
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any, Final

from coordq.base.content_hash import digest

_CALLERS: Final = (
    "coordq.work.",
    "coordq.fleet.bus.listeners.",
    "coordq.testing.",
    "asyncio.",
    "concurrent.",
)
"""The modules that call handlers. `client.breakers.call` is not one: a handler calls it."""
_NO_NEXT: Final = (
    "JUMP_FORWARD",
    "JUMP_BACKWARD",
    "RETURN_VALUE",
    "RETURN_CONST",
    "RAISE",
    "RERAISE",
)
_ACCESS: Final = re.compile("(LOAD|STORE)_(?:FAST|DEREF)")
_WRAPPER: Final = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS
SHAPE: Final = {"total": int, "sites": {str: int}, "functions": {str: str}, "contents": {str: int}}
"""A stored counter: the number of calls; by call site the number of its first call, or IN_LOOP; the
code of these sites; and by digest the number of the first spawn of a site after each checkpoint."""
IN_LOOP: Final = 0
CONTENTS_KEPT: Final = 50
"""So many of the first digests are stored, and so many of the last."""
_NEW: Final[Mapping[str, Any]] = {"total": 0, "sites": {}, "functions": {}, "contents": {}}


@dataclass(frozen=True, slots=True)
class CallSite:
    """A place in a handler, with the calls that lead to it."""

    id: str
    """The same in all processes, until one of the functions changes. Comments are no change."""
    functions: Mapping[str, str]
    """A digest of the code of each function by its name, the outermost first."""
    loops: frozenset[str]
    uses_loop_variable: bool
    """Whether the call reads a variable that a loop around it assigns."""
    literals: frozenset[str]
    """The texts that the functions contain, and the empty one."""

    def may_differ_by_round(self, *texts: str) -> bool:
        """Whether these arguments of the call are computed, perhaps from a loop's variable."""
        return self.uses_loop_variable and not self.literals.issuperset(texts)

    def shares_loop(self, other: CallSite) -> bool:
        """Whether it is in a loop around `other`. It may be, if it is in another asyncio task."""
        if list(self.functions)[:1] != list(other.functions)[:1]:
            return bool(other.loops)
        return bool(self.loops & other.loops)


def find_call_site() -> CallSite:
    """The place from which a handler has called the context's method that runs now."""
    frame, frames = inspect.currentframe(), []
    while frame and _module_of(frame).startswith("coordq.work.handlers."):
        frame = frame.f_back
    while frame and not _module_of(frame).startswith(_CALLERS):
        frames.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return _call_site(tuple(reversed(frames)))


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


@lru_cache(maxsize=1024)
def _call_site(frames: tuple[tuple[CodeType, int], ...]) -> CallSite:
    path, functions, loops = "", {}, set()
    uses_variable, literals = False, {""}
    for code, offset in frames:
        steps = [one for one in dis.Bytecode(code) if one.opname not in ("NOP", "EXTENDED_ARG")]
        functions[code.co_qualname] = digest([(one.opname, _operand(one)) for one in steps])
        # by position, as the compiler copies the condition of `while` and the body of `finally`
        position = [one.positions for one in steps if one.offset <= offset][-1]
        same = [number for number, one in enumerate(steps) if one.positions == position]
        if any(_calls_itself(code, one) for one in steps):
            loops.add(code.co_qualname)
            uses_variable = True
        literals.update(one for one in code.co_consts if isinstance(one, str))
        loop = _loop_around(code, [steps[number].offset for number in same])
        if loop and code.co_flags & _WRAPPER != _WRAPPER:  # a decorator repeats the whole handler
            loops.add(f"{path} {min(loop)}")
            assigned = _variables("STORE", (one for one in steps if one.offset in loop))
            read = _variables("LOAD", (one for one in steps if _is_within(one, position)))
            uses_variable |= bool(assigned & read)
        path = digest(path, functions[code.co_qualname], same[0])
    return CallSite(path, functions, frozenset(loops), uses_variable, frozenset(literals))


def _variables(action: str, steps: Iterable[dis.Instruction]) -> set[str]:
    """The local variables that instructions LOAD or STORE. One instruction may name two."""
    return {
        name
        for one in steps
        for done, name in zip(_ACCESS.findall(one.opname), one.argrepr.split(", "), strict=False)
        if done == action
    }


def _is_within(step: dis.Instruction, call: dis.Positions | None) -> bool:
    line, _, column, _ = (one or 0 for one in step.positions or dis.Positions())
    first, last, start, end = (one or 0 for one in call or dis.Positions())
    return (first, start) <= (line, column) <= (last, end)


def _operand(step: dis.Instruction) -> str:
    if step.opcode in dis.hasjrel or isinstance(step.argval, CodeType):
        return ""
    if isinstance(step.argval, frozenset):
        return repr(sorted(map(repr, step.argval)))
    return step.argrepr or str(step.arg)


def _calls_itself(code: CodeType, step: dis.Instruction) -> bool:
    return step.opname == "LOAD_GLOBAL" and step.argval == code.co_name and "NULL" in step.argrepr


def _loop_around(code: CodeType, offsets: list[int]) -> set[int]:
    """The offsets of the outermost loop that one of these instructions is in; empty: none."""
    bytecode = dis.Bytecode(code)
    steps = list(bytecode)
    awaits = {one.offset for one in steps if one.opname == "SEND"}  # each is a small loop itself
    edges = [(a.offset, b.offset) for a, b in pairwise(steps) if not a.opname.startswith(_NO_NEXT)]
    edges += [
        (a.offset, a.argval) for a in steps if a.opcode in dis.hasjrel and a.argval not in awaits
    ]
    for entry in getattr(bytecode, "exception_entries", ()):
        edges += [(offset, entry.target) for offset in range(entry.start, entry.end, 2)]
    backwards = [(end, start) for start, end in edges]
    cycles = (_reachable(edges, one) & _reachable(backwards, one) for one in offsets)
    return max(cycles, key=len)


def _reachable(edges: list[tuple[int, int]], start: int) -> set[int]:
    targets = defaultdict(set)
    for source, target in edges:
        targets[source].add(target)
    found: set[int] = set()
    pending = [start]
    while pending:
        new = targets[pending.pop()] - found
        found |= new
        pending += new
    return found


class CallCounter:
    """Counts calls of one kind in one run. has_answer: whether a number has a stored result."""

    def __init__(self, saved: Mapping[str, Any] | None, has_answer: Callable[[int], bool]) -> None:
        self._saved = self._stored = {**_NEW, **(saved or {})}
        self._has_answer = has_answer
        self._count = 0
        self._first_calls: dict[str, tuple[CallSite, int]] = {}
        self._since_checkpoint: dict[str, tuple[str, int]] = {}

    def count(self, site: CallSite, content: str = "", *, may_skip: bool) -> int:
        """Count a call and return its number, from 1.

        content: a digest of what is spawned. may_skip: the run has read its checkpoint.
        """
        self._count += 1
        if may_skip and site.id not in self._first_calls:
            self._count = max(self._count, self._first_number(site, content))
        self._first_calls.setdefault(site.id, (site, self._count))
        if content:
            self._since_checkpoint.setdefault(site.id, (content, self._count))
        return self._count

    @property
    def is_past_checkpoint(self) -> bool:
        """Whether the last call is one that the checkpoint of the run's start has not counted."""
        return bool(self._count > self._saved["total"])

    def _first_number(self, site: CallSite, content: str) -> int:
        sites: Mapping[str, int] = self._saved["sites"]
        following: int = self._saved["total"] + 1
        same_child: int | None = self._saved["contents"].get(content)
        if site.id in sites:
            return sites[site.id] or same_child or following
        if all(
            self._saved["functions"].get(name, new) == new for name, new in site.functions.items()
        ):
            return following
        # After a deploy the places are unknown: it goes by order, unless all points to a later call
        is_later = self._has_answer(following) or (site.loops and IN_LOOP in sites.values())
        return same_child or (following if is_later else 1)

    def equal_earlier_round(self, site: CallSite) -> int | None:
        """The number of an earlier spawn that a later run could not tell from the last one."""
        content, number = self._since_checkpoint[site.id]
        first: int = self._stored["contents"].get(content, number)
        return first if first < number and self._stored["sites"].get(site.id) == IN_LOOP else None

    def store(self, checkpoint: CallSite) -> Mapping[str, Any]:
        """The counter as JSON, for a checkpoint that is made at that place."""
        sites, functions = dict(self._stored["sites"]), self._stored["functions"]
        for site, first in self._first_calls.values():
            sites[site.id] = IN_LOOP if site.shares_loop(checkpoint) else sites.get(site.id, first)
            functions = {**site.functions, **functions}
        contents = dict(self._stored["contents"])
        for content, number in self._since_checkpoint.values():
            contents.setdefault(content, number)
        for content in list(contents)[CONTENTS_KEPT:-CONTENTS_KEPT]:
            del contents[content]
        self._since_checkpoint.clear()
        total = max(self._stored["total"], self._count)
        self._stored = {
            "total": total,
            "sites": sites,
            "functions": functions,
            "contents": contents,
        }
        return self._stored
