"""The memory leaves room for the queue on a small Redis."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordq.coordination.memory import calls
from coordq.coordination.memory.model import new_entry
from coordq.coordination.memory.work_history.recorder_settings import record
from coordq.errors import suppress_errors
from tests.coordination.memory.test_tiers import SETTING, Tiers
from tests.raising import raises_code
from tests.servers import Server

MAXMEMORY = 4 * 2**20


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    return new_server(maxmemory=str(MAXMEMORY))


@pytest.fixture
def tiers(server: Server) -> Iterator[Tiers]:
    with closing(Tiers(server.url, "small")) as tiers:
        yield tiers


def share(server: Server, maxmemory: int = MAXMEMORY) -> float:
    """The part of maxmemory that the keys of the memory use, as Redis measures it."""
    keys = server.ask("KEYS", "*memory:*")
    sizes = [server.ask("MEMORY", "USAGE", key, "SAMPLES", 0) for key in keys]
    return float(sum(size or 0 for size in sizes) / maxmemory)  # a lock may have expired since


@pytest.mark.integration
@pytest.mark.parametrize(("size", "ttl"), [(1, None), (2000, 600)])
def test_without_a_store_adds_are_refused_and_tasks_are_not(
    server: Server, tiers: Tiers, size: int, ttl: int | None
) -> None:
    """Vectors count too. Nothing is deleted, searches go on, and forgetting makes room."""
    maxmemory = 2 * MAXMEMORY  # Redis 7.4 counts the heap of Lua, and needs almost 3 MiB for itself
    server.config(maxmemory=str(maxmemory))
    memory, ids = tiers.memory.using(embedder=lambda texts: [[1] * 768] * len(texts)), list[str]()
    with raises_code("memory-full", match="a quarter of Redis's maxmemory"):
        ids.extend(memory.add(f"fact {n} {'x' * size}", ttl=ttl).id for n in range(10_000))
    with raises_code("memory-full", match="vectors were not stored"):
        memory.embed()
    with raises_code("memory-full", match="Task events cannot be recorded"):
        tiers.engine.run(record(7, 0, (b"", b"1-1"), [], [new_entry("event " * 1000)]))
    tiers.maintain()

    assert 0.15 < share(server, maxmemory) < 0.33
    assert tiers.client.tasks.enqueue("work", {"text": "x" * 100_000})
    assert (memory.scopes(), len(memory.search("fact"))) == ({"global": len(ids)}, 10)
    list(map(memory.forget, ids[:20]))
    assert memory.add("another").created


@pytest.mark.integration
def test_with_a_store_the_warm_tier_shrinks(
    server: Server, tiers: Tiers, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """More than maxmemory is added without a supervisor. Used entries return only if they fit."""
    monkeypatch.setenv(SETTING, f"sqlite://{tmp_path}")
    for n in range(100):
        tiers.memory.add(f"fact {n} {'x' * 50_000}")
    assert len(tiers.memory.search("fact", limit=200)) == 100
    tiers.maintain()
    assert 0.1 < share(server) < 0.25

    server.config(maxmemory=str(MAXMEMORY * 3 // 4))
    assert tiers.mover().is_due()
    tiers.maintain()
    assert not tiers.mover().is_due()


@pytest.mark.integration
def test_promotions_stay_within_the_share(
    server: Server, tiers: Tiers, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Entries that a search has used must not fill Redis before weaker ones have left."""
    server.config(maxmemory=str(2 * MAXMEMORY))
    monkeypatch.setenv(SETTING, f"sqlite://{tmp_path}")
    for n in range(50):
        tiers.memory.add(f"old {n} {'x' * 50_000}")
    for n in range(30):
        tiers.memory.add(f"new {n} {'x' * 50_000}")
    tiers.memory.search("old", limit=50)
    warm = tiers.memory.stats().warm

    mover = tiers.mover()
    mover.maintain()

    assert mover.counts["promote"] > 0
    assert (warm + mover.counts["promote"]) * 50_000 < 2 * MAXMEMORY / 4


@pytest.mark.integration
def test_the_states_of_cold_entries_count(
    server: Server, tiers: Tiers, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Redis keeps the tags of each. When all is forgotten, the counter is back at nothing."""
    monkeypatch.setenv(SETTING, f"sqlite://{tmp_path}")
    tags, ids = [f"{n:064}" for n in range(32)], list[str]()
    with suppress_errors("memory-full"):
        ids.extend(tiers.memory.add(f"fact {n}", tags=tags).id for n in range(3000))

    assert 0.15 < share(server) < 0.33
    assert tiers.memory.stats().cold > 0.8 * len(ids)
    for entry_id in ids:
        tiers.engine.run(calls.forget(entry_id))
    assert tiers.redis("HGET", "totals", "size") is None


@pytest.mark.integration
@pytest.mark.parametrize("ttl", [None, 600])
def test_the_tenant_that_fills_the_memory_leaves_room_for_others(
    server: Server, tiers: Tiers, ttl: int | None
) -> None:
    """It is rejected early, and keeps all that was accepted."""
    server.config(maxmemory=str(2 * MAXMEMORY))

    def add(tenant: str, amount: int, importance: float) -> None:
        for number in range(amount):
            text = f"{number} of {amount} {'x' * 30_000}"
            tiers.memory.add(text, scope=f"tenant:{tenant}", ttl=ttl, importance=importance)

    add("shop", 2, 0.1)
    with raises_code("memory-full"):
        add("hog", 1000, 1)
    accepted = tiers.memory.scopes()["tenant:hog"]
    add("shop", 4, 0.1)

    assert tiers.memory.scopes() == {"tenant:shop": 6, "tenant:hog": accepted}
