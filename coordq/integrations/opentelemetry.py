"""Traces tasks, steps, messages and routing with OpenTelemetry. Needs `pip install 'coordq[otel]'`.

Spans and attributes follow the semantic conventions for messaging, version 1.45.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Any, Final

import coordq
from coordq.base import settings, tracing
from coordq.base.claim_protocols import CurrentClaim
from coordq.base.json_fields import parse_object
from coordq.errors import missing_extra
from coordq.work.process import logs
from coordq.work.tasks.calls.claim import is_message_claim
from coordq.work.tasks.control_exceptions import RateLimited, Snooze
from coordq.work.tasks.stored_error import error_fields, stored_message

try:
    from opentelemetry import baggage, context, propagate, trace
    from opentelemetry.context import Context as TraceContext
    from opentelemetry.trace import Link, SpanKind, StatusCode, TracerProvider
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError as missing:
    raise missing_extra("Traces need the package opentelemetry-api", "otel") from missing

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim
    from coordq.fleet.routing.model import RouteDecision
    from coordq.work.replay.steps.steps import StepCall
    from coordq.work.tasks.calls.finish import TaskOutcome

_W3C: Final = TraceContextTextMapPropagator()
_log = logging.getLogger("coordq")


def instrument(tracer_provider: TracerProvider | None = None) -> None:
    """Turns tracing on for all clients and handlers of this process.

    Call it in the application, and in the module that defines the tasks of a worker. The call is
    not needed when `OTEL_EXPORTER_OTLP_ENDPOINT` or `OTEL_TRACES_EXPORTER` is set.

    Workers and commands turn tracing on if one of those variables or
    `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` is set. Spans are sent over HTTP, unless
    `OTEL_EXPORTER_OTLP_PROTOCOL` is `grpc`. `OTEL_TRACES_EXPORTER=console` prints them instead.
    `OTEL_PYTHON_DISABLED_INSTRUMENTATIONS=coordq` turns off coordq's spans, and keeps those of
    other libraries. Workers under `coordq fleet up` inherit its variables, and a group can set its
    own, as in `environment = { OTEL_SERVICE_NAME = "mail" }`. No task fails when the collector is
    down, but its spans are lost.

    Spans follow OpenTelemetry's conventions for messaging. They are named after their task or
    topic, `messaging.destination.name` has the queue, and `messaging.message.id` the ID of the task
    or message. There are four kinds:

    - `send` is for enqueueing, spawning, starting a flow and publishing.
    - `process` is for each run of a task or listener. It has `coordq.task.name`, `coordq.attempt`,
      `coordq.outcome`, `coordq.flow.id`, `coordq.tenant` and `gen_ai.agent.name`. A run that has
      failed has the status "error" with the exception, and `coordq.step` and `coordq.step_attempt`
      if a step has failed.
    - `step` is for each attempt of a step, and is named after the first word of its key. It has
      `coordq.step`, `coordq.step_attempt`, and in `coordq.step_cost` what the attempt has reported
      with `ctx.spend`. Its `coordq.outcome` is `succeeded`, `failed`, `postponed` or `interrupted`.
    - `route` is for a routing decision. It has `coordq.routing.route`, `coordq.routing.rule` and
      `coordq.routing.score`.

    One `process` span covers a run with its short waits and retries. After a longer wait, the
    replay has a span of its own. Pydantic AI's spans for models and tools are left out of a replay.
    Its span `invoke_agent` appears in each run, and its usage includes the replayed calls, so add
    up the tokens of the `chat` spans instead.

    The propagators that you have configured are used, and W3C Trace Context is always added. Set
    `OTEL_PROPAGATORS=tracecontext` to leave baggage out. A worker without OpenTelemetry still
    passes on the W3C headers.

    If baggage has more than 8,192 characters, a warning is logged, and the task is enqueued without
    all or some of it. A batch of several tasks runs without baggage, since they may belong to
    different users. A message that one of its tasks publishes has the baggage of that task.

    Args:
        tracer_provider: Where the spans go. Default: the global provider, which the application
            may also set later.
    """
    tracing.tracer = SpanMaker(tracer_provider)


def uninstrument() -> None:
    """Turns tracing off. An incoming trace context is still passed on to new tasks and messages."""
    tracing.tracer = None


class SpanMaker:
    """Creates coordq's spans. `base/tracing.py` has the hooks that call this class."""

    def __init__(self, provider: TracerProvider | None) -> None:
        self.provider = provider
        self._tracer = trace.get_tracer("coordq", coordq.__version__, provider)
        self._refused_size = 0

    def current_context(self) -> dict[str, str]:
        """Returns the headers that propagate the current span and baggage, if there are any.

        The configured propagator creates the headers. W3C Trace Context is always included, since
        log lines and processes without OpenTelemetry understand no other format.
        """
        trace_context: dict[str, str] = {}
        _W3C.inject(trace_context)
        headers = dict(trace_context)
        propagate.inject(headers)
        size = sum(len(value) for name, value in headers.items() if name not in trace_context)
        if size <= tracing.CONTEXT_MAX:
            return headers
        # Drop oversized baggage with a warning instead of raising an error. Baggage often comes
        # from an external request, which must not be able to make an enqueue fail.
        # Warn only when the size changes, so that a bulk enqueue or a flow logs a single warning.
        if size != self._refused_size:
            self._refused_size = size
            _log.warning(
                "the baggage is not passed on, because it has %d characters (the limit is %d): "
                "pass large values as arguments",
                size,
                tracing.CONTEXT_MAX,
            )
        return trace_context

    def current_traceparent(self) -> str:
        """Returns the W3C traceparent of the current span; "" outside a span."""
        headers: dict[str, str] = {}
        _W3C.inject(headers)
        return headers.get("traceparent", "")

    def clear_baggage(self) -> None:
        """Removes the baggage for the rest of the current asyncio task."""
        context.attach(baggage.clear())

    @contextmanager
    def sending(
        self, operation: str, destination: object, task: object
    ) -> Iterator[tracing.NoteResult]:
        """Runs the block in a producer span.

        Yields a function that adds the result to the span: the ID of the task or message that was
        sent, or the size of a batch.

        Args:
            destination: The queue, channel or flow. None if there are several.
            task: The task name. None for messages, and for a batch with different task names.
        """
        name, attributes = _messaging("send", operation, destination, task)
        with self._tracer.start_as_current_span(
            name, kind=SpanKind.PRODUCER, attributes=attributes
        ) as span:

            def note(sent: Sequence[Any]) -> None:
                if len(sent) == 1:
                    span.set_attribute("messaging.message.id", getattr(sent[0], "id", sent[0]))
                else:
                    span.set_attribute("messaging.batch.message_count", len(sent))

            try:
                yield note
            except Exception as error:
                span.set_attribute("error.type", getattr(error, "code", type(error).__name__))
                raise

    @contextmanager
    def routing(self) -> Iterator[tracing.NoteResult]:
        """Traces the block as a span. Yields a function that records the routing decision on it."""
        with self._tracer.start_as_current_span("route") as span:

            def note(decision: RouteDecision) -> None:
                span.set_attribute("coordq.routing.route", decision.route or "")
                span.set_attribute("coordq.routing.rule", decision.rule)
                span.set_attribute("coordq.routing.score", decision.score)
                span.set_attribute("coordq.routing.cache_hit", decision.cached != "no")

            yield note

    @contextmanager
    def step(self, call: StepCall) -> Iterator[None]:
        """Runs a step's function in a span. A replayed step has no span."""
        # Name the span after only the first word of the step key. The rest is often an ID or URL,
        # which would create too many distinct span names.
        first_word = re.split(r"[ :\[]", stored_message(call.key))[0]
        # OpenTelemetry's automatic exception recording is off, because it would not mask secrets.
        with self._tracer.start_as_current_span(
            f"step {first_word}", record_exception=False, set_status_on_exception=False
        ) as span:
            outcome = "interrupted"
            try:
                yield
                outcome = "succeeded"
            except RateLimited, Snooze:
                outcome = "postponed"
                raise
            except Exception as error:
                outcome = "failed"
                _record_error(span, error_fields(error))
                raise
            finally:
                # Set this step's attributes last. If a nested step failed, `_record_error` has put
                # the nested step's name on this span, and that name must be overwritten.
                span.set_attributes(_step_attributes(call) | {"coordq.outcome": outcome})

    async def process[ClaimT: CurrentClaim](
        self,
        claim: ClaimT,
        agent: str,
        run: Callable[[ClaimT], Awaitable[TaskOutcome | None]],
    ) -> TaskOutcome | None:
        """Runs a task or listener in a consumer span, whose parent is the sender's span."""
        task = claim.name if claim.message is None else None
        name, attributes = _messaging("process", "process", claim.queue, task)
        with _continuing(claim):
            sender = trace.get_current_span().get_span_context()
            with self._tracer.start_as_current_span(
                name,
                kind=SpanKind.CONSUMER,
                attributes=attributes | _run_attributes(claim, agent),
                links=[Link(sender)] if sender.is_valid else None,
            ) as span:
                outcome = await run(claim)
                span.set_attribute("coordq.outcome", "lost" if outcome is None else outcome.kind)
                if outcome is not None and outcome.kind in {"retry", "failed"}:
                    _record_error(span, parse_object(outcome.body))
                return outcome

    def flush(self) -> None:
        """Waits until all ended spans are exported. Called just before the process exits."""
        provider = self.provider or trace.get_tracer_provider()
        if hasattr(provider, "force_flush"):
            provider.force_flush()


@contextmanager
def _continuing(claim: CurrentClaim) -> Iterator[None]:
    """Runs the block in the trace context (parent span and baggage) of a task or message."""
    headers = tracing.headers_of(claim)
    # Start from an empty trace context, because the current one may hold an unrelated span.
    configured = propagate.extract(headers, TraceContext())
    token = context.attach(_W3C.extract(headers, configured))
    try:
        yield
    finally:
        context.detach(token)


def _messaging(
    kind: str, operation: str, destination: object, task: object
) -> tuple[str, dict[str, Any]]:
    """Returns the name and the attributes of a span.

    The name contains the task name if there is one, and otherwise the destination. If the
    destination is a session, the word "session" replaces its ID, to avoid creating too many
    distinct span names.
    """
    attributes = {
        "messaging.system.name": "coordq",
        "messaging.operation.type": kind,
        "messaging.operation.name": operation,
    }
    if isinstance(destination, str):
        attributes["messaging.destination.name"] = destination
    if isinstance(task, str):
        return f"{kind} {task}", attributes | {"coordq.task.name": task}
    if not isinstance(destination, str):
        return kind, attributes
    if destination.startswith("~"):
        return f"{kind} session", attributes | {"gen_ai.conversation.id": destination[1:]}
    return f"{kind} {destination}", attributes


def _run_attributes(claim: CurrentClaim, agent: str) -> dict[str, Any]:

    attributes = {
        "messaging.message.id": claim.id,
        "messaging.client.id": logs.configured.get("who"),
        "gen_ai.agent.name": agent,
        "coordq.task.name": claim.name,
        "coordq.attempt": claim.attempt,
        "coordq.flow.id": claim.spec.flow,
        "coordq.tenant": claim.spec.tenant,
    }
    if is_message_claim(claim):
        attributes["messaging.consumer.group.name"] = claim.group
        attributes["messaging.message.conversation_id"] = claim.message.correlation_id
    return {name: value for name, value in attributes.items() if value}


def _step_attributes(call: StepCall) -> dict[str, Any]:
    claim = call.scope.run.claim
    return {
        "messaging.message.id": claim.id,
        "coordq.task.name": claim.name,
        "coordq.step": stored_message(call.id),
        "coordq.step_attempt": call.attempt,
        "coordq.step_cost": call.cost,
    }


def _record_error(span: trace.Span, error: dict[str, Any]) -> None:
    kind = str(error.get("type", ""))
    message = str(error.get("message", ""))
    span.set_attribute("error.type", kind)
    if "step" in error:
        span.set_attribute("coordq.step", error["step"])
        span.set_attribute("coordq.step_attempt", error.get("attempt", 0))
    span.set_status(StatusCode.ERROR, f"{kind}: {message}")
    attributes = {
        "exception.type": kind,
        "exception.message": message,
        "exception.stacktrace": str(error.get("traceback", "")),
    }
    span.add_event("exception", attributes)


def start(*, own_process: bool) -> None:
    """Turns tracing on as configured by the `OTEL_*` environment variables.

    See `trace_export.start_from_environment`.
    """
    if tracing.tracer is None:
        instrument()
    has_provider = tracing.tracer is not None and tracing.tracer.provider is not None
    is_unset = isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)
    if own_process and is_unset and not has_provider:
        try:
            _set_up_sdk()
        except Exception as error:  # noqa: BLE001 - whatever an exporter raises, tasks must run
            _log.warning("no spans are exported; check the OTEL_* variables: %s", error)


def _set_up_sdk() -> None:
    """Sets the global tracer provider, with the exporters from the `OTEL_*` variables."""
    exporters = entry_points(group="opentelemetry_traces_exporter")
    names = settings.trace_exporters()
    if absent := [name for name in names if name not in exporters.names]:
        _log.warning(
            "no spans are exported, because the exporter %s is not installed: "
            "pip install opentelemetry-sdk opentelemetry-exporter-otlp",
            absent[0],
        )
        return
    from opentelemetry.sdk import trace as sdk
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    provider = sdk.TracerProvider()
    for name in names:
        provider.add_span_processor(BatchSpanProcessor(exporters[name].load()()))
    trace.set_tracer_provider(provider)
