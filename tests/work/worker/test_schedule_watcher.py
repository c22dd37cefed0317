"""Workers fire schedules while no supervisor leads."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership, release_leadership
from coordq.work.worker.schedule_watcher import PAUSE_MAX_S, ScheduleWatcher, take_turn
from tests.coordination.consensus.fleet.binding import confirmation, expire_leader
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.schedules.schedule_client import ScheduleClient
from tests.work.shard_client import ShardClient

Watch = Callable[..., list[Any]]
MINUTE_MS = 60_000


@pytest.fixture
def schedules(client: Client) -> ScheduleClient:
    """A namespace with one hourly schedule, which is due."""
    schedules = ScheduleClient(ShardClient(client.engine))
    schedules.add(task="echo", args={"text": "hi"}, overlap="queue")
    schedules.make_due()
    return schedules


@pytest.fixture
def watch(url: str) -> Watch:
    """Lets several workers call a method of their watchers at the same time."""

    async def call_all(method: Callable[..., Any], *args: Any, workers: int = 1) -> list[Any]:
        async with coordq.connect_async(url) as client:
            watchers = [ScheduleWatcher(client.engine, f"w{n}") for n in range(workers)]
            return await asyncio.gather(*(method(watcher, *args) for watcher in watchers))

    return lambda *args, **options: asyncio.run(call_all(*args, **options))


def test_one_worker_at_a_time_has_the_turn(schedules: ScheduleClient) -> None:
    """It keeps the turn as long as it asks, and the key expires when it stops."""
    shard = schedules.shard

    def ask(worker: str) -> bool:
        return bool(shard.run(take_turn(0, worker, turn_ms=MINUTE_MS)).is_mine)

    assert [ask("a"), ask("b"), ask("a")] == [True, False, True]
    assert 0 < shard.execute("PTTL", shard.key("schedules-turn")) <= MINUTE_MS


@pytest.mark.quick
def test_workers_that_race_fire_an_occurrence_once(schedules: ScheduleClient, watch: Watch) -> None:
    """With or without the turn, since that decides nothing."""
    watch(ScheduleWatcher.check, 0, workers=8)
    assert schedules.view().fired == 1

    schedules.make_due()
    watch(ScheduleWatcher.fire_once, workers=8)
    assert schedules.view().fired == 2


def test_a_large_fleet_asks_rarely(client: Client, watch: Watch) -> None:
    """Otherwise 1,000 idle workers would call Redis 1,000 times a second."""
    shard = ShardClient(client.engine)
    (pause_alone_s,) = watch(ScheduleWatcher.check, 0)
    members = [part for number in range(1000) for part in (0, f"worker-{number}")]
    shard.execute("ZADD", shard.key("workers"), *members)
    (pause_s,) = watch(ScheduleWatcher.check, 0)

    assert pause_alone_s <= 2
    assert pause_s > PAUSE_MAX_S / 2
    assert not shard.execute("EXISTS", shard.key("schedules-turn"))


def test_workers_wait_for_a_leader_and_for_the_end_of_read_only_mode(
    client: Client, schedules: ScheduleClient, watch: Watch
) -> None:
    """The occurrence stays due meanwhile."""
    client.engine.run(acquire_leadership(LeaderCandidate("supervisor", MINUTE_MS)))
    watch(ScheduleWatcher.check, 0)
    client.engine.run(release_leadership("supervisor"))
    client.fleet.set_read_only(on=True)
    watch(ScheduleWatcher.check, 0)
    assert schedules.view().fired == 0

    client.fleet.set_read_only(on=False)
    watch(ScheduleWatcher.check, 0)
    assert schedules.view().fired == 1


def test_workers_without_a_majority_of_the_voters_fire_nothing(
    client: Client, schedules: ScheduleClient, watch: Watch
) -> None:
    """The other side of the partition may have a leader, and a Redis of its own."""
    assert client.engine.run(confirmation(client, 5))
    expire_leader(client)

    watch(ScheduleWatcher.check, 0)
    assert schedules.view().fired == 0


def test_a_burst_runs_what_is_due_at_its_start(
    client: Client, schedules: ScheduleClient, new_worker: NewWorker
) -> None:
    """So a cron job that starts a burst also runs the schedules."""
    worker = new_worker(burst=True)

    assert worker.wait() == 0
    (run,) = schedules.view().runs
    assert client.tasks.get(run.id).state == "succeeded"


@pytest.mark.long
def test_another_worker_takes_over_from_one_that_was_killed(
    schedules: ScheduleClient, new_worker: NewWorker
) -> None:
    """The first one still has the turn when it dies."""
    first = new_worker()
    wait_until(lambda: schedules.view().fired == 1)
    new_worker()
    first.signal(signal.SIGKILL)
    first.wait()

    schedules.make_due()
    wait_until(lambda: schedules.view().fired == 2)
