"""What the options of a worker do, with children that are threads."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Backoff, Client, Context, connect
from coordq.base import clock
from coordq.base.ids import new_id
from coordq.engine.async_engine import open_async_engine
from coordq.testing.child_thread import ChildThread
from coordq.work.tasks.calls.code_versions import list_code_versions
from coordq.work.worker import reload
from coordq.work.worker.child.claiming import task_consumer
from coordq.work.worker.child.claiming.claim_filter import QUEUES_MAX
from tests.waiting import wait_until_async
from tests.work.worker.child_pools import child_pool_of, settings_of, worker_of

agent = Agent("tester")


@agent.task(backoff=Backoff.fixed(0))
async def echo(ctx: Context, text: str, fails: int = 0) -> str:
    assert ctx.attempt > fails
    if fails:
        ctx.spend(2)
    return text


async def result_of(handle: Any) -> Any:
    """Waits for a result, while the worker's parent goes on."""
    return await asyncio.to_thread(handle.result, 60)


@pytest.mark.integration
async def test_a_child_is_replaced_after_its_last_task(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The successor takes the next one."""
    caplog.set_level(logging.INFO, "coordq")
    handles = [echo.enqueue(client, "hi") for _ in range(3)]

    async with worker_of(client, agent, max_tasks=2, concurrency=1):
        for handle in handles:
            await result_of(handle)

    assert caplog.text.count("child 0 is replaced: it has started 2 tasks") == 1


async def test_a_child_that_uses_too_much_memory_is_replaced(client: Client) -> None:
    """It need not run a task for that."""
    async with worker_of(client, agent, max_rss_mb=1, beat_s=0.05) as worker:
        await wait_until_async(
            lambda: any(child.generation and child.queues for child in worker.children)
        )


@pytest.mark.parametrize("log_tasks", [True, False])
async def test_a_task_that_succeeds_is_logged_with_what_sets_it_apart(
    client: Client, caplog: pytest.LogCaptureFixture, *, log_tasks: bool
) -> None:
    """That is its attempt, cost, tenant and trace, unless `--no-log-tasks` is given."""
    caplog.set_level(logging.INFO, "coordq")
    headers = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}
    handle = echo.options(tenant="acme", headers=headers).enqueue(client, "hi", fails=1)

    async with worker_of(client, agent, log_tasks=log_tasks):
        await result_of(handle)

    lines = [vars(record) for record in caplog.records if "succeeded in" in record.message]
    assert len(lines) == log_tasks
    for line in lines:
        assert line["message"].endswith(" on attempt 2, and its last run cost 2")
        assert (line["tenant"], line["cost"], line["trace_id"]) == ("acme", 2, "a" * 32)


async def test_a_worker_under_development_follows_the_edits(
    client: Client,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """It suggests a first command once. No task waits for its old code to return."""
    monkeypatch.setattr(reload, "POLL_S", 0.01)
    caplog.set_level(logging.INFO, "coordq")
    (tmp_path / "unchanged.py").touch()

    async with worker_of(client, agent, reload=True, targets=(str(tmp_path),)):
        await wait_until_async(lambda: "serves:" in caplog.text)
        (tmp_path / "new.py").touch()
        await wait_until_async(lambda: caplog.text.count("serves:") == 2)

    assert [line for line in caplog.messages if line.startswith(("Try:", "reload:"))] == [
        "Try: coordq enqueue echo text=hi --wait",
        "reload: new.py changed",
    ]
    assert client.engine.run(list_code_versions()) == []


async def test_a_worker_with_many_queues_finds_old_and_new_tasks(client: Client) -> None:
    """One claim cannot name all its queues, so it follows the events."""
    queues = tuple((f"q{number}", None) for number in range(QUEUES_MAX + 1))
    old = echo.options(queue="q100").enqueue(client, "old")

    async with worker_of(client, agent, queues=queues):
        assert await result_of(old) == "old"
        assert await result_of(echo.options(queue="q7").enqueue(client, "new")) == "new"


@pytest.mark.integration
async def test_a_burst_runs_the_limited_tasks_of_every_shard(sharded_url: str) -> None:
    """Those outside shard 0 need a permit first, and look like no work until they have it."""
    with connect(sharded_url) as client:
        client.limits.set("api", concurrency=100)
        handles = [
            echo.options(id=new_id(shard), limits=["api"]).enqueue(client, "hi") for shard in (1, 2)
        ]

        async with worker_of(client, agent, burst=True, concurrency=1) as worker:
            assert await worker.exit_code == 0

        assert {handle.describe().state for handle in handles} == {"succeeded"}


async def test_a_child_gives_up_the_exclusive_tasks_of_a_shard_that_does_not_answer_its_parent(
    sharded_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Their leases are about to expire. It claims nothing there, and goes on elsewhere."""
    monkeypatch.setattr(task_consumer, "CHECK_S", 0.01)
    holder = Agent("holder")
    started: list[str] = []

    @holder.task(limits=["one:{key}"])
    async def hold(ctx: Context, key: int) -> None:  # noqa: ARG001 - it names the limit
        started.append(ctx.task_id)
        await asyncio.Event().wait()

    far_future = clock.monotonic() + 3600
    with connect(sharded_url) as client:
        client.limits.set("one", concurrency=1)
        reached, cut_off = (hold.options(id=new_id(n)).enqueue(client, key=n) for n in (0, 1))
        settings = settings_of(client, beat_s=0.05, lease_s=1)
        async with await open_async_engine(sharded_url) as engine:
            pool = child_pool_of(engine, settings, spawn=partial(ChildThread.start, [holder]))
            for shard in range(engine.shards):
                pool.confirm(shard, far_future)
            await pool.start()
            await wait_until_async(lambda: len(started) == 2)

            pool.confirm(1, 0)
            await wait_until_async(lambda: cut_off.describe().state == "ready")
            later = hold.options(id=new_id(0)).enqueue(client, key=2)
            await wait_until_async(lambda: later.id in started)

            states = [handle.describe().state for handle in (reached, cut_off)]
            pool.stop()
            await pool.wait_until_released(60)

        assert (states, len(started), cut_off.describe().attempt) == (["running", "ready"], 3, 0)
        assert caplog.text.count("no heartbeat was answered") == 1


async def test_the_schedules_that_a_child_has_loaded_are_stored(client: Client) -> None:
    """Only the child imports the application, and only the parent stores them."""
    reporter = Agent("reporter")

    @reporter.task(schedule="0 0 29 2 *")
    async def report() -> None: ...

    async with worker_of(client, reporter):
        (stored,) = await wait_until_async(client.schedules.list)

    assert stored.schedule.task == "report"
