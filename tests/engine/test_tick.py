"""The periodic checks of a process share one request, and behave as if each were sent alone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from coordq.engine import keys, scripts, tick
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.durability import skip_replica_wait
from coordq.engine.redis_url import parse
from coordq.errors import CoordqError, RedisUnreachable, StaleEpoch, UnrecognizedData
from coordq.fleet.agents.calls import expire_agents
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.fleet.supervisor.membership.member_list import read_heartbeats
from coordq.work.worker.schedule_watcher import take_turn
from tests.servers import Server


@asynccontextmanager
async def before_a_tick(url: str, namespace: str) -> AsyncIterator[AsyncEngine]:
    """Yields an engine that has not greeted Redis, so that its first checks are combined."""
    address = parse(url, namespace=namespace)
    async with tick.TickEngine(address, redis_timeout_s=60, name="test") as engine:
        yield engine


async def test_checks_share_one_request(new_server: Callable[..., Server]) -> None:
    """Some providers charge for each request."""
    server = new_server()
    async with before_a_tick(server.url, "test") as engine:
        await engine.run(tick.run_checks(0, []))  # connects, and loads the script
        server.ask("CONFIG", "RESETSTAT")

        turn, expired = await asyncio.gather(
            engine.run(take_turn(0, "w")), engine.run(expire_agents(1))
        )

        assert (turn, expired) == ((False, 0), (0, 0))
        assert b"cmdstat_evalsha:calls=1," in await engine.execute(0, "INFO", "commandstats")


async def test_each_check_gets_its_own_error_and_pages(redis_url: str, namespace: str) -> None:
    """One damaged key must not stop the other services of a leader."""
    due = keys.due(keys.root(namespace, 0))
    async with before_a_tick(redis_url, namespace) as engine:
        await engine.execute(0, "SET", due, "text")
        await engine.run(publish_epoch(0, 7))

        damaged, deposed, snapshot = await asyncio.gather(
            engine.execute(0, "ZRANGE", due, 0, 0),
            engine.run(expire_agents(6)),
            engine.run(read_heartbeats(7, wanted=[f"w{number}" for number in range(250)])),
            return_exceptions=True,
        )

    assert isinstance(damaged, UnrecognizedData)
    assert isinstance(deposed, StaleEpoch)
    assert not isinstance(snapshot, BaseException)
    assert snapshot.now_ms > 0


async def test_racing_ticks_give_one_worker_the_turn(redis_url: str, namespace: str) -> None:
    """A script is as atomic inside a tick as it is alone."""

    async def has_turn(worker: str) -> bool:
        async with before_a_tick(redis_url, namespace) as engine:
            await engine.execute(0, "ZADD", keys.schedules(keys.root(namespace, 0)), 1, "s")
            turn, _ = await asyncio.gather(
                engine.run(take_turn(0, worker, turn_ms=60_000)), engine.execute(0, "TIME")
            )
            return bool(turn.is_mine)

    assert sum(await asyncio.gather(*map(has_turn, "abcd"))) == 1


async def test_a_tick_learns_of_durability(redis_url: str, namespace: str) -> None:
    """An idle process may make no other call that reads the setting."""
    meta = keys.meta(keys.root(namespace, 0))
    async with before_a_tick(redis_url, namespace) as engine:
        with skip_replica_wait():
            await engine.execute(0, "HSET", meta, "durability", "replicas")

        await asyncio.gather(engine.execute(0, "TIME"), engine.execute(0, "TIME"))

        assert engine.durability.is_strict


async def test_an_outage_reaches_all_checks() -> None:
    """None of them may wait for ever."""
    async with before_a_tick("redis://127.0.0.1:1", "test") as engine:
        engine.limit_only_retries(0.01)
        errors = await asyncio.gather(
            engine.execute(0, "TIME"), engine.execute(0, "TIME"), return_exceptions=True
        )

    assert all(isinstance(error, RedisUnreachable) for error in errors)


@pytest.mark.parametrize("pause_s", [0, 0.3, 1, 2, 2.5, 60])
def test_a_tick_never_lengthens_a_pause(pause_s: float) -> None:
    """Recovery would be slower."""
    assert tick.until_tick(pause_s) <= pause_s + tick.EARLY_S


def test_no_embedded_script_needs_more_than_its_arguments() -> None:
    """A tick passes neither a nonce nor the number of shards."""
    for script in map(scripts.load, scripts.load(tick.SCRIPT).embedded):
        assert not script.runs_once
        assert not script.checks_layout


async def test_a_check_ends_if_its_engine_is_closed(redis_url: str, namespace: str) -> None:
    """Here the task that collects the checks is cancelled before it has begun."""
    async with before_a_tick(redis_url, namespace) as engine:
        check = asyncio.create_task(engine.run(take_turn(0, "w")))
        await asyncio.sleep(0)

    with pytest.raises(CoordqError, match="closed"):
        await check
