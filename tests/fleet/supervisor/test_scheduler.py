"""Tests of the leader's scheduler: due and missed schedules, errors, and a new leader."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordq import Client
from coordq.engine.async_engine import open_async_engine
from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.services.scheduler import AT_ONCE, CHECK_S, Scheduler
from coordq.work.schedules import calls
from coordq.work.schedules.api import AsyncSchedulesAPI
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.forms import by_form
from tests.stepping import stepped
from tests.waiting import wait_until
from tests.work.schedules.schedule_client import HOUR_MS, ScheduleClient
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

EPOCH = 5
Lead = Callable[..., Any]


@pytest.fixture
def schedule_client(client: Client) -> ScheduleClient:
    """Access to the schedules of this test's only shard."""
    return ScheduleClient(ShardClient(client.engine))


@pytest.fixture
def lead(redis_url: str, namespace: str) -> Lead:
    """Runs `steps(scheduler, term)` as the leader."""

    def run(
        steps: Callable[[Scheduler, LeadershipTerm], Awaitable[Any]], *, epoch: int = EPOCH
    ) -> Any:
        async def as_leader() -> Any:
            engine = await open_async_engine(redis_url, namespace=namespace)
            try:
                scheduler, term = Scheduler(), LeadershipTerm(engine, name="sup", epoch=epoch)
                scheduler.reset(term)
                return await steps(scheduler, term)
            finally:
                await engine.close()

        return asyncio.run(as_leader())

    return run


async def run_once(scheduler: Scheduler, term: LeadershipTerm) -> tuple[float, dict[str, Any]]:
    """Run the scheduler once; return the pause until its next run, and its stats."""
    pause_s = await scheduler.run_on_shard(term, 0)
    return pause_s, scheduler.stats()


# -- one run --------------------------------------------------------------------------------------


def test_only_due_schedules_fire(schedule_client: ScheduleClient, lead: Lead) -> None:
    """The scheduler waits for the next one, but checks for new schedules regularly."""
    schedule_client.add("due")
    schedule_client.add("later")
    schedule_client.make_due("due")

    pause_s, stats = lead(run_once)

    assert pause_s == CHECK_S
    assert (
        stats["fired"],
        schedule_client.view("due").fired,
        schedule_client.view("later").fired,
    ) == (1, 1, 0)


def test_scheduler_wakes_up_for_the_next_schedule(
    schedule_client: ScheduleClient, lead: Lead
) -> None:
    """A schedule is not late because the scheduler sleeps."""
    schedule_client.add()
    schedule_client.shard.execute(
        "ZADD", schedule_client.shard.key("schedules"), schedule_client.shard.now_ms() + 900, "s"
    )

    pause_s, _ = lead(run_once)

    assert pause_s < CHECK_S or schedule_client.view().fired == 1


def test_scheduler_without_schedules_waits(lead: Lead) -> None:
    """It costs nothing while there is nothing to do."""
    assert lead(run_once)[0] == CHECK_S


@pytest.mark.parametrize(
    ("missed", "occurrences", "passed"),
    [("skip", [0], 3), ("one", [0], 3), ("all", [3, 2, 1, 0], 0)],
)
def test_missed_times_are_handled_by_their_policy(
    schedule_client: ScheduleClient, lead: Lead, missed: str, occurrences: list[int], passed: int
) -> None:
    """Four hourly times have passed without a leader, the last of them just now."""
    view = schedule_client.add(missed=missed, overlap="queue")
    last = schedule_client.shard.now_ms() // 1000 * 1000
    schedule_client.shard.execute(
        "HSET", schedule_client.shard.key("schedule:s"), "anchor", last - 9 * HOUR_MS
    )
    schedule_client.shard.execute(
        "ZADD", schedule_client.shard.key("schedules"), last - 3 * HOUR_MS, "s"
    )

    lead(run_once)

    after = schedule_client.view()
    assert [run.occurrence_ms for run in reversed(after.runs)] == [
        last - n * HOUR_MS for n in occurrences
    ]
    assert (after.missed_occurrences, after.next_ms) == (passed, last + HOUR_MS)
    assert view.fired == 0


def test_many_missed_times_fire_in_slices(schedule_client: ScheduleClient, lead: Lead) -> None:
    """Other schedules fire in between."""
    schedule_client.add(every=60, missed="all", overlap="queue")
    last = schedule_client.shard.now_ms() // 1000 * 1000
    amount = AT_ONCE + 5
    schedule_client.shard.execute(
        "HSET", schedule_client.shard.key("schedule:s"), "anchor", last - 60_000 * 999
    )
    schedule_client.shard.execute(
        "ZADD", schedule_client.shard.key("schedules"), last - 60_000 * (amount - 1), "s"
    )

    async def run_twice(scheduler: Scheduler, term: LeadershipTerm) -> list[Any]:
        first = await run_once(scheduler, term)
        return [first[0], schedule_client.view().fired, await run_once(scheduler, term)]

    pause_s, fired, _ = lead(run_twice)

    assert (pause_s, fired) == (0, AT_ONCE)
    assert schedule_client.view().fired == schedule_client.shard.queue().enqueued == amount


@pytest.mark.quick
def test_unreadable_schedule_is_reported_once(schedule_client: ScheduleClient, lead: Lead) -> None:
    """The others still fire."""
    for name in ("a", "b", "c"):
        schedule_client.add(name)
        schedule_client.make_due(name)
    schedule_client.shard.execute("HSET", schedule_client.shard.key("schedule:b"), "what", "junk")

    async def run_three_times(scheduler: Scheduler, term: LeadershipTerm) -> dict[str, Any]:
        for _ in range(3):
            await scheduler.run_on_shard(term, 0)
        return scheduler.stats()

    stats = lead(run_three_times)

    assert (stats["fired"], stats["unreadable"]) == (2, 1)
    (event,) = [one for one in schedule_client.shard.events() if one.kind == "schedule-skipped"]
    assert (event.subject, event.fence) == ("b", EPOCH)
    assert event.detail.startswith("it cannot be read: JSONDecodeError")


def test_many_unreadable_schedules_hide_no_others(
    schedule_client: ScheduleClient, lead: Lead
) -> None:
    """They stay due, and must be skipped."""
    scores = [word for n in range(calls.PAGE + 20) for word in (n + 1, f"junk{n}")]
    schedule_client.shard.execute("ZADD", schedule_client.shard.key("schedules"), *scores)
    schedule_client.add()
    schedule_client.make_due()

    lead(run_once)

    assert schedule_client.view().fired == 1


def test_failing_schedule_does_not_affect_the_others(
    schedule_client: ScheduleClient, lead: Lead
) -> None:
    """Its task cannot be enqueued."""
    for name in ("a", "b"):
        schedule_client.add(name, task=name)
        schedule_client.make_due(name)
    schedule_client.shard.execute("SET", schedule_client.shard.key("ready:default:2a"), "junk")

    _, stats = lead(run_once)

    assert (stats["fired"], stats["errors"]) == (1, 1)
    assert "did not write" in stats["last_error"]
    assert schedule_client.view("b").fired == 1


def test_full_queue_delays_only_its_own_schedules(
    schedule_client: ScheduleClient, lead: Lead
) -> None:
    """The others go to queues with room."""
    schedule_client.shard.set_queue_options("slow", max_backlog=1)
    schedule_client.shard.enqueue(queue="slow")
    for name, queue in (("a", "slow"), ("b", "default")):
        schedule_client.add(name, queue=queue)
        schedule_client.make_due(name)

    _, stats = lead(run_once)

    assert (stats["full"], stats["fired"]) == (1, 1)
    assert (schedule_client.view("a").fired, schedule_client.view("b").fired) == (0, 1)


def test_read_only_fleet_delays_schedules_without_an_error(
    schedule_client: ScheduleClient, lead: Lead
) -> None:
    """The mode ends, and then they are due."""
    schedule_client.add()
    due = schedule_client.make_due()
    schedule_client.shard.execute("SET", schedule_client.shard.key("read-only"), "leader minority")

    _, stats = lead(run_once)

    assert (stats["stopped"], "errors" in stats) == (1, False)
    assert schedule_client.view() == due


def test_former_leader_fires_nothing(schedule_client: ScheduleClient, lead: Lead) -> None:
    """The error ends its term."""
    schedule_client.add()
    schedule_client.make_due()
    schedule_client.shard.execute("SET", schedule_client.shard.key("epoch"), EPOCH + 1)

    with pytest.raises(StaleEpoch):
        lead(run_once)

    assert schedule_client.view().fired == 0


def test_schedule_fires_once_if_several_supervisors_believe_to_lead(
    schedule_client: ScheduleClient, lead: Lead
) -> None:
    """The script decides, not the leader."""
    schedule_client.add(overlap="queue")
    schedule_client.make_due()

    async def run_all(_: Scheduler, term: LeadershipTerm) -> list[dict[str, Any]]:
        schedulers = [Scheduler() for _ in range(8)]
        await asyncio.gather(*(each.run_on_shard(term, 0) for each in schedulers))
        return [each.stats() for each in schedulers]

    stats = lead(run_all)

    assert sum(each.get("fired", 0) for each in stats) == 1
    assert [each for each in stats if "errors" in each] == []
    assert schedule_client.shard.queue().enqueued == 1


# -- with processes -------------------------------------------------------------------------------


@pytest.mark.long
def test_new_schedule_runs_in_a_running_fleet(
    client: Client, new_worker: NewWorker, new_supervisor: NewSupervisor
) -> None:
    """Nothing has to be restarted."""
    new_supervisor()
    new_worker(processes=1)
    client.schedules.add("hello", "echo", {"text": "hi"}, every=1, overlap="queue")

    runs = wait_until(
        lambda: [run for run in client.schedules.get("hello").runs if run.state == "succeeded"],
        what="a run",
    )

    task = client.tasks.get(runs[-1].id)
    assert (task.args, task.spec.schedule, task.spec.occurrence_ms) == (
        {"text": "hi"},
        "hello",
        runs[-1].occurrence_ms,
    )


def test_crash_of_the_leader_neither_skips_nor_repeats_a_run(
    client: Client, schedule_client: ScheduleClient, new_supervisor: NewSupervisor
) -> None:
    """The next leader catches up."""
    first, second = new_supervisor(lease_s=1), new_supervisor()
    schedule_client.add(every=1, missed="all", overlap="queue")
    wait_until(lambda: schedule_client.view().fired >= 2, what="two runs")

    first.signal(signal.SIGKILL)
    second.wait_until_it_leads()
    fired = schedule_client.view().fired
    wait_until(lambda: schedule_client.view().fired >= fired + 2, what="two more runs")
    second.stop()

    after = schedule_client.view()
    occurrences = sorted(task.spec.occurrence_ms for task in client.tasks.list(limit=1000))
    assert occurrences == [after.anchor_ms + 1000 * (n + 1) for n in range(after.fired)]
    assert schedule_client.shard.queue().enqueued == after.fired


# -- due is due -----------------------------------------------------------------------------------


def miss_hours(schedule_client: ScheduleClient, hours: int, name: str = "s") -> list[int]:
    """Let an hourly schedule have missed some occurrences, the last one ten minutes ago."""
    shard = schedule_client.shard
    first = shard.now_ms() - 600_000 - (hours - 1) * HOUR_MS
    shard.execute("HSET", shard.key(f"schedule:{name}"), "anchor", first)
    shard.execute("ZADD", shard.key("schedules"), first, name)
    return [first + n * HOUR_MS for n in range(hours)]


CHANGES: list[Any] = [
    "pause",
    "resume",
    "fire",
    {},
    {"args": {"n": 1}},
    {"every": "25m"},
    {"cron": "7 3 29 2 *"},
]


@pytest.mark.has_long_form
def test_no_changes_lose_repeat_or_invent_an_occurrence(
    client: Client, schedule_client: ScheduleClient, lead: Lead
) -> None:
    """Deploys and pauses come in any order, also in the middle of making up for missed runs."""

    def fire_and_end_the_run() -> None:
        lead(run_once)
        for run in schedule_client.view().runs:
            if run.state == "ready":
                client.tasks.cancel(run.id)

    @settings(max_examples=by_form(short=12, long=100), deadline=None)
    @given(st.lists(st.sampled_from(CHANGES), max_size=6))
    def check(changes: list[Any]) -> None:
        schedule_client.shard.run(calls.delete_schedule(0, "s"))
        schedule_client.add(missed="all")
        due = miss_hours(schedule_client, 3)

        for change in [*changes, "resume", *["fire"] * 4]:
            if change == "fire":
                fire_and_end_the_run()
            elif isinstance(change, str):
                getattr(client.schedules, change)("s")
            else:
                schedule_client.add(missed="all", replace=True, **change)

        assert [run.occurrence_ms for run in reversed(schedule_client.view().runs)] == due

    check()


def test_a_change_that_races_a_firing_does_not_repeat_it(
    schedule_client: ScheduleClient, lead: Lead
) -> None:
    """The client has read the occurrence as due, and would store it so."""
    schedule_client.add()
    miss_hours(schedule_client, 1)
    api = AsyncSchedulesAPI(stepped(schedule_client.shard.engine), cast("Any", None))
    pausing = api.pause("s")
    write = pausing.send(schedule_client.shard.run(pausing.send(None)))

    lead(run_once)

    assert schedule_client.shard.run(write) is None


@pytest.mark.parametrize("overlap", ["skip", "cancel-oldest"])
def test_missed_runs_wait_for_each_other(
    client: Client, schedule_client: ScheduleClient, lead: Lead, overlap: str
) -> None:
    """They neither skip nor cancel each other, and no two run at once."""
    schedule_client.add(missed="all", overlap=overlap)

    for count, occurrence in enumerate(miss_hours(schedule_client, 3), 1):
        lead(run_once)
        lead(run_once)
        view = schedule_client.view()

        assert (view.fired, view.skipped) == (count, 0)
        assert (view.runs[0].occurrence_ms, view.runs[0].state) == (occurrence, "ready")
        client.tasks.cancel(view.runs[0].id)


@pytest.mark.parametrize(
    ("overlap", "was_missed", "outcome"),
    [("skip", True, "waiting"), ("skip", False, "skipped"), ("cancel-oldest", True, "fired")],
)
def test_a_run_that_outlasts_its_interval_overlaps(
    schedule_client: ScheduleClient, overlap: str, outcome: str, *, was_missed: bool
) -> None:
    """Or a slow task would never catch up, and a hanging one never be cancelled."""
    shard = schedule_client.shard
    schedule_client.add(missed="all", overlap=overlap)
    run = schedule_client.fire().detail
    before = miss_hours(schedule_client, 1)[0] - HOUR_MS
    checked = before if was_missed else shard.now_ms() + HOUR_MS
    fields = ("runs", f"{before} {run} - {before}", "checked", checked, "missed_until", 0)
    shard.execute("HSET", shard.key("schedule:s"), *fields)

    assert shard.run(schedule_client.fire_call(schedule_client.view())).outcome == outcome
