"""Tests which queues a child asks for when it serves too many for one claim."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.work.tasks.calls.claim import ClaimRequest, ClaimResult
from coordq.work.worker.child.claiming import queue_window
from coordq.work.worker.child.claiming.claim_filter import (
    QUEUES_MAX,
    ROUTES_MAX,
    AgentCapabilities,
    ClaimFilter,
)
from coordq.work.worker.child.claiming.queue_window import QueueWindow
from tests.claims import claim_of

NOTHING = ClaimResult(claims=(), next_due_ms=None, more=False, routes_version=0)


def window_and_request(client: Client, *, names: int) -> tuple[QueueWindow, ClaimRequest]:
    """Returns the window of a child with queues q0, q1, ... and tasks job0, job1, ..."""
    agent = AgentCapabilities(frozenset(f"job{number}" for number in range(names)), "", frozenset())
    queues = tuple((f"q{number}", None) for number in range(QUEUES_MAX + 1))
    claim_filter = ClaimFilter([agent], queues, rng=random.Random(), code_version="v1")
    window = QueueWindow(keys.root(client.namespace, 0), claim_filter)
    return window, ClaimRequest("a", "nonce", 1, claim_filter.queue_order, claim_filter.routes)


@pytest.mark.parametrize(
    ("claimed", "claims_again"),
    [
        (NOTHING, False),
        (replace(NOTHING, more=True), True),
        (replace(NOTHING, is_held_back=True), False),
    ],
)
async def test_only_queues_with_tasks_are_named_until_they_are_empty(
    client: Client, redis_url: str, claimed: ClaimResult, *, claims_again: bool
) -> None:
    """Their order of preference holds, and a task that a limit holds back causes no busy loop."""
    window, request = window_and_request(client, names=1)
    for queue in ("q10", "q9", "unserved"):
        client.tasks.enqueue("job0", queue=queue)
    async with (
        await open_async_engine(redis_url, namespace=client.namespace) as engine,
        await engine.dedicated(0) as connection,
    ):
        selected = await window.select(connection, request)
        assert window.record_claim(selected, claimed) is claims_again
        following = await window.select(connection, request)

    assert (selected.queues, selected.served) == ("q9 q10", request.served)
    assert following.queues == ("" if claimed is NOTHING else "q9 q10")


async def test_task_that_arrives_during_a_claim_is_not_missed(
    client: Client, redis_url: str
) -> None:
    """The claim reports an empty queue, but another loop has read the new task's event."""
    window, request = window_and_request(client, names=1)
    client.tasks.enqueue("job0", queue="q7")
    async with (
        await open_async_engine(redis_url, namespace=client.namespace) as engine,
        await engine.dedicated(0) as connection,
    ):
        selected = await window.select(connection, request)
        client.tasks.enqueue("job0", queue="q7")
        await window.wait(connection, 60)

    assert window.record_claim(selected, NOTHING)


async def test_many_routes_are_narrowed_to_the_ready_ones(client: Client, redis_url: str) -> None:
    """A claim names one queue then, and always the route of tasks that were rerouted here."""
    window, request = window_and_request(client, names=ROUTES_MAX + 1)
    for name, queue in [("job5", "q1"), ("unknown", "q1"), ("job6", "q2")]:
        client.tasks.enqueue(name, queue=queue)
    async with (
        await open_async_engine(redis_url, namespace=client.namespace) as engine,
        await engine.dedicated(0) as connection,
    ):
        selected = await window.select(connection, request)

    assert (selected.queues, selected.served.split()) == ("q1", ["#v1", "job5"])


async def test_an_emptied_queue_is_asked_again_only_for_a_new_task_or_in_a_sweep(
    client: Client, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the end of a task nor a task in an unserved queue is a reason."""
    monkeypatch.setattr(queue_window, "SWEEP_S", 3600)
    window, request = window_and_request(client, names=1)
    task = client.tasks.enqueue("job0", queue="q1")
    async with await open_async_engine(url) as engine, await engine.dedicated(0) as connection:

        async def asked() -> str:
            selected = await window.select(connection, request)
            window.record_claim(selected, NOTHING)
            return selected.queues

        assert [await asked(), await asked()] == ["q1", ""]
        task.cancel()
        client.tasks.enqueue("job0", queue="unserved")
        await window.wait(connection, 0.01)
        assert await asked() == ""

        client.tasks.enqueue("job0", queue="q2")
        assert [await asked(), await asked()] == ["q2", ""]
        window._sweep_at = 0.0
        assert "q2" in await asked()


async def test_with_many_routes_a_queue_is_empty_only_when_the_same_claim_finds_nothing_twice(
    client: Client, url: str
) -> None:
    """A claim names only the first routes, and others may have moved up since."""
    window, request = window_and_request(client, names=ROUTES_MAX + 1)
    client.tasks.enqueue("unknown", queue="q1")
    something = replace(NOTHING, claims=(claim_of("job0"),))
    async with await open_async_engine(url) as engine, await engine.dedicated(0) as connection:
        goes_on = [
            window.record_claim(await window.select(connection, request), claimed)
            for claimed in (NOTHING, something, NOTHING)
        ]
        idle = await window.select(connection, request)

    assert goes_on == [True, True, False]
    assert (idle.queues, idle.served.split()) == ("", ["#v1"])


@pytest.mark.parametrize(
    ("queues", "names", "is_large"),
    [(1, ROUTES_MAX, False), (1, ROUTES_MAX + 1, True), (100, 20, False), (100, 21, True)],
)
def test_a_child_with_too_many_routes_or_pairs_does_not_block_on_them(
    queues: int, names: int, *, is_large: bool
) -> None:
    """One command with all their keys would hold up Redis."""
    agent = AgentCapabilities(frozenset(map(str, range(names))), "", frozenset())
    served = tuple((f"q{number}", None) for number in range(queues))

    assert (ClaimFilter([agent], served, rng=random.Random()).wakeup_keys("") == []) is is_large
