"""Runs each node of a graph as a section, so that a replay skips the node once it has finished.

A node cannot be a step, because it may wait. See `work/replay/sections.py`.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, is_dataclass, replace
from typing import Any, Final
from uuid import uuid4

from langchain_core.messages import BaseMessage
from langgraph.channels import UntrackedValue
from langgraph.constants import START
from langgraph.errors import GraphBubbleUp, GraphInterrupt
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from langgraph.runtime import Runtime
from langgraph.types import PregelExecutableTask

from coordq.errors import CoordqError, InvalidInput
from coordq.integrations.agent_core.agent_steps import unsupported
from coordq.integrations.agent_core.bridge import call_blocking, on_worker_loop
from coordq.integrations.agent_core.skipped_tools import dump_tools, restore_tools
from coordq.integrations.agent_core.snapshots import members_of
from coordq.integrations.agent_core.tool_objects import changes_inside
from coordq.integrations.agent_core.tool_state import (
    ToolChanges,
    ValuesWithoutSecrets,
    hold_if_lost,
)
from coordq.integrations.langchain import interrupts
from coordq.integrations.langchain.graph_run import GraphCaller, settings_of, store_record
from coordq.integrations.langchain.interrupts import InterruptCall
from coordq.integrations.langchain.private_names import state_of_tools, with_answers
from coordq.integrations.langchain.recording import EmittingWriter, Recording, finish_emitting
from coordq.integrations.langchain.stored_values import StoredValues
from coordq.work.journal.summary import RECORD, StepSummary
from coordq.work.replay.errors.final_errors import unrepairable_cause
from coordq.work.replay.errors.stored_exceptions import dump_exception, load_exception, loaded_class
from coordq.work.replay.identity import Occurrences
from coordq.work.replay.observer import observers
from coordq.work.replay.sections import END, PAUSE, Section
from coordq.work.tasks.stored_error import stored_message

_CANNOT_BE_STORED: Final = ("result-not-json", "payload-too-large", "no-blob-store")
_HAND_OVER: Final = "<hand-over>"
_TOOLS: Final = "tool_changes"
_FAILED_TRY: Final = {"failed": True}


async def run_node(
    outer: GraphCaller, ctx: Any, task: PregelExecutableTask, call: Callable[[Any], Awaitable[Any]]
) -> Any:
    """Runs one of LangGraph's tasks, or gives it the writes that an earlier attempt has stored."""
    if task.name == START and len(task.writers) == 1:
        return await call(task)  # Without a router, this task only copies the input.
    if task.name.startswith("ShellToolMiddleware."):
        raise unsupported("ShellToolMiddleware", "Its session would be lost at each wait or retry")
    # `Send` and `@task` may start a node several times at once. Only the index tells these apart.
    positions = [f"[{part}]" for part in task.path if type(part) is int]
    key = outer.numbered("".join([task.name, *positions]))
    is_function = task.path[-1] is True
    runnable = getattr(task.proc, "steps", [None])[0]
    state = task.input
    if isinstance(runnable, ToolNode):
        state = state_of_tools(runnable, task.input, task.config)

    async def execute(config: Any) -> list[Any]:
        proc: Any = _RetriedRunnable(task.proc, node) if task.retry_policy else task.proc
        result = await call(replace(task, config=config, proc=proc))
        _give_ids_to_messages(task.writes)
        if any(_is_private(outer.graph, channel, value) for channel, value in task.writes):
            node.obstacle = "It writes to an UntrackedValue."
        # Each write is a dict, so that the dashboard masks the channels with secret names.
        writes = [{channel: value} for channel, value in task.writes]
        return [*writes, result if is_function else None]

    config = _with_emitting_writer(task.config)
    node = NodeRun(outer, ctx, key, f"the node {task.name!r}", state, config, execute, runnable)
    declared = getattr(outer.graph, "nodes", {}).get(task.name)
    node.stores_errors = bool(declared and declared.error_handler_node)
    node.summary = RECORD if task.name == START else StepSummary("node", task.name)
    *writes, result = await node.run(graph=runnable, writes=task.writes, node=task.name)
    task.writes.clear()
    task.writes.extend(pair for write in writes for pair in write.items())
    if not node.is_stored:
        outer.run.unstored_writes.extend(value for _, value in task.writes)
    return result


def _is_private(graph: Any, channel: str, value: object) -> bool:
    """Returns whether a write must not be stored. The counters of LangChain's middleware may be."""
    is_untracked = isinstance(getattr(graph, "channels", {}).get(channel), UntrackedValue)
    parts = value.values() if isinstance(value, dict) else [value]
    return is_untracked and not all(isinstance(part, int) for part in parts)


def _give_ids_to_messages(writes: Iterable[tuple[str, Any]]) -> None:
    """Sets the IDs before the messages are stored, or LangGraph would choose others in a replay."""
    for _, value in writes:
        for message in value if isinstance(value, list) else [value]:
            if isinstance(message, BaseMessage) and message.id is None:
                message.id = str(uuid4())


@dataclass(frozen=True)
class _RetriedRunnable:
    """The code of a node that has a RetryPolicy. LangGraph calls it once for each try."""

    runnable: Any
    node: NodeRun

    def invoke(self, *args: Any) -> Any:
        with call_blocking(self.node.start_try):
            return self.runnable.invoke(*args)

    async def ainvoke(self, *args: Any) -> Any:
        with await self.node.start_try():
            return await self.runnable.ainvoke(*args)

    async def astream(self, *args: Any) -> AsyncIterator[Any]:
        yield await self.ainvoke(*args)


def _with_emitting_writer(config: Any) -> Any:
    entries = dict(config["configurable"])
    for name, runtime in config["configurable"].items():
        if isinstance(runtime, Runtime) and not isinstance(runtime.stream_writer, EmittingWriter):
            entries[name] = runtime.override(stream_writer=EmittingWriter(runtime.stream_writer))
    return {**config, "configurable": entries}


def runtime_of(config: Any) -> Runtime[Any]:
    """Returns the context and the store of a node. Outside graphs, both are None."""
    entries = config["configurable"].values()
    return next((one for one in entries if isinstance(one, Runtime)), Runtime())


def roots_of(config: Any) -> dict[str, Any]:
    """Returns the application's entries in `configurable`, named for `ToolChanges`."""
    return {f"config.{name}": value for name, value in settings_of(config).items()}


class _NodeValues(StoredValues, ValuesWithoutSecrets):
    def _describe(self, value: Any) -> tuple[str, Any]:
        tag, content = super()._describe(value)
        if is_dataclass(value):  # Add the attributes that its `__post_init__` has set.
            name, fields, given = content
            others = {key: one for key, one in members_of(value).items() if key not in fields}
            return tag, [name, fields | self.dump(others), given]
        return tag, content


class _NodeChanges(ToolChanges):
    """Lets the node run again if a change cannot be stored, instead of failing the task."""

    def _refuse(self, what: str, advice: str) -> Exception:
        return InvalidInput(f"{what} is not possible.", code="result-not-json")


@dataclass(eq=False, repr=False)  # No repr, because the state and the config may hold secrets.
class NodeRun:
    """A node of a graph, a plain chain, or a tool that is not a step."""

    outer: GraphCaller
    ctx: Any
    key: str
    place: str
    """How messages refer to it, such as "the node 'think'"."""
    state: Any
    config: Any
    execute: Callable[[Any], Awaitable[list[Any]]]
    """Runs the code with a config, and returns the values to store."""
    code: object = None
    """The runnable or the tool that `execute` calls."""
    stores_errors: bool = False
    """Whether the graph handles the node's error and continues, so a replay has to get it too."""
    summary: StepSummary = RECORD
    is_stored: bool = False
    obstacle: str = ""
    """Why the values must not be stored, if there is a reason."""

    def __post_init__(self) -> None:
        self._answers: list[Any] = []
        self._failed_tries = 0
        self._has_tried = False

    async def run(self, **fields: Any) -> list[Any]:
        """Returns the values from `execute` or the journal. `fields` go to its `GraphCaller`."""
        run = self.outer.run
        # LangGraph starts its queued nodes even after another one has suspended the task.
        # But a graph inside a step has to finish, like any running step.
        is_in_step = run.durable_run.steps.current is not None
        suspension = None if is_in_step else run.durable_run.ended_by
        if end := suspension or run.fatal_error:
            raise end
        runtime = runtime_of(self.config)
        self._section = Section(run.durable_run, self.key)
        self._caller = self.outer.inner(**fields)
        self._recording = Recording(self._caller, self.place, self.state, runtime.store)
        self._caller.recording = self._recording
        # The nodes of a graph share their logs of changes, since they may run in parallel.
        roots, group = roots_of(self.config), self.outer
        self._changes = {
            "context_changes": _NodeChanges(runtime.context, self.place, "", roots, group),
            "state_changes": _NodeChanges(None, self.place, "", self._recording.state, group),
        }
        with self._section.entered(), self._caller.entered():
            if not run.durable_run.sections.has_ended(self._section.id):
                await self._hand_over_if_due()
                return await self._execute_in_workspace()
            record = await self._read(END)
            if missing := next(_missing_classes(record), None):
                self._warn(f"The class {missing} is not loaded. Define or import it in a module.")
                return await self._execute(stores_record=False)
            for name, changes in self._changes.items():
                await hold_if_lost(self.ctx, self.place, changes.apply(record.get(name, ())))
            await restore_tools(self.ctx, record.get(_TOOLS, []), self._roots)
            self.is_stored = True
            results = {key: await self._read(key) for key in record.get("uses", ())}
            values = self._recording.restore(record, results)
            if "error" in record:
                raise load_exception(record["error"].encode())
            return values

    async def start_try(self) -> ExitStack:
        """Returns the context manager for the next try of a node that has a RetryPolicy."""
        if self._has_tried and not self._answers:
            await self._pause(_FAILED_TRY)
        elif self._has_tried:
            self._start_again()  # The next try has to use the draft that a person has approved.
        self._has_tried = True
        stack = ExitStack()
        if self._failed_tries:
            # Give each try its own calls, so that a replay can continue with the last try.
            section = Section(self.outer.run.durable_run, f"try {self._failed_tries + 1}")
            stack.enter_context(section.entered())
            stack.enter_context(self._caller.inner(graph=self._caller.graph).entered())
        return stack

    async def _read(self, key: str) -> Any:
        """Returns what an earlier attempt has stored under a key of this node."""
        while True:
            try:
                return await store_record(self.ctx, key)
            except InvalidInput as error:
                # A model's step is called again if its estimate exceeds a quota. See `model_step`.
                if error.code != "invalid-limit":
                    raise

    async def _hand_over_if_due(self) -> None:
        """Leaves the node to another worker if this one is shutting down, as with a new step."""
        run = self.outer.run
        if run.durable_run.hand_over.applies_to_node(self._section) and run.handling is None:
            with run.as_framework_call():
                await self.ctx.step(_HAND_OVER, dict)  # This ends the run, and stores nothing.

    async def _execute_in_workspace(self) -> list[Any]:
        workspace = self.outer.run.durable_run.workspace_of_caller
        if workspace is None:
            return await self._execute(stores_record=True)
        try:
            await on_worker_loop(self.ctx, workspace.before_step(self._section.id))
            return await self._execute(stores_record=True)
        finally:
            workspace.note_stopped(self._section.id)

    async def _execute(self, *, stores_record: bool) -> list[Any]:
        run = self.outer.run
        # Read the earlier questions from the journal, so that the code runs only once more.
        for _ in run.durable_run.sections.pauses(self._section.id):
            await self._pause()
        with self._changes["context_changes"].watching(), self._changes["state_changes"].watching():
            try:
                values = await self._execute_until_answered()
            except Exception as error:
                is_own = not isinstance(error, GraphBubbleUp) and not unrepairable_cause(error)
                if self.stores_errors and stores_record and is_own and run.fatal_error is None:
                    text = stored_message(f"{type(error).__name__}: {error}")
                    self.summary = replace(self.summary, text=text, is_error=True)
                    with run.as_framework_call():  # The record is no clean-up after this error.
                        await self._store([], error=dump_exception(error).decode())
                raise
            if run.fatal_error is not None:
                raise run.fatal_error
            if stores_record:
                await self._store(values)
        return values

    async def _execute_until_answered(self) -> list[Any]:
        self._section.has_run_code = self._has_own_code
        while True:
            try:
                return await self.execute(self._config_with_answers())
            except GraphInterrupt as pause:
                question = interrupts.value_of(pause)
            finally:
                await finish_emitting(self._caller)
            await self._pause({"question": question})
            # Only a FakeContext gets here. A real approval suspends the task.
            self._start_again()

    @property
    def _has_own_code(self) -> bool:
        """Whether starting again would repeat code of the application, outside inner nodes."""
        return not isinstance(self._caller.graph, ToolNode | Pregel)

    @property
    def _roots(self) -> list[object]:
        """The values through which the node's code can reach objects that outlive the node."""
        return [self.code, runtime_of(self.config).context, roots_of(self.config), self.state]

    def _config_with_answers(self) -> Any:
        """Tells the section which answers are unused, since code before those has run before."""
        section, indexes = self._section, itertools.count()
        section.unused_answers = len(self._answers)

        def count() -> int:
            section.unused_answers = max(0, section.unused_answers - 1)
            return next(indexes)

        return with_answers(self.config, self._answers, count)

    def _start_again(self) -> None:
        self._caller.start_again()
        self._section.occurrences = Occurrences()

    async def _pause(self, reason: object = None) -> None:
        """Stores or replays why the code has to start again. A question is then answered."""
        number = len(self._answers) + self._failed_tries + 1
        # After a question, the node writes its files again. But a replay skips a failed try, whose
        # files the next try has seen.
        is_failure = reason == _FAILED_TRY
        stored = await store_record(self.ctx, f"{PAUSE} {number}", reason, with_files=is_failure)
        if "question" in stored:
            question = InterruptCall(self._section.id, len(self._answers), stored["question"])
            self._answers.append(await interrupts.answer(self._caller, self.ctx, question))
        else:
            self._failed_tries += 1

    async def _store(self, values: list[Any], **facts: str) -> None:
        if self._recording.has_other_store:
            self.obstacle = "It writes to an InMemoryStore that is not the graph's own store."
        if self.obstacle:
            self._warn(self.obstacle)
            return
        # Such a node may as well run again, which is the surest way to its tools' objects.
        if not self._has_own_code and changes_inside(self._section.id):
            return
        try:
            record = self._recording.dump(values, _NodeValues) | facts
            patches = {name: changes.add_patch() for name, changes in self._changes.items()}
            tools = {_TOOLS: dump_tools(self._section.id, self._roots)}
            record |= {name: found for name, found in (patches | tools).items() if found}
            for observer in observers:
                observer.on_value_stored(self.state)
            await store_record(self.ctx, END, record, with_files=True, summary=self.summary)
        except (CoordqError, RecursionError) as error:
            if getattr(error, "code", "result-not-json") not in _CANNOT_BE_STORED:
                raise
            self._warn(str(error))
            return
        self.is_stored = True
        for name, changes in self._changes.items():
            changes.apply(patches[name])  # This only notes that the patches are stored.

    def _warn(self, problem: str) -> None:
        warning = f"{self.place} runs again in each replay, since its writes cannot be stored"
        self.outer.run.warn_once(f"{warning}. {problem}")


def _missing_classes(stored: Any) -> Iterator[str]:
    """Yields the classes of a record that do not exist yet, as when the node itself defines one."""
    match stored:
        case {"$": "object", "value": [str(name), *_]} if not loaded_class(name, object):
            yield name
        case dict() | list():
            for item in stored.values() if isinstance(stored, dict) else stored:
                yield from _missing_classes(item)
