"""Tests which queues a child asks for when it serves too many for one claim."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.work.tasks.calls.claim import ClaimRequest, ClaimResult
from coordq.work.worker.executor.claim_filter import (
    QUEUES_MAX,
    ROUTES_MAX,
    AgentCapabilities,
    ClaimFilter,
)
from coordq.work.worker.executor.queue_window import QueueWindow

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

    assert (selected.queues, selected.served) == ("q9 q10", request.served)
    assert window.record_claim(selected, claimed) is claims_again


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
