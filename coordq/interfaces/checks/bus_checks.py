"""Checks of topics, their consumers, and the delivery of messages."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import TYPE_CHECKING, Final

from coordq.base import clock
from coordq.base.durations import format_duration
from coordq.base.wording import join_names
from coordq.engine.codes import BUS
from coordq.fleet.bus.calls.queries import deletion_hint, describe_lags
from coordq.interfaces.checks.finding import CheckFinding, finding
from coordq.interfaces.masking import mask_dead_message
from coordq.interfaces.text_format import one_line

if TYPE_CHECKING:
    from coordq.interfaces.checks.inspection import Inspection


TOPIC: Final = "coordq-check"
"""The topic for test messages.

All checks reuse this name, because each new topic would add time series to the metrics.
"""
MESSAGES: Final = 5


def check_full_channels(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports full topics and mailboxes.

    For the first one listed, the report also names the consumer groups that have fallen behind.
    """
    channels = inspection.read(inspection.client.bus.full_channels)
    if not channels:
        yield finding("topics", "ok", "no topic or mailbox is full")
        return
    first, *others = [channel.name for channel in channels]
    subject = f"the mailbox {first}" if first.startswith("@") else f"the topic {first}"
    also = f" Also full: {join_names(others)}." if others else ""
    message = f"{subject} is full: {describe_lags(channels[0].lags)}.{also} See `coordq bus groups`"
    found = finding("topics", "bad", one_line(message), full=[first, *others])
    found = found.with_title(f"Full: {subject}")
    yield found.with_link("See who is behind", "/agents", view="topics", channel=first)


def check_consumers(inspection: Inspection) -> Iterator[CheckFinding]:
    """Warns about consumer groups that have unread messages but no live consumer."""
    client = inspection.client
    silent_ms = clock.redis_now_ms() - BUS.CONSUMER_SILENT_MS
    unread = {
        view.name: view.lag
        for view in sorted(inspection.read(client.bus.groups), key=lambda view: -view.lag)
        if view.lag and max(view.consumers.values(), default=0) < silent_ms
    }
    if unread:
        message = f"without a consumer, {describe_lags(unread)}.{deletion_hint(unread)}"
        # This is only a warning, because the messages are kept until a consumer returns.
        found = finding("consumers", "warn", one_line(message), lags=unread)
        found = found.with_title("Messages that nobody reads")
        yield found.with_link("See the groups", "/agents", view="topics")


def check_dead_messages(inspection: Inspection) -> Iterator[CheckFinding]:
    """Names the newest dead letter of the bus, if there is one."""
    for letter in inspection.client.bus.dead_letters.list(limit=1):
        reason = mask_dead_message(letter)["reason"]
        message = (
            f"there are dead letters, the newest on {letter.channel} ({reason}). "
            "See `coordq bus dead-letter list`"
        )
        found = finding("messages", "warn", one_line(message)).with_title("Failed messages")
        yield found.with_link("Review the messages", "/dead-letters/messages")


def check_delivery(inspection: Inspection) -> Iterator[CheckFinding]:
    """Sends a few messages to this process through the bus, and checks the median latency."""
    bus = inspection.client.bus
    timeout_s = inspection.timeout_s
    limit_s = inspection.latency_max_s
    took_s = []
    with bus.subscribe(TOPIC) as subscription:
        for _ in range(MESSAGES):
            began = clock.monotonic()
            sent = bus.publish(TOPIC, None, on_full="reject")
            while (delivery := subscription.receive(timeout_s)) and delivery.message.id != sent.id:
                delivery.ack()  # Discard a test message from another run of this check.
            if delivery is None:
                message = f"a message did not arrive within {format_duration(timeout_s * 1000)}"
                yield finding("latency", "bad", message)
                return
            took_s.append(clock.monotonic() - began)
            delivery.ack()
    message = f"a message took {median(took_s) * 1000:.1f} ms, and may take {limit_s * 1000:g} ms"
    yield finding("latency", "ok" if median(took_s) < limit_s else "bad", message)
