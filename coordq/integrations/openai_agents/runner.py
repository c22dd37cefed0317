"""`DurableAgent` and `DurableRunner`, which take the places of the SDK's `Agent` and `Runner`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial, wraps
from typing import Any, Final, NoReturn, cast

import agents
from agents import TContext
from agents.tracing.traces import NoOpTrace

from coordq.base.durations import Duration
from coordq.base.json_fields import read_json
from coordq.integrations.agent_core import agent_steps
from coordq.integrations.agent_core.agent_events import emit_text
from coordq.integrations.agent_core.agent_steps import unsupported
from coordq.integrations.agent_core.bridge import find_awaitable_context
from coordq.integrations.agent_core.run_names import start_run
from coordq.integrations.openai_agents.arguments import may_be_invalid, missing_arguments
from coordq.integrations.openai_agents.models import DurableProvider, durable_model, emit_results
from coordq.integrations.openai_agents.run import (
    SdkRun,
    current_run,
    in_run_sync,
    listener_runs,
    tracing_to,
)
from coordq.integrations.openai_agents.sessions import DurableSession
from coordq.integrations.openai_agents.tools import (
    add_step_to_handoff,
    coordq_cause,
    durable_tool,
    without_step,
)
from coordq.work.handlers.context import Context
from coordq.work.replay.current import find_task_context
from coordq.work.replay.errors.final_errors import is_replayed, mark_final, mark_refuses_outcome
from coordq.work.replay.steps.steps import set_temporarily

_NO_TRACE: Final = NoOpTrace()  # type: ignore[no-untyped-call]
_NO_RETRIES: Final = agents.ModelSettings(retry=agents.ModelRetrySettings(max_retries=0))
_CAUSED_BY_DEPLOYS: Final = (agents.MaxTurnsExceeded, agents.ModelBehaviorError)
"""The errors that a replay raises if `max_turns` was lowered, or a tool or handoff was removed."""
_BAD_RESPONSES: Final = (
    agents.ModelBehaviorError,
    agents.ModelRefusalError,
    agents.OutputGuardrailTripwireTriggered,
    agents.ToolInputGuardrailTripwireTriggered,
)
_REPEATED_BY_REPLAYS: Final = (
    *_BAD_RESPONSES,
    agents.InputGuardrailTripwireTriggered,
    agents.MaxTurnsExceeded,
    agents.ToolOutputGuardrailTripwireTriggered,
)


class DurableAgent(agents.Agent[TContext]):
    """An `agents.Agent` whose model calls and tools are steps when `DurableRunner` runs it.

    It takes the same arguments. Outside a task it is an ordinary agent.
    """

    @property
    def model(self) -> Any:
        model = vars(self)["model"]
        return durable_model(model) if current_run.get() or listener_runs.current() else model

    @model.setter
    def model(self, model: Any) -> None:
        vars(self)["model"] = model

    async def get_all_tools(
        self, run_context: agents.RunContextWrapper[TContext]
    ) -> list[agents.Tool]:
        """Returns the tools for the next turn, including those of MCP servers."""
        tools = await super().get_all_tools(run_context)
        if find_task_context() is None:
            return tools
        run = current_run.get()
        # Reject nested use of the SDK's plain Runner, for example in a guardrail. Each Runner call
        # has its own `usage` object. So remember the first `usage` object: any other one belongs to
        # a nested call.
        if run is not None and run.owner is None:
            run.owner = run_context.usage
        if run is None or run.owner is not run_context.usage:
            advice = "Use DurableRunner, also in tools and guardrails"
            raise unsupported("agents.Runner", advice, has_alternative=True)
        for handoff in self.handoffs:
            add_step_to_handoff(handoff)
        return [durable_tool(run, tool) for tool in tools]

    def as_tool(  # type: ignore[override]
        self, tool_name: str | None, tool_description: str | None, **options: Any
    ) -> agents.FunctionTool:
        """Wraps this agent as a tool. Its own model calls and tool calls remain separate steps.

        The agent's tools can still ask for approval. The keyword arguments are the same as for
        `agents.Agent.as_tool`.
        """
        tool = super().as_tool(tool_name, tool_description, **_durable_options(options))
        return without_step(tool)


def _needs_instance[MethodT: Callable[..., Any]](method: MethodT) -> MethodT:
    """Makes a method raise a helpful error if it is called on the class instead of an instance.

    That mistake is likely, because the SDK's own `Runner.run` is a class method.
    """

    @wraps(method)
    def checked(self: object = None, /, *args: Any, **options: Any) -> Any:
        if not isinstance(self, DurableRunner):
            raise unsupported("Calling run on the class", "Write DurableRunner().run(...)")
        return method(self, *args, **options)

    return cast("MethodT", checked)


class DurableRunner:
    """Runs a `DurableAgent` in the steps of the running task. One runner can serve all tasks.

    Token estimates and provider errors are treated as `durable_models` describes, and changes to
    the run's context as `durable_tool` describes.

    **Tools.** Any tool can raise `coordq.Retry` or `coordq.RateLimited` to be called again. Errors
    of coordq, such as `BudgetExceeded`, always reach your handler and never the model. A tool's
    result keeps its type if it is JSON or matches the function's return annotation. Otherwise your
    code gets it in the form in which the model reads it, which is usually text. If
    `tool_use_behavior` needs the object, the task fails with `result-not-json` instead. Hosted
    tools, such as `WebSearchTool`, are part of the model's step.

    **Handoffs.** The inner agents of handoffs and `as_tool` have their own steps and approvals. The
    function in `handoff(agent, on_handoff=...)` is a step too. See `without_step`.

    **MCP servers.** Connect inside the task, as usual with `async with`. The tool calls are steps.
    A replay connects again and lists the tools again, so any state that the server kept for the old
    connection is gone.

    **Sessions.** Each read and write is a step. Only a write that a crash has interrupted is
    repeated.

    **Guardrails and hooks.** Guardrails, hooks, dynamic instructions and the functions for
    `needs_approval` and `is_enabled` run again in each replay. They may change the context, and may
    run agents with a `DurableRunner`. An input guardrail runs in parallel with the first model
    call, as usual, but function tools and MCP tools start only when it has passed.

    **Streaming.** The text of the agent and of its handoffs is streamed. Structured output is not,
    nor is the text of agents inside tools and guardrails. With an output guardrail, or an input
    guardrail that runs in parallel, readers get only the final answer by default. Pass `emit=False`
    if the model cannot stream.

    **Answers that are cut off.** With the Responses API, any answer that stops at `max_tokens`
    raises `ModelBehaviorError`, and is not retried. The SDK does not expose its usage, so its
    estimate is counted. With Chat Completions, only a tool call that is cut off raises that error,
    and plain text passes. The adapter sees the finish reasons of the SDK's own model classes,
    including `LitellmModel`. For a model class of your own, it notices only incomplete arguments.

    **Traces.** The SDK's traces have one span for each call of a model or a tool that really ran. A
    replay starts a new trace, whose group is the task's ID. The spans of agents, turns, handoffs
    and guardrails are left out, because each replay would repeat them and their tokens.

    **Deploys.** A task is held if you rename the agent with which it began, or remove a handoff
    that it has called or its `handoff()` wrapper. A tool may get a new optional parameter. The SDK
    applies patterns, validators and the required fields of nested models only when the tool runs,
    and tells the model if they reject the call. If the model's arguments break the tool's schema,
    the key of the approval ends in `with unexpected arguments`.

    **Not supported.** These features raise `Refused` with a message that names the feature, and
    fail the task even if your code catches the error:

    - `ComputerTool`, `ApplyPatchTool`, `CustomTool`, `LocalShellTool`, and a `ShellTool` that runs
      locally.
    - `OpenAIConversationsSession`, a `SQLiteSession` without a file, and sessions that compact
      themselves.
    - `sandbox` and `input_queue` in `RunConfig`.
    - `ModelSettings(timeout=...)` together with `limits`. Give the model's client a timeout
      instead.

    Args:
        limits: Each model call waits until these limits have room for its estimated tokens.
        emit: Whether the model's text is streamed to the task's output. By default it is, but an
            agent with a guardrail emits only its final answer, once that has passed.
        events: Whether tool calls, their results and approvals are streamed too, as AG-UI events.
        cost: A function that returns how much a response costs the task's budget. By default, the
            cost is the token count.
        tokens: A function that returns how many tokens a response takes from limits. By default,
            all its input and output tokens count.
        approval_timeout: The time after which the wait for an approval raises WaitExpired.

    Raises:
        InvalidOption: `limits` is not a list of valid names.
    """

    def __init__(
        self,
        *,
        limits: Sequence[str] = (),
        emit: bool | None = None,
        events: bool = False,
        cost: Callable[[agents.ModelResponse], float] | None = None,
        tokens: Callable[[agents.ModelResponse], float] | None = None,
        approval_timeout: Duration | None = None,
    ) -> None:
        self._options = agent_steps.ModelOptions(
            limits=limits, emit=emit, cost=cost, tokens=tokens, events=events
        )
        self._decide = partial(agent_steps.ask_approval, timeout=approval_timeout, emits=events)

    def __mro_entries__(self, _bases: object) -> NoReturn:
        raise TypeError("Subclass DurableRunner itself, and not an instance of it.")

    @_needs_instance
    async def run(
        self,
        starting_agent: agents.Agent[Any],
        input: str | list[agents.TResponseInputItem] | agents.RunState[Any],  # noqa: A002 - as in the SDK
        *,
        run_id: str | None = None,
        **options: Any,
    ) -> agents.RunResult:
        """Runs an agent to its end, and waits for the approvals that its tools need.

        Outside a task it only calls `agents.Runner.run`. In a listener, budgets and limits apply.

        Args:
            run_id: Tells parallel runs of one agent apart if their inputs are equal, or change in a
                replay. It must be the same in every replay.
            **options: The options of `agents.Runner.run`, such as `context` and `session`.

        Raises:
            BudgetExceeded: A budget of the task is used up.
            InvalidInput: Parallel runs cannot be told apart (`ambiguous-key`).
            Refused: The run uses something that cannot be replayed (`no-durable-context`).
        """
        ctx = find_awaitable_context()
        if ctx is None:
            with listener_runs.start(starting_agent.name, self._options) as in_listener:
                options = _counting_options(options) if in_listener else options
                return await agents.Runner.run(starting_agent, input, **options)
        starting = self._start_run(ctx, starting_agent, input, run_id, options)
        async with starting as (run, durable_options):
            given: Any = input
            while True:
                with _calling_sdk(run), _translating_errors(run):
                    result = await agents.Runner.run(starting_agent, given, **durable_options)
                if not result.interruptions:
                    await _emit_end(run, result)
                    return result
                given = await self._answer_interruptions(run, result)

    def run_streamed(
        self,
        starting_agent: agents.Agent[Any],
        input: str | list[agents.TResponseInputItem] | agents.RunState[Any],  # noqa: A002 - as in the SDK
        *,
        run_id: str | None = None,
        **options: Any,
    ) -> agents.RunResultStreaming:
        """Runs an agent like `run`, while you iterate over the result's `stream_events()`.

        The run waits for its approvals inside that loop. Every replay yields the same events, so
        you can pass them to `ctx.emit`, and readers get each one once. Give the runner `emit=False`
        if you emit the text yourself.

        For the same reason, a model call's events arrive only when its answer is complete. Each
        text then arrives as a single delta. To see the text while the model is writing it, read the
        task's output stream instead.

        Outside a task, this only calls `agents.Runner.run_streamed`.
        """
        ctx = find_awaitable_context()
        if ctx is None:
            with listener_runs.start(starting_agent.name, self._options) as in_listener:
                options = _counting_options(options) if in_listener else options
                return agents.Runner.run_streamed(starting_agent, input, **options)

        async def events() -> AsyncIterator[agents.StreamEvent]:
            starting = self._start_run(ctx, starting_agent, input, run_id, options)
            async with starting as (run, durable_options):
                given: Any = input
                while True:
                    with _calling_sdk(run):
                        result = agents.Runner.run_streamed(
                            starting_agent, given, **durable_options
                        )
                    streamed.latest = result
                    with _translating_errors(run):
                        async for event in result.stream_events():
                            yield event
                    if not result.interruptions:
                        await _emit_end(run, result)
                        return
                    given = await self._answer_interruptions(run, result)

        streamed = _StreamedResult(events())
        return cast("agents.RunResultStreaming", streamed)

    @asynccontextmanager
    async def _start_run(
        self,
        ctx: Context,
        starting_agent: agents.Agent[Any],
        prompt: object,
        run_id: str | None,
        options: dict[str, Any],
    ) -> AsyncIterator[tuple[SdkRun, dict[str, Any]]]:
        """Yields a new run, and the options with which the SDK's runner has to be called."""
        outer = current_run.get()
        name = starting_agent.name if run_id is None else f"{starting_agent.name}[{run_id}]"
        name = f"{outer.name}/{name}" if outer else name
        example = "runner.run(agent, prompt, run_id=url)"
        # A RunState holds agents and traces, which cannot identify a run.
        prompt = None if isinstance(prompt, agents.RunState) else prompt
        name = await start_run(ctx, name, prompt, example=example, run_id=run_id)
        given_config = options.get("run_config")
        config = _as_config(given_config or {})
        options = _durable_options(options | {"run_config": config})
        try:
            with _trace_for(ctx, config, outer) as trace:
                run = SdkRun(ctx, name, trace, self._options)
                if outer is None:  # Agents inside guardrails and tools do not stream.
                    run.emits = self._options.emit is not False
                    run.is_guarded = _is_guarded(starting_agent, config)
                    run.emits_events = self._options.events
                yield run, options
        finally:
            if given_config is None:
                await config.model_provider.aclose()

    @_needs_instance
    def run_sync(
        self,
        starting_agent: agents.Agent[Any],
        input: str | list[agents.TResponseInputItem] | agents.RunState[Any],  # noqa: A002 - as in the SDK
        **options: Any,
    ) -> agents.RunResult:
        """Calls `run` from sync code, such as a task that is defined with `def`.

        It sends all model requests from the worker's event loop, so tasks can share a client, but
        async tools need another one. If you call `run` with `asyncio.run` instead, create a client
        of your own inside the coroutine, since its connections belong to that event loop.
        """
        # Keep the thread's event loop, as the SDK does, since a session may be bound to it.
        try:
            loop = asyncio.get_event_loop()
        except RuntimeError:
            loop = asyncio.new_event_loop()
            asyncio.set_event_loop(loop)
        try:
            with set_temporarily(in_run_sync, value=True):
                return loop.run_until_complete(self.run(starting_agent, input, **options))
        finally:
            # The SDK does not await the tools that it has cancelled. They must end now, and not
            # when another task uses this thread.
            ending = [task for task in asyncio.all_tasks(loop) if task.cancelling()]
            if ending and not loop.is_running():
                loop.run_until_complete(asyncio.wait(ending))

    async def _answer_interruptions(self, run: SdkRun, result: Any) -> agents.RunState[Any]:
        """Waits for the approvals that a result asks for, and returns the state to resume."""
        state: agents.RunState[Any] = result.to_state()
        for item in result.interruptions:
            denial = await self._ask_approval(run, item)
            if denial is None:
                state.approve(item)
            else:
                state.reject(item, rejection_message=denial)
        return state

    async def _ask_approval(self, run: SdkRun, item: agents.ToolApprovalItem) -> str | None:
        """Returns None if the tool call is approved, or else the denial message for the model."""
        args: Any = item.arguments
        with suppress(TypeError, ValueError):
            args = read_json(args)
        # If required arguments are missing, reject the call without asking for approval.
        #
        # This also covers a deploy that adds a required parameter after the call was approved. The
        # replay then skips an approval that is recorded in the journal. Because of that mismatch,
        # the task is held until a worker with the old code runs it.
        if missing := missing_arguments(item, args):
            return f"The call did not run. These arguments are missing: {', '.join(missing)}"
        key = f"{run.name}/{run.turn}/{item.name}[{item.call_id}]"
        # Use a different approval key if the arguments violate the schema. (The call is not
        # rejected, because Pydantic may still coerce them.)
        #
        # This matters if a deploy changes a parameter's type after the call was approved. The new
        # key does not match the journal, so the task is held instead of reusing the old approval.
        if may_be_invalid(item, args):
            key += " with unexpected arguments"
        decision = await self._decide(run.ctx, key, tool=str(item.name), args=args)
        # The reviewer edited the arguments. The SDK cannot run an edited call, so pass the
        # requested change to the model instead.
        if decision.args is not None:
            return agent_steps.ask_for_change({"args": decision.args})
        return decision.denial


def _is_guarded(starting_agent: agents.Agent[Any], config: agents.RunConfig) -> bool:
    """Returns whether a guardrail may end the run after any of its agents has begun to answer."""
    of_input = [*starting_agent.input_guardrails, *(config.input_guardrails or ())]
    return bool(config.output_guardrails) or any(one.run_in_parallel for one in of_input)


async def _emit_end(run: SdkRun, result: Any) -> None:
    """Emits the last tool results, and the answer if it had to wait for the guardrails."""
    await emit_results(run, [item.raw_item for item in result.new_items])
    is_models_text = isinstance(result.final_output, str) and not run.open_calls
    if run.emits and run.holds_text and is_models_text:
        await emit_text(run.ctx, result.final_output)


class _StreamedResult:
    """A proxy for the latest `RunResultStreaming`. The SDK creates one after each approval."""

    def __init__(self, events: AsyncIterator[agents.StreamEvent]) -> None:
        self._events = events
        self.latest: agents.RunResultStreaming | None = None

    def stream_events(self) -> AsyncIterator[agents.StreamEvent]:
        return self._events

    def __getattr__(self, name: str) -> Any:
        if self.latest is None:
            raise AttributeError(f"{name} is available only once you iterate over stream_events().")
        return getattr(self.latest, name)


@contextmanager
def _calling_sdk(run: SdkRun) -> Iterator[None]:
    """Assigns the agents that the SDK starts inside this block to `run`."""
    run.owner = None
    with tracing_to(_NO_TRACE), set_temporarily(current_run, run):
        yield


@contextmanager
def _translating_errors(run: SdkRun) -> Iterator[None]:
    try:
        yield
        return  # noqa: TRY300 - the cause below is raised outside the `except` block
    except agents.UserError as error:
        # The SDK wraps a tool's exceptions. Unwrap coordq's errors, so that a handler can catch
        # BudgetExceeded, for example.
        cause = coordq_cause(error)
        if cause is None:
            raise
    except _REPEATED_BY_REPLAYS as error:
        mark_final(error)
        if isinstance(error, _BAD_RESPONSES):
            agent_steps.blame_response(run.ctx, error, run.last_model_key)
        if isinstance(error, _CAUSED_BY_DEPLOYS) and not is_replayed(error):
            mark_refuses_outcome(error)
        raise
    raise cause


def _as_config(config: agents.RunConfig | dict[str, Any]) -> agents.RunConfig:
    return agents.RunConfig(**config) if isinstance(config, dict) else config


def _counting_options(options: dict[str, Any]) -> dict[str, Any]:
    """Returns the runner options for a listener, which also count models that are given by name."""
    config = _as_config(options.get("run_config") or {})
    provider = DurableProvider(config.model_provider)
    config = replace(config, model=durable_model(config.model), model_provider=provider)
    return options | {"run_config": config}


def _durable_options(options: dict[str, Any]) -> dict[str, Any]:
    """Returns the runner options, with the session and models wrapped to use steps."""
    changes: dict[str, Any] = {}
    if options.get("session") is not None:
        changes["session"] = DurableSession(options["session"])
    if options.get("run_config") is not None:
        config = _as_config(options["run_config"])
        for name in ("sandbox", "input_queue"):
            if getattr(config, name) is not None:
                raise unsupported(f"RunConfig({name}=...)", "Run a plain Agent inside one ctx.step")
        changes["run_config"] = replace(
            config,
            model=durable_model(config.model),
            model_provider=DurableProvider(config.model_provider),
            model_settings=(config.model_settings or _NO_RETRIES).resolve(_NO_RETRIES),
            call_model_input_filter=partial(_check_agent, config.call_model_input_filter),
        )
    return options | changes


def _check_agent(users_filter: Any, call: Any) -> Any:
    """Rejects a model call by an agent that is not a DurableAgent, and notes its guardrails.

    This also catches an agent that was reached through a handoff.
    """
    if run := current_run.get():
        if not isinstance(call.agent, DurableAgent):
            what = f"The plain Agent {call.agent.name!r}"
            raise unsupported(what, "Make it a DurableAgent", has_alternative=True)
        has_guardrail = run.is_guarded or bool(call.agent.output_guardrails)
        run.holds_text = has_guardrail and run.options.emit is None
    return users_filter(call) if users_filter else call.model_data


@contextmanager
def _trace_for(
    ctx: Context, config: agents.RunConfig, outer: SdkRun | None
) -> Iterator[agents.Trace]:
    """Yields the SDK trace for an agent run, without making it the current trace.

    The trace is current only inside steps, so that a replay adds no duplicate spans.
    """
    existing = outer.trace if outer else agents.get_current_trace()
    if config.tracing_disabled or existing:
        yield existing if existing and not config.tracing_disabled else _NO_TRACE
        return
    trace = agents.trace(
        config.workflow_name,
        trace_id=config.trace_id,
        group_id=config.group_id or ctx.task_id,
        metadata=config.trace_metadata,
        tracing=config.tracing,
    )
    trace.start()
    try:
        yield trace
    finally:
        trace.finish()
