"""Validates the causal-order options of publishers and subscriptions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from coordq.base.number_validation import whole
from coordq.errors import InvalidOption, invalid_time
from coordq.fleet.bus.causal.clock import CausalContext
from coordq.work.tasks import arguments

TIMEOUT_S: Final = 5.0
TIMEOUT_MAX_S: Final = 3600.0
BUFFER_SIZE: Final = 256
BUFFER_SIZE_MAX: Final = 10_000


def check_context(causal: object, *, once: bool = False) -> None:
    """Raises InvalidOption unless `causal` is None or a CausalContext.

    Also raises InvalidOption if a context is combined with `once=True`.
    """
    if causal is None:
        return
    if not isinstance(causal, CausalContext):
        raise InvalidOption(f"causal={causal!r:.60}: give a coordq.CausalContext.", option="causal")
    if once:
        raise InvalidOption(
            "once=True and causal= cannot be combined: a repeated message would have another place "
            "in the order. In a handler, publish it with `ctx.client.bus`.",
            option="causal",
        )


@dataclass(frozen=True, slots=True)
class CausalOptions:
    """How a subscription keeps causal order."""

    timeout_s: float = TIMEOUT_S
    """How long a message waits for the messages that it depends on."""
    buffer_size: int = BUFFER_SIZE
    """The maximum number of messages that wait for their predecessors."""
    context: CausalContext | None = None
    """The causal context that records each message delivered by this subscription.

    Messages that are later published with the context depend on all recorded messages.
    """


def causal_options(
    order: object,
    causal_timeout: object,
    causal_buffer_size: object,
    causal: CausalContext | None,
    *,
    ordered: object = None,
) -> CausalOptions | None:
    """Validates the causal-order arguments of `subscribe`.

    Returns None if causal order was not requested. Raises InvalidOption.
    """
    if order is None:
        for option, value in (
            ("causal_timeout", causal_timeout),
            ("causal_buffer_size", causal_buffer_size),
            ("causal", causal),
        ):
            if value is not None:
                raise InvalidOption(f"{option}= needs order='causal'.", option=option)
        return None
    if order != "causal":
        raise InvalidOption(f"order={order!r:.60}: use 'causal', or leave it out.", option="order")
    if ordered:
        raise InvalidOption(
            "ordered=True and order='causal' cannot be combined: causal order already preserves "
            "the order of each publisher that uses causal=.",
            option="order",
        )
    check_context(causal)
    size = BUFFER_SIZE
    if causal_buffer_size is not None:
        size = whole("causal_buffer_size", causal_buffer_size, least=1, most=BUFFER_SIZE_MAX)
    return CausalOptions(_timeout_s(causal_timeout), size, causal)


def _timeout_s(causal_timeout: object) -> float:
    if causal_timeout is None:
        return TIMEOUT_S
    seconds = arguments.timeout("causal_timeout", causal_timeout)
    if seconds is None or seconds > TIMEOUT_MAX_S:
        raise invalid_time(
            "causal_timeout",
            f"causal_timeout={causal_timeout!r}: give 0 to {TIMEOUT_MAX_S:g} seconds.",
        )
    return seconds
