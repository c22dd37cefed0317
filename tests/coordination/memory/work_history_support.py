"""Runs tasks as agents outside workers, and single rounds of the leader's services."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator

import pytest

import coordq
from coordq.coordination.memory.services import WorkRecorder
from coordq.coordination.memory.work_history._sync.event_recorder import EventRecorder
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.fleet.agents.directory import Directory
from coordq.fleet.supervisor.leader_service import LeaderService, LeadershipTerm
from tests.lua_keys import lua_key


@pytest.fixture(name="client")
def client_fixture(redis_url: str, namespace: str) -> Iterator[coordq.Client]:
    """A client of the test's namespace."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        yield client


def root(client: coordq.Client) -> str:
    """The prefix of the keys of shard 0."""
    return keys.root(client.namespace, 0)


def claim(client: coordq.Client, agent: str) -> coordq.ClaimedTask:
    """Claims a task that must be there."""
    task = client.tasks.claim(me=agent)
    assert task is not None
    return task


def run(client: coordq.Client, agent: str, name: str, outcomes: str) -> list[str]:
    """Runs a new task for each letter, s or f; returns their ids."""
    ids = []
    for outcome in outcomes:
        ids.append(client.tasks.enqueue(name, {"key": "hunter2"}).id)
        if outcome == "s":
            claim(client, agent).finish("shipped")
        else:
            claim(client, agent).fail("the cache is full", retry=False)
    return ids


def recorder(client: coordq.Client, epoch: int = 1) -> EventRecorder:
    """The recorder of a new term."""
    return EventRecorder(client.engine, 0, epoch, Directory(), Counter())


def record_all(client: coordq.Client, epoch: int = 1) -> Counter[str]:
    """Records all events as a new leader; returns its counts."""
    counts = Counter[str]()
    for shard in range(client.engine.shards):
        one = EventRecorder(client.engine, shard, epoch, Directory(), counts)
        while one.record_page():
            pass
    return counts


def run_round(client: coordq.Client, service: LeaderService) -> None:
    """Runs one round of a service."""

    async def once() -> None:
        url = client.engine.address.url
        async with await open_async_engine(url, namespace=client.namespace) as engine:
            term = LeadershipTerm(engine, name="test", epoch=1)
            service.reset(term)
            await service.run_once(term)

    asyncio.run(once())


def prefer(client: coordq.Client, head_start: float) -> None:
    """Switches the preference on, as if a leader kept renewing it."""
    client.memory.prefer_better_agents(head_start)
    record_all(client)
    run_round(client, WorkRecorder())
    assert client.engine.execute(0, "PERSIST", lua_key(root(client), "claim-preference"))
