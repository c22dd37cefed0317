"""Patches LangGraph and LangChain, so that a durable run finds its nodes, models and tools.

Published graphs create models and call tools anywhere, so the application could not point them all
out. Outside `run_agent` and `arun_agent`, each patched function behaves as before.
"""

from __future__ import annotations

import pkgutil
from collections.abc import AsyncIterator, Callable, Iterator
from functools import cache, wraps
from typing import Any, NamedTuple

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.runnables import ensure_config
from langgraph.pregel import Pregel
from langgraph.store.memory import InMemoryStore

from coordq.integrations.agent_steps import unsupported
from coordq.integrations.bridge import AsyncFunction, as_async, call_blocking
from coordq.integrations.langchain import private_names, tools
from coordq.integrations.langchain.graph_run import (
    Caller,
    context_for,
    current_caller,
    settings_of,
)
from coordq.integrations.langchain.models import ModelCall
from coordq.integrations.langchain.nodes import run_node
from coordq.integrations.langchain.recording import note_store_operations


class _Call(NamedTuple):
    """A call of a patched function inside a durable run."""

    caller: Caller
    ctx: Any
    original: AsyncFunction
    is_blocking: bool


@cache
def install() -> None:
    """Applies the patches, once for each process."""
    model, tool = "langchain_core.language_models.BaseChatModel", "langchain_core.tools.BaseTool"
    _patch(private_names.RUN_NODE, private_names.ARUN_NODE, _on_node)
    _patch(private_names.RUN_TOOL_CALL, private_names.ARUN_TOOL_CALL, _on_tool_call)
    _patch(f"{tool}.run", f"{tool}.arun", _on_tool)
    _patch(f"{model}.invoke", f"{model}.ainvoke", _on_model)
    _patch("langgraph.pregel.Pregel.invoke", "langgraph.pregel.Pregel.ainvoke", _on_graph)
    _patch_streams(BaseChatModel)
    _patch_store(InMemoryStore)


def _patch(name: str, async_name: str, hook: AsyncFunction) -> None:
    """Passes the calls of a function and of its async twin to `hook(call, *args, **kwargs)`."""
    original, async_original = pkgutil.resolve_name(name), pkgutil.resolve_name(async_name)

    @wraps(original)
    def blocking(*args: Any, **kwargs: Any) -> Any:
        if (caller := current_caller(is_blocking=True)) is None:
            return original(*args, **kwargs)
        ctx = context_for(caller, is_blocking=True)
        call = _Call(caller, ctx, as_async(original), is_blocking=True)
        return call_blocking(lambda: hook(call, *args, **kwargs))

    @wraps(async_original)
    async def awaiting(*args: Any, **kwargs: Any) -> Any:
        if (caller := current_caller()) is None:
            return await async_original(*args, **kwargs)
        ctx = context_for(caller, is_blocking=False)
        return await hook(_Call(caller, ctx, async_original, is_blocking=False), *args, **kwargs)

    for target, function in ((name, blocking), (async_name, awaiting)):
        owner, _, attribute = target.rpartition(".")
        setattr(pkgutil.resolve_name(owner), attribute, function)


async def _on_node(call: _Call, task: Any, *args: Any, **kwargs: Any) -> Any:
    return await run_node(
        call.caller, call.ctx, task, lambda task: call.original(task, *args, **kwargs)
    )


async def _on_tool_call(call: _Call, node: Any, request: Any, input_type: Any, config: Any) -> Any:
    def execute(config: Any) -> Any:
        return call.original(node, request, input_type, config)

    return await tools.run_in_tool_node(call.caller, call.ctx, request, config, execute)


async def _on_tool(call: _Call, tool: Any, tool_input: Any, *args: Any, **kwargs: Any) -> Any:
    if call.caller.pending_tool == tool.name:
        call.caller.pending_tool = ""
        return await call.original(tool, tool_input, *args, **kwargs)

    def execute(config: Any) -> Any:
        return call.original(tool, tool_input, *args, **kwargs | {"config": config})

    config = kwargs.get("config")
    return await tools.run_directly(call.caller, call.ctx, tool, tool_input, execute, config=config)


async def _on_model(call: _Call, model: Any, input: Any, config: Any = None, **kwargs: Any) -> Any:  # noqa: A002 - as in LangChain
    model_call = ModelCall(call.caller, call.ctx, model, input, config, kwargs, call.is_blocking)
    return await model_call.run()


async def _on_graph(call: _Call, graph: Any, input: Any, config: Any = None, **kwargs: Any) -> Any:  # noqa: A002 - as in LangGraph
    """Gives the nodes of a graph that a node or a tool calls their own keys."""
    caller = call.caller
    settings = settings_of(graph.config or {}) | settings_of(ensure_config(config))
    _check_graph(graph, caller, settings)
    if graph is caller.graph:
        return await call.original(graph, input, config, **kwargs)
    content = sorted(graph.nodes), input, settings, kwargs.get("context")
    async with caller.sub_run(call.ctx, graph.get_name(), content) as inner:
        with inner.entered():
            return await call.original(graph, input, config, **kwargs)


def _check_graph(graph: Pregel[Any, Any, Any, Any], caller: Caller, settings: Any) -> None:
    if graph.interrupt_before_nodes or graph.interrupt_after_nodes:
        what = "interrupt_before or interrupt_after"
        raise unsupported(what, "Call interrupt() in the node", has_alternative=True)
    if graph.cache is not None:
        advice = "A replay would skip their steps, so leave it out"
        raise unsupported("A cache of nodes", advice, has_alternative=True)
    has_own_thread = str(settings.get("thread_id")) != str(caller.run.thread_id)
    if graph.checkpointer is True or (graph.checkpointer and has_own_thread):
        raise unsupported(
            "A sub-agent's own checkpointer",
            "Leave it out, since only the outermost graph can keep a thread",
            has_alternative=True,
        )


def _patch_streams(model_class: Any) -> None:
    """Makes `stream` yield the whole answer of a step, so that a replay gets the same chunks."""
    stream, astream = model_class.stream, model_class.astream

    @wraps(stream)
    def stream_step(*args: Any, **kwargs: Any) -> Iterator[Any]:
        if current_caller(is_blocking=True) is None:
            yield from stream(*args, **kwargs)
        else:
            yield _as_chunk(model_class.invoke(*args, **kwargs))

    async def one_chunk(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        yield _as_chunk(await model_class.ainvoke(*args, **kwargs))

    @wraps(astream)
    def astream_step(*args: Any, **kwargs: Any) -> Any:
        return (astream if current_caller() is None else one_chunk)(*args, **kwargs)

    model_class.stream, model_class.astream = stream_step, astream_step


def _as_chunk(answer: AIMessage) -> AIMessageChunk:
    fields: Any = dict(answer) | {"type": "AIMessageChunk"}
    return AIMessageChunk(**fields)


def _patch_store(store_class: Any) -> None:
    def noting(batch: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(batch)
        def noted(store: InMemoryStore, ops: Any) -> Any:
            operations = list(ops)
            note_store_operations(store, operations)
            return batch(store, operations)

        return noted

    store_class.batch, store_class.abatch = noting(store_class.batch), noting(store_class.abatch)
