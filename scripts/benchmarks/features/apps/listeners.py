"""Listeners that only count. With GROUPS in the environment, that many groups share a topic."""

# ruff: noqa: ARG001, D103
from __future__ import annotations

import os

from benchmarks.features.apps.link import count
from coordq import Agent, Context

desk = Agent("desk")
guest = Agent("guest")


def add_listener(name: str, topic: str, *, ordered: bool = False) -> None:
    async def listener(batch: str, size: int, text: str) -> None:
        count(batch, size)

    listener.__name__ = listener.__qualname__ = name
    desk.on(topic, ordered=ordered)(listener)


if groups := int(os.environ.get("GROUPS", "0")):
    for number in range(groups):
        add_listener(f"fan{number}", "fan")
else:
    add_listener("ordered", "ordered.*", ordered=True)
    add_listener("spread", "spread.*")

    @desk.on("threaded")
    def threaded(batch: str, size: int, text: str) -> None:
        count(batch, size)

    @desk.on("relay")
    async def relay(ctx: Context, batch: str, size: int, text: str) -> None:
        await ctx.publish("plain", {"batch": batch, "size": size, "text": text})

    @desk.on()
    async def answer(text: str) -> str:
        return text

    @guest.on()
    async def hear(batch: str, size: int, text: str) -> None:
        count(batch, size)


add_listener("plain", "plain")
