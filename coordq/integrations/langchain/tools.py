"""Runs tool calls as steps."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, Final

from langchain_core.runnables import ensure_config
from langgraph.errors import GraphInterrupt, ParentCommand
from langgraph.runtime import get_runtime
from langgraph.types import Command, interrupt
from pydantic import ValidationError

from coordq.base.content_hash import digest
from coordq.errors import InvalidInput
from coordq.integrations import agent_steps
from coordq.integrations.bridge import as_async, call_blocking
from coordq.integrations.langchain.graph_run import (
    GraphRun,
    active_run,
    current_namespace,
    current_run,
    is_durable,
    run_name,
    task_context,
)
from coordq.integrations.langchain.stored_values import StoredValues
from coordq.integrations.tool_state import ToolChanges, allowing_changes
from coordq.work.handlers.replay.errors.final_errors import mark_final
from coordq.work.handlers.replay.steps.steps import set_temporarily

_NO_STEP: Final = 'set its metadata to {"durable": False}'


def tool_in_steps(tool: Any) -> Any:
    """Returns a copy of a tool whose calls run as steps when a graph node invokes it."""
    copy = tool.model_copy()
    copy.__class__ = _subclass(tool.__class__)
    return copy


@cache
def _subclass(base: Any) -> Any:
    class ToolInSteps(base):  # type: ignore[misc]
        def invoke(self, input: Any, config: Any = None, **kwargs: Any) -> Any:  # noqa: A002
            invoke = partial(super().invoke, input, **kwargs)
            if not _needs_step(self):
                return invoke(config)
            ctx = task_context(blocking=True)
            return call_blocking(_run_in_node, ctx, self.name, input, config, as_async(invoke))

        async def ainvoke(self, input: Any, config: Any = None, **kwargs: Any) -> Any:  # noqa: A002
            invoke = partial(super().ainvoke, input, **kwargs)
            if not _needs_step(self):
                return await invoke(config)
            ctx = task_context(blocking=False)
            return await _run_in_node(ctx, self.name, input, config, invoke)

    return ToolInSteps


def _needs_step(tool: Any) -> bool:
    run = active_run.get()
    return run is not None and run.step is None and is_durable(tool.metadata)


async def _run_in_node(ctx: Any, name: str, tool_input: Any, config: Any, invoke: Any) -> Any:
    """Runs a tool as a step, when one of the user's own graph nodes calls the tool directly.

    Such a call usually has no tool call ID, so it is identified by a hash of its input.
    """
    run = current_run()
    config = ensure_config(config)
    # If the user's node built this config by hand, LangGraph's own entries are missing. Add them.
    config["configurable"] = ensure_config()["configurable"] | config["configurable"]

    async def call_tool() -> Any:
        try:
            return await invoke(config)
        except ValidationError as error:
            mark_final(error)  # Do not retry, because the arguments would be just as invalid.
            raise

    # The call is identified by a hash of its input. Leave non-JSON objects out of the hash, because
    # they may differ in a replay. Messages, for example, get new IDs.
    objects: list[object] = []
    plain_input = json.dumps(tool_input, sort_keys=True, default=objects.append)
    call = {"name": name, "id": digest(plain_input)}
    caller = run.name_for_tool(call)
    with set_temporarily(run_name, caller):
        finished = run.repeated_answer()
    if finished:
        return finished.repeat(config)["result"]
    # A call's ID is a hash of its arguments. Append a number to repeated IDs, so that equal calls
    # can run in parallel as separate steps.
    #
    # A replay may assign the numbers in another order, which is safe only for identical calls. So
    # skip the numbering if some arguments (`objects`) were left out of the hash.
    if not objects:
        call["id"] = run.number_equal_calls(name, call["id"])
    step = _ToolStep(call, call_tool, config, get_runtime().context)
    with set_temporarily(run_name, run.name_for_tool(call)):
        outcome = await step.run(ctx)
    with set_temporarily(run_name, caller):
        run.record_answer(step)
    return outcome["result"]


def messages_of(state: Any) -> Any:
    """Returns the messages of a ToolNode's input, which is a dict, an object or just a list."""
    if isinstance(state, dict):
        return state.get("messages", ())
    return state if isinstance(state, list) else getattr(state, "messages", ())


async def run_tool(ctx: Any, request: Any, handler: Any) -> Any:
    """Runs a tool call of an agent or ToolNode as a step, unless the tool is not durable."""
    config, context = request.runtime.config, request.runtime.context
    call_tool = partial(handler, request)
    conversation = messages_of(request.state)
    if not is_durable(getattr(request.tool, "metadata", None)):
        try:
            with allowing_changes(context, _settings_of(config)):
                return await call_tool()
        except GraphInterrupt:
            # This tool may safely run again, but other tools in the same node may not.
            current_run().check_tool_can_interrupt(request.tool_call, conversation)
            raise
    step = _ToolStep(request.tool_call, call_tool, config, context, conversation)
    outcome = await step.run(ctx)
    # Pause the graph with the tool's new question. `interrupt` pauses by raising an exception. But
    # if the tool has asked earlier questions, the first calls just return the old answers, so keep
    # calling it. Once the new question is answered, LangGraph calls the tool again, as a new step.
    while "question" in outcome:
        interrupt(outcome["question"])
    return outcome["result"]


def _settings_of(config: Any) -> dict[str, Any]:
    """Returns the application's entries in `configurable`, without LangGraph's entries."""
    entries = config.get("configurable", {}).items()
    return {key: value for key, value in entries if not key.startswith(("_", "checkpoint_"))}


@dataclass(eq=False, repr=False)  # No repr, because the context and config may hold secrets.
class _ToolStep:
    """The step for one tool call.

    The step stores a dict with these keys:

    - "result": the tool's result, if it finished.
    - "writes": the changes that a finished tool made directly to the graph's state, if any.
    - "question": the value that the tool passed to `interrupt`, if it did not finish.
    """

    tool_call: Mapping[str, Any]
    call_tool: Any
    config: Any
    context: Any
    conversation: Sequence[Any] = ()

    def __post_init__(self) -> None:
        self._name = self.tool_call["name"]
        place = f"the tool {self._name!r}"
        self._values = StoredValues(place, self.conversation)
        self._changes = ToolChanges(self.context, place, _NO_STEP, _settings_of(self.config))
        self._has_run = False
        self._key = ""
        self._stored: Any = None
        self._writes: list[Any] = []
        """The tool's writes to the graph state.

        Writes from failed attempts are included, because a failure does not undo a write.
        """

    async def run(self, ctx: Any) -> Any:
        run = current_run()
        call = current_namespace(), repr(self.tool_call)
        with run.new_key() as key:
            self._key = key
            try:
                attempt = partial(self._attempt, run.failed_tools.get(call))
                step = ctx.step(key, self._changes.record, attempt)
                self._stored = await self._changes.restore(step)
            except Exception:
                run.failed_tools.setdefault(call, key)
                raise
        return self._values.load(self._stored) if self._has_run else self.repeat(self.config)

    def repeat(self, config: Any) -> Any:
        """Returns the tool's stored outcome, and applies its writes to the graph state again."""
        outcome = self._values.load(self._stored)
        current_run().state_writes.restore(config, self._key, outcome.get("writes", []))
        return outcome

    async def _attempt(self, failed_key: str | None) -> Any:
        run = current_run()
        self._has_run = True
        run.tool_steps.add(run.step)
        # Other middleware is retrying a failed tool call as a new step. Reuse the failed step's
        # idempotency key.
        if failed_key is not None:
            run.step.take_idempotency_key_of(failed_key)
        with agent_steps.explaining_waits(self._name, _NO_STEP):
            return self._values.dump(await self._call(run))

    async def _call(self, run: GraphRun) -> dict[str, Any]:
        try:
            with run.state_writes.recording(self.config, self._key, self._writes):
                result = await self.call_tool()
        except ParentCommand as handoff:  # A sub-agent has sent a command to this tool's graph.
            command = handoff.args[0]
            is_for_this_graph = command.graph != Command.PARENT
            result = replace(command, graph=None) if is_for_this_graph else command
        except GraphInterrupt as pause:
            if run.has_run_subgraph() or run.step.has_inner_calls:
                problem = "An interrupt would repeat the work of a sub-agent or of inner steps."
                raise InvalidInput(problem, code="inside-step") from None
            run.check_tool_can_interrupt(self.tool_call, self.conversation)
            return {"question": pause.args[0][0].value}
        return {"result": result, "writes": self._writes} if self._writes else {"result": result}
