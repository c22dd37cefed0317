"""Patches LangGraph and LangChain, so that a durable run finds its nodes, models and tools.

Published graphs create models and call tools anywhere, so the application could not point them all
out. Outside `run_agent` and `arun_agent`, each patched function behaves as before.
"""

from __future__ import annotations

import pkgutil
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial, wraps
from typing import Any, Final, NamedTuple

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.runnables import ensure_config
from langgraph.pregel import Pregel
from langgraph.store.memory import InMemoryStore

from coordq.base.import_hooks import once
from coordq.integrations.agent_core.agent_steps import unsupported
from coordq.integrations.agent_core.bridge import (
    AsyncFunction,
    as_async,
    awaitable_context,
    call_blocking,
)
from coordq.integrations.langchain import in_listener, private_names, tools
from coordq.integrations.langchain.graph_run import (
    GraphCaller,
    current_caller,
    settings_of,
)
from coordq.integrations.langchain.guardrails import has_guardrail
from coordq.integrations.langchain.models import ModelCall
from coordq.integrations.langchain.nodes import run_node
from coordq.integrations.langchain.recording import note_store_operations

_GRAPH_CALLER: Final = "__coordq_caller"
"""A key in `configurable`. A context variable would leak out of the generator `stream`."""


class _Call(NamedTuple):
    """A call of a patched function inside a durable run."""

    caller: GraphCaller
    ctx: Any
    original: AsyncFunction
    is_blocking: bool


@once
def install() -> None:
    """Applies the patches, once for each process."""
    model, tool = "langchain_core.language_models.BaseChatModel", "langchain_core.tools.BaseTool"
    _patch(private_names.RUN_NODE, private_names.ARUN_NODE, _on_node)
    _patch(private_names.RUN_TOOL_CALL, private_names.ARUN_TOOL_CALL, _on_tool_call)
    _patch(f"{tool}.run", f"{tool}.arun", _on_tool)
    _patch(f"{model}.invoke", f"{model}.ainvoke", _on_model)
    _patch_graphs(Pregel)
    _patch_model_streams(BaseChatModel)
    _patch_for_listeners(BaseChatModel)
    _patch_store(InMemoryStore)


def _patch(name: str, async_name: str, hook: AsyncFunction) -> None:
    """Passes the calls of a function and of its async twin to `hook(call, *args, **kwargs)`."""
    original, async_original = pkgutil.resolve_name(name), pkgutil.resolve_name(async_name)

    @wraps(original)
    def blocking(*args: Any, **kwargs: Any) -> Any:
        if (caller := current_caller(is_blocking=True)) is None:
            return original(*args, **kwargs)
        ctx = awaitable_context(caller.run.ctx, is_blocking=True)
        call = _Call(caller, ctx, as_async(original), is_blocking=True)
        return call_blocking(lambda: hook(call, *args, **kwargs))

    @wraps(async_original)
    async def awaiting(*args: Any, **kwargs: Any) -> Any:
        if (caller := current_caller()) is None:
            return await async_original(*args, **kwargs)
        ctx = awaitable_context(caller.run.ctx, is_blocking=False)
        return await hook(_Call(caller, ctx, async_original, is_blocking=False), *args, **kwargs)

    for target, function in ((name, blocking), (async_name, awaiting)):
        owner, _, attribute = target.rpartition(".")
        setattr(pkgutil.resolve_name(owner), attribute, function)


async def _on_node(call: _Call, task: Any, *args: Any, **kwargs: Any) -> Any:
    settings = dict(task.config["configurable"])
    caller = settings.pop(_GRAPH_CALLER, call.caller)
    task = replace(task, config={**task.config, "configurable": settings})
    return await run_node(caller, call.ctx, task, lambda task: call.original(task, *args, **kwargs))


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
    model_call = ModelCall(model, input, config, kwargs, call.caller, call.ctx, call.is_blocking)
    return await model_call.run()


def _patch_graphs(graph_class: Any) -> None:
    """Gives the nodes of each graph their own keys. A graph's `invoke` calls these methods too."""
    stream, astream = graph_class.stream, graph_class.astream

    @wraps(stream)
    def stream_nodes(graph: Any, input: Any, config: Any = None, **kwargs: Any) -> Iterator[Any]:  # noqa: A002 - as in LangGraph
        stack = AsyncExitStack()
        if caller := current_caller(is_blocking=True):
            starting = _starting_graph(caller, graph, (input, kwargs), config, is_blocking=True)
            config = call_blocking(stack.enter_async_context, starting)
        try:
            yield from stream(graph, input, config, **kwargs)
        finally:
            call_blocking(stack.aclose)

    @wraps(astream)
    async def astream_nodes(graph: Any, input: Any, config: Any = None, **kwargs: Any) -> Any:  # noqa: A002 - as in LangGraph
        async with AsyncExitStack() as stack:
            if caller := current_caller():
                starting = _starting_graph(
                    caller, graph, (input, kwargs), config, is_blocking=False
                )
                config = await stack.enter_async_context(starting)
            async with aclosing(astream(graph, input, config, **kwargs)) as chunks:
                async for chunk in chunks:
                    yield chunk

    graph_class.stream, graph_class.astream = stream_nodes, astream_nodes


@asynccontextmanager
async def _starting_graph(
    caller: GraphCaller, graph: Any, arguments: tuple[Any, Any], config: Any, *, is_blocking: bool
) -> AsyncIterator[Any]:
    """Yields the config for a graph, through which its nodes find their caller."""
    settings = settings_of(graph.config or {}) | settings_of(ensure_config(config))
    _, keywords = arguments
    _check_graph(graph, caller, settings | keywords)
    ctx = awaitable_context(caller.run.ctx, is_blocking=is_blocking)
    content = sorted(graph.nodes), arguments, settings
    naming = caller.sub_run(ctx, graph.get_name(), content)
    async with nullcontext(caller) if graph is caller.graph else naming as inner:
        inner.graph = graph
        # A function in a chain may call an agent that the run could not see at its start.
        if inner.options.emit is None and has_guardrail(graph):
            inner.options = replace(inner.options, emit=False)
        config = config or {}
        yield {**config, "configurable": {**config.get("configurable", {}), _GRAPH_CALLER: inner}}


def _check_graph(graph: Pregel[Any, Any, Any, Any], caller: GraphCaller, settings: Any) -> None:
    breakpoints = graph.interrupt_before_nodes, graph.interrupt_after_nodes
    if any([*breakpoints, settings.get("interrupt_before"), settings.get("interrupt_after")]):
        what = "interrupt_before or interrupt_after"
        raise unsupported(what, "Call interrupt() in the node", has_alternative=True)
    if graph.cache is not None:
        advice = "A replay would skip their steps, so leave it out"
        raise unsupported("A cache of nodes", advice, has_alternative=True)
    has_own_thread = str(settings.get("thread_id")) != str(caller.run.thread_id)
    is_in_chain = caller.writes is None and caller.outer is not None
    if graph.checkpointer is True or (graph.checkpointer and (has_own_thread or is_in_chain)):
        raise unsupported(
            "A checkpointer in a sub-agent or inside a chain",
            "Leave it out, since only the outermost graph can keep a thread",
            has_alternative=True,
        )


def _patch_model_streams(model_class: Any) -> None:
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


def _patch_for_listeners(model_class: Any) -> None:
    invoke, ainvoke = model_class.invoke, model_class.ainvoke
    stream, astream = model_class.stream, model_class.astream
    current_run = in_listener.listener_runs.current

    @wraps(invoke)
    def counted_invoke(*args: Any, **kwargs: Any) -> Any:
        if (run := current_run()) is None:
            return invoke(*args, **kwargs)
        counted = partial(in_listener.invoke, is_blocking=True)
        return call_blocking(counted, run, as_async(invoke), args, kwargs)

    @wraps(ainvoke)
    async def counted_ainvoke(*args: Any, **kwargs: Any) -> Any:
        if (run := current_run()) is None:
            return await ainvoke(*args, **kwargs)
        return await in_listener.invoke(run, ainvoke, args, kwargs, is_blocking=False)

    def counting(original: Any, count: Any) -> Any:
        @wraps(original)
        def counted_stream(*args: Any, **kwargs: Any) -> Any:
            chunks, run = original(*args, **kwargs), current_run()
            return chunks if run is None else count(run, chunks, args, kwargs)

        return counted_stream

    model_class.invoke, model_class.ainvoke = counted_invoke, counted_ainvoke
    model_class.stream = counting(stream, in_listener.stream)
    model_class.astream = counting(astream, in_listener.astream)


def _as_chunk(answer: AIMessage) -> AIMessageChunk:
    fields: Any = dict(answer) | {"type": "AIMessageChunk"}
    return AIMessageChunk(**fields)


def _patch_store(store_class: Any) -> None:
    def with_recording(batch: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(batch)
        def recorded_batch(store: InMemoryStore, ops: Any) -> Any:
            operations = list(ops)
            note_store_operations(store, operations)
            return batch(store, operations)

        return recorded_batch

    store_class.batch = with_recording(store_class.batch)
    store_class.abatch = with_recording(store_class.abatch)
