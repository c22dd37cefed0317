"""Runs tool calls as steps."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from langchain_core.messages import ToolMessage
from langchain_core.runnables import ensure_config
from langchain_core.tools import BaseTool
from langgraph.errors import GraphInterrupt, ParentCommand
from langgraph.prebuilt.tool_node import ToolCallRequest
from langgraph.types import Command
from pydantic import ValidationError

from coordq.errors import InvalidInput
from coordq.integrations.agent_core import agent_steps
from coordq.integrations.agent_core.agent_steps import short_key
from coordq.integrations.agent_core.step_summaries import note_result, tool_summary, with_summary
from coordq.integrations.agent_core.tool_objects import ToolState
from coordq.integrations.agent_core.tool_state import allowing_changes
from coordq.integrations.langchain import interrupts
from coordq.integrations.langchain.graph_run import GraphCaller
from coordq.integrations.langchain.interrupts import InterruptCall, InterruptInTool
from coordq.integrations.langchain.nodes import NodeRun, roots_of, runtime_of
from coordq.integrations.langchain.private_names import with_answers
from coordq.integrations.langchain.recording import Recording, finish_emitting
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.sections import Section

_NO_STEP: Final = 'set its metadata to {"durable": False}'
Execute = Callable[[Any], Awaitable[Any]]
"""Calls a tool with a config."""


async def run_in_tool_node(
    outer: GraphCaller, ctx: Any, request: ToolCallRequest, config: Any, execute: Execute
) -> Any:
    """Runs one tool call of a ToolNode or an agent, including the ToolNode's error handling."""
    name = request.tool_call["name"]
    label = f"{name}[{request.tool_call['id']}]"
    call = _ToolCall(outer, ctx, name, outer.numbered(label), request.state, config, execute)
    call.is_in_tool_node = True
    call.args = request.tool_call["args"]
    # Middleware may retry a failed call, which is then a new step.
    call.failed_key = outer.failed_tools.get(label)
    try:
        return await call.run(request.tool)
    except Exception:
        outer.failed_tools.setdefault(label, call.key)
        raise


async def run_directly(
    outer: GraphCaller, ctx: Any, tool: BaseTool, tool_input: Any, execute: Execute, *, config: Any
) -> Any:
    """Runs a tool that a node or another tool calls itself. Its input identifies the call."""
    config = ensure_config(config)
    # If the node built this config by hand, LangGraph's own entries are missing. Add them.
    config["configurable"] = ensure_config()["configurable"] | config["configurable"]

    async def execute_once(config: Any) -> Any:
        try:
            return await execute(config)
        except ValidationError as error:
            mark_final(error)  # Do not retry, because the arguments would be just as invalid.
            raise

    async with outer.new_key(ctx, tool.name, tool_input) as key:
        call = _ToolCall(outer, ctx, tool.name, key, {}, config, execute_once)
        is_tool_call = isinstance(tool_input, dict) and tool_input.get("type") == "tool_call"
        call.args = tool_input["args"] if is_tool_call else tool_input
        # Leave out the injected arguments, which may have the state with its prompts.
        for_model = getattr(tool.tool_call_schema, "model_fields", None)
        if isinstance(call.args, dict) and for_model is not None:
            call.args = {name: one for name, one in call.args.items() if name in for_model}
        return await call.run(tool)


@dataclass(eq=False, repr=False)  # No repr, because the state and the config may hold secrets.
class _ToolCall:
    """One call of a tool, which is one step, and one more after each of its interrupts.

    A step stores either a record (see `recording.py`) or, under "question", the interrupt at which
    the tool or its sub-agent has stopped. The record's values are the tool's result and the node's
    writes so far. Some tools write to the state directly, such as those of deepagents.
    """

    outer: GraphCaller
    ctx: Any
    name: str
    key: str
    state: Any
    config: Any
    execute: Execute
    args: object = None
    is_in_tool_node: bool = False
    failed_key: str | None = None

    def __post_init__(self) -> None:
        self._place = f"the tool {self.name!r}"
        self._runtime = runtime_of(self.config)
        self._first_step_id = Section(self.outer.run.durable_run, self.key).id
        self._own_answers: list[Any] = []
        self._result: list[Any] = []
        """Holds the tool's result if it has run in this process."""

    async def run(self, tool: BaseTool | None) -> Any:
        if (getattr(tool, "metadata", None) or {}).get("durable") is False:
            return await self._run_as_node(tool)
        key = self.key
        while "question" in (stored := await self._step(key, tool)):
            question = InterruptCall(*stored["question"])
            answer = await interrupts.answer(self.outer, self.ctx, question)
            if question.asker == self._first_step_id:
                self._own_answers.append(answer)
            key = short_key(f"{key}, resumed")
        return self._result[0] if self._result else await self._restore(stored)

    async def _run_as_node(self, tool: BaseTool | None) -> Any:
        async def execute(config: Any) -> list[Any]:
            with allowing_changes(self._runtime.context, self._roots(), self._group):
                return [await self.execute(config)]

        node = NodeRun(
            self.outer, self.ctx, self.key, self._place, self.state, self.config, execute, tool
        )
        node.summary = tool_summary(self.name, self.args, self.outer.node)
        (result,) = await node.run(is_delegated=True, pending_tool=self._pending_tool)
        return result

    @property
    def _pending_tool(self) -> str:
        return self.name if self.is_in_tool_node else ""

    @property
    def _group(self) -> object:
        """Tools share a log of changes if they may run in parallel, even in separate nodes."""
        return self.outer.outer if self.is_in_tool_node else self.outer, "tools"

    def _roots(self) -> dict[str, Any]:
        return roots_of(self.config) | self._new_recording(self.outer).state

    def _new_recording(self, caller: GraphCaller) -> Recording:
        return Recording(caller, self._place, self.state, self._runtime.store)

    async def _step(self, key: str, tool: BaseTool | None) -> Any:
        context = self._runtime.context
        code = [tool, getattr(tool, "func", None), getattr(tool, "coroutine", None)]
        others, group = self._roots(), self._group
        state = ToolState(context, self._place, _NO_STEP, code, others=others, group=group)
        attempt = partial(self._attempt, is_first=key == self.key)
        is_sync = getattr(tool, "func", None) and not getattr(tool, "coroutine", None)
        if is_sync and self.is_in_tool_node:
            attempt = partial(agent_steps.finish_sync_tool, attempt)
        step = with_summary(self.ctx.step, tool_summary(self.name, self.args, self.outer.node))
        with self.outer.run.as_framework_call():
            run_step = partial(step, key, state.record, attempt)
            return await state.restore(self.ctx, self.outer.step(key, run_step))

    async def _restore(self, stored: Any) -> Any:
        if "graph_values" not in stored:
            return await self.execute(with_answers(self.config, self._own_answers))
        result, writes = self._new_recording(self.outer).restore(stored, {})
        if writes and self.outer.writes is not None:
            with self.outer.run.lock:
                self.outer.writes.extend(writes[len(self.outer.writes) :])
        return result

    async def _attempt(self, *, is_first: bool) -> Any:
        durable_run = self.outer.run.durable_run
        if self.failed_key is not None and (step := durable_run.steps.current):
            step.take_idempotency_key_of(self.failed_key)
        caller = self.outer.inner(is_delegated=True, is_in_tool=True)
        caller.pending_tool = self._pending_tool
        caller.recording = self._new_recording(caller)
        # After an interrupt, the tool gets the results of the calls that its first step has made.
        repeating = Section(durable_run, self.key, same_as=self._first_step_id).entered()
        explaining = agent_steps.explaining_waits(self.name, _NO_STEP)
        with nullcontext() if is_first else repeating, caller.entered(), explaining:
            try:
                result = await self.execute(with_answers(self.config, self._own_answers))
            except ParentCommand as handoff:  # A sub-agent has sent a command to this tool's graph.
                command = handoff.args[0]
                is_for_this_graph = command.graph != Command.PARENT
                result = replace(command, graph=None) if is_for_this_graph else command
            except GraphInterrupt as pause:
                value = interrupts.value_of(pause)
                return {"question": [self._first_step_id, len(self._own_answers), value]}
            except InterruptInTool as pause:
                return {"question": list(pause.question)}
            finally:
                await finish_emitting(caller)
        if self.outer.run.fatal_error is not None:
            raise mark_final(self.outer.run.fatal_error)
        self._result = [result]
        match result:
            case (ToolMessage() as message) | Command(
                update={"messages": [*_, ToolMessage() as message]}
            ):
                note_result(str(message.text), is_error=message.status == "error")
            case _:
                note_result(result)
        caller.results.clear()  # A replay cannot read the steps inside a finished step.
        if caller.recording.has_other_store:
            problem = "writes to an InMemoryStore that was not passed to compile(store=...)"
            self.outer.run.warn_once(f"{self._place} {problem}. Other workers will miss that write")
        try:
            return caller.recording.dump([result, list(self.outer.writes or ())])
        except InvalidInput as error:
            if self.is_in_tool_node:
                raise
            # The node may well store what it derives from the result.
            self.outer.run.warn_once(f"{self._place} runs again if its node does. {error}")
            return {}
