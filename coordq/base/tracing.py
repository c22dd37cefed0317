"""Propagates the trace context to new tasks and messages, and opens spans if tracing is enabled.

`integrations/opentelemetry.py` sets `tracer`. While `tracer` is None, no spans are created, but
tasks and messages that a handler sends still inherit the handler's trace context.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import parse_qsl, urlencode

from coordq.base.handler_state import current_claims
from coordq.base.names import TRACEPARENT

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim

NoteResult = Callable[[Any], None]
_NO_SPAN: Final[AbstractContextManager[NoteResult]] = nullcontext(lambda _: None)
_NO_CONTEXT: Final[Mapping[str, str]] = {}
CONTEXT_MAX: Final = 8192
"""The maximum total length of trace headers other than traceparent, as in W3C Baggage."""


class Tracer(Protocol):
    """Creates spans. The methods are described in `integrations/opentelemetry.py`."""

    provider: Any

    def current_context(self) -> Mapping[str, str]: ...
    def current_traceparent(self) -> str: ...
    def clear_baggage(self) -> None: ...
    def sending(
        self, operation: str, destination: object, task: object
    ) -> AbstractContextManager[NoteResult]: ...
    def routing(self) -> AbstractContextManager[NoteResult]: ...
    def step(self, call: Any) -> AbstractContextManager[object]: ...
    async def process[ClaimT: CurrentClaim](
        self, claim: ClaimT, agent: str, run: Callable[[ClaimT], Awaitable[Any]]
    ) -> Any: ...
    def flush(self) -> None: ...


tracer: Tracer | None = None


def sending(
    operation: str, destination: object, task: object = None
) -> AbstractContextManager[NoteResult]:
    """Returns the span in which tasks or messages are sent.

    The context manager yields a callback that records the sent items on the span.
    """
    return _NO_SPAN if tracer is None else tracer.sending(operation, destination, task)


def shared_task_name(items: Sequence[Any]) -> str | None:
    """Returns the task name if all `enqueue_many` items have the same one, and None otherwise.

    The items have not been validated yet.
    """
    names = {str(item[0]) for item in items if isinstance(item, tuple | list) and item}
    return names.pop() if len(names) == 1 else None


def routing() -> AbstractContextManager[NoteResult]:
    """Returns a context manager that traces a routing decision as a span.

    The context manager yields a callback that records the result of the decision.
    """
    return _NO_SPAN if tracer is None else tracer.routing()


def step(call: Any) -> AbstractContextManager[object]:
    """Returns the span of one attempt of a step."""
    return _NO_SPAN if tracer is None else tracer.step(call)


def current_context() -> Mapping[str, str]:
    """Returns the current span's trace headers, falling back to the running handler's headers."""
    headers = tracer.current_context() if tracer is not None else None
    return headers or _handlers_context()


def current_traceparent() -> str:
    """Returns the current traceparent, or "". Unlike `current_context`, it never logs a warning."""
    traceparent = tracer.current_traceparent() if tracer is not None else ""
    return traceparent or _handlers_context().get("traceparent", "")


def _handlers_context() -> Mapping[str, str]:
    claims = current_claims.get()
    return context_of(claims[0]) if len(claims) == 1 else _NO_CONTEXT


def is_in_span_of(claim: CurrentClaim) -> bool:
    """Returns whether the current span belongs to `claim`. In a batch, it may belong to another."""
    return tracer is not None and list(current_claims.get()) == [claim]


def headers_of(claim: CurrentClaim) -> Mapping[str, str]:
    """Returns the headers of a claimed task or message, for trace propagators to read."""
    message = claim.message
    if message is None:
        return claim.spec.headers
    if not message.trace and not message.trace_headers:
        return _NO_CONTEXT
    return {"traceparent": message.trace, **dict(parse_qsl(message.trace_headers))}


def context_of(claim: CurrentClaim) -> Mapping[str, str]:
    """Returns the W3C baggage of a task or message, and its trace context if that is valid."""
    headers = headers_of(claim)
    if not headers:
        return _NO_CONTEXT
    is_valid = TRACEPARENT.match(headers.get("traceparent", ""))
    names = ("traceparent", "tracestate", "baggage") if is_valid else ("baggage",)
    return {name: headers[name] for name in names if name in headers}


def as_envelope(context: Mapping[str, str]) -> tuple[str, str]:
    """Converts a trace context to the values of a message's `trace` and `trace_headers` fields."""
    if not context:
        return "", ""
    others = {name: value for name, value in context.items() if name != "traceparent"}
    return context.get("traceparent", ""), urlencode(others, safe="=,;")
