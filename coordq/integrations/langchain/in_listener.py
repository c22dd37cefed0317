"""Counts the calls of chat models in a listener, and leaves their answers as they are."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, closing
from typing import Any, Final

from coordq.integrations.agent_core.agent_steps import in_model_call
from coordq.integrations.agent_core.bridge import AsyncFunction, call_blocking
from coordq.integrations.agent_core.listener_calls import (
    ListenerAgentRun,
    ListenerAgentRuns,
    counted_stream,
    listener_call,
)
from coordq.integrations.langchain.models import ChatRequest
from coordq.work.replay.steps.steps import set_temporarily

listener_runs: Final = ListenerAgentRuns("langchain")


def _request(model: Any, input: Any, config: Any = None, **settings: Any) -> ChatRequest:  # noqa: A002 - as in LangChain
    return ChatRequest(model, input, config, settings)


async def invoke(
    run: ListenerAgentRun, original: AsyncFunction, args: Any, kwargs: Any, *, is_blocking: bool
) -> Any:
    """Returns the result of a model's `invoke` or `ainvoke`."""
    request = _request(*args, **kwargs)
    async with listener_call(run, request.estimate, is_blocking=is_blocking) as call:
        with set_temporarily(in_model_call, value=True):
            answer = await original(*args, **kwargs)
        call.spend(*request.usage_of(answer))
    return answer


async def astream(
    run: ListenerAgentRun, chunks: Any, args: Any, kwargs: Any, *, is_blocking: bool = False
) -> AsyncIterator[Any]:
    """Yields the chunks of a model's `astream`. Those that have arrived are always charged."""
    request = _request(*args, **kwargs)
    seen = []
    async with listener_call(run, request.estimate, is_blocking=is_blocking) as call:
        try:
            async with aclosing(chunks), aclosing(counted_stream(chunks)) as counted:
                async for chunk in counted:
                    seen.append(chunk)
                    yield chunk
        finally:
            if seen:
                call.spend(*request.usage_of(seen[0] + seen[1:] if seen[1:] else seen[0]))


def stream(run: ListenerAgentRun, chunks: Any, args: Any, kwargs: Any) -> Iterator[Any]:
    """Does the same as `astream` for a model's `stream`."""

    async def blocking_chunks() -> AsyncIterator[Any]:
        with closing(chunks):
            for chunk in chunks:
                yield chunk

    counted: Any = astream(run, blocking_chunks(), args, kwargs, is_blocking=True)
    try:
        while (chunk := call_blocking(anext, counted, None)) is not None:
            yield chunk
    finally:
        call_blocking(counted.aclose)
