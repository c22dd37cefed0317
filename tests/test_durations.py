"""A timedelta counts in full. Its attribute `seconds` would drop days and fractions of a second."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from coordq import Backoff, Batch, Client, Quorum, RateLimited, Retry, Snooze
from coordq.coordination.memory.validation import ttl_ms
from coordq.coordination.plans.items import _stored_value
from coordq.errors import InvalidInput
from coordq.fleet.bus.calls.consumer_group import new_group
from coordq.fleet.bus.model import _expires_ms
from coordq.work.limits.api import _pause_ms
from coordq.work.limits.model import _check_period
from coordq.work.schedules.model import _to_ms
from coordq.work.tasks.calls.approvals_and_signals import send_signal
from coordq.work.tasks.options.model import options_to_json
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.progress import make_progress

CONVERSIONS: dict[str, Callable[[Any], object]] = {
    "signal": lambda time: send_signal(0, "go", ttl=time, nonce="n").args,
    "task option": lambda time: to_seconds("delay", time),
    "backoff": Backoff.fixed,
    "batch": lambda time: Batch(delay=time).delay_s,
    "retry": lambda time: Retry(time).after,
    "snooze": lambda time: Snooze(time).seconds,
    "rate limited": lambda time: RateLimited(time).seconds,
    "progress": lambda time: make_progress(1, remaining=time),
    "pause of a limit": _pause_ms,
    "period of a limit": lambda time: _check_period("rate", time, time),
    "schedule": lambda time: _to_ms("every", time, least_s=0),
    "option of a schedule": lambda time: options_to_json({"timeout": time}),
    "message": _expires_ms,
    "consumer group": lambda time: new_group("g", "topic", visibility=time),
    "memory": lambda time: ttl_ms(time, "note"),
    "estimate of an item": lambda time: _stored_value("item", "estimate", time),
    "quorum": lambda time: Quorum(timeout=time),
}


@pytest.mark.parametrize("name", CONVERSIONS)
def test_a_timedelta_means_the_same_as_its_seconds(name: str) -> None:
    """Where more than a day is too long, both forms are refused."""
    convert = CONVERSIONS[name]
    assert convert(timedelta(seconds=30.5)) == convert(30.5)

    over_a_day = timedelta(days=1, seconds=30)
    try:
        expected = convert(86_430)
    except InvalidInput:
        with pytest.raises(InvalidInput):
            convert(over_a_day)
    else:
        assert convert(over_a_day) == expected


def test_a_head_start_of_a_day_is_refused(client: Client) -> None:
    """Without its days it would be zero, which turns the head start off."""
    with pytest.raises(InvalidInput):
        client.memory.prefer_better_agents(timedelta(days=1))
