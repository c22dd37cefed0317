"""How many calls a worker makes for messages that it has to handle one at a time."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coordq import Agent, AsyncClient
from coordq.engine import keys
from coordq.engine.schema import read_info
from coordq.fleet.bus import keys as bus_keys
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.fleet.bus.listeners.test_settlements import ManualExecutor, consuming
from tests.servers import Server

pytestmark = pytest.mark.integration

MESSAGES = 40
agent = Agent("ada")


@agent.on("steps", ordered=True)
async def steps(body: int) -> None:
    """The test ends its runs."""


@agent.on()
async def hears(body: int) -> None:
    """The test ends its runs."""


async def count_calls(client: AsyncClient) -> int:
    """Returns how many scripts and blocking waits Redis has run."""
    stats = read_info(await client.engine.execute(0, "INFO", "commandstats"))
    lines = (stats.get(f"cmdstat_{name}", "calls=0") for name in ("evalsha", "bzpopmin"))
    return sum(int(line.partition(",")[0].removeprefix("calls=")) for line in lines)


async def handle_next(executor: ManualExecutor) -> object:
    claim = await executor.started.get()
    executor.outcomes.put_nowait(TaskOutcome("succeeded", claim.id, 1, b"null"))
    return claim.message.body


@pytest.mark.parametrize("in_session", [False, True], ids=["ordered", "session"])
async def test_each_waiting_message_takes_one_round_trip(
    new_server: Callable[..., Server], *, in_session: bool
) -> None:
    """The allowance covers the worker's periodic calls."""
    async with consuming(new_server().url, agent) as (client, _, executor):
        if in_session:
            session = await client.sessions.open("talk", participants=["ada"], agent="me")
            for number in range(MESSAGES):
                await session.say(number)
        else:
            await client.bus.publish_many([("steps", number) for number in range(MESSAGES)])
        before = await count_calls(client)

        handled = [await handle_next(executor) for _ in range(MESSAGES)]

        assert handled == list(range(MESSAGES))
        assert await count_calls(client) - before < 1.5 * MESSAGES


async def test_a_stopping_worker_leaves_a_wakeup_for_the_next_message(url: str) -> None:
    """Its last ack fetches nothing, so another worker has to continue."""
    async with consuming(url, agent) as (client, consumer, executor):
        await client.bus.publish_many([("steps", 0), ("steps", 1)])
        claim = await executor.started.get()
        consumer.drain()
        marker = bus_keys.marker(keys.root(client.namespace, 0), claim.group)
        await client.engine.execute(0, "DEL", marker)

        executor.outcomes.put_nowait(TaskOutcome("succeeded", claim.id, 1, b"null"))
        await consumer.wait_until_empty()

        assert executor.started.empty()
        assert await client.engine.execute(0, "EXISTS", marker)
