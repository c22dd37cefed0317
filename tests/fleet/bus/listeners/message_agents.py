"""Agents with message handlers for tests of workers, and helpers that send them messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from uuid import uuid4

from coordq import Client
from coordq.engine import keys
from coordq.fleet.bus import keys as bu_keys
from coordq.fleet.bus.calls.publish import publish, read_reply
from coordq.fleet.bus.dead_letters.calls import DeadMessage, list_dead_letters
from coordq.fleet.bus.model import encode_message

NewListeningWorker = Callable[..., Any]
"""Starts a worker whose agents handle messages."""
ReadNotes = Callable[[str], list[list[str]]]
"""Reads the words of each line that handlers have written to a file."""

AGENT = """
    import asyncio
    import json
    import os
    import time
    from pathlib import Path
    from typing import Any
    from coordq import Agent, Context, Depends, Middleware, Reject

    HERE = Path(__file__).parent

    def note(kind: str, *words: object) -> None:
        with (HERE / kind).open("a") as file:
            file.write(" ".join(map(str, words)) + "\\n")

    class Counts(Middleware):
        async def before_run(self, ctx, args):
            note("before", ctx.name, ctx.queue)

    def greeting() -> str:
        return "hello"

    agent = Agent("ada", middleware=[Counts()])
    other = Agent("bob")

    @agent.on("orders.*")
    async def hears(ctx: Context, number: int) -> None:
        note("hears", number, ctx.attempt, os.getpid())

    @agent.on("slow.*", visibility_timeout=4, concurrency=2)
    async def gated(ctx: Context, path: str) -> None:
        note("gated", ctx.attempt, os.getpid())
        while not Path(path).exists():
            await asyncio.sleep(0.02)

    @agent.on("rough.*", max_deliveries=2)
    async def fails(ctx: Context, number: int) -> None:
        note("fails", number, ctx.attempt)
        raise (Reject("no use") if number == 0 else ValueError(f"unlucky {number}"))

    @agent.on("threads.*")
    def threaded(number: int, hello: str = Depends(greeting)) -> None:
        note("threaded", number, hello)

    @agent.on("news", fanout=True)
    async def told(body: Any) -> None:
        note("told", body, os.getpid())

    @agent.on("steps", ordered=True)
    async def steps(number: int) -> None:
        note("steps", "begin", number)
        await asyncio.sleep(0.01)
        note("steps", "end", number)

    @agent.on()
    async def reads(ctx: Context, body: str) -> str:
        note("reads", body, ctx.message.sender)
        return body.upper()

    @agent.on(kind="parts")
    def in_parts(ctx: Context, body: list[str]) -> None:
        for part in body:
            ctx.reply(part, last=False)
        ctx.reply("done")

    @other.on("task.*")
    async def hears_of_tasks(ctx: Context, id: str = "", kind: str = "", body: Any = None) -> None:
        note("hears_of_tasks", ctx.message.topic, json.dumps(body))

    @agent.task
    async def done() -> None: ...

    @other.on("orders.*")
    async def listens_too(number: int) -> None:
        note("listens_too", number)
"""


def send(client: Client, channel: str, *bodies: Any, **options: Any) -> list[str]:
    """Publish a message for each body, and return the ids."""
    messages = [encode_message(channel, body, **options) for body in bodies]
    published = client.engine.run(publish(0, messages, mode="reject", nonce=uuid4().hex))
    assert all(one.receivers for one in published), "a group receives it"
    return [one.id for one in published]


def dead_messages(client: Client) -> list[DeadMessage]:
    return client.engine.run(list_dead_letters(0))


def unacknowledged(client: Client, group: str) -> int:
    """Count the messages that consumers of the group hold."""
    key = bu_keys.in_flight(keys.root(client.namespace, 0), group)
    return int(client.engine.execute(0, "ZCARD", key))


def redelivery_ms(client: Client, group: str) -> float:
    """Return when the first of them is delivered again; 0 if the group holds none."""
    key = bu_keys.in_flight(keys.root(client.namespace, 0), group)
    found = client.engine.execute(0, "ZRANGE", key, 0, 0, "WITHSCORES")
    return float(found[1]) if found else 0.0


def replies(client: Client, asker: str) -> list[tuple[str, Any]]:
    """Return the replies that a sender has received: how each ended, and its body."""
    key = bu_keys.replies(keys.root(client.namespace, 0), asker)
    read = (read_reply(fields) for _, fields in client.engine.execute(0, "XRANGE", key, "-", "+"))
    return [(one.kind, one.body) for one in read if one is not None]
