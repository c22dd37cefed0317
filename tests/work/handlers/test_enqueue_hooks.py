"""Each stored task passes `before_enqueue` and `after_enqueue` once, however it is enqueued."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from pydantic import SecretStr

import coordq
from coordq import Agent, Client, Context, Flow, Middleware, OutgoingTask, SyncContext
from coordq.errors import DuplicateTask, QueueFull
from coordq.testing import InlineRunner, InProcessWorker

pytestmark = pytest.mark.integration

before: list[dict[str, str]] = []
after: list[Any] = []


class Track(Middleware):
    def before_enqueue(self, task: OutgoingTask) -> None:
        before.append(task.options.get("headers", {}))
        task.options["headers"] = {"seen": "yes"}
        task.arguments.setdefault("marks", []).append("edited")

    def after_enqueue(self, task: OutgoingTask, handle: Any) -> None:
        after.append(handle)

    def on_end(self, task: coordq.Task) -> None:
        """Adds a header that has to survive `before_enqueue`."""


tracked = Agent("tracked", middleware=[Track()])
plain = Agent("plain")


@tracked.task
def work(n: int = 0, marks: list[str] | None = None, token: SecretStr | None = None) -> int:
    del marks, token
    return n


@plain.task
def numbers() -> list[int]:
    return [1, 2, 3]


@plain.task(backoff=coordq.Backoff.fixed(0))
def sync_parent(ctx: SyncContext) -> None:
    first = ctx.spawn(work)
    ctx.spawn(work, detached=True)
    ctx.wait_for(ctx.spawn(work, after=[first]))
    if ctx.attempt == 1:
        raise OSError


@plain.task(backoff=coordq.Backoff.fixed(0))
async def async_parent(ctx: Context) -> None:
    async def spawn_and_wait(n: int) -> None:
        await ctx.wait_for(await ctx.spawn(work, key=f"child-{n}"))

    await asyncio.gather(*map(spawn_and_wait, range(3)))
    if ctx.attempt == 1:
        raise OSError


@plain.task
def spawn_twice(ctx: SyncContext) -> None:
    for _ in range(2):
        ctx.spawn(work, unique="same", delay="1h", detached=True)


@pytest.fixture(autouse=True)
def _forget_calls() -> None:
    before.clear()
    after.clear()


@pytest.fixture(params=[1, 2])
def client(request: pytest.FixtureRequest, redis_url: str, namespace: str) -> Iterator[Client]:
    with coordq.connect(f"{redis_url}?shards={request.param}", namespace=namespace) as client:
        yield client


def check_stored(client: Client, count: int) -> None:
    assert len(after) == len({handle.id for handle in after}) == count
    for handle in after:
        task = client.tasks.get(handle.id)
        assert handle.created
        assert (task.args or {})["marks"] == ["edited"]
        assert task.spec.headers.keys() == {"seen", "coordq-secrets", "coordq-on-end"}


def flow_of(task: Any) -> Flow:
    flow = Flow("one")
    flow.task(task)
    return flow


def flow_of_nine() -> Flow:
    flow = Flow("nine", headers={"user": "ada"})
    first = flow.task(work, {"marks": []}, fallback=work)
    flow.group(work, (work, {"n": first}))
    flow.map(work, [1, 2], into="n", key="each")
    flow.include(flow_of(work))
    flow.on_success(work)
    flow.on_failure(work)
    return flow


ENTRANCES: dict[str, tuple[int, Callable[[Client], Any]]] = {
    "enqueue": (1, work.enqueue),
    "bulk": (2, lambda c: c.tasks.enqueue_many([numbers.item(), *[work.item(marks=[])] * 2])),
    "depends_on": (1, lambda c: c.tasks.enqueue_many([work.item()], depends_on=numbers.enqueue(c))),
    "signal": (1, lambda c: c.tasks.signal_with_start(work.options(unique="a").item(), "go")),
    "a flow twice": (18, lambda c: list(map(c.flows.run, [flow_of_nine()] * 2))),
    "a compiled flow twice": (9, lambda c: list(map(c.flows.run, [flow_of_nine().compile()] * 2))),
    "add_tasks": (1, lambda c: c.flows.add_tasks(c.flows.run(flow_of(numbers)).id, flow_of(work))),
    "never sent": (0, lambda c: (work.item(), c.flows.graph(flow_of_nine()))),
}


@pytest.mark.parametrize("entrance", ENTRANCES)
def test_both_hooks_run_once_for_each_stored_task(client: Client, entrance: str) -> None:
    """An application makes one row for each, and a hook must not unmask a secret."""
    count, send = ENTRANCES[entrance]
    send(client)
    assert len(before) == count
    check_stored(client, count)


def test_a_hook_sees_the_headers_of_the_flow_and_of_the_bulk(client: Client) -> None:
    """They say who has asked for the work."""
    client.tasks.enqueue_many([work.item()], headers={"user": "bob"})
    client.flows.run(flow_of_nine())
    assert [headers["user"] for headers in before[:2]] == ["bob", "ada"]


@pytest.mark.parametrize("on_full", ["wait", "reject"])
def test_the_stored_part_of_a_refused_bulk_is_reported(client: Client, on_full: Any) -> None:
    """These tasks run, although the caller gets no handles."""
    client.queues.set("default", max_backlog=3)
    items = [work.options(on_full="force").item(), *[work.item()] * 10]
    with pytest.raises(QueueFull):
        client.tasks.enqueue_many(items, on_full=on_full, on_full_timeout=0.01)
    assert after
    check_stored(client, len(client.tasks.list(state="ready")))


def test_a_duplicate_is_not_reported_as_created(client: Client) -> None:
    """Its row exists already."""
    items = [work.options(unique="a").item()] * 2
    client.tasks.enqueue_many(items)
    with pytest.raises(DuplicateTask):
        client.tasks.enqueue_many(items, on_duplicate="reject")
    assert [handle.created for handle in after] == [True, False]


def check_tasks_of_workers(client: Client) -> None:
    assert work.run(client, 5) == 5
    for parent in (sync_parent, async_parent):
        parent.run(client)
        client.flows.run(flow_of(parent)).result()
    assert len(before) == 13
    flow = Flow("map")
    flow.map(work, flow.task(numbers), into="n")
    client.flows.run(flow).result()
    assert len(before) == 14
    check_stored(client, 16)
    spawn_twice.run(client)
    assert [handle.created for handle in after[16:]] == [True, False]


def test_spawns_and_maps_are_reported_once(client: Client) -> None:
    """A replay stores nothing."""
    with InProcessWorker(client, tracked, plain):
        check_tasks_of_workers(client)


def test_an_inline_runner_reports_the_same() -> None:
    """Applications test their hooks with it."""
    with InlineRunner():
        check_tasks_of_workers(coordq.get_client())
