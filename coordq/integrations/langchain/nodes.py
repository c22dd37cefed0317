"""Runs each node of a graph as a section, so that a replay skips the node once it has finished.

A node cannot be a step, because it may wait. See `work/handlers/replay/sections.py`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from langgraph.constants import START
from langgraph.errors import GraphInterrupt
from langgraph.prebuilt import ToolNode
from langgraph.runtime import Runtime
from langgraph.types import PregelExecutableTask

from coordq.errors import CoordqError, InvalidInput
from coordq.integrations.agent_steps import unsupported
from coordq.integrations.langchain import interrupts
from coordq.integrations.langchain.graph_run import Caller, settings_of, store_record
from coordq.integrations.langchain.interrupts import Question
from coordq.integrations.langchain.private_names import state_of_tools, with_answers
from coordq.integrations.langchain.recording import EmittingWriter, Recording, finish_emitting
from coordq.integrations.langchain.stored_values import StoredValues
from coordq.integrations.tool_state import ToolChanges, ValuesWithoutSecrets
from coordq.work.handlers.replay.errors.stored_exceptions import loaded_class
from coordq.work.handlers.replay.identity import Occurrences
from coordq.work.handlers.replay.sections import END, PAUSE, Section

_CANNOT_BE_STORED: Final = ("result-not-json", "payload-too-large", "no-blob-store")


async def run_node(
    outer: Caller, ctx: Any, task: PregelExecutableTask, call: Callable[[Any], Awaitable[Any]]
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
        result = await call(replace(task, config=config))
        # Each write is a dict, so that the dashboard masks the channels with secret names.
        writes = [{channel: value} for channel, value in task.writes]
        return [*writes, result if is_function else None]

    config = _with_emitting_writer(task.config)
    node = Node(outer, ctx, key, f"the node {task.name!r}", state, config, execute)
    *writes, result = await node.run(graph=runnable, writes=task.writes)
    task.writes.clear()
    task.writes.extend(pair for write in writes for pair in write.items())
    return result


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
    pass


class _NodeChanges(ToolChanges):
    """Lets the node run again if a change cannot be stored, instead of failing the task."""

    def _refuse(self, what: str, advice: str) -> Exception:
        return InvalidInput(f"{what} is not possible.", code="result-not-json")


@dataclass(eq=False, repr=False)  # No repr, because the state and the config may hold secrets.
class Node:
    """A node of a graph, a plain chain, or a tool that is not a step."""

    outer: Caller
    ctx: Any
    key: str
    place: str
    """How messages refer to it, such as "the node 'think'"."""
    state: Any
    config: Any
    execute: Callable[[Any], Awaitable[list[Any]]]
    """Runs the code with a config, and returns the values to store."""

    async def run(self, **fields: Any) -> list[Any]:
        """Returns the values from `execute` or from the journal. `fields` are those of `Caller`."""
        run = self.outer.run
        # LangGraph starts its queued nodes even after another one has suspended the task.
        if end := run.durable_run.ended_by or run.fatal_error:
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
                return await self._execute(stores_record=True)
            record = await self._read(END)
            if missing := next(_missing_classes(record), None):
                self._warn(f"The class {missing} is not loaded. Define or import it in a module.")
                return await self._execute(stores_record=False)
            for name, changes in self._changes.items():
                changes.apply(record.get(name, ()))
            results = {key: await self._read(key) for key in record.get("uses", ())}
            return self._recording.restore(record, results)

    async def _read(self, key: str) -> Any:
        """Returns what an earlier attempt has stored under a key of this node."""
        while True:
            try:
                return await store_record(self.ctx, key)
            except InvalidInput as error:
                # A model's step is called again if its estimate exceeds a quota. See `model_step`.
                if error.code != "invalid-limit":
                    raise

    async def _execute(self, *, stores_record: bool) -> list[Any]:
        run = self.outer.run
        answers: list[Any] = []
        # Read the earlier questions from the journal, so that the code runs only once more.
        for _ in run.durable_run.sections.pauses(self._section.id):
            await self._ask(answers)
        with self._changes["context_changes"].watching(), self._changes["state_changes"].watching():
            while True:
                try:
                    values = await self.execute(with_answers(self.config, answers))
                    break
                except GraphInterrupt as pause:
                    question = interrupts.value_of(pause)
                finally:
                    await finish_emitting(self._caller)
                await self._ask(answers, question)
                # Only a FakeContext gets here. A real approval suspends the task.
                self._caller.start_again()
                self._section.occurrences = Occurrences()
            if run.fatal_error is not None:
                raise run.fatal_error
            if stores_record:
                await self._store(values)
        return values

    async def _ask(self, answers: list[Any], value: object = None) -> None:
        stored = await store_record(self.ctx, PAUSE, value)
        question = Question(self._section.id, len(answers), stored)
        answers.append(await interrupts.answer(self._caller, self.ctx, question))

    async def _store(self, values: list[Any]) -> None:
        if self._recording.has_other_store:
            self._warn("It writes to an InMemoryStore that was not passed to compile(store=...).")
            return
        try:
            record = self._recording.dump(values, _NodeValues)
            patches = {name: changes.add_patch() for name, changes in self._changes.items()}
            record |= {name: found for name, found in patches.items() if found}
            await store_record(self.ctx, END, record)
        except (CoordqError, RecursionError) as error:
            if getattr(error, "code", "result-not-json") not in _CANNOT_BE_STORED:
                raise
            self._warn(str(error))
            return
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
