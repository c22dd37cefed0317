"""Makes each call of a function tool, an MCP tool or a `handoff()` a step."""

from __future__ import annotations

import asyncio
import copy
import inspect
from contextlib import suppress
from functools import partial
from typing import Any, Final

import agents
from agents import tool as sdk
from agents.tool_context import ToolContext
from pydantic_core import to_jsonable_python

from coordq.base.json_fields import read_json
from coordq.errors import CoordqError, InvalidInput
from coordq.integrations.agent_core.agent_steps import (
    explaining_waits,
    finish_sync_tool,
    unsupported,
)
from coordq.integrations.agent_core.step_summaries import note_result, tool_summary, with_summary
from coordq.integrations.agent_core.tool_objects import ToolState
from coordq.integrations.agent_core.tool_state import allowing_changes
from coordq.integrations.openai_agents.arguments import prepare_arguments
from coordq.integrations.openai_agents.private_names import handoff_target, input_guardrail_gate
from coordq.integrations.openai_agents.run import SdkRun, current_run, tracing_to
from coordq.work.replay.errors.final_errors import causes
from coordq.work.replay.steps.step_results import codec_of
from coordq.work.replay.steps.steps import set_temporarily
from coordq.work.tasks.control_exceptions import ControlException, Suspended
from coordq.work.values import type_codec
from coordq.work.values.value_details import RESULT, restore_one, result_fields

_WITHOUT_STEP: Final = "_coordq_without_step"
_HOSTED: Final = (
    agents.CodeInterpreterTool,
    agents.FileSearchTool,
    agents.HostedMCPTool,
    agents.ImageGenerationTool,
    agents.ProgrammaticToolCallingTool,
    agents.ToolSearchTool,
    agents.WebSearchTool,
)
"""The tool types that the provider runs itself, as part of the model call's step."""
_MEDIA: Final = (agents.ToolOutputText, agents.ToolOutputImage, agents.ToolOutputFileContent)


def without_step[ToolT: agents.FunctionTool | agents.Handoff[Any, Any]](tool: ToolT) -> ToolT:
    """Returns a copy of a tool or handoff that is not a step, and so runs again in each replay.

    Such a tool may wait, and may put any object into the run's context. It has to put its other
    effects into `ctx.step`. As a decorator, it goes above `@function_tool`.

    Write `without_step(handoff(...))` if the function in `on_handoff` has to wait, or changes
    objects outside the context, such as the next agent.

    Raises:
        InvalidInput: `tool` is neither a `FunctionTool` nor a `Handoff`.
    """
    if not isinstance(tool, agents.FunctionTool | agents.Handoff):
        raise InvalidInput(
            "without_step takes a FunctionTool or a Handoff. Put it above @function_tool."
        )
    marked = copy.copy(tool)
    vars(marked)[_WITHOUT_STEP] = True
    return marked


def durable_tool(run: SdkRun, tool: agents.Tool) -> agents.Tool:
    """Returns the durable version of a tool. Raises Refused if the tool is not supported."""
    if isinstance(tool, _HOSTED) or (isinstance(tool, agents.ShellTool) and not tool.executor):
        return tool
    if not isinstance(tool, agents.FunctionTool):
        advice = "Do its work in a function tool"
        raise unsupported(type(tool).__name__, advice, has_alternative=True)
    if _runs_agent(tool) and _WITHOUT_STEP not in vars(tool):
        what = f"The plain Agent behind the tool {tool.name!r}"
        raise unsupported(what, "Make it a DurableAgent", has_alternative=True)
    durable = _raising(tool)
    durable.on_invoke_tool = partial(_invoke, run, tool)
    # Turn off the SDK's timeout. coordq applies the timeout inside the tool's step, so that a
    # timed-out call is stored for replays.
    durable.timeout_seconds = None
    if callable(tool.needs_approval):
        durable.needs_approval = partial(_needs_approval, tool)
    return durable


def add_step_to_handoff(handoff: object) -> None:
    """Makes the `on_handoff` of a `handoff()` a step, but only within durable runs.

    The handoff is changed in place, because the SDK reads it directly from the agent's list.
    """
    if not isinstance(handoff, agents.Handoff) or _WITHOUT_STEP in vars(handoff):
        return
    invoke = handoff.on_invoke_handoff
    has_step = isinstance(invoke, partial) and invoke.func is _invoke_handoff
    if not has_step and handoff_target(handoff) is not None:
        handoff.on_invoke_handoff = partial(_invoke_handoff, handoff, invoke)


async def _invoke_handoff(
    handoff: agents.Handoff[Any, Any], invoke: Any, call: Any, arguments: str | None = None
) -> Any:
    run = current_run.get()
    if run is None:
        return await invoke(call, arguments)
    await _wait_for_input_guardrails()
    target = handoff_target(handoff)
    workaround = "write without_step(handoff(...))"

    async def attempt() -> dict[str, Any]:
        try:
            with explaining_waits(handoff.tool_name, workaround):
                chosen = await invoke(call, arguments)
        except agents.ModelBehaviorError as error:
            # The model sent invalid arguments. Return the error instead of raising it, because a
            # retry of this step would get the same arguments.
            note_result(error.message, is_error=True)
            return {"bad_arguments": error.message}
        if chosen is not target:
            raise unsupported("A handoff() that chooses another agent", workaround.capitalize())
        return {}

    # If the handoff reports its errors to the model, turn off the step's retries (`retry_on=()`).
    # The model then decides whether to try again.
    step = run.ctx.step.options(retry_on=()) if handoff.failure_error_function else run.ctx.step
    step = with_summary(step, tool_summary(handoff.tool_name, arguments or {}))
    state = ToolState(call.context, f"the handoff {handoff.tool_name!r}", workaround, [invoke])
    stored = await state.restore(run.ctx, step(run.key(handoff.tool_name), state.record, attempt))
    if "bad_arguments" in stored:
        raise agents.ModelBehaviorError(stored["bad_arguments"])
    return target


def coordq_cause(error: BaseException) -> BaseException | None:
    """Returns the first coordq error or control exception in an error's chain, or None."""
    wrapped = causes(error, only_wrapped=True)
    return next((one for one in wrapped if isinstance(one, CoordqError | ControlException)), None)


def _runs_agent(tool: agents.FunctionTool) -> bool:
    origin = sdk.get_function_tool_origin(tool)
    return origin is not None and origin.type == agents.ToolOriginType.AGENT_AS_TOOL


def _raising(tool: agents.FunctionTool) -> agents.FunctionTool:
    """Returns a copy of a tool that raises errors instead of reporting them to the model."""
    return sdk.set_function_tool_failure_error_function(copy.copy(tool), None)


async def _ask(predicate: Any, *args: Any) -> bool:
    answer = predicate(*args) if callable(predicate) else predicate
    return bool(await answer if inspect.isawaitable(answer) else answer)


async def _needs_approval(tool: agents.FunctionTool, context: Any, args: Any, call_id: str) -> bool:
    # The SDK always requires approval if validation would change the arguments, such as "7" to 7.
    # It skips that check for wrapped tools, so repeat the check here.
    prepared = prepare_arguments(tool, args)
    if prepared is not None and not prepared.unchanged:
        return True
    return await _ask(tool.needs_approval, context, args, call_id)


async def _wait_for_input_guardrails() -> None:
    """Waits for the input guardrails that run in parallel with the first model call.

    A tool must not start before the guardrails have passed. The SDK assumes that the guardrails
    finish before the model answers. Under coordq they may not: a guardrail's step can wait for a
    limit or a retry, and in a replay the model's stored answer arrives immediately.
    """
    gate = input_guardrail_gate()
    if gate is None or gate.task is None:
        return
    if not gate.task.done():
        await asyncio.wait([gate.task])
    if gate.task.cancelled() or gate.task.exception():
        # A guardrail did not pass, so cancel the tool call. The SDK then ends the run with the
        # guardrail's own error.
        raise asyncio.CancelledError


async def _invoke(
    run: SdkRun, tool: agents.FunctionTool, call: ToolContext[Any], arguments: str
) -> Any:
    await _wait_for_input_guardrails()
    label = f"{tool.name}[{call.tool_call_id}]"
    inner = run.inside(label)
    # A tool must not run a DurableAgent with the SDK's plain Runner. Setting `owner` makes such a
    # call raise an error (see runner.py). Tools created by `as_tool` are exempt, because their
    # sub-agent inherits our run config.
    inner.owner = None if _runs_agent(tool) else tool
    try:
        with set_temporarily(current_run, inner):
            # Call a sub-agent directly, without a step. The sub-agent's own tools are steps, and
            # record their context changes themselves.
            if _runs_agent(tool):
                return await _call(tool, call, arguments)
            if _WITHOUT_STEP in vars(tool):
                with allowing_changes(call.context):
                    return await _call(tool, call, arguments)
            # If the tool reports its errors to the model, turn off the step's retries
            # (`retry_on=()`). The model then decides whether to try again.
            tells_model = sdk.resolve_function_tool_failure_error_function(tool, call) is not None
            step = run.ctx.step.options(retry_on=()) if tells_model else run.ctx.step
            step = with_summary(step, tool_summary(tool.name, arguments))
            code = [getattr(tool, "__wrapped__", tool.on_invoke_tool)]
            state = ToolState(call.context, f"the tool {tool.name!r}", "add @without_step", code)
            attempt = partial(_call_in_step, run, tool, call, arguments)
            if getattr(tool.on_invoke_tool, "__agents_sync_function_tool__", False):
                attempt = partial(finish_sync_tool, attempt)
            stored = await state.restore(run.ctx, step(run.key(label), state.record, attempt))
            return _load(tool, stored)
    except Suspended as end:
        durable_run = run.ctx._run  # noqa: SLF001 - internal API
        if durable_run is None or end is not durable_run.scope.ended_by:
            # Only an enclosing step is being suspended, not the whole handler, so let the exception
            # reach that step.
            raise
        # The whole handler is being suspended. Raise CancelledError instead of Suspended, because
        # the SDK would log any other exception as a fatal error.
        raise asyncio.CancelledError from end
    except Exception as error:
        if coordq_cause(error) or isinstance(error, agents.ToolTimeoutError):
            raise
        text = await sdk.maybe_invoke_function_tool_failure_error_function(
            function_tool=tool, context=call, error=error
        )
        if text is None:
            raise
        return text


async def _call(tool: agents.FunctionTool, call: ToolContext[Any], arguments: str) -> Any:
    # Check that the tool is still enabled. The SDK does this just before calling an ordinary tool,
    # but skips the check for our wrapped tools.
    if not await _ask(tool.is_enabled, call, call.agent):
        raise agents.ModelBehaviorError(f"The tool {tool.name!r} has been disabled.")
    return await sdk.invoke_function_tool(
        function_tool=_raising(tool), context=call, arguments=arguments
    )


async def _call_in_step(
    run: SdkRun, tool: agents.FunctionTool, call: ToolContext[Any], arguments: str
) -> Any:
    with tracing_to(run.trace), agents.function_span(tool.name) as span:
        with explaining_waits(tool.name, "add @without_step"):
            result = await _call(tool, call, arguments)
        if call.run_config and call.run_config.trace_include_sensitive_data:
            span.span_data.input = arguments
            span.span_data.output = result
    note_result(result)
    return _dump(tool, result, is_read_by_code=_may_be_final_output(tool, call.agent))


def _may_be_final_output(tool: agents.FunctionTool, agent: Any) -> bool:
    """Returns whether the SDK may hand a tool's result to the user's code as it is."""
    behavior = agent.tool_use_behavior
    if callable(behavior):
        return True
    # For an agent with text output, the SDK converts the tool's result to a string before the
    # user's code sees it.
    if agent.output_type in (None, str):
        return False
    if isinstance(behavior, dict):
        return bool({tool.name, tool.qualified_name} & set(behavior["stop_at_tool_names"]))
    return bool(behavior == "stop_on_first_tool")


def _codec(tool: agents.FunctionTool) -> type_codec.ResultCodec | None:
    function = getattr(tool, "__wrapped__", None)
    return codec_of(function) if function else None


def _dump(tool: agents.FunctionTool, result: Any, *, is_read_by_code: bool) -> dict[str, Any]:
    """Serializes a tool's result, falling back to the string that the model would read."""
    with suppress(TypeError, ValueError):
        type_codec.check_json(result, exact=True)
        return {"value": result}
    with suppress(TypeError, ValueError):
        if codec := _codec(tool):
            plain = read_json(codec.dump(result))
            if codec.load(plain) == result:
                return {"value": plain, "typed": True, **result_fields(result)}
    parts = result if isinstance(result, list | tuple) else [result]
    if tool.output_json_schema or any(isinstance(part, _MEDIA) for part in parts):
        return {"value": to_jsonable_python(result)}
    if is_read_by_code:
        raise InvalidInput(
            f"The tool {tool.name!r} has returned a {type(result).__name__}, which cannot be "
            "stored and read back for tool_use_behavior. Return JSON or a type that pydantic can "
            "read, and add a return annotation.",
            code="result-not-json",
        )
    return {"value": str(result)}


def _load(tool: agents.FunctionTool, stored: dict[str, Any]) -> Any:
    codec = _codec(tool) if stored.get("typed") else None
    try:
        value = codec.load(stored["value"]) if codec else stored["value"]
    except ValueError as error:
        raise InvalidInput(
            f"The stored result of the tool {tool.name!r} does not match its new return type. Let "
            "that type accept the old results while tasks are in flight.",
            code="result-not-json",
        ) from error
    return restore_one(RESULT, value, stored.get("details", ""))
