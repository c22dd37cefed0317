"""Runs each model call as a step."""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, Final

import agents
from agents.usage import deserialize_usage, serialize_usage
from openai.types import responses
from openai.types.responses import Response

from coordq.base.json_fields import parse_object
from coordq.integrations.agent_core import agent_steps, finish_reasons, provider_errors
from coordq.integrations.agent_core.agent_events import emit_tool_call, emit_tool_result
from coordq.integrations.agent_core.agent_steps import unsupported
from coordq.integrations.agent_core.bridge import LoopContext
from coordq.integrations.agent_core.listener_calls import (
    ListenerAgentRun,
    counted_stream,
    listener_call,
)
from coordq.integrations.agent_core.step_summaries import note_answer, with_summary
from coordq.integrations.openai_agents.chat_completions import ChatEnding
from coordq.integrations.openai_agents.run import (
    SdkRun,
    current_run,
    in_run_sync,
    listener_runs,
    tracing_to,
)
from coordq.work.journal.summary import StepSummary
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.steps.steps import set_temporarily

_ORIGINAL: Final = "_coordq_original"
_FROM_DEFAULT_PROVIDER: Final = "_coordq_from_default_provider"
_CUT_OFF: Final = ("response.incomplete", "finish_reason='length'")
_PLAIN_FIELDS: Final = ("response_id", "request_id", "raw_usage", "checkpoint_reason", "end_turn")
_POSITIONAL: Final = (
    "system_instructions",
    "input",
    "model_settings",
    "tools",
    "output_schema",
    "handoffs",
    "tracing",
)
"""The parameters of `Model.stream_response` that the SDK passes by position."""
_USAGE_DETAILS: Final = ("input_tokens_details", "output_tokens_details")
_EVENTS: Final[dict[str, Any]] = {
    "output_item.added": responses.ResponseOutputItemAddedEvent,
    "content_part.added": responses.ResponseContentPartAddedEvent,
    "output_text.delta": responses.ResponseTextDeltaEvent,
    "output_text.done": responses.ResponseTextDoneEvent,
    "content_part.done": responses.ResponseContentPartDoneEvent,
    "function_call_arguments.delta": responses.ResponseFunctionCallArgumentsDeltaEvent,
    "reasoning_summary_text.delta": responses.ResponseReasoningSummaryTextDeltaEvent,
    "reasoning_summary_text.done": responses.ResponseReasoningSummaryTextDoneEvent,
    "output_item.done": responses.ResponseOutputItemDoneEvent,
    "completed": responses.ResponseCompletedEvent,
}


def durable_model(model: Any) -> Any:
    """Wraps a model so that its calls are steps.

    A model that is given by name is wrapped later, when `DurableProvider` resolves the name.
    """
    if not isinstance(model, agents.Model):
        return model
    original = vars(model).get(_ORIGINAL, model)
    # Copy the model instead of wrapping it, since the SDK inspects the model's class.
    durable = copy.copy(original)
    vars(durable)[_ORIGINAL] = original
    durable.get_response = partial(_get_response, original)
    durable.stream_response = partial(_stream_response, original)
    return durable


class DurableProvider(agents.ModelProvider):
    """Wraps a model provider so that the calls of its models run as steps."""

    def __init__(self, provider: agents.ModelProvider) -> None:
        self._provider = provider

    def get_model(self, model_name: str | None) -> Any:
        model = self._provider.get_model(model_name)
        if isinstance(self._provider, agents.MultiProvider):
            vars(model)[_FROM_DEFAULT_PROVIDER] = True
        return durable_model(model)


def _stream_response(model: agents.Model, *args: Any, **request: Any) -> Any:
    keywords = dict(zip(_POSITIONAL, args, strict=False)) | request
    if current_run.get() is not None:
        return _events_of_step(model, keywords)
    events = model.stream_response(*args, **request)
    run = listener_runs.current()
    return events if run is None else _events_in_listener(run, model, keywords, events)


async def _events_in_listener(
    run: ListenerAgentRun, model: agents.Model, request: dict[str, Any], events: Any
) -> AsyncIterator[Any]:
    async with listener_call(run, partial(_estimate, request)) as call, aclosing(events):
        async for event in counted_stream(events):
            if event.type == "response.completed":
                call.spend(*_usage_of(model, request, _as_response(event.response, [])))
                await call.end()  # The SDK may start tools before it closes the stream.
            yield event


async def _response_in_listener(
    run: ListenerAgentRun, model: agents.Model, request: dict[str, Any]
) -> agents.ModelResponse:
    async with listener_call(run, partial(_estimate, request)) as call:
        with set_temporarily(agent_steps.in_model_call, value=True):
            response = await model.get_response(**request)
        call.spend(*_usage_of(model, request, response))
    return response


async def _events_of_step(model: agents.Model, request: dict[str, Any]) -> AsyncIterator[Any]:
    """Gets the model's complete response in a step, and yields it as stream events.

    The events are built from the stored response, so a replay yields the same events.
    """
    answer = await _get_response(model, **request)
    numbers = count()
    for index, item in enumerate(answer.output):
        event = partial(_event, numbers, output_index=index)
        yield event("output_item.added", item=_without_content(item))
        for kind, content in _content_events(item):
            yield event(kind, item_id=item.id, **content)
        yield event("output_item.done", item=item)
    fields: dict[str, Any] = {"id": answer.response_id, "usage": serialize_usage(answer.usage)}
    fields["usage"] |= {name: getattr(answer.usage, name).to_dict() for name in _USAGE_DETAILS}
    response = Response.construct(status="completed", **fields)
    response.output = answer.output
    yield _event(numbers, "completed", response=response)


def _without_content(item: Any) -> Any:
    """Returns a copy of an output item without its content, for the item's first stream event.

    Readers such as ChatKit rebuild the content by appending the later deltas to this copy.
    """
    empty: dict[str, Any] = {
        "message": {"content": []},
        "function_call": {"arguments": ""},
        "reasoning": {"summary": []},
    }
    return item.model_copy(update=empty.get(item.type))


def _content_events(item: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the stream events for the content of a model's output item, as (kind, fields).

    These events belong between the item's start event and its end event.
    """
    if item.type == "function_call":
        yield "function_call_arguments.delta", {"delta": item.arguments}
    elif item.type == "reasoning":
        for index, part in enumerate(item.summary or ()):
            yield "reasoning_summary_text.delta", {"summary_index": index, "delta": part.text}
            yield "reasoning_summary_text.done", {"summary_index": index, "text": part.text}
    elif item.type == "message":
        for index, part in enumerate(item.content):
            if part.type == "output_text":
                empty = part.model_copy(update={"text": ""})
                yield "content_part.added", {"content_index": index, "part": empty}
                yield "output_text.delta", {"content_index": index, "delta": part.text}
                yield "output_text.done", {"content_index": index, "text": part.text}
                yield "content_part.done", {"content_index": index, "part": part}


def _event(numbers: Iterator[int], kind: str, **fields: Any) -> Any:
    number = next(numbers)
    return _EVENTS[kind].model_construct(type=f"response.{kind}", sequence_number=number, **fields)


async def _get_response(model: agents.Model, **request: Any) -> agents.ModelResponse:
    run = current_run.get()
    if run is None:
        if in_listener := listener_runs.current():
            return await _response_in_listener(in_listener, model, request)
        return await model.get_response(**request)
    limits = run.options.limits
    if limits and request["model_settings"].timeout:
        advice = "It would count the wait for the limits. Give the model's client a timeout"
        raise unsupported("ModelSettings(timeout=...) with limits", advice)
    run.turn += 1
    estimate = _estimate(request) if limits else 0
    call = partial(_call, run, model, request)
    key = run.last_model_key = run.key("model")
    step = with_summary(run.ctx.step, StepSummary("model", str(getattr(model, "model", ""))))
    stored = await agent_steps.model_step(step, key, call, limits=limits, estimate=estimate)
    response = _load(stored)
    run.open_calls = [item.call_id for item in response.output if item.type == "function_call"]
    return response


def _estimate(request: dict[str, Any]) -> int:
    return agent_steps.estimate_tokens(_sent(request), request["model_settings"].max_tokens)


def _sent(request: dict[str, Any]) -> list[Any]:
    sent = [request["system_instructions"], request["input"]]
    for tool in request["tools"]:
        if isinstance(tool, agents.FunctionTool):
            sent += [tool.name, tool.description, tool.params_json_schema]
    for handoff in request["handoffs"]:
        sent += [handoff.tool_name, handoff.tool_description, handoff.input_json_schema]
    if _is_structured(request):
        sent.append(request["output_schema"].json_schema())
    return sent


def _is_structured(request: dict[str, Any]) -> bool:
    schema = request["output_schema"]
    return schema is not None and not schema.is_plain_text()


async def _call(run: SdkRun, model: agents.Model, request: dict[str, Any]) -> Any:
    await emit_results(run, request["input"])
    is_streamed = run.emits and not run.holds_text and not _is_structured(request)
    ending = ChatEnding()
    model = ending.watch(model)
    answer = _stream(run, model, request) if is_streamed else model.get_response(**request)
    # A client that outlives the task must not keep connections that belong to the task's own event
    # loop. Only under `asyncio.run` can the application create a client for that loop.
    may_be_shared = in_run_sync.get() or _FROM_DEFAULT_PROVIDER in vars(model)
    if may_be_shared and isinstance(run.ctx, LoopContext):
        answer = run.ctx.on_worker_loop(answer)
    try:
        with tracing_to(run.trace):
            response = await provider_errors.ask_provider(answer)
    except agents.ModelBehaviorError as error:
        if any(words in str(error) for words in _CUT_OFF):
            # The answer was truncated at max_tokens. Do not retry, because each attempt would spend
            # that many tokens again.
            mark_final(error)
            # A truncated response reports no usage, so count the whole estimate as output.
            tokens = _estimate(request)
            usage = agents.Usage(requests=1, output_tokens=tokens, total_tokens=tokens)
            _spend(run, model, request, agents.ModelResponse([], usage, None))
        raise
    if is_streamed and ending.is_watched and not (ending.reasons or response.usage.total_tokens):
        raise finish_reasons.silent_end_error(getattr(model, "model", None))
    _spend(run, model, request, response)
    ending.check(response.output, has_text=bool(_text_of(response)))
    if not ending.reasons:
        _check_tool_calls(request, response, is_streamed=is_streamed)
    for item in response.output if run.emits_events else ():
        if item.type == "function_call":
            await emit_tool_call(run.ctx, item.call_id, item.name, item.arguments)
    return {
        "output": [item.to_dict(mode="json", warnings=False) for item in response.output],
        "usage": serialize_usage(response.usage),
        **{name: getattr(response, name) for name in _PLAIN_FIELDS},
    }


def _check_tool_calls(
    request: dict[str, Any], response: agents.ModelResponse, *, is_streamed: bool
) -> None:
    """Raises if a tool call looks cut off, for models whose finish reason cannot be seen.

    If the model itself has written invalid JSON, the SDK tells the model, and runs no tool.
    """
    functions = [tool for tool in request["tools"] if isinstance(tool, agents.FunctionTool)]
    schemas = {tool.name: tool.params_json_schema for tool in functions}
    max_tokens = request["model_settings"].max_tokens
    is_at_limit = max_tokens and response.usage.output_tokens >= max_tokens
    for item in response.output:
        if item.type != "function_call" or not schemas.get(item.name, {}).get("properties"):
            continue
        if parse_object(item.arguments) or item.arguments.strip() == "{}":
            continue
        if is_streamed and not response.usage.total_tokens:  # The usage comes last.
            raise ConnectionError(finish_reasons.ENDED_EARLY)
        # Without arguments, the SDK would call the function with its defaults.
        lacks_arguments = not item.arguments and schemas[item.name].get("required")
        if is_at_limit or lacks_arguments:
            raise mark_final(agents.ModelBehaviorError(finish_reasons.CUT_OFF_CALL))


async def emit_results(run: SdkRun, items: Any) -> None:
    """Finds the results of the latest tool calls in the conversation `items`, and emits them."""
    if not run.emits_events:
        return
    results = {
        item["call_id"]: item["output"]
        for item in items
        if isinstance(item, dict) and item.get("type") == "function_call_output"
    }
    for call_id in run.open_calls:
        # A handoff's input filter may have removed the tool's result. Emit an empty result then, to
        # show that the call has ended.
        await emit_tool_result(run.ctx, call_id, results.get(call_id, ""))


def _load(stored: dict[str, Any]) -> agents.ModelResponse:
    fields = {name: stored[name] for name in _PLAIN_FIELDS}
    response = agents.ModelResponse([], deserialize_usage(stored["usage"]), **fields)
    # Build the output without validation, as OpenAI's client does. Other providers omit fields, so
    # their responses would fail validation.
    response.output = Response.construct(output=stored["output"]).output
    return response


def _text_of(response: agents.ModelResponse) -> str:
    return "".join(agents.ItemHelpers.extract_text(item) or "" for item in response.output)


def _spend(
    run: SdkRun, model: agents.Model, request: dict[str, Any], response: agents.ModelResponse
) -> None:
    response, tokens, name = _usage_of(model, request, response)
    tools = [item.name for item in response.output if item.type == "function_call"]
    note_answer(None, _text_of(response), tools, tokens)
    run.options.spend(response, tokens, name)


def _usage_of(
    model: agents.Model, request: dict[str, Any], response: agents.ModelResponse
) -> tuple[agents.ModelResponse, int, object]:
    """Returns the response with its usage, which may be estimated, its tokens and its model."""
    name = getattr(model, "model", None)
    if not response.usage.total_tokens:
        sent, answered = agent_steps.estimate_usage(name, _sent(request), response.output)
        response = copy.copy(response)
        response.usage = agents.Usage(
            requests=1, input_tokens=sent, output_tokens=answered, total_tokens=sent + answered
        )
    return response, response.usage.total_tokens, name


async def _stream(run: SdkRun, model: Any, request: dict[str, Any]) -> agents.ModelResponse:
    """Emits the text of an answer while it arrives, and returns the whole answer."""
    settings = request["model_settings"]
    # Ask every provider to report token usage. By default, the SDK asks only OpenAI.
    if settings.include_usage is None:
        request = request | {"model_settings": replace(settings, include_usage=True)}
    items = []
    final = None
    async with aclosing(model.stream_response(**request)) as events:
        async for event in events:
            if event.type == "response.output_text.delta":
                await run.ctx.emit(event.delta)
            elif event.type == "response.output_item.done":
                items.append(event.item)
            elif event.type == "response.completed":
                final = event.response
    if final is None:
        raise agents.ModelBehaviorError("The model's stream ended before its answer was complete.")
    return _as_response(final, items)


def _as_response(final: Response, items: list[Any]) -> agents.ModelResponse:
    usage = final.usage.to_dict(warnings=False) if final.usage else {}
    response = agents.ModelResponse([], deserialize_usage({**usage, "requests": 1}), final.id)
    response.output = final.output or items  # Some providers omit the items from the final event.
    return response
