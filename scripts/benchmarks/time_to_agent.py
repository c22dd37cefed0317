"""Benchmarks the time until a capable agent has a text: by routing, by chance, by turns.

A worker runs an agent for each of the 25 labelled routes. One of them is capable of a
text. The sender asks one agent after the other, none twice, until it reaches that one, so the
mistakes of the router count. The others decline at once, or after 200 ms, as if they asked a model.
"""

from __future__ import annotations

import asyncio
from random import Random
from statistics import mean, median
from typing import Final

from benchmarks.processes import ProcessGroup, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.routes.labelled_texts import LabelledText
from benchmarks.routing_data import held_out, tuning_set
from benchmarks.tasks import Figures
from coordq import Agent, AsyncClient, connect, connect_async
from coordq.base import clock
from coordq.fleet.routing.router import TOP_MAX
from coordq.fleet.routing.similarity.embedder import available

TEXTS: Final = 100
AT_ONCE: Final = 10
"""Texts under way together where they only wait for agents. Else one, so that none queues."""
DECLINE_MS: Final = (0, 200)
WAYS: Final = ("routing", "chance", "turns")
_WORKER: Final = "from benchmarks.time_to_agent import agents\n\nglobals().update(agents())\n"


def agents() -> dict[str, Agent]:
    """The agents of the worker, by name."""
    return {name: _agent(name, route.texts) for name, route in tuning_set().file.routes.items()}


def _agent(name: str, interests: tuple[str, ...]) -> Agent:
    agent = Agent(name, interests="\n".join(interests))

    @agent.on()
    async def offer(text: str, capable: str, decline_ms: int) -> float:  # noqa: ARG001 - only carried
        """Answers when it had the text; 0 to decline."""
        if capable == name:
            return clock.monotonic()
        await asyncio.sleep(decline_ms / 1000)
        return 0.0

    return agent


async def _deliver(
    client: AsyncClient, number: int, labelled: LabelledText, way: str, decline_ms: int
) -> tuple[float, int]:
    """Returns the ms until the capable agent had the text, and how many agents were asked."""
    names = list(await client.routing.routes())
    start = clock.monotonic()
    if way == "routing":
        decision = await client.routing.route(labelled.text, top=TOP_MAX, fresh=True)
        first = [candidate.route for candidate in decision.candidates]
    elif way == "chance":
        first = Random(number).sample(names, len(names))
    else:
        first = names[number % len(names) :]
    body = {"text": labelled.text, "capable": labelled.route, "decline_ms": decline_ms}
    for asked, name in enumerate(dict.fromkeys([*first, *names]), 1):
        if had_at := await client.bus.ask(name, body, timeout=60):
            return (had_at - start) * 1000, asked
    raise AssertionError(f"no agent took {labelled.text!r}")


async def _deliver_all(
    client: AsyncClient, texts: list[LabelledText], way: str, decline_ms: int
) -> list[tuple[float, int]]:
    room = asyncio.Semaphore(AT_ONCE if decline_ms and way != "routing" else 1)

    async def deliver(number: int) -> tuple[float, int]:
        async with room:
            return await _deliver(client, number, texts[number], way, decline_ms)

    return await asyncio.gather(*map(deliver, range(len(texts))))


async def _measure(url: str, embedder: str) -> Figures:
    texts = Random(0).sample([labelled for labelled in held_out().texts if labelled.route], TEXTS)
    figures: Figures = {}
    async with connect_async(url) as client:
        await client.routing.configure(embedder=embedder)
        await client.routing.routes()  # builds the index
        for decline_ms in DECLINE_MS:
            label = f"time to agent, {embedder}, {decline_ms} ms to decline"
            means = {}
            for way in WAYS:
                results = await _deliver_all(client, texts, way, decline_ms)
                times_ms, asked = zip(*results, strict=True)
                figures[f"{label}: by {way}, mean, ms"] = means[way] = mean(times_ms)
                figures[f"{label}: by {way}, p50, ms"] = median(times_ms)
                figures[f"{label}: by {way}, agents asked"] = mean(asked)
            for way in WAYS[1:]:
                figures[f"{label}: routing : {way}"] = means["routing"] / means[way]
    return figures


def time_to_agent(server: BenchmarkServer) -> Figures:
    """Measures held-out texts, with the sentence encoder if it is installed."""
    names = set(tuning_set().file.routes)
    with ProcessGroup() as group, connect(server.url) as client:
        group.write("agents.py", _WORKER)
        group.worker("agents", server.url, "agents.py", "--processes=1", "--concurrency=100")
        mailboxes = {f"@{name}" for name in names}
        wait_until(lambda: mailboxes <= {group.name for group in client.bus.groups()}, "mailboxes")
        wait_until(lambda: names <= set(client.routing.routes()), "agents")
        figures = asyncio.run(_measure(server.url, available()[-1]))
    server.flush()
    return figures
