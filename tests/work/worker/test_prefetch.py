"""Tests that tasks which a child has claimed without a slot lose nothing by it."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from coordq import Client
from coordq.work.tasks.calls.claim import ClaimRequest
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task

TARGETS = (str(Path(__file__).with_name("prefetching_tasks.py")),)


class Backlog:
    """Keeps a worker supplied with short tasks until they turn into trouble."""

    def __init__(self, client: Client, folder: Path, name: str, trouble: str) -> None:
        self.client = client
        self.folder = folder
        self.size = 0
        item = (name, {"folder": str(folder), "trouble": trouble})

        def has_trouble() -> bool:
            if not self.size or client.queues.get("default").ready < 1000:
                self.size += len(client.tasks.enqueue_many([item] * 1000))
            return (folder / "claims").exists()

        wait_until(has_trouble, what="the child to prefetch")
        claims = json.loads((folder / "claims").read_text())
        self.waiting = set(claims["waiting"])
        self.with_slot = set(claims["with_slot"])

    def ids_in(self, file: str) -> list[str]:
        path = self.folder / file
        return path.read_text().split() if path.exists() else []

    def running(self) -> set[str]:
        return {task.id for task in self.client.tasks.list(state="running", limit=500)}

    def finish(self) -> Counter[str]:
        """Ends the trouble, waits until every task has succeeded, and counts the runs."""
        (self.folder / "gate").touch()
        wait_until(lambda: self.client.queues.get("default").succeeded == self.size)
        return Counter(self.ids_in("runs"))


def test_tasks_behind_slow_ones_return_to_their_queue(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """There are more threads than slots, so only the slots limit the handlers."""
    worker = new_worker(targets=TARGETS, threads=64)
    backlog = Backlog(client, tmp_path, "in_thread", "slow")

    wait_until(lambda: len(backlog.ids_in("slow")) >= 16)
    wait_until(lambda: backlog.running() == set(backlog.ids_in("slow")))

    assert len(backlog.ids_in("slow")) == 16
    assert set(backlog.finish().values()) == {1}
    assert "WARNING" not in worker.log().upper()


@pytest.mark.long
def test_the_parent_returns_the_tasks_of_a_blocked_child(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """That includes the tasks in replies that the child has not read. It starts none of them."""
    blocked = new_worker(targets=TARGETS)
    backlog = Backlog(client, tmp_path, "on_loop", "slow")

    wait_until(lambda: backlog.running() <= backlog.with_slot)
    new_worker(targets=TARGETS)
    wait_until(lambda: backlog.waiting <= set(backlog.ids_in("runs")))

    assert set(backlog.finish().values()) == {1}
    assert "rejected" not in blocked.log()
    assert "stale-outcome" not in {event.kind for event in client.events()}


@pytest.mark.long
def test_the_parent_returns_a_grant_that_comes_after_it_has_revoked(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Redis answers a call of the blocked child late. The lease is too long to return the tasks."""
    new_worker(targets=TARGETS, lease_s=600.0)
    backlog = Backlog(client, tmp_path, "on_loop", "slow")
    wait_until(lambda: backlog.running() <= backlog.with_slot)
    late = client.tasks.enqueue("job", queue="other")
    child = client.tasks.get(backlog.ids_in("slow")[0]).worker.partition(":")[0]

    request = ClaimRequest(f"{child}:b", "late", 1, "other", " job ", lease_ms=600_000)
    granted = client.engine.run(finish(0, [], request)).claimed.claims

    assert [one.id for one in granted] == [late.id]
    wait_until(lambda: client.tasks.get(late.id).state == "ready")
    assert set(backlog.finish().values()) == {1}


@pytest.mark.long
@pytest.mark.parametrize("trouble", ["child dies", "machine dies"])
def test_a_task_that_had_no_slot_survives_a_crash(
    trouble: str, new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It has a single attempt. Only a parent that lives can tell that it had not started."""
    new_worker(targets=TARGETS, beat_s=0.3, lease_s=5.0)
    backlog = Backlog(client, tmp_path, "on_loop", trouble)
    if trouble == "machine dies":
        new_worker(targets=TARGETS)

    runs = backlog.finish()

    assert {runs[task_id] for task_id in backlog.waiting} == {1}
    assert runs.total() - backlog.size <= 64
    if trouble == "child dies":
        assert {client.tasks.get(task_id).crashes for task_id in backlog.waiting} == {0}


@pytest.mark.quick
@pytest.mark.parametrize(
    ("options", "want", "granted"),
    [({}, 0, 3), ({}, 1, 4), ({"tenant": "acme"}, 0, 0), ({"tenant": "acme"}, 1, 1)],
)
def test_redis_grants_only_plain_tasks_without_a_slot(
    options: dict[str, str], want: int, granted: int, client: Client
) -> None:
    """A repeated call gets the same tasks, and the worker is told to come back for the others."""
    client.tasks.enqueue("job")
    held = claim_task(client, "job")
    client.tasks.enqueue_many([("job", {})] * 9, **options)
    request = ClaimRequest("worker/0.0:b", "1", want, "default", " job ", prefetch=3)
    call = finish(0, [TaskOutcome("succeeded", held.id, held.fence, b"1")], request)

    first, repeated = (client.engine.run(call).claimed for _ in range(2))

    assert len(first.claims) == granted
    assert first.more
    assert repeated.claims == first.claims
