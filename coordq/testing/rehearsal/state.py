"""Finds state in the process that a step changes, and that later code reads.

`sys.monitoring` reports each line of the application before it runs, and `source.py` knows what
the line reads and writes. A write in a step or section is *pending* until that step has finished.
The change is then *lost*, since a replay skips the step, and a line that reads it is a fault.

Caches and lazy clients are exempt. A function *fills* a value if it first tests the value and then
assigns it. The change is harmless for any later code that calls this function before it reads,
because that call would fill the value again after a crash.
"""

from __future__ import annotations

import dis
import re
import sys
import threading
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from inspect import CO_OPTIMIZED
from sys import monitoring
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any, Final

from coordq.base.source_files import file_of
from coordq.testing.rehearsal.references import (
    CONTENT,
    Reference,
    Slot,
    are_same,
    is_container,
    reachable,
    resolve,
)
from coordq.testing.rehearsal.run import WatchedRun, current_run, is_inside
from coordq.testing.rehearsal.source import FILLING_METHODS, Use, source_file
from coordq.work.replay.effects.call_stack import CallStack, Place, is_own

TOOL_ID: Final = 3
"""An ID that Python does not reserve for debuggers, coverage or profilers. ddtrace takes 4."""
VISITS_MAX: Final = 1000
"""How often a line is examined between the ends of two steps. The limit keeps loops fast."""
DEEP_VISITS_MAX: Final = 5
"""In how many of those visits the check also searches the containers that the line reads."""
_INTERPRETED: Final = re.compile(r"<(?!frozen)")
"""Matches the file names of code that was compiled from a string, such as `<string>`."""
_EXEC_CURE: Final = "Give each call a new interpreter, and keep its data in ctx.workspace()."
_CURE: Final = "Return the value from the step instead, or keep it in a shared database."


@dataclass(eq=False)
class _Change:
    """A write to one slot, inside a step or section."""

    reference: Reference
    place: Place
    step_id: str
    before: list[object]
    may_fill: bool
    """Whether the write is of the kind that fills a cache, unlike `append` or `+=`."""
    callers: list[tuple[CodeType, int]]
    """The functions of the step that were running, each with its current line."""
    step: str = ""
    """The description of the step, once it has finished."""
    fillers: set[CodeType] = field(default_factory=set)
    """The functions that would repeat the change in a new process."""
    is_reported: bool = False


@dataclass
class _TaskChanges:
    """The changes of one task. They outlast its runs, as the variables of modules do."""

    pending: dict[Slot, _Change] = field(default_factory=dict)
    lost: dict[object, dict[object, _Change]] = field(default_factory=lambda: defaultdict(dict))
    """The changes of finished steps, by the owner and the key of their slot."""
    lost_in_earlier_runs: dict[Slot | None, _Change] = field(default_factory=dict)
    """The same by `Reference.alias`, since a new run has new objects."""
    called_in: dict[CodeType, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The steps and sections in which this run has called each function. "" is the handler."""
    created_in: dict[int, tuple[object, str]] = field(default_factory=dict)
    """Maps the `id()` of a new object to that object and the step that has created it."""
    assigning: dict[FrameType, list[Slot]] = field(default_factory=dict)
    """The slots that the current line of each frame outside steps assigns, when it ends."""
    interpreted: dict[tuple[int, str], tuple[object, str]] = field(default_factory=dict)
    """Maps each namespace's `id()` and variable that `exec` has set to the namespace and step."""


class StateCheck:
    """Watches the application's lines."""

    def __init__(self) -> None:
        self._tasks: dict[str, _TaskChanges] = defaultdict(_TaskChanges)
        self._visits: Counter[tuple[CodeType, int]] = Counter()
        self._lock = threading.RLock()

    def start(self) -> None:
        """Watches all functions of the application from their next call on."""
        monitoring.use_tool_id(TOOL_ID, "coordq rehearse")
        monitoring.register_callback(TOOL_ID, monitoring.events.PY_START, self._on_call)
        monitoring.register_callback(TOOL_ID, monitoring.events.LINE, self._on_line)
        monitoring.set_events(TOOL_ID, monitoring.events.PY_START)

    def _on_call(self, code: CodeType, _offset: int) -> object:
        if is_own(code.co_filename) and code.co_flags & CO_OPTIMIZED:
            monitoring.set_local_events(TOOL_ID, code, monitoring.events.LINE)
        if code.co_name == "<module>" and _INTERPRETED.match(code.co_filename):
            self._on_interpreted_code(code, sys._getframe(1).f_locals)  # noqa: SLF001 - documented API
        if code.co_name != "__init__" or not code.co_argcount:
            return monitoring.DISABLE
        if (run := current_run()) and (step_id := run.enclosing_id):
            instance = sys._getframe(1).f_locals[code.co_varnames[0]]  # noqa: SLF001 - documented API
            if is_own(file_of(sys.modules.get(type(instance).__module__))):
                self._tasks[run.ctx.task_id].created_in[id(instance)] = instance, step_id
        return None

    def _on_interpreted_code(self, code: CodeType, namespace: object) -> None:
        """Reports code that a tool passes to `exec`, if it uses a variable of an earlier step."""
        if not (run := current_run()) or not run.enclosing_id:
            return
        setters = self._tasks[run.ctx.task_id].interpreted
        for instruction in dis.get_instructions(code):
            if instruction.opname == "STORE_NAME":
                setters[id(namespace), instruction.argval] = namespace, run.enclosing_id
            elif instruction.opname == "LOAD_NAME":
                _, step_id = setters.get((id(namespace), instruction.argval), (None, ""))
                if not is_inside(run.enclosing_id, step_id):
                    problem = f"uses the variable {instruction.argval} of an earlier step"
                    message = f"runs code that {problem}. A replay skips that step. {_EXEC_CURE}"
                    run.report("state", run.place_of(CallStack()), message)

    def _on_line(self, code: CodeType, number: int) -> object:
        self._visits[code, number] += 1
        if self._visits[code, number] > VISITS_MAX:
            return monitoring.DISABLE
        if run := current_run():
            frame = sys._getframe(1)  # noqa: SLF001 - documented API
            with self._lock:
                is_deep = self._visits[code, number] <= DEEP_VISITS_MAX
                _Line(run, self._tasks[run.ctx.task_id], frame, is_deep=is_deep).examine()
        return None

    def record_restored(self, run: WatchedRun, owner: object, key: object, value: object) -> None:
        """Forgets the changes to a member of `owner` and inside its value, which are stored."""
        inside = {id(one) for one in reachable(value, with_attributes=True)}

        def is_restored(slot: Slot, change: _Change) -> bool:
            is_member = slot[0] == id(owner) and (slot[1] == key or is_container(owner))
            # A replay restores a copy of the value, and not a module's variable that shares it.
            return is_member or (slot[0] in inside and not change.reference.is_global)

        task = self._tasks[run.ctx.task_id]
        with self._lock:
            for slot, change in [*task.pending.items(), *_lost_changes(task)]:
                if is_restored(slot, change):
                    task.pending.pop(slot, None)
                    task.lost[slot[0]].pop(slot[1], None)

    def record_finished_step(self, run: WatchedRun, step_id: str, step: str) -> None:
        """Marks the changes of a step or section as lost. `step` is its description."""
        task = self._tasks[run.ctx.task_id]
        with self._lock:
            changes = {
                slot: task.pending.pop(slot)
                for slot, change in list(task.pending.items())
                if is_inside(change.step_id, step_id)
            }
            fillers = {code for change in changes.values() for code in _fillers_of(change)}
            for (owner, key), change in changes.items():
                change.step = step
                change.step_id = step_id
                change.fillers = fillers & {code for code, _ in change.callers}
                earlier = task.lost[owner].get(key)
                is_changed = not are_same(change.before, change.reference.snapshot())
                # Keep the first change for the report, unless it has only filled a cache.
                if is_changed and (earlier is None or earlier.fillers):
                    task.lost[owner][key] = change
        self._visits.clear()
        monitoring.restart_events()

    def record_end(self, run: WatchedRun) -> None:
        """Prepares for the task's next run."""
        task = self._tasks[run.ctx.task_id]
        with self._lock:
            for _, change in _lost_changes(task):
                if change.reference.alias:
                    task.lost_in_earlier_runs[change.reference.alias] = change
            self._tasks[run.ctx.task_id] = _TaskChanges(
                lost=task.lost,
                lost_in_earlier_runs=task.lost_in_earlier_runs,
                interpreted=task.interpreted,
            )


def _lost_changes(task: _TaskChanges) -> list[tuple[Any, _Change]]:
    return [((owner, key), one) for owner, keys in task.lost.items() for key, one in keys.items()]


def _fillers_of(change: _Change) -> list[CodeType]:
    """Returns the functions that have tested a name before this change has assigned it."""
    fillers = []
    for code, current_line in change.callers if change.may_fill else ():
        tested = source_file(code.co_filename).tested.get(code.co_firstlineno, {})
        line_of_test = tested.get(change.reference.name)
        if line_of_test is not None and line_of_test <= current_line:
            fillers.append(code)
    return fillers


class _Line:
    """A line of the application that is about to run."""

    def __init__(
        self, run: WatchedRun, task: _TaskChanges, frame: FrameType, *, is_deep: bool
    ) -> None:
        self._is_deep = is_deep
        self._run = run
        self._task = task
        self._frame = frame
        self._step_id = run.enclosing_id
        self._place = Place(frame.f_code.co_filename, frame.f_lineno)

    def examine(self) -> None:
        """Reports the lost changes that the line reads, and notes the changes that it makes."""
        task = self._task
        task.called_in[self._frame.f_code].add(self._step_id)
        # In `self.x = ctx.step(...)`, the assignment comes after any change that the step makes.
        for owner, key in task.assigning.pop(self._frame, ()):
            task.lost[owner].pop(key, None)
        for use in source_file(self._place.path).uses.get(self._place.line, ()):
            if use.action == "assign" and self._frame.f_code.co_name == "<lambda>":
                continue  # The assignment belongs to the code around the lambda, on the same line.
            if reference := resolve(use.expression, self._frame):
                self._examine_use(use, reference)

    def _examine_use(self, use: Use, reference: Reference) -> None:
        if use.action == "call" and is_container(reference.value):
            reference = reference.content()
        elif use.action in {"call", "read"}:
            self._check_path(reference.path(), reads_content=use.action == "read")
            return
        # A write needs its owner, but neither the old value nor the owner's other items.
        self._check_path([one for one in reference.path()[:-1] if not _is_created_on_use(one)])
        if reference.slot is not None:
            self._record_write(use, reference, reference.slot)

    def _check_path(self, path: list[Reference], *, reads_content: bool = False) -> None:
        task = self._task
        if not task.lost and not task.lost_in_earlier_runs:
            return
        for reference in path:
            earlier = task.lost_in_earlier_runs.get(reference.alias) if reads_content else None
            # The first run also saw the old value before it reached the step.
            found = [earlier if earlier and self._run.has_replayed(earlier.step_id) else None]
            if reference.slot is not None:
                owner, key = reference.slot
                changes = task.lost.get(owner, {})
                found += changes.values() if key is CONTENT else map(changes.get, [key, CONTENT])
                if isinstance(key, str) and not reference.is_item:  # It may belong to the class.
                    found.append(task.lost.get(id(type(reference.owner)), {}).get(key))
            if reads_content and self._is_deep and reference is path[-1]:
                inside = reachable(reference.value, with_attributes=False)
                for inner in filter(is_container, inside):
                    found += task.lost.get(id(inner), {}).values()
            for change in filter(None, found):
                self._report(reference, change)

    def _report(self, reference: Reference, change: _Change) -> None:
        callers = [one for code in change.fillers for one in self._task.called_in.get(code, ())]
        is_filled_again = any(is_inside(self._step_id, caller) for caller in callers)
        # A changed value may be passed through many lines, but the change needs only one fix.
        is_new = not change.is_reported and not self._place.is_accepted
        if is_new and not is_filled_again and not change.place.is_accepted:
            change.is_reported = True
            cause = f"which {change.step} changed at {change.place}"
            message = f"reads {reference.text}, {cause}. A replay skips that change. {_CURE}"
            self._run.report("state", self._place, message)

    def _record_write(self, use: Use, reference: Reference, slot: Slot) -> None:
        task = self._task
        is_assignment = use.action == "assign"
        replaced = None
        if is_assignment and slot[1] is not CONTENT:
            replaced = task.lost.get(slot[0], {}).pop(slot[1], None)
            if not self._step_id:
                task.assigning.setdefault(self._frame, []).append(slot)
            elif not reference.is_item:
                task.lost_in_earlier_runs.pop(reference.alias, None)
        if not self._step_id or slot in task.pending or self._is_local(reference):
            return
        callers = [
            (frame.f_code, line)
            for frame, line in walk_stack(self._frame)
            if frame.f_code.co_name == "<module>"
            or self._step_id in task.called_in.get(frame.f_code, ())
        ]
        if not any(_runs_once_in_each_process(code) for code, _ in callers):
            before = replaced.before if replaced else reference.snapshot()
            may_fill = is_assignment or use.method in FILLING_METHODS
            change = _Change(reference, self._place, self._step_id, before, may_fill, callers)
            task.pending[slot] = change

    def _is_local(self, reference: Reference) -> bool:
        """Returns whether the slot belongs to the running function, or to an object of the step."""
        if reference.outer is None:
            return reference.name in self._frame.f_code.co_cellvars
        creators = (self._task.created_in.get(id(one.value)) for one in reference.path()[:-1])
        return any(creator and creator[1] == self._step_id for creator in creators)


def _is_created_on_use(reference: Reference) -> bool:
    return reference.is_item and reference.outer is not None


def _runs_once_in_each_process(code: CodeType) -> bool:
    """Returns whether code is an import or a cached function, which a new process runs again."""
    if code.co_name == "<module>":
        return is_own(code.co_filename)
    return code.co_firstlineno in source_file(code.co_filename).cached_functions
