"""Runs Pydantic AI agents in steps. Needs `pip install 'coordq[pydantic-ai]'`.

The key of a step is `<run>/<turn>/<what>`, such as `writer/2/model` or `writer/2/search[call_7]`.
The run is the agent's name with its occurrence or its `run_id`, and the turn counts the model's
responses. Stored tasks depend on these keys, so they must not change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, Final

from coordq.base.content_hash import digest
from coordq.base.names import KEY_MAX
from coordq.errors import ApprovalRejected, InvalidInput
from coordq.work.handlers.steps import set_temporarily
from coordq.work.handlers.wait_state import REPLAYED
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.worker.executor.executor import current_context

try:
    import pydantic_ai as ai
    from pydantic_ai import durable_exec as durable
    from pydantic_ai.agent import EventStreamHandler
    from pydantic_ai.models import Model
except ImportError as missing:
    raise ImportError(
        "CoordqDurability needs Pydantic AI 2.82 or newer: pip install 'coordq[pydantic-ai]'"
    ) from missing

_tool_call: Final = ContextVar("coordq_tool_call", default="")
"""The start of the keys of agents that run inside a tool that is no step."""
_completed: Final[ContextVar[Counter[str]]] = ContextVar("coordq_completed")
"""How often each key of the agent's run has had a result."""


class CoordqDurability(durable.BaseDurabilityCapability[Any]):
    """A capability that makes each model call and tool call of an agent a step of the running task.

    Outside a task it does nothing. The agent needs a `name`.

    Args:
        emit: stream the model's text to the task's output. It needs a model that can stream.
        cost: the units that a response spends of the task's budget. Default: its tokens.
        approvals: let tools with `requires_approval=True` wait for `client.tasks.approve`.
        approval_timeout: seconds, or a timedelta, after which such a wait raises WaitExpired.
        models: further models by name, for `agent.run(model=name)`.
        event_stream_handler: gets the agent's events, inside steps.
        name: begins the keys of the steps. Default: the agent's name.
    """

    engine_spec = durable.DurabilityEngineSpec(
        engine_name="coordq",
        durable_unit_noun="step",
        durable_container_noun="task",
        codec=durable.JSON_CODEC,
        serialization_failure=lambda error: InvalidInput(
            f"The result of a tool cannot be stored as JSON: {error}.", code="result-not-json"
        ),
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
        control_flow_error_types=(Suspended,),
    )

    def __init__(
        self,
        *,
        emit: bool = True,
        cost: Callable[[ai.ModelResponse], float] = lambda response: response.usage.total_tokens,
        approvals: bool = True,
        approval_timeout: float | timedelta | None = None,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[Any] | None = None,
        name: str | None = None,
    ) -> None:
        handler = self._emit_text if emit else event_stream_handler
        super().__init__(models=models, event_stream_handler=handler, name=name)
        self._emits = emit
        self._users_handler = event_stream_handler
        self._cost = cost
        self._approvals = approvals
        self._approval_timeout = approval_timeout

    @property
    def in_durable_context(self) -> bool:
        return current_context() is not None

    @property
    def has_wrap_run_event_stream(self) -> bool:
        return self._users_handler is not None or (self._emits and self.in_durable_context)

    def get_durable_operation_backend(self) -> durable.DurableOperationBackend[Any]:
        return _StepBackend(self.name, self._cost, stores_events=self._users_handler is not None)

    def get_default_run_id(self) -> str | None:
        """Identifies a run by the agent's name and its occurrence, as coordq identifies steps."""
        ctx = current_context()
        if ctx is None:
            return None
        name = _tool_call.get() + self.name
        try:
            waits, step = ctx._waits_of_run(), ctx._step  # noqa: SLF001 - both are ours
            number = waits.count(f"agent {name}", "step", name, inside=step)
        except InvalidInput as error:
            raise InvalidInput(
                f"The agent {self.name!r} runs in several asyncio tasks, or around a checkpoint, "
                "so a later attempt could mix up its runs. Give each an id that is the same in "
                'every attempt, such as agent.run(prompt, run_id=f"summary {url}").',
                code=error.code,
            ) from None
        return f"{ctx.idempotency_key}/{name}" + (f"#{number}" if number > 1 else "")

    def get_default_conversation_id(self, run_id: str) -> str | None:
        return durable.conversation_id_from_run_id(run_id) if self.in_durable_context else None

    async def wrap_run(self, ctx: ai.RunContext[Any], *, handler: Any) -> ai.AgentRunResult[Any]:
        """Runs the agent with its own count of completed steps."""
        if not self.in_durable_context:
            return await super().wrap_run(ctx, handler=handler)
        try:
            with set_temporarily(_completed, Counter()), durable.replay_scope():
                return await super().wrap_run(ctx, handler=handler)
        except Exception as error:
            if durable.is_non_retryable(error):
                setattr(error, REPLAYED, True)
            raise

    async def wrap_tool_execute(self, ctx: ai.RunContext[Any], **call: Any) -> Any:
        """Runs a tool. If it is no step, agents inside it get its key as their prefix."""
        is_step = call["tool_def"].durable is not False
        prefix = "" if is_step else _key(self.name, ctx, f"{ctx.tool_name}[{ctx.tool_call_id}]/")
        try:
            with set_temporarily(_tool_call, prefix):
                return await super().wrap_tool_execute(ctx, **call)
        except InvalidInput as error:
            if error.code != "inside-step" or not is_step:
                raise
            advice = f"The tool {ctx.tool_name!r} is a step: to let it wait, give it durable=False."
            raise InvalidInput(f"{error.message} {advice}", code=error.code) from error

    async def handle_deferred_tool_calls(
        self, ctx: ai.RunContext[Any], *, requests: ai.DeferredToolRequests
    ) -> ai.DeferredToolResults | None:
        """Asks for one approval for each call. The model is told of a rejection, with its note."""
        if not self._approvals or (task := current_context()) is None:
            return None
        results = ai.DeferredToolResults()
        for call in requests.approvals:
            key = _key(self.name, ctx, f"{call.tool_name}[{call.tool_call_id}]")
            args = requests.validated_args.get(call.tool_call_id, call.args_as_dict())
            proposal = {"tool": call.tool_name, "args": args}
            timeout = self._approval_timeout
            try:
                approval = await task.wait_approval(key, proposal=proposal, timeout=timeout)
                results.approvals[call.tool_call_id] = _approved(approval.value)
            except ApprovalRejected as error:
                results.approvals[call.tool_call_id] = ai.ToolDenied(error.message)
        return results

    async def _emit_text(
        self, run: ai.RunContext[Any], events: AsyncIterable[ai.AgentStreamEvent]
    ) -> None:
        """Streams the model's text to the task's output, and the events to the user's handler."""

        async def emitting() -> AsyncIterator[ai.AgentStreamEvent]:
            ctx = current_context()
            async for event in events:
                if ctx is not None and (text := _text_of(event)):
                    await ctx.emit(text)
                yield event

        stream = emitting()
        if self._users_handler is not None:
            await self._users_handler(run, stream)
        # Emit whatever the user's handler has not read.
        async for _ in stream:
            pass


class _StepBackend(durable.JournalCallableOperationBackend[Any]):
    """Runs each operation of an agent as a step."""

    def __init__(
        self, name: str, cost: Callable[[ai.ModelResponse], float], *, stores_events: bool
    ) -> None:
        config = durable.RoleBasedOperationConfig[Any](model={}, event={}, capability={}, tool={})
        super().__init__(agent_name=name, config=config)
        self._name = name
        self._cost = cost
        self._stores_events = stores_events

    def bind(self, operation: durable.DurableOperation[Any, Any, Any]) -> Any:
        """Makes the calls of a model report their cost, and has `project` describe each call."""

        async def spending(params: Any) -> Any:
            result = await operation.handler(params)
            response = getattr(result, "response", result)
            if isinstance(response, ai.ModelResponse) and (ctx := current_context()):
                ctx.spend(self._cost(response))
            return result

        handler = spending if operation.config_role == "model" else operation.handler
        return super().bind(replace(operation, handler=handler, cache_identity=self))

    def project(self, params: Any) -> tuple[object, ...]:
        """Hands `execute` the context of the operation, and its event if it has one."""
        run = getattr(params, "ctx", None) or params.run_context
        return run, getattr(params, "event", None)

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
        run, event = cache_key
        ctx = current_context()
        if ctx is None or (event and not self._stores_events):
            return await body()
        label = name.removeprefix(f"{self._name}__")
        call_id = getattr(event or run, "tool_call_id", None)
        if isinstance(operation_id, durable.ModelRequestId):
            label = "model"  # whichever answers, so that a later run gets the answer of a fallback
        elif isinstance(operation_id, durable.ToolsetCallToolId):
            label = run.tool_name
        key = _key(self._name, run, f"{label}[{call_id}]" if call_id else label)
        # Pydantic AI repeats an operation from other asyncio tasks, so coordq cannot count it.
        completed = _completed.get(Counter())
        call = _Operation(body)
        numbered = _short(f"{key} {completed[key] + 1}") if completed[key] else key
        result = await ctx.step(numbered, _Operation.run, call)
        completed[key] += 1
        durable.record_durable_unit(executed=call.ran)
        return result


@dataclass
class _Operation:
    """The function of a step. All are equal, so that one after a failure is a retry of the step."""

    body: Callable[[], Awaitable[object]] = field(compare=False)
    ran = False  # no field, since a call whose arguments have changed is no retry

    async def run(self) -> Any:
        self.ran = True
        return await self.body()


def _approved(edited: object) -> ai.ToolApproved | ai.ToolDenied:
    """Converts the value of an approval to Pydantic AI's answer for a tool call.

    A reviewer who sends a value has not agreed to the original call, so that call never runs.
    """
    if edited is None:
        return ai.ToolApproved()
    if isinstance(edited, dict) and isinstance(edited.get("args"), dict):
        return ai.ToolApproved(override_args=edited["args"])
    return ai.ToolDenied(f"The call did not run. The reviewer asks for this change: {edited!r}")


def _key(agent: str, run: ai.RunContext[Any] | None, label: str) -> str:
    """Returns the key of a step, `<run>/<turn>/<label>`."""
    if run is None:
        return _short(f"{agent}/{label}")
    # An id from `get_default_run_id` is `<idempotency key>/<name>`. Any other is the user's own.
    prefix, slash, name = (run.run_id or "").partition("/")
    if not (slash and prefix.startswith("coordq:")):
        name = f"{agent}[{run.run_id}]"
    return _short(f"{name}/{run.run_step}/{label}")


def _short(key: str) -> str:
    """Returns the key, or if it is too long its beginning and a hash."""
    return key if len(key) <= KEY_MAX else f"{key[: KEY_MAX - 25]}~{digest(key)}"


def _text_of(event: ai.AgentStreamEvent) -> str:
    if isinstance(event, ai.PartStartEvent) and isinstance(event.part, ai.TextPart):
        return event.part.content
    if isinstance(event, ai.PartDeltaEvent) and isinstance(event.delta, ai.TextPartDelta):
        return event.delta.content_delta
    return ""
