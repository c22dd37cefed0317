"""Listeners that answer each other for ever are stopped."""

from __future__ import annotations

from coordq.work.handlers.hop_limit import VIA_MAX, next_hop
from coordq.work.tasks.options.spec import MessageChain
from tests.raising import raises_code


def test_the_last_allowed_hop_is_made_and_the_next_one_names_the_loop() -> None:
    """Each channel is listed once, however often the message has passed it."""
    message = MessageChain(channel="ping", via="ping pong", hops=4, repliers="")

    assert next_hop(message, "pong", max_hops=5) == {"hops": 5, "via": "pong ping"}
    with raises_code("hop-limit-exceeded", match="reached: pong -> ping -> pong"):
        next_hop(message, "pong", max_hops=4)


def test_a_long_way_loses_its_oldest_channels() -> None:
    """The bus would refuse the envelope."""
    channel = "c" * (VIA_MAX - len("new "))
    message = MessageChain(channel=channel, via="old new", hops=2, repliers="")

    assert next_hop(message, "next")["via"] == f"new {channel}"
