"""A sync client for each test, and an event loop for tests that are coroutines."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

import coordq
from coordq import Client
from tests.client.manual_worker import claim_task, fail


@pytest.fixture
def url(redis_url: str, namespace: str) -> str:
    """The shared server, and a namespace of this test alone."""
    return f"{redis_url}?ns={namespace}"


@pytest.fixture
def sharded_url(url: str) -> str:
    """The same with four shards: on one server they are just four sets of keys."""
    return f"{url}&shards=4"


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    """A sync client of its own namespace."""
    with coordq.connect(url) as client:
        yield client


@dataclass
class SeededNamespace:
    """A namespace with a ready task, a running task and a dead letter."""

    client: Client
    ready: str
    running: str
    dead: str

    def dump(self) -> dict[bytes, Any]:
        """Returns all keys of the namespace with their values.

        It omits the `wanted` flag, which a producer sets on a full queue, and the claimant keys,
        which expire by themselves.
        """
        execute = self.client.engine.execute
        pattern = f"cq:{{{self.client.namespace}.*"
        cursor, found = execute(0, "SCAN", "0", "MATCH", pattern, "COUNT", "10000")
        names = list(found)
        while int(cursor):
            cursor, found = execute(0, "SCAN", cursor, "MATCH", pattern, "COUNT", "10000")
            names += found
        names = [name for name in names if b"}:claimant:" not in name]
        kept = {name: execute(0, "DUMP", name) for name in names if b"}:queue:" not in name}
        queues = [name for name in names if name not in kept]
        for name in queues:
            flat = execute(0, "HGETALL", name)
            kept[name] = dict(zip(flat[::2], flat[1::2], strict=True))
            kept[name].pop(b"wanted", None)
        return kept


@pytest.fixture(scope="module")
def seeded(redis_url: str) -> Iterator[SeededNamespace]:
    """One namespace for a whole module, whose tests must not change it."""
    with coordq.connect(redis_url, namespace=f"bad-{coordq.new_id()}") as client:
        dead = client.tasks.enqueue("job").id
        fail(client, claim_task(client))
        running = client.tasks.enqueue("job").id
        claim_task(client)
        client.queues.set("full", max_backlog=1)
        client.tasks.enqueue("job", queue="full")
        client.tasks.enqueue("job", unique="taken")
        ready = client.tasks.enqueue("job").id
        yield SeededNamespace(client, ready, running, dead)
