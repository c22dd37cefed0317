"""Makes the model calls and tools of an agent steps of the running task."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar

from langchain.agents.middleware import AgentMiddleware, ModelRequest, ToolCallRequest
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langgraph.errors import GraphInterrupt, ParentCommand
from langgraph.pregel import Pregel
from langgraph.types import Command, interrupt

from coordq.errors import InvalidInput
from coordq.integrations import agent_steps
from coordq.integrations.langchain import internals
from coordq.integrations.langchain.blocking import as_async, call_blocking
from coordq.integrations.langchain.graph_run import (
    GraphRun,
    active_run,
    current_namespace,
    current_run,
    is_durable,
    run_name,
    task_context,
)
from coordq.integrations.langchain.models import in_steps
from coordq.integrations.langchain.stored_values import StoredValues
from coordq.integrations.tool_state import ToolChanges, allowing_changes
from coordq.work.handlers.replay.steps.steps import set_temporarily

ModelT = TypeVar("ModelT", bound=BaseChatModel)
_NO_STEP: Final = 'set its metadata to {"durable": False}'


class CoordqMiddleware(AgentMiddleware[Any, Any, Any]):
    """Runs an agent's model calls and tools as steps. Outside a task it does nothing.

    Make it the last middleware, and start the agent with `arun_agent` or `run_agent`.

    Args:
        limits: Each model call waits for room in these limits, with an estimate of its tokens.
        emit: Whether the model's text is streamed to the task's output. Defaults to True.
        events: Whether tool calls, their results and approvals are streamed too, as AG-UI events.
        cost: Returns the units that an answer spends of the task's budget, instead of its tokens.
            With `limits`, it must return a whole number of tokens, which they count too.

    Raises:
        InvalidOption: `limits` is not a list of valid names.
    """

    def __init__(
        self,
        *,
        limits: Sequence[str] = (),
        emit: bool = True,
        events: bool = False,
        cost: Callable[[AIMessage], float] | None = None,
    ) -> None:
        self._options = agent_steps.ModelOptions(limits=limits, emit=emit, cost=cost, events=events)

    def wrap_model(self, model: ModelT) -> ModelT:
        """Returns a copy of a chat model whose `invoke` and `ainvoke` are steps with these options.

        Use it for the models that other middleware, a tool or a node of your own calls.

        Raises:
            Refused: It is no chat model (`no-durable-context`).
        """
        durable: ModelT = in_steps(model, self._options)
        return durable

    def wrap_model_call(self, request: ModelRequest[Any], handler: Any) -> Any:
        if task_context(blocking=True) is None:
            return handler(request)
        return handler(request.override(model=self.wrap_model(request.model)))

    async def awrap_model_call(self, request: ModelRequest[Any], handler: Any) -> Any:
        if task_context(blocking=False) is None:
            return await handler(request)
        return await handler(request.override(model=self.wrap_model(request.model)))

    def wrap_tool_call(self, request: ToolCallRequest, handler: Any) -> Any:
        ctx = task_context(blocking=True)
        return call_blocking(self._call_tool, ctx, request, as_async(handler))

    async def awrap_tool_call(self, request: ToolCallRequest, handler: Any) -> Any:
        return await self._call_tool(task_context(blocking=False), request, handler)

    async def _call_tool(self, ctx: Any, request: Any, handler: Any) -> Any:
        if ctx is None:
            return await handler(request)
        run = current_run()
        sub_agent = internals.prepare_deep_sub_agent(request, self)
        if isinstance(sub_agent, Pregel):
            # Its own calls are steps. As one step, it could not wait for an approval.
            add_steps_to_tool_nodes(sub_agent)
            no_step = request.tool.model_copy(update={"metadata": {"durable": False}})
            request = request.override(tool=no_step)
        with set_temporarily(run_name, run.name_for_tool(request.tool_call)):
            return await _run_tool(ctx, request, handler)


def add_steps_to_tool_nodes(graph: Any) -> None:
    """Makes the tools of a graph's plain ToolNodes steps, but only within durable runs."""
    middleware = CoordqMiddleware()

    def wrap(request: ToolCallRequest, handler: Any) -> Any:
        if active_run.get() is None:
            return handler(request)
        return middleware.wrap_tool_call(request, handler)

    async def awrap(request: ToolCallRequest, handler: Any) -> Any:
        if active_run.get() is None:
            return await handler(request)
        return await middleware.awrap_tool_call(request, handler)

    internals.wrap_tool_nodes(graph, wrap, awrap)


def messages_of(state: Any) -> Any:
    """Returns the messages of a ToolNode's input, which is a dict, an object or just a list."""
    if isinstance(state, dict):
        return state.get("messages", ())
    return state if isinstance(state, list) else getattr(state, "messages", ())


async def _run_tool(ctx: Any, request: ToolCallRequest, handler: Any) -> Any:
    if not is_durable(getattr(request.tool, "metadata", None)):
        with allowing_changes(request.runtime.context, _settings_of(request)):
            return await handler(request)
    outcome = await _ToolStep(request, handler).run(ctx)
    # `interrupt` returns the answers to the tool's earlier questions, and then raises. Once this
    # one has its answer, LangGraph calls the tool again, which is a new step.
    while "question" in outcome:
        interrupt(outcome["question"])
    return outcome["result"]


def _settings_of(request: ToolCallRequest) -> dict[str, Any]:
    """Returns the application's own entries of `configurable`, without those of LangGraph."""
    entries = request.runtime.config.get("configurable", {}).items()
    return {key: value for key, value in entries if not key.startswith(("_", "checkpoint_"))}


class _ToolStep:
    """One call of a tool. Its outcome has the "result", or the "question" of an interrupt.

    Beside a result are the "writes" that the tool has made directly to the state of its graph.
    """

    def __init__(self, request: ToolCallRequest, handler: Any) -> None:
        self._request = request
        self._handler = handler
        self._name = request.tool_call["name"]
        self._values = StoredValues(f"the tool {self._name!r}", messages_of(request.state))
        self._changes = ToolChanges(
            request.runtime.context, f"the tool {self._name!r}", _NO_STEP, _settings_of(request)
        )
        self._has_run = False

    async def run(self, ctx: Any) -> Any:
        run = current_run()
        call = current_namespace(), repr(self._request.tool_call)
        with run.new_key() as key:
            try:
                attempt = partial(self._attempt, run.failed_tools.get(call))
                stored = await self._changes.restore(ctx.step(key, self._changes.record, attempt))
            except Exception:
                run.failed_tools.setdefault(call, key)
                raise
        outcome = self._values.load(stored)
        if "writes" in outcome and not self._has_run:
            internals.write_channels(self._request.runtime.config, outcome["writes"])
        return outcome

    async def _attempt(self, failed_key: str | None) -> Any:
        run = current_run()
        self._has_run = True
        run.tool_steps.add(run.step)
        if failed_key is not None:  # other middleware retries it, which must not pay twice
            run.step.take_idempotency_key_of(failed_key)
        with agent_steps.explaining_waits(self._name, _NO_STEP):
            return self._values.dump(await self._call(run))

    async def _call(self, run: GraphRun) -> dict[str, Any]:
        try:
            with internals.recording_writes(self._request.runtime.config) as writes:
                result = await self._handler(self._request)
        except ParentCommand as handoff:  # from a sub-agent, to the graph of this tool
            command = handoff.args[0]
            is_for_this_graph = command.graph != Command.PARENT
            result = replace(command, graph=None) if is_for_this_graph else command
        except GraphInterrupt as pause:
            if run.has_run_subgraph() or run.step.has_inner_calls:
                problem = "An interrupt would repeat the work of a sub-agent or of inner steps."
                raise InvalidInput(problem, code="inside-step") from None
            run.check_tool_can_interrupt(self._request.tool_call, messages_of(self._request.state))
            return {"question": pause.args[0][0].value}
        return {"result": result, "writes": writes} if writes else {"result": result}
