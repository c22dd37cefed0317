"""Middleware that runs an agent's model calls and tools as steps of the current task."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from langchain.agents.middleware import AgentMiddleware, ModelRequest, ToolCallRequest
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import BaseTool
from langgraph.pregel import Pregel

from coordq.integrations import agent_steps
from coordq.integrations.bridge import as_async, call_blocking
from coordq.integrations.langchain import private_names
from coordq.integrations.langchain.graph_run import (
    active_run,
    current_run,
    run_name,
    task_context,
)
from coordq.integrations.langchain.models import in_steps
from coordq.integrations.langchain.tools import run_tool, tool_in_steps
from coordq.work.handlers.replay.steps.steps import set_temporarily

ModelT = TypeVar("ModelT", bound=BaseChatModel)
ToolT = TypeVar("ToolT", bound=BaseTool)


class CoordqMiddleware(AgentMiddleware[Any, Any, Any]):
    """Runs an agent's model calls and tools as steps. Outside a task it does nothing.

    Make it the last middleware, and start the agent with `arun_agent` or `run_agent`.

    Args:
        limits: Each model call waits until these limits have room for its estimated tokens.
        emit: Whether the model's text is streamed to the task's output. Defaults to True.
        events: Whether tool calls, their results and approvals are streamed too, as AG-UI events.
        cost: A function that returns how much an answer costs the task's budget. By default, the
            cost is the token count. With `limits`, the cost is charged to the limits too, so it
            must be a whole number of tokens.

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

        Use it for any model that is called from other middleware, a tool or your own graph node.

        Raises:
            Refused: `model` is not a chat model (`no-durable-context`).
        """
        durable: ModelT = in_steps(model, self._options)
        return durable

    def wrap_tool(self, tool: ToolT) -> ToolT:
        """Returns a copy of a tool whose `invoke` and `ainvoke` are steps.

        Use it for tools that you call from your own graph node. Agents and ToolNodes do not need
        it.
        """
        durable: ToolT = tool_in_steps(tool)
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
        sub_agent = private_names.prepare_deep_sub_agent(request, self)
        if isinstance(sub_agent, Pregel):
            # Run the sub-agent's calls as separate steps, instead of running the whole tool as one
            # step. The sub-agent may need an approval, and a task cannot wait for that inside a
            # step.
            add_steps_to_tool_nodes(sub_agent)
            no_step = request.tool.model_copy(update={"metadata": {"durable": False}})
            request = request.override(tool=no_step)
        with set_temporarily(run_name, run.name_for_tool(request.tool_call)):
            return await run_tool(ctx, request, handler)


def add_steps_to_tool_nodes(graph: Any) -> None:
    """Makes a graph's plain ToolNodes run their tools as steps during durable graph runs."""
    middleware = CoordqMiddleware()

    def wrap(request: ToolCallRequest, handler: Any) -> Any:
        if active_run.get() is None:
            return handler(request)
        return middleware.wrap_tool_call(request, handler)

    async def awrap(request: ToolCallRequest, handler: Any) -> Any:
        if active_run.get() is None:
            return await handler(request)
        return await middleware.awrap_tool_call(request, handler)

    private_names.wrap_tool_nodes(graph, wrap, awrap)
