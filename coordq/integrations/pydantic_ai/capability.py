"""Runs an agent's model calls, tools and output functions as steps of the current task.

A step key is `<run>/<turn>/<call>`, such as `writer/2/model` or `writer/2/search[call_7]`. `<run>`
is the agent's name. To tell several runs of one agent apart, it also includes a number, a
hash of the input or the user's `run_id`. `<turn>` counts the model's responses.

The journals of existing tasks contain these keys, so the format must not change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
    Mapping,
    Sequence,
)
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, Final

import pydantic_ai as ai
from pydantic import ValidationError
from pydantic_ai import durable_exec as durable
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.exceptions import ContentFilterError, ModelConnectionError
from pydantic_ai.models import Model
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.output import OutputContext

from coordq.base.content_hash import digest
from coordq.base.durations import Duration
from coordq.errors import InvalidInput
from coordq.integrations.agent_core import agent_steps, finish_reasons, provider_errors
from coordq.integrations.agent_core.agent_events import emit_text
from coordq.integrations.agent_core.bridge import find_awaitable_context
from coordq.integrations.agent_core.listener_calls import (
    ListenerAgentRun,
    ListenerAgentRuns,
    ListenerCall,
)
from coordq.integrations.agent_core.run_names import start_run
from coordq.integrations.agent_core.step_summaries import (
    note_answer,
    note_result,
    tool_summary,
    with_summary,
)
from coordq.integrations.agent_core.tool_objects import ToolState
from coordq.integrations.agent_core.tool_state import allowing_changes
from coordq.integrations.pydantic_ai import retries, tool_events
from coordq.integrations.pydantic_ai.outputs import OutputFunction
from coordq.integrations.pydantic_ai.private_names import (
    CapabilityBase,
    checks_text,
    falls_back_on,
    function_of,
    inspects_responses,
    make_durable,
)
from coordq.integrations.pydantic_ai.proposals import proposed_args
from coordq.integrations.pydantic_ai.result_codec import BytesPreservingCodec
from coordq.integrations.pydantic_ai.tools import call_tool, check_workspace
from coordq.work.handlers.context import Context
from coordq.work.journal.summary import RECORD, StepSummary
from coordq.work.replay.current import current_context, find_task_context
from coordq.work.replay.errors.final_errors import is_marked_final, mark_final
from coordq.work.replay.identity import running_task
from coordq.work.replay.steps.steps import set_temporarily
from coordq.work.tasks.control_exceptions import Suspended

_tool_call: Final = ContextVar("coordq_tool_call", default="")
"""The prefix for the step keys of an agent that is called from inside a tool.

The prefix is set only while a tool with `durable=False` is running.
"""
_listener_runs: Final = ListenerAgentRuns("pydantic_ai")
_listener_call: Final = ContextVar[ListenerCall | None]("coordq_listener_call", default=None)
"""The model request that is running, if it belongs to a listener."""
_run_steps: Final[ContextVar[_AgentSteps]] = ContextVar("coordq_agent_steps")


class CoordqDurability(CapabilityBase):
    """A capability that runs an agent's model calls, tools and output functions as steps.

    The agent needs a `name`, and each toolset an `id`. Both are part of the step keys, so do not
    change them while runs are in flight. `run`, `run_sync`, `run_stream` and `iter` are all
    durable. In a plain listener only budgets and limits apply, and outside handlers the capability
    does nothing. Token estimates, provider errors and answers that are cut off are treated as
    `durable_models` describes, and changes to `deps` as `durable_tool` describes.

    **Tools.** Results and `metadata` are stored as JSON, so a pydantic model becomes a dict in the
    messages of a run. `BinaryContent` is preserved, and so are `bytes`, alone or inside lists and
    dicts. A tool that puts a client or a data frame into `deps` fails the task, unless it is async
    and has `durable=False`. State that a toolset or a capability keeps outside `deps` is not
    restored. A replay connects to an MCP server again and skips its finished calls, so the state of
    the old session, such as a browser's page, is gone. Use such a server inside one tool.

    **Approvals.** When the model asks for several tools at once, those that need no approval run
    first, and do not run again on resume unless they have `durable=False`. The approvals are
    requested one after the other, and the approved tools run once all have been answered. A
    parameter's default is part of what the person approves, so a deploy that adds even an optional
    parameter changes the proposal, and holds the task.

    **Errors.** `UsageLimitExceeded`, a wrong API key, a prompt that is too long and used-up credits
    are raised without a retry. A tool call that was cut off raises `IncompleteToolCall`. The
    provider's client makes no retries of its own, unless you set `max_retries` in the model
    settings. You do not need `RetryOnModelErrors`, since each of its attempts would be a step with
    retries of its own.

    **Fallback models.** With `FallbackModel(first, second)` as the agent's model, the whole chain
    is one step, and each retry begins with the first model. With
    `capabilities=[ModelFallback(second), CoordqDurability(models={"second": second})]`, each model
    has its own step. A model is then called once if another can take over, even if its provider
    asks for a delay, and only the last model is retried. All models take from the same limits. If
    the `fallback_on` of either class inspects responses, pass `emit=False`. Otherwise the task
    fails, since readers would get the text before it is checked.

    **Output functions.** The result must be JSON, or have the type of the return annotation. The
    validators of that result are part of the same step. An output function cannot wait, so ask for
    an approval in the handler, after `run`. With `run_stream` it is also called for partial outputs
    in each run, so check `run.partial_output` before it has any effect.

    **Sub-agents.** The text of an agent that a tool runs appears in the same stream, unless that
    agent has `emit=False`. With `usage=run.usage`, its usage is added to the outer run when the
    tool returns, including in a replay.

    **Streaming.** Text is streamed, but thinking and structured output are not. Output validators,
    a `TextOutput` function, and capabilities with the hook `after_model_request` or a hook for
    `output_process` count as checks of the output. Pass `emit=False` if the model cannot stream. So
    a `FunctionModel` needs that option or a `stream_function`, and you give it to the agent when
    you create it.

    **Event handlers.** A handler that you pass to `run` is not a step, and gets the events again in
    each replay. If it changes any state, pass it as `event_stream_handler` here instead. As with a
    tool, the task fails if a parallel tool with `durable=False` changes `deps` while that handler
    runs.

    **Workspaces.** Instructions and hooks can use the agent's workspace, as in
    `await run.workspace.read_text("rules.md")`. Each such call is a step, so a replay gets the same
    text even if the file has changed. Its path or command is part of its key, and must be the same
    in each run. coordq stores the files only of a `LocalWorkspace` in the folder of
    `ctx.workspace()`. Every worker must be able to reach any other workspace. If it is gone when a
    run continues, the task fails at the next tool call. pydantic-deep keeps its files in memory by
    default, so give it `workspace=LocalWorkspace(folder)`. Its built-in sub-agents and summaries
    lack this capability, so their model calls are not stored or counted.

    Args:
        limits: Each model call waits until these limits have room for its estimated tokens.
        emit: Whether to stream the model's text to the task's output. Needs a streaming model.
            By default, an agent that validates its output emits only its final answer, once that
            has passed.
        events: Whether to also stream tool calls, their results and approvals, as AG-UI events.
        cost: A function that returns how much a response costs the task's budget. By default, the
            cost is the token count. For cents, pass
            `lambda response: float(response.cost().total_price) * 100`.
        tokens: A function that returns how many tokens a response takes from limits. By default,
            all its input and output tokens count.
        approvals: Whether tools with `requires_approval=True` wait for `client.tasks.approve`.
        approval_timeout: The time after which waiting for an approval raises WaitExpired.
        models: Additional models by name, for `agent.run(model=name)`.
        event_stream_handler: Receives the agent's events. The handler runs inside steps, so its
            changes to `deps` and to its own object or closure are stored for replays.
        name: The prefix of the step keys. Default: the agent's name.

    Raises:
        InvalidOption: `limits` is not a list of valid names.
    """

    engine_spec = durable.DurabilityEngineSpec(
        engine_name="coordq",
        durable_unit_noun="step",
        durable_container_noun="task",
        codec=durable.JSON_CODEC,
        serialization_failure=lambda error: InvalidInput(
            f"The result of a tool cannot be stored as JSON: {error}.", code="result-not-json"
        ),
        unsupported_runtime_toolset_kinds=frozenset({"mcp", "dynamic"}),
        control_flow_error_types=(Suspended,),
    )

    def __init__(
        self,
        *,
        limits: Sequence[str] = (),
        emit: bool | None = None,
        events: bool = False,
        cost: Callable[[ai.ModelResponse], float] | None = None,
        tokens: Callable[[ai.ModelResponse], float] | None = None,
        approvals: bool = True,
        approval_timeout: Duration | None = None,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[Any] | None = None,
        name: str | None = None,
    ) -> None:
        self._streams = emit is not False
        handler = self._emit_text if self._streams else event_stream_handler
        super().__init__(models=models, event_stream_handler=handler, name=name)
        self._options = agent_steps.ModelOptions(
            limits=limits, emit=emit, cost=cost, tokens=tokens, events=events
        )
        self._users_handler = event_stream_handler
        self._approvals = approvals
        self._decide = partial(agent_steps.ask_approval, timeout=approval_timeout, emits=events)

    @property
    def in_durable_context(self) -> bool:
        return find_task_context() is not None

    @property
    def has_wrap_run_event_stream(self) -> bool:
        return self._users_handler is not None or (self._streams and self.in_durable_context)

    def get_durable_operation_backend(self) -> durable.DurableOperationBackend[Any]:
        return _StepBackend(self.name, self._options, self._users_handler)

    async def default_run_id(self, prompt: object) -> str | None:
        """Returns an ID for the agent run that is the same in a replay, or None outside a task.

        The ID contains the agent's name. A number or a hash of the input tells its runs apart.
        """
        ctx = find_awaitable_context()
        if ctx is None:
            return None
        example = 'agent.run(prompt, run_id=f"summary {url}")'
        name = await start_run(ctx, _tool_call.get() + self.name, prompt, example=example)
        return f"{ctx.idempotency_key}/{name}"

    def get_default_conversation_id(self, run_id: str) -> str | None:
        return durable.conversation_id_from_run_id(run_id) if self.in_durable_context else None

    def get_wrapper_toolset(self, toolset: ai.AbstractToolset[Any]) -> Any:
        """Wraps all function tools in steps, even tools that were passed for just one agent run."""
        if not self.in_durable_context:
            return super().get_wrapper_toolset(toolset)

        def wrap(leaf: ai.AbstractToolset[Any]) -> Any:
            # Unlike with Temporal, tools need no registration in advance, because a step needs only
            # the tool's name. So any function toolset can be wrapped here.
            return make_durable(self, leaf) if isinstance(leaf, ai.FunctionToolset) else leaf

        toolset = toolset.visit_and_replace(wrap)
        try:
            return super().get_wrapper_toolset(toolset) or toolset
        except ai.UserError as error:
            # Mark this usage error as not retryable. `wrap_run` does that for other errors, but has
            # not started yet.
            raise mark_final(ai.UserError(f"{error} {agent_steps.ALTERNATIVE}")) from error

    async def wrap_run(self, ctx: ai.RunContext[Any], *, handler: Any) -> ai.AgentRunResult[Any]:
        """Runs the agent with a new `_AgentSteps`, which numbers this agent run's step keys."""
        if not self.in_durable_context:
            with _listener_runs.start(self.name, self._options):
                return await super().wrap_run(ctx, handler=handler)
        steps = _AgentSteps()
        # The outer agent may repeat this agent's text in an answer that is then rejected.
        is_hidden = steps.holds_text = self._options.emit is None and _current_steps().holds_text
        try:
            with set_temporarily(_run_steps, steps), durable.replay_scope():
                result = await super().wrap_run(ctx, handler=handler)
        except Exception as error:
            if isinstance(error, ai.UnexpectedModelBehavior):
                agent_steps.blame_response(current_context(), error, steps.last_model_key)
            if durable.is_non_retryable(error):
                mark_final(error)
            raise
        if self._options.events and steps.last_request:
            await tool_events.emit_results(steps.last_request, result.all_messages())
        was_held_back = steps.holds_text and not is_hidden
        # Emit the output if it is the model's text, as the validators have returned it.
        if was_held_back and isinstance(result.output, str) and not result.response.tool_calls:
            await emit_text(find_awaitable_context(), result.output)
        return result

    async def wrap_model_request(self, ctx: ai.RunContext[Any], **request: Any) -> Any:
        """Runs a model request, and records on its tracing span whether the answer was replayed.

        The mark keeps the spans of replayed requests from being exported. It has to be set here
        rather than in the model call's step. For a streamed answer, that step runs in another
        asyncio task, and so cannot mark this span.
        """
        if run := _listener_runs.current():
            return await self._request_in_listener(run, ctx, request)
        if self._streams and self.in_durable_context:
            _refuse_judged_stream(ctx, request["request_context"].model)
            _current_steps().holds_text |= self._options.emit is None and checks_text(ctx)
        _current_steps().models = retries.count_models(ctx, request["request_context"])
        _current_steps().last_request = request["request_context"]
        calls = _current_steps().model_calls
        before = len(calls)
        try:
            return await super().wrap_model_request(ctx, **request)
        finally:
            for has_run in calls[before:]:
                durable.record_durable_unit(executed=has_run)

    async def _request_in_listener(
        self, run: ListenerAgentRun, ctx: ai.RunContext[Any], request: dict[str, Any]
    ) -> Any:
        """Runs a request. The three hooks below count each of its attempts, such as a fallback."""
        call = ListenerCall(run)
        try:
            with (
                set_temporarily(_listener_call, call),
                set_temporarily(agent_steps.in_model_call, value=True),
            ):
                return await super().wrap_model_request(ctx, **request)
        finally:
            await call.end()

    async def prepare_model_request(self, ctx: ai.RunContext[Any], request_context: Any) -> Any:
        if call := _listener_call.get():
            await call.end()  # A hook may have given up the previous attempt.
            await call.begin(partial(_estimate, request_context))
        return await super().prepare_model_request(ctx, request_context)

    async def after_model_request(
        self, ctx: ai.RunContext[Any], *, request_context: Any, response: ai.ModelResponse
    ) -> ai.ModelResponse:
        if call := _listener_call.get():
            counted = _with_usage(response, request_context)
            call.spend(counted, counted.usage.total_tokens, response.model_name)
            await call.end()
        return await super().after_model_request(
            ctx, request_context=request_context, response=response
        )

    async def on_model_request_error(
        self, ctx: ai.RunContext[Any], *, request_context: Any, error: Exception
    ) -> ai.ModelResponse:
        if call := _listener_call.get():
            await call.end(error)
        return await super().on_model_request_error(
            ctx, request_context=request_context, error=error
        )

    async def wrap_tool_validate(self, ctx: ai.RunContext[Any], **call: Any) -> Any:
        """Stores a call with invalid arguments as a step, so that the timeline shows it."""
        try:
            return await super().wrap_tool_validate(ctx, **call)
        except (ValidationError, ai.ModelRetry) as error:
            if task := find_awaitable_context():
                part = call["call"]
                key = _key(self.name, ctx, f"invalid {part.tool_name}[{part.tool_call_id}]")
                await _current_steps().note_invalid_call(task, key, part, error)
            raise

    async def wrap_tool_execute(self, ctx: ai.RunContext[Any], **call: Any) -> Any:
        """Runs a tool.

        A tool with `durable=False` is not a step itself. If it runs other agents, their step keys
        are prefixed with the tool's name and call ID.
        """
        if call["tool_def"].durable is False and self.in_durable_context:
            prefix = _key(self.name, ctx, f"{ctx.tool_name}[{ctx.tool_call_id}]/")
            with set_temporarily(_tool_call, prefix), allowing_changes(ctx.deps):
                result = await super().wrap_tool_execute(ctx, **call)
            if self._options.events:
                await tool_events.emit_returned_events(result)
            return result
        explaining = agent_steps.explaining_waits(call["tool_def"].name, "give it durable=False")
        with set_temporarily(_tool_call, ""), explaining:
            return await super().wrap_tool_execute(ctx, **call)

    async def wrap_output_process(
        self, ctx: ai.RunContext[Any], *, output_context: OutputContext, output: Any, handler: Any
    ) -> Any:
        """Runs an output function, together with the validators of its result, as a step."""
        task = find_awaitable_context()
        function = OutputFunction(ctx, output_context)
        # Do not create a step for a partial (streamed) output. The number of partial outputs
        # differs from run to run, so a replay would not match the journal.
        if task is None or not function.exists or ctx.partial_output:
            return await handler(output)
        call = output_context.tool_call
        label = f"{function.name}[{call.tool_call_id if call else 'text'}]"
        place = f"the output function {function.name!r}"
        workaround = "move that work into a tool with durable=False"
        state = ToolState(ctx.deps, place, workaround, function.functions)
        process = partial(function.call, partial(handler, output))
        operation = _Operation(partial(state.record, process))
        operation.summary = tool_summary(function.name, output)
        key = _key(self.name, ctx, label)
        stored = await state.restore(task, _current_steps().run(task, key, operation))
        return function.load(stored)

    async def handle_deferred_tool_calls(
        self, ctx: ai.RunContext[Any], *, requests: ai.DeferredToolRequests
    ) -> ai.DeferredToolResults | None:
        """Asks for approval of each tool call. The model gets a rejection's note as feedback."""
        if not self._approvals or (task := find_awaitable_context()) is None:
            return None
        results = ai.DeferredToolResults()
        for call in requests.approvals:
            key = _key(self.name, ctx, f"{call.tool_name}[{call.tool_call_id}]")
            args = proposed_args(ctx, requests, call)
            decision = await self._decide(task, key, tool=call.tool_name, args=args)
            if decision.denial is None:
                results.approvals[call.tool_call_id] = ai.ToolApproved(override_args=decision.args)
            else:
                results.approvals[call.tool_call_id] = ai.ToolDenied(decision.denial)
        return results

    async def _emit_text(
        self, run: ai.RunContext[Any], events: AsyncIterable[ai.AgentStreamEvent]
    ) -> None:
        """Streams the model's text to the task's output, and the events to the user's handler."""

        async def emitting() -> AsyncIterator[ai.AgentStreamEvent]:
            ctx = None if _current_steps().holds_text else find_awaitable_context()
            async for event in events:
                if ctx is not None and (text := _text_of(event)):
                    await ctx.emit(text)
                yield event

        stream = emitting()
        if self._users_handler is not None:
            await self._users_handler(run, stream)
        # Read the rest of the stream, in case the user's event handler did not. An event is only
        # emitted when it is read.
        async for _ in stream:
            pass


class _StepBackend(durable.JournalCallableOperationBackend[Any]):
    """Runs each operation of an agent as a step."""

    def __init__(self, name: str, options: agent_steps.ModelOptions, event_handler: object) -> None:
        config = durable.RoleBasedOperationConfig[Any](model={}, event={}, capability={}, tool={})
        super().__init__(agent_name=name, config=config)
        self._name = name
        self._options = options
        self._event_handler = event_handler

    def bind(self, operation: durable.DurableOperation[Any, Any, Any]) -> Any:
        """Wraps a Pydantic AI operation to report costs and emit events.

        `execute` needs the operation's parameters, but is not given them. As a workaround, this
        backend is set as the operation's `cache_identity`. Pydantic AI then passes the parameters
        to `project` each time the operation runs.
        """

        async def spending(params: Any) -> Any:
            is_request = isinstance(operation.operation_id, durable.ModelRequestId)
            if is_request:
                params = _without_sdk_retries(params)
                if self._options.events:
                    # Use the run context's messages. With `params.messages`, the last tool results
                    # of an earlier agent run would be emitted again.
                    await tool_events.emit_results(params, params.run_context.messages)
            result = await operation.handler(params)
            response = getattr(result, "response", result)
            if isinstance(response, ai.ModelResponse) and find_task_context():
                _check_stream_has_ended(response, emits=self._options.emit is not False)
                self._spend(response, params if is_request else None)
                _check_ending(response)
                if self._options.events and is_request:
                    await tool_events.emit_calls(params, response)
            return result

        handler: Any = spending if operation.config_role == "model" else operation.handler
        if isinstance(operation.operation_id, durable.ToolsetCallToolId):
            handler = partial(call_tool, handler, emits_events=self._options.events)
            codec = BytesPreservingCodec(operation.result_codec)
            operation = replace(operation, result_codec=codec)
        return super().bind(replace(operation, handler=handler, cache_identity=self))

    def _spend(self, response: ai.ModelResponse, request: Any) -> None:
        response = _with_usage(response, request) if request else response
        tokens = response.usage.total_tokens
        tools = [call.tool_name for call in response.tool_calls]
        note_answer(response.model_name, response.text or "", tools, tokens)
        self._options.spend(response, tokens, response.model_name)

    def project(self, params: Any) -> tuple[object, ...]:
        """Returns the values that Pydantic AI passes to `execute` as `cache_key`.

        These are the RunContext, the event (or None) and the operation's parameters.
        """
        run = getattr(params, "ctx", None) or params.run_context
        return run, getattr(params, "event", None), params

    async def execute(
        self,
        *,
        operation_id: durable.DurableOperationId,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[Any, ...],
        config: Any,
    ) -> object:
        """Runs one operation as a step, or returns the result that an earlier attempt stored."""
        run, event, params = cache_key
        ctx = find_awaitable_context()
        if ctx is None or (event and self._event_handler is None):
            return await body()
        label = name.removeprefix(f"{self._name}__")
        call_id = getattr(event or run, "tool_call_id", None)
        is_model_request = isinstance(operation_id, durable.ModelRequestId)
        if is_model_request:
            # Leave the model's name out of the step key, so that a replay still matches after a
            # deploy changes the model.
            label = "model"
        elif isinstance(operation_id, durable.ToolsetCallToolId):
            label = run.tool_name
        elif label == "capability__workspace.call":
            label = _workspace_label(params.call)
        key = _key(self._name, run, f"{label}[{call_id}]" if call_id else label)
        if isinstance(operation_id, durable.ToolsetCallToolId):
            workaround = "make the tool async and give it durable=False"
            function = function_of(params)
            state = ToolState(run.deps, f"the tool {label!r}", workaround, [function])
            if function is not None and not iscoroutinefunction(function):
                body = partial(agent_steps.finish_sync_tool, body)
            steps = _current_steps()
            operation = _Operation(partial(steps.start_tool, run, partial(state.record, body)))
            operation.summary = tool_summary(label, params.tool_args)
            return await state.restore(ctx, steps.run(ctx, key, operation))
        operation = _Operation(body, model_run=run if is_model_request else None)
        operation.summary = _summary_of(label, run)
        if is_model_request and self._options.limits:
            operation.limits = self._options.limits
            operation.estimate = _estimate(params)
        if self._event_handler is not None and (event or is_model_request):
            return await _run_with_event_handler(ctx, key, operation, run.deps, self._event_handler)
        return await _current_steps().run(ctx, key, operation)


async def _run_with_event_handler(
    ctx: Context, key: str, operation: _Operation, deps: object, event_handler: object
) -> object:
    """Runs a step that calls the user's event handler.

    Its changes to `deps`, and to its own object or closure, are stored with the step's result.
    """
    workaround = "move that work into a tool with durable=False"
    state = ToolState(deps, "the event_stream_handler", workaround, [event_handler])
    body = operation.body

    async def as_dict(result: Awaitable[object]) -> object:
        # Replace None with a dict, because `ToolState` adds the context changes to the result.
        return await result or {}

    operation.body = partial(state.record, lambda: as_dict(body()))
    step = _current_steps().run(ctx, key, operation)
    return await state.restore(ctx, as_dict(step)) or None


class _AgentSteps:
    """The steps of one run of an agent.

    Repeated step keys are normally numbered by coordq, but only within one asyncio task. Pydantic
    AI may repeat an operation from another asyncio task, so this class adds the numbers.
    """

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._failed_in: dict[str, object] = {}
        """Maps a step key to the asyncio task in which its last operation failed."""
        self.model_calls: list[bool] = []
        """One flag for each model request: True if it was sent, False if it was replayed."""
        self.last_model_key = ""
        self.last_request: Any = None
        self.holds_text = False
        """Whether the model's text has to pass a check before it is emitted."""
        self.models = 1
        """The number of models that may be tried in the current turn, including fallbacks."""
        self._has_checked_workspace = False

    async def start_tool(self, run: ai.RunContext[Any], tool: Callable[[], Awaitable[Any]]) -> Any:
        """Calls a tool inside its step. Before the first such call, runs `check_workspace`."""
        if not self._has_checked_workspace:
            await check_workspace(run.workspace)
            self._has_checked_workspace = True
        return await tool()

    async def note_invalid_call(
        self, ctx: Context, key: str, call: ai.ToolCallPart, error: Exception
    ) -> None:
        """Stores a step that only describes the call, unless a replayed turn has none."""
        # Journals of earlier releases lack this step, and a replay must not add one in between.
        is_new_turn = bool(self.model_calls) and self.model_calls[-1]
        if not is_new_turn and not agent_steps.is_stored(ctx, key):
            return
        text = str(error)
        if isinstance(error, ValidationError):
            text = "; ".join(
                f"{'.'.join(map(str, one['loc'])) or 'arguments'}: {one['msg']}"
                for one in error.errors()
            )

        async def describe() -> None:
            note_result(f"Invalid arguments. {text}", is_error=True)

        await with_summary(ctx.step, tool_summary(call.tool_name, call.args or {}))(key, describe)

    async def run(self, ctx: Context, key: str, operation: _Operation) -> Any:
        # A repeated step key normally gets the next number. But when a Pydantic AI hook retries a
        # failed tool, reuse the number, so that the retry has the same idempotency key.
        is_retry = self._failed_in.pop(key, None) is running_task() and not operation.model_run
        number = self._counts[key] + (0 if is_retry else 1)
        # Pass on the fallbacks only if another model is left to try. `number` counts the requests.
        # With three models, every third request goes to the last model, so a remainder of 0 means
        # that no model is left.
        if operation.model_run and number % self.models:
            operation.fallbacks = retries.fallbacks_of(operation.model_run)
        step_key = agent_steps.numbered_key(key, number)
        step = with_summary(ctx.step, operation.summary)
        try:
            if not operation.model_run:
                return await step(step_key, _Operation.run, operation)
            return await agent_steps.model_step(
                step,
                step_key,
                _Operation.run,
                operation,
                limits=operation.limits,
                estimate=operation.estimate,
            )
        except BaseException:
            self._failed_in[key] = running_task()
            raise
        finally:
            self._counts[key] = number
            durable.record_durable_unit(executed=operation.ran)
            if operation.model_run:
                self.model_calls.append(operation.ran)
                self.last_model_key = step_key


def _current_steps() -> _AgentSteps:
    return _run_steps.get(None) or _AgentSteps()


@dataclass(init=False)  # A dataclass without fields makes all instances equal.
class _Operation:
    """The work of one step. The instance is passed to `ctx.step` as an argument.

    `ctx.step` treats a second call of a failed step as a retry only if the arguments are equal.
    Each call creates a new instance of this class, so all instances must compare equal.
    """

    def __init__(
        self, body: Callable[[], Awaitable[object]], model_run: ai.RunContext[Any] | None = None
    ) -> None:
        self.body = body
        self.model_run = model_run
        """Pydantic AI's RunContext if the operation is a model request, and otherwise None."""
        self.limits: Sequence[str] = ()
        self.estimate = 0
        self.summary: StepSummary | None = None
        self.fallbacks: list[Any] = []
        """The Pydantic AI capabilities that can try another model if this request fails."""
        self.ran = False

    async def run(self) -> Any:
        self.ran = True
        try:
            with set_temporarily(agent_steps.in_model_call, self.model_run is not None):
                return await self.body()
        except Exception as error:
            if self.model_run:
                provider_errors.mask_credentials(error)
            is_permanent = is_marked_final(error) or retries.is_permanent(error)
            if is_permanent or await falls_back_on(self.fallbacks, error):
                mark_final(error)
            else:
                provider_errors.wait_if_asked(error, retries.delay_s(error))
            raise


def _summary_of(label: str, run: ai.RunContext[Any]) -> StepSummary | None:
    if label == "model":
        return StepSummary("model", run.model.model_name)
    # The operations of other capabilities are the application's own steps.
    return None if label.startswith("capability__") else RECORD


def _estimate(request: Any) -> int:
    max_tokens = (request.model_settings or {}).get("max_tokens")
    return agent_steps.estimate_tokens(_sent(request), max_tokens)


def _with_usage(response: ai.ModelResponse, request: Any) -> ai.ModelResponse:
    """Returns the response, with an estimated usage if the provider has reported none."""
    if response.usage.total_tokens:
        return response
    sent, answered = agent_steps.estimate_usage(response.model_name, _sent(request), response.parts)
    return replace(response, usage=ai.RequestUsage(input_tokens=sent, output_tokens=answered))


def _sent(request: Any) -> object:
    # Take the messages' parts only. A message also holds a copy of the agent's instructions, but
    # that copy is not sent to the model.
    return [[message.parts for message in request.messages], request.model_request_parameters]


def _refuse_judged_stream(run: ai.RunContext[Any], model: Model) -> None:
    """Raises Refused if a fallback inspects the model's responses. Call this before streaming.

    Such a fallback may reject a response and ask another model, which does not work with streaming.
    Pydantic AI's `FallbackModel` wrapper would skip the inspection. Its `ModelFallback` capability
    would inspect the response only after readers have received the text.
    """
    if any(map(inspects_responses, [model, *retries.fallbacks_of(run)])):
        raise agent_steps.unsupported(
            "Streaming with a fallback that judges responses",
            "Readers would get a response that it should replace. Pass emit=False",
        )


def _check_stream_has_ended(response: ai.ModelResponse, *, emits: bool) -> None:
    """Raises ConnectionError if a stream may have ended early, which Pydantic AI would accept.

    Servers that imitate OpenAI may send no finish reason, so their usage counts as one.
    """
    has_reason = "finish_reason" in (response.provider_details or {})
    if response.state == "incomplete" and not has_reason:  # The provider always sends a reason.
        raise ConnectionError(finish_reasons.ENDED_EARLY)
    if emits and response.provider_url and not has_reason and not response.usage.total_tokens:
        raise finish_reasons.silent_end_error(response.model_name)


def _check_ending(response: ai.ModelResponse) -> None:
    """Raises if the response has not ended normally, with errors that a fallback knows."""
    finish_reasons.check_ending(
        (response.provider_details or {}).get("finish_reason"),
        response.finish_reason,
        has_text=bool(response.text),
        has_calls=bool(response.tool_calls),
        broken=partial(ModelConnectionError, response.model_name or ""),
        cut_off=ai.IncompleteToolCall,
        filtered=ContentFilterError,
    )


def _without_sdk_retries(request: Any) -> Any:
    """Returns the request with SDK retries turned off, unless the user has set `max_retries`."""
    models = list(_with_wrapped_models(request.run_context.model))
    for model in models:
        if type(model).__name__ == "BedrockConverseModel":  # It ignores `max_retries`.
            provider_errors.stop_boto_retries(model.client)
    if any("max_retries" in model.unsupported_settings for model in models):
        return request
    return replace(request, model_settings={"max_retries": 0, **(request.model_settings or {})})


def _with_wrapped_models(model: Any) -> Iterator[Any]:
    """Yields a model and its members, leaving out wrappers."""
    if isinstance(model, WrapperModel):
        yield from _with_wrapped_models(model.wrapped)
        return
    yield model
    for member in getattr(model, "models", ()):
        yield from _with_wrapped_models(member)


def _key(agent: str, run: ai.RunContext[Any] | None, label: str) -> str:
    """Returns the key of a step, `<run>/<turn>/<label>`."""
    if run is None:
        return agent_steps.short_key(f"{agent}/{label}")
    # Derive the run's name from its ID. A default ID has the form `coordq:.../<name>` (see
    # `default_run_id`). For an ID that the user chose, the name is `<agent>[<ID>]`.
    prefix, slash, name = (run.run_id or "").partition("/")
    if not (slash and prefix.startswith("coordq:")):
        name = f"{agent}[{run.run_id}]"
    return agent_steps.short_key(f"{name}/{run.run_step}/{label}")


def _workspace_label(call: Any) -> str:
    """Returns the step label for a workspace call outside tools.

    The label includes the path or command, so that parallel calls get different keys.
    """
    subject = digest(str(call.command)) if call.command else call.path
    # Use a separate key prefix for calls made through `result.workspace` after the agent has
    # finished. Those calls come from a different asyncio task, and two asyncio tasks must not share
    # a step key.
    owner = "workspace" if _run_steps.get(None) else "outer workspace"
    return f"{owner}.{call.method}[{subject}]"


def _text_of(event: ai.AgentStreamEvent) -> str:
    if isinstance(event, ai.PartStartEvent) and isinstance(event.part, ai.TextPart):
        return event.part.content
    if isinstance(event, ai.PartDeltaEvent) and isinstance(event.delta, ai.TextPartDelta):
        return event.delta.content_delta
    return ""
