"""Guarantees as a user meets them, where the other tests call the scripts directly."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow, SyncContext
from coordq.errors import RedisFull
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.services.worker_monitor import WorkerMonitor
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.testing import InProcessWorker, run_burst
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async


def test_each_run_of_a_parent_finds_the_same_child(client: Client) -> None:
    """Neither a retry nor the replay after a wait may start the child's work again."""
    agent = Agent("family")
    spawned: list[str] = []
    child_runs: list[int] = []

    @agent.task
    async def child() -> int:
        child_runs.append(1)
        return 7

    @agent.task(max_attempts=1)
    def parent(ctx: SyncContext) -> object:
        spawned.append(ctx.spawn(child))
        if len(spawned) == 1:
            raise RuntimeError("the first run fails after its spawn")
        return ctx.wait_for(spawned[-1])

    with InProcessWorker(client, agent):
        handle = parent.enqueue(client)
        wait_until(lambda: handle.describe().state == "failed")
        client.tasks.retry(handle.id)

        assert handle.result(timeout=60) == 7
    assert (len(set(spawned)), child_runs) == (1, [1])


def test_a_cancel_reaches_grandchildren_but_no_independent_task(client: Client) -> None:
    """A forgotten descendant goes on spending, and a cancelled independent task is lost work."""
    agent = Agent("family")
    ids: dict[str, str] = {}

    @agent.task
    async def child(ctx: Context) -> None:
        ids["grandchild"] = await ctx.spawn("grandchild", queue="unserved")
        await ctx.wait_for(ids["grandchild"])

    @agent.task
    async def parent(ctx: Context) -> None:
        ids["detached"] = await ctx.spawn("detached", queue="unserved", detached=True)
        ids["enqueued"] = (await ctx.client.tasks.enqueue("enqueued", queue="unserved")).id
        ids["child"] = await ctx.spawn(child)
        await ctx.wait_for(ids["child"])

    handle = parent.enqueue(client)
    run_burst(client, agent)

    client.tasks.cancel(handle.id)

    assert {name: client.tasks.get(task_id).state for name, task_id in ids.items()} == {
        "child": "cancelled",
        "grandchild": "cancelled",
        "detached": "ready",
        "enqueued": "ready",
    }


def test_a_flow_runs_the_callback_of_each_end_and_none_after_a_cancel(client: Client) -> None:
    """Whoever was told of a failure must also hear that the retry has succeeded."""
    agent = Agent("flows")
    reports: list[str] = []

    @agent.task(max_attempts=1)
    async def work() -> None:
        if not reports:
            raise RuntimeError("it fails until that has been reported")

    @agent.task
    async def report(text: str) -> None:
        reports.append(text)

    def start(name: str) -> str:
        flow = Flow(name)
        flow.task(work)
        flow.on_success(report, {"text": f"{name} succeeded"})
        flow.on_failure(report, {"text": f"{name} failed"})
        return client.flows.run(flow).id

    client.flows.cancel(start("cancelled"))
    flow_id = start("retried")
    run_burst(client, agent)
    client.flows.retry(flow_id)
    run_burst(client, agent)

    assert reports == ["retried failed", "retried succeeded"]


def test_a_running_task_stores_its_result_while_enqueues_are_refused(
    new_server: Callable[..., Server],
) -> None:
    """If a full Redis refused outcomes too, its backlog could never drain."""
    server = new_server()
    agent = Agent("filler")

    @agent.task
    def fill() -> str:
        server.config(maxmemory="1")
        return "stored"

    with coordq.connect(server.url) as client, InProcessWorker(client, agent):
        handle = fill.enqueue(client)
        wait_until(lambda: handle.describe().state.ended)

        with pytest.raises(RedisFull):
            fill.enqueue(client)
        assert handle.describe().result == "stored"


@pytest.mark.parametrize("settings", [{}, {"on_minority": "read-only"}], ids=["default", "strict"])
async def test_a_fleet_that_lacks_most_of_its_workers_still_runs_tasks(
    url: str, client: Client, settings: dict[str, Any]
) -> None:
    """Only an operator who asks for it gets a fleet that stops, which shows that this one could."""
    agent = Agent("survivor")

    @agent.task
    async def job() -> str:
        return "done"

    client.fleet.set_expected_size(5)
    monitor = WorkerMonitor(SupervisorSettings(**settings))
    async with coordq.connect_async(url) as leader:
        term = LeadershipTerm(leader.engine, name="leader", epoch=1)

        async def has_counted_the_worker() -> bool:
            await monitor.run_once(term)
            return any(event.kind == "worker-joined" for event in client.events())

        async def is_read_only() -> bool:
            await monitor.run_once(term)  # the mode expires unless it is renewed
            return client.fleet.status().read_only is not None

        with InProcessWorker(client, agent):
            await wait_until_async(has_counted_the_worker)

            assert client.fleet.status().quorum.minority
            if settings:
                await wait_until_async(is_read_only)
            else:
                assert job.enqueue(client).result(timeout=60) == "done"


def test_a_schedule_in_code_follows_the_live_workers(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The newest worker decides, an older one takes over again, and none is needed to keep it."""
    for bound in ("PAUSE_MIN_S", "PAUSE_MAX_S"):  # workers look more often
        monkeypatch.setattr(f"coordq.work.worker.schedule_registrar.{bound}", 0.05)

    def release(cron: str | None) -> Agent:
        agent = Agent("billing")

        @agent.task(schedule=cron)
        async def invoice() -> None: ...

        return agent

    def crons() -> list[str]:
        return [view.schedule.cron for view in client.schedules.list()]

    daily, weekly = "0 3 * * *", "0 3 * * 1"
    with InProcessWorker(client, release(daily)):
        wait_until(lambda: crons() == [daily])
        with InProcessWorker(client, release(weekly)):
            wait_until(lambda: crons() == [weekly])
        wait_until(lambda: crons() == [daily])
    assert crons() == [daily]

    with InProcessWorker(client, release(None)):
        wait_until(lambda: crons() == [])
