"""`on_end` is called for every end of a task, also for those that no worker has seen."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow, Middleware, OutgoingTask, Task
from coordq.errors import InvalidInput, TaskNotFound
from coordq.testing import InlineRunner, InProcessWorker, run_burst
from coordq.work.process import script_log
from tests.waiting import wait_until

ends: list[Task] = []
runs: list[Any] = []
outages: list[Exception] = []


class Track(Middleware):
    def before_enqueue(self, task: OutgoingTask) -> None:
        task.options["headers"] = {"user": "ada"}

    def on_end(self, task: Task) -> None:
        if outages:
            raise outages.pop()
        ends.append(task)


agent = Agent("shop:eu-1.a", middleware=[Track()], task_defaults={"max_attempts": 1})


@agent.task
async def job(value: Any = None) -> Any:
    runs.append((value, len(ends)))
    if value == "raise":
        raise ValueError("no")
    if value == "hang":
        await asyncio.Event().wait()
    return object() if value == "no JSON" else value


@agent.task
async def parent(ctx: Context) -> Any:
    return await ctx.wait_for([await ctx.spawn(job, {"value": 1}), await ctx.spawn("job")])


@pytest.fixture(params=[1, 4], ids=["one shard", "four shards"])
def client(redis_url: str, namespace: str, request: pytest.FixtureRequest) -> Iterator[Client]:
    for notes in (ends, runs, outages):
        notes.clear()
    with coordq.connect(f"{redis_url}?shards={request.param}", namespace=namespace) as made:
        yield made


def test_each_end_is_reported_once_and_each_dead_letter_is_logged(
    client: Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker serves neither the paused nor the unknown queue."""
    monkeypatch.setattr(script_log, "EVERY_S", 0.05)

    def logged() -> list[str]:
        errors = [vars(one) for one in caplog.records if one.levelno == logging.ERROR]
        return sorted(error["task_id"] for error in errors if "task_id" in error)

    def enqueue(value: Any = None, **options: Any) -> str:
        return job.options(**options).enqueue(client, value).id

    client.queues.pause("paused")
    expected: dict[str, tuple[str, str | None]] = {
        (large := enqueue("x" * 5000)): ("succeeded", None),
        (failed := enqueue("raise")): ("failed", "exception"),
        enqueue("no JSON"): ("failed", "result-not-json"),
        enqueue("hang", timeout=0.01): ("failed", "timeout"),
        enqueue(queue="paused", expires=0.01): ("failed", "expired"),
        enqueue(queue="paused", total_timeout=0.01): ("failed", "deadline"),
        enqueue(depends_on=[failed]): ("cancelled", "parent-failed"),
        enqueue(queue="purged"): ("cancelled", "cancelled"),
        (delayed := enqueue(delay="1h")): ("cancelled", "cancelled"),
        (running := enqueue("hang")): ("cancelled", "cancelled"),
    }
    client.queues.purge("purged")
    client.tasks.cancel(delayed)
    with InProcessWorker(client, agent, queues=["default"]):
        wait_until(lambda: client.tasks.get(running).state == "running")
        client.tasks.cancel(running)
        wait_until(lambda: len(ends) >= len(expected))
        dead = sorted(task.id for task in ends if task.state == "failed")
        wait_until(lambda: len(logged()) >= len(dead))

    assert sorted((task.id, (task.state, task.reason)) for task in ends) == sorted(expected.items())
    (task,) = (task for task in ends if task.id == large)
    assert task.args == {"value": task.result} == {"value": "x" * 5000}
    assert logged() == dead


@pytest.mark.integration
def test_every_way_to_enqueue_asks_for_the_hook(client: Client) -> None:
    """The first task comes before any worker has declared its name."""
    client.tasks.enqueue("job", {"value": "undeclared"}, headers={"a": "b"})
    flow = Flow("map", headers={"c": "d"})
    flow.map(job, flow.task(job, {"value": ["one", "two"]}), into="value")
    with InProcessWorker(client, agent):
        client.tasks.enqueue("job", {"value": "by name"}, tenant="acme")
        client.tasks.enqueue("job", {"value": "no headers"}, headers=None)
        client.tasks.enqueue_many([job.item("bulk"), ("job", {"value": "bulk by name"})])
        client.schedules.add("daily", job, {"value": "schedule"}, every="1d")
        client.schedules.trigger("daily")
        client.flows.run(flow).result(60)
        parent.enqueue(client).result(60)
        wait_until(lambda: len(ends) >= 12, what="all ends")

    assert sorted(task.name for task in ends) == ["job"] * 11 + ["parent"]


@pytest.mark.integration
def test_an_interrupted_run_is_no_end(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    """A deploy must not tell a user that the export has failed."""
    caplog.set_level(logging.INFO)
    handle = job.enqueue(client, "hang")
    with InProcessWorker(client, agent, drain_timeout=0):
        wait_until(lambda: runs)

    assert handle.describe().state == "ready"
    assert f"task {handle.id} (job) was interrupted" in caplog.text
    assert not ends
    assert not list(client.tasks.list(queue="coordq.hooks"))


@pytest.mark.integration
def test_a_purged_task_stays_until_its_hook_has_succeeded(client: Client) -> None:
    """The application's database may be down just then."""
    handle = job.enqueue(client, "lost")
    claimed = client.tasks.claim(me="outside")
    assert claimed is not None
    claimed.fail("gave up")
    client.dead_letters.purge(handle.id)
    outages.append(ConnectionError("the database is down"))

    def is_gone() -> bool:
        try:
            handle.describe()
        except TaskNotFound:
            return True
        return False

    with InProcessWorker(client, agent):
        wait_until(is_gone)

    assert [(task.state, task.args) for task in ends] == [("failed", {"value": "lost"})]


@pytest.mark.integration
def test_each_end_of_a_retried_task_is_reported_as_it_was(client: Client) -> None:
    """Of the cancels that race, only one ends it."""
    handle = job.enqueue(client, 7)
    with ThreadPoolExecutor(4) as pool:
        for reason in ("first", "second"):
            list(pool.map(handle.cancel, [reason] * 4))
            client.tasks.retry(handle.id)
    run_burst(client, agent)

    ends.sort(key=lambda task: task.version)
    assert [(task.state, task.result, (task.error or {}).get("message")) for task in ends] == [
        ("cancelled", None, "first"),
        ("cancelled", None, "second"),
        ("succeeded", 7, None),
    ]


@pytest.mark.parametrize("client", [1], indirect=True)
@pytest.mark.integration
def test_hooks_and_tasks_do_not_starve_each_other(client: Client) -> None:
    """Each side has a backlog when the worker starts."""
    client.tasks.enqueue_many([job.options(queue="old").item()] * 100)
    client.queues.purge("old")
    client.tasks.enqueue_many([job.item()] * 100)
    run_burst(client, agent, concurrency=1)

    assert runs[0][1] < 100 < runs[-1][1]
    assert len(ends) == 200


@pytest.mark.integration
def test_each_agent_gets_its_own_ends_and_a_broken_hook_blocks_no_other(client: Client) -> None:
    """Calls for an agent that has no worker say what they wait for."""
    seen: set[str] = set()

    class Broken(Middleware):
        def on_end(self, task: Task) -> None:
            raise KeyError

    class Async(Middleware):
        async def on_end(self, task: Task) -> None:
            seen.add(task.name)

    other = Agent("other", middleware=[Broken(), Async()])

    @other.task
    def mail() -> None: ...

    mail.enqueue(client).cancel()
    (notice,) = client.tasks.list(queue="coordq.hooks")
    with InProcessWorker(client, agent):
        wait_until(lambda: "'other' with an on_end hook" in client.tasks.why(notice.id))
    with InProcessWorker(client, agent, other):
        job.enqueue(client)
        wait_until(lambda: seen and ends)

    assert (seen, [task.name for task in ends]) == ({"mail"}, ["job"])


@pytest.mark.integration
def test_an_inline_runner_has_called_the_hook_when_a_result_returns() -> None:
    """An application tests its table without a worker."""
    ends.clear()
    with InlineRunner():
        assert job.delay(3).result() == 3
        assert [task.result for task in ends] == [3]


def test_a_hook_with_other_parameters_is_refused() -> None:
    """Each call of it would fail."""
    hook: Callable[..., None] = lambda _self, _ctx, *, error: None  # noqa: E731, ARG005
    with pytest.raises(InvalidInput, match="on_end must take one argument"):
        Agent("wrong", middleware=[type("Wrong", (Middleware,), {"on_end": hook})()])


@pytest.mark.integration
def test_a_cancel_by_filter_spares_the_calls_of_the_hook(client: Client) -> None:
    """Its second pass finds those that its first one has caused."""
    client.tasks.enqueue_many([job.item()] * 3)

    assert client.tasks.cancel_many(state="ready") == 3
    run_burst(client, agent)

    assert [task.state for task in ends] == ["cancelled"] * 3


@pytest.mark.integration
def test_the_error_of_a_hook_masks_the_secrets_of_its_task(client: Client) -> None:
    """The error of a database may quote the whole row."""
    outages.extend(ValueError("cannot store hunter2-secret") for _ in range(100))
    job.enqueue(client, {"password": "hunter2-secret"}).cancel()
    (notice,) = client.tasks.list(queue="coordq.hooks")
    run_burst(client, agent)

    error = str(client.tasks.get(notice.id).error)
    assert "cannot store" in error
    assert "store hunter2" not in error


@pytest.mark.integration
def test_the_hook_runs_as_the_tenant_of_its_task(client: Client) -> None:
    """Otherwise the unique keys of what it enqueues would be shared by all tenants."""

    class Notify(Middleware):
        def on_end(self, task: Task) -> None:
            client.tasks.enqueue("mail", {"of": task.spec.tenant}, queue="mail", unique="ended")

    shop = Agent("shop", middleware=[Notify()])

    @shop.task
    def export() -> None: ...

    for tenant in ("a", None, "b"):
        export.options(tenant=tenant).enqueue(client)
    run_burst(client, shop)

    mails = [client.tasks.get(mail.id) for mail in client.tasks.list(name="mail")]
    assert {(mail.args or {})["of"]: mail.spec.tenant for mail in mails} == {
        "a": "a",
        "": "",
        "b": "b",
    }
