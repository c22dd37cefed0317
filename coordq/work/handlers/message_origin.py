"""The fields of a handler's outgoing messages that coordq derives from the run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from coordq.base import tracing
from coordq.errors import InvalidOption
from coordq.work.tasks.calls.claim import ClaimLike
from coordq.work.tasks.origin import Origin, job_of

_RESERVED: Final = (
    "sender",
    "causation_id",
    "id",
    "once",
    "origin",
    "owner_id",
    "question_key",
    "hops",
    "via",
    "repliers",
)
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


def origin_of(claim: ClaimLike, message: Any = None) -> dict[str, Any]:
    """Returns the options that tie an outgoing message to the task or message that causes it."""
    message = message or claim.message
    correlation = job_of(claim) if message is None else message.correlation_id
    origin = Origin.of(claim)
    if tracing.is_in_span_of(claim):
        # The message continues the span in which it is sent, which has not begun yet.
        origin = origin._replace(trace={})
    return {
        "causation_id": claim.id,
        "correlation_id": correlation or claim.id,
        "tenant": claim.spec.tenant,
        "origin": origin,
    }
