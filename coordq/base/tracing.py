"""Passes the trace on to new tasks and messages, and opens spans if tracing is on.

While it is off, `tracer` is None: no span is made, and what a handler sends only inherits the trace
context of its own task or message. `integrations/opentelemetry.py` sets a tracer.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Final

from coordq.base import features, settings
from coordq.base.blocking_waits import current_claims
from coordq.base.names import TRACEPARENT
from coordq.errors import InvalidSetting

if TYPE_CHECKING:
    from coordq.integrations.opentelemetry import SpanMaker

NoteResult = Callable[[Any], None]
_NO_SPAN: Final[AbstractContextManager[NoteResult]] = nullcontext(lambda _: None)
_NO_CONTEXT: Final[Mapping[str, str]] = {}

tracer: SpanMaker | None = None


def start_from_environment(*, own_process: bool = False) -> None:
    """Turns tracing on if the variables of OpenTelemetry ask for it.

    Args:
        own_process: The process is a worker or a command, so nobody else may set up the SDK.
    """
    if not settings.wants_traces():
        return
    try:
        with features.loading:
            from coordq.integrations.opentelemetry import start
    except InvalidSetting as error:
        if own_process:  # in an application the variables may be meant for other libraries
            logging.getLogger("coordq").warning("OTEL_* variables are set. %s", error)
        return
    start(own_process=own_process)


def sending(operation: str, destination: object) -> AbstractContextManager[NoteResult]:
    """Returns the span in which tasks or messages are sent.

    It yields a function to note a list of them.
    """
    return _NO_SPAN if tracer is None else tracer.sending(operation, destination)


def routing() -> AbstractContextManager[NoteResult]:
    """Returns the span of a routing decision. It yields a function to note the decision."""
    return _NO_SPAN if tracer is None else tracer.routing()


def current_context() -> Mapping[str, str]:
    """Returns the W3C trace headers of the current span, or else of the running handler."""
    if tracer is not None:
        headers = tracer.current_context()
        if headers:
            return headers
    claims = current_claims.get()
    return context_of(claims[0]) if len(claims) == 1 else _NO_CONTEXT


def context_of(claim: Any) -> Mapping[str, str]:
    """Returns the W3C trace context that a task or message came with, if it is valid."""
    message = getattr(claim, "message", None)
    headers = {"traceparent": message.trace} if message else getattr(claim.spec, "headers", None)
    if not headers or not TRACEPARENT.match(headers.get("traceparent", "")):
        return _NO_CONTEXT
    return {name: headers[name] for name in ("traceparent", "tracestate") if name in headers}
