"""`ctx.sleep_until` ends once, at the time that it had when it began."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.engine.codes import DUE
from coordq.testing import FakeContext, InlineRunner, check_replay, run_burst
from tests.raising import raises_code
from tests.work.shard_client import ShardClient

agent = coordq.Agent("alarms")
IN_YEARS = datetime(2100, 1, 1, 9, tzinfo=timezone(timedelta(hours=5)))
times: list[Any] = []


@agent.task
def ring(ctx: coordq.SyncContext) -> str:
    ctx.sleep_until(times[-1])
    sound = ctx.step("ring", str, "rang")
    ctx.wait_signal("off")
    return sound


@agent.task
async def beside_a_signal(ctx: coordq.Context) -> None:
    await asyncio.gather(ctx.sleep_until(times[-1]), ctx.wait_signal("off"))


@pytest.mark.integration
def test_a_replay_does_not_move_the_end_of_a_sleep(client: Client) -> None:
    """The signal wakes the task while it sleeps, and the handler computes another time."""
    shard = ShardClient(client.engine)
    times.append(IN_YEARS)
    handle = beside_a_signal.enqueue(client)
    run_burst(client, agent)
    read_due = "ZSCORE", shard.key("due"), DUE.WAIT_TIMEOUT + handle.id
    due_ms = float(shard.execute(*read_due))
    assert due_ms / 1000 == pytest.approx(IN_YEARS.timestamp(), abs=1800)

    times.append(datetime.now(UTC))
    client.tasks.signal("off")
    run_burst(client, agent)
    assert float(shard.execute(*read_due)) == due_ms


@pytest.mark.integration
@pytest.mark.parametrize("days", [-1, 1])
def test_a_sleep_that_is_over_stays_over(days: int) -> None:
    """Also if it had no time left, and the replay computes the next day's."""
    times.append(datetime.now(UTC) + timedelta(days=days))
    with InlineRunner() as runner:
        handle = ring.delay()
        runner.run(skip_delays=days > 0)
        times.append(IN_YEARS)
        journal = runner.client.tasks.journal(handle.id)
        runner.client.tasks.signal("off")
        runner.run()
        assert handle.describe().result == "rang"
    check_replay(journal, agent)


@pytest.mark.long
def test_a_sleep_follows_the_frozen_clock_of_a_test() -> None:
    """By the clock of Redis, its time has long passed."""
    freezegun = pytest.importorskip("freezegun")
    with freezegun.freeze_time("2020-01-01") as frozen, InlineRunner() as runner:
        times.append(datetime(2020, 1, 3, tzinfo=UTC))
        handle = ring.delay()
        for step_count in (0, 1):
            frozen.tick(timedelta(hours=25))
            runner.run()
            assert len(runner.client.tasks.steps(handle.id)) == step_count


@pytest.mark.integration
def test_a_time_in_the_past_holds_up_no_parallel_wait() -> None:
    """It needs no timer, which the runner would leave alone."""
    times.append(datetime(2020, 1, 1, tzinfo=UTC))
    with InlineRunner() as runner:
        runner.client.tasks.signal("off", ttl=3600)
        assert beside_a_signal.delay().describe().state == "succeeded"


def test_only_a_datetime_with_a_time_zone_is_taken() -> None:
    """A number would be meant as a duration. A FakeContext does not sleep."""
    for wrong in (IN_YEARS.replace(tzinfo=None), 30, "1h", IN_YEARS.date()):
        times.append(wrong)
        with raises_code("invalid-time"):
            ring(FakeContext())
    times.append(datetime.max.replace(tzinfo=UTC))
    with pytest.raises(coordq.errors.InvalidOption, match="1970 to 2241"):
        ring(FakeContext())
    times.append(IN_YEARS)
    assert ring(FakeContext(signals={"off": None})) == "rang"
