"""Tests of the leader's bus janitor, which deletes abandoned groups and idle sessions."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.engine.codes import SETTLEMENT
from coordq.errors import StaleEpoch
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.listener_registry import retire_group
from coordq.fleet.bus.services import PAGE_PAUSE_S, WALK_EVERY_S, BusJanitor
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.fleet.supervisor.supervisor import services
from tests.fleet.bus.bus_shard import BusShard
from tests.lua_keys import lua_key
from tests.raising import raises_code
from tests.script_log import flush_script_log

pytestmark = pytest.mark.integration


@pytest.fixture
def bus(client: Client) -> BusShard:
    """Direct access to the shard of this test."""
    return BusShard(client.engine)


def clean(bus: BusShard, url: str, janitor: BusJanitor, *, epoch: int = 7) -> list[float]:
    """Run the janitor as the leader until it has seen everything; return all pauses."""

    async def run() -> list[float]:
        async with await open_async_engine(url, namespace=bus.engine.namespace) as engine:
            term = LeadershipTerm(engine, name="s", epoch=epoch)
            pauses = [await janitor.run_on_shard(term, 0)]
            while pauses[-1] < WALK_EVERY_S:
                pauses.append(await janitor.run_on_shard(term, 0))
        return pauses

    return asyncio.run(run())


def test_leader_runs_a_bus_janitor() -> None:
    """Without one, unused channels would stay for ever."""
    assert "bus-janitor" in [each.name for each in services(SupervisorSettings())]


def test_abandoned_group_is_deleted_page_by_page(bus: BusShard, redis_url: str) -> None:
    """No call may hold Redis for long."""
    bus.subscribe(ConsumerGroup("g", ("t.*",), abandon_s=60))
    for _ in range(2):
        bus.publish("t.x", *range(400))
    bus.pass_time(120_000)
    janitor = BusJanitor()

    pauses = clean(bus, redis_url, janitor)

    assert set(pauses[:-1]) == {PAGE_PAUSE_S}
    assert janitor.stats()["released_messages"] == 800
    assert janitor.stats()["groups"] == 1
    assert bus.group_view("g") is None


def test_former_leader_deletes_nothing(bus: BusShard, redis_url: str) -> None:
    """Its successor may have other settings."""
    bus.run(publish_epoch(0, epoch=9))

    with pytest.raises(StaleEpoch):
        clean(bus, redis_url, BusJanitor(), epoch=8)


def expire(client: Client, *session_ids: str) -> None:
    """Let the time of these sessions end."""
    due = lua_key(keys.root(client.namespace, 0), "bus:sessions:due")
    for session_id in session_ids:
        client.engine.execute(0, "ZADD", due, "1", session_id)


def test_idle_session_is_closed_and_deleted_later(
    bus: BusShard, client: Client, redis_url: str
) -> None:
    """It is deleted after its retention."""
    session = client.sessions.open("plan")
    janitor = BusJanitor()

    expire(client, session.id)
    clean(bus, redis_url, janitor)
    assert session.get().close_reason == "idle"
    expire(client, session.id)
    clean(bus, redis_url, janitor)

    with raises_code("session-not-found"):
        session.get()
    stats = janitor.stats()
    assert (stats["sessions_closed"], stats["sessions_deleted"]) == (1, 1)


def test_many_sessions_are_closed_page_by_page(
    bus: BusShard, client: Client, redis_url: str
) -> None:
    """The next page follows after a short pause."""
    expire(client, *[client.sessions.open("plan").id for _ in range(201)])
    janitor = BusJanitor()

    assert clean(bus, redis_url, janitor)[0] == PAGE_PAUSE_S

    assert janitor.stats()["sessions_closed"] == 201


def test_former_leader_closes_no_session(bus: BusShard, client: Client, redis_url: str) -> None:
    """Its successor may have other settings."""
    session = client.sessions.open("plan")
    expire(client, session.id)
    bus.run(publish_epoch(0, epoch=9))

    with pytest.raises(StaleEpoch):
        clean(bus, redis_url, BusJanitor(), epoch=8)

    # `get` would close it itself
    assert (
        bus.execute("HGET", lua_key(bus.root, "bus:session:<session_id>", session.id), "state")
        == b"open"
    )


def reject_one(client: Client, group: str) -> None:
    with client.bus.subscribe(group, group=group) as messages:
        client.bus.publish(group, 1)
        next(iter(messages)).reject("a bug")


def test_failed_messages_are_kept_beyond_ten_thousand(bus: BusShard, client: Client) -> None:
    reject_one(client, "rare")
    bus.subscribe(ConsumerGroup("failing", ("busy",)))
    for start in range(0, 10_250, 250):
        client.bus.publish_many([("busy", start + number) for number in range(250)])
        while entries := bus.receive("failing").entries:
            bus.settle(SETTLEMENT.DEAD_LETTER, *entries)

    assert len(client.bus.dead_letters.list(limit=20_000)) == 10_251


@pytest.mark.long
def test_the_overflow_of_a_deleted_listener_is_capped(
    bus: BusShard, client: Client, redis_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A removed listener on a busy topic leaves the others theirs. The loss is logged once."""
    letters = client.bus.dead_letters
    reject_one(client, "rare")
    bus.subscribe(ConsumerGroup("gone", ("busy",)))
    client.bus.set_channel_capacity("busy", max_entries=500)
    for start in range(0, 11_000, 250):
        bus.run(retire_group(0, "gone", ""))
        client.bus.publish_many([("busy", start + number) for number in range(250)])
    reject_one(client, "rare")

    for _ in range(2):
        flush_script_log(redis_url, bus.engine.namespace)

    kept = letters.list(limit=20_000)
    bodies = sorted(letter.message().body for letter in kept if letter.group == "gone")
    lost = bodies[0]
    assert (len(kept), bodies) == (10_002, list(range(lost, lost + 10_000)))
    assert caplog.text.count(f"group gone has lost its {lost} oldest") == 1

    ids = [letter.id for letter in kept]
    with ThreadPoolExecutor() as threads:
        requeued = threads.submit(letters.requeue, *ids[:600])
        assert letters.purge(*ids) + requeued.result() == 10_002
    assert bus.execute("KEYS", f"{bus.root}owned*") == []
