"""The fields of a handler's outgoing messages that coordq derives from the run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from coordq.base import tracing
from coordq.base.handler_state import current_claims
from coordq.errors import InvalidOption
from coordq.work.tasks.calls.claim import ClaimLike

_RESERVED: Final = ("sender", "causation_id", "id", "once", "hops", "via", "repliers")
"""Message options that coordq derives from the current run. A handler cannot set them."""


def sending_method(topic: object) -> str:
    """Returns the name of the method that sends to a topic, for error messages."""
    return "send" if str(topic).startswith("@") else "publish"


def reject_reserved(options: Mapping[str, Any]) -> None:
    """Raises InvalidOption if a handler has set an option that is derived from its run."""
    for option in _RESERVED:
        if option in options:
            raise InvalidOption(
                f"A handler cannot set {option}=: coordq derives it from the current message or "
                "task. To set it yourself, use `ctx.client.bus`.",
                option=option,
            )


def origin_of(claim: ClaimLike) -> dict[str, str]:
    """Returns the causation, correlation, tenant and trace fields of an outgoing message."""
    message = claim.message
    correlation = claim.spec.flow if message is None else message.correlation_id
    # A message normally continues the trace of the current span. But in a batch, the current span
    # may belong to another task. In that case, use the trace context stored with this task.
    in_own_span = tracing.tracer is not None and list(current_claims.get()) == [claim]
    trace, trace_headers = tracing.as_envelope({} if in_own_span else tracing.context_of(claim))
    return {
        "causation_id": claim.id,
        "correlation_id": correlation or claim.id,
        "tenant": claim.spec.tenant or "",
        "trace": trace,
        "trace_headers": trace_headers,
    }
