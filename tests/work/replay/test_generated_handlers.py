"""Every run of a generated handler sees the outcomes of its earlier runs, in the same order."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest

import coordq
from coordq import Client, TaskHandle
from coordq.errors import Conflict
from coordq.testing import InProcessWorker
from coordq.work.journal.model import Entry
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.replay.output import OutputWriter
from coordq.work.replay.scope import Scope
from tests.forms import by_form
from tests.waiting import wait_until
from tests.work.replay.generated_handlers import World, agent, worlds
from tests.work.worker.caching_worker import caching_worker, evict_at_random

pytestmark = pytest.mark.integration


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client with a worker."""
    worlds.clear()
    with coordq.connect(redis_url, namespace=namespace) as made, InProcessWorker(made, agent):
        yield made


def violations(client: Client, seeds: range) -> list[str]:
    """Runs programs until they end or one goes wrong, and answers their approvals at random."""
    running = {}
    for seed in seeds:
        worlds[seed] = World(seed)
        name = "async_program" if seed % 3 else "sync_program"
        running[seed] = client.tasks.enqueue(name, {"seed": seed})

    def is_over() -> bool:
        for request in client.tasks.approvals():
            answer: Any = random.choice([client.tasks.approve, client.tasks.reject])
            with suppress(Conflict):  # something else has won
                answer(request.task_id, request=request.id, note=coordq.new_id())
        for seed, handle in list(running.items()):
            task = handle.describe()
            if task.held:
                worlds[seed].violations.append(f"its unchanged code was held: {task.error}")
            elif task.state.ended:
                check_end(worlds[seed], running.pop(seed))
        return not running or any(worlds[seed].violations for seed in seeds)

    wait_until(is_over, what=f"the programs {seeds}")
    return [f"seed {seed}: {text}" for seed in seeds for text in worlds[seed].violations]


def check_end(world: World, handle: TaskHandle[Any]) -> None:
    """A program must succeed, and its output must have the chunks of successful attempts once."""
    task = handle.describe()
    if task.state != "succeeded":
        world.violations.append(f"it ended with {task.error}")
        return
    by_step = defaultdict(list)
    for item in handle.stream():
        if item.kind == "chunk":
            by_step[item.step].append(item.chunk)
        elif item.kind == "drop":
            del by_step[item.step][item.index :]
    output = sorted(chunk for chunks in by_step.values() for chunk in chunks)
    if output != sorted(world.chunks):
        world.violations.append(f"its output is {output}")


@pytest.mark.parametrize(
    "programs",
    [
        20,
        pytest.param(60, marks=pytest.mark.integration),
        pytest.param(1000, marks=[pytest.mark.long, pytest.mark.timeout(1200)]),
    ],
)
def test_generated_handlers_replay_exactly(
    client: Client, programs: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Each level has other seeds, and comes to every kind of statement."""
    for first in range(programs, 2 * programs, 20):
        assert violations(client, range(first, first + 20)) == []

    assert len({kind for world in worlds.values() for kind in world.statements}) == 16
    assert "the replay continues without" not in caplog.text


@pytest.mark.long
@pytest.mark.has_long_form
@pytest.mark.parametrize("mode", ["on", "evicting"])
def test_cached_runs_see_what_their_replays_see(
    url: str, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each section is replayed after it has run in memory, on either of two workers."""
    worlds.clear()
    if mode == "evicting":
        evict_at_random(monkeypatch)
    with (
        coordq.connect(url) as client,
        caching_worker(client, agent),
        caching_worker(client, agent),
    ):
        for first in range(0, by_form(short=20, long=300), 20):
            assert violations(client, range(first, first + 20)) == []


def forgetting(is_forgotten: Callable[[Entry], bool]) -> tuple[type, str, Any]:
    """A bug by which some entries do not count."""
    add_call = ParsedJournal._add_call
    return (
        ParsedJournal,
        "_add_call",
        lambda self, entry: is_forgotten(entry) or add_call(self, entry),
    )


async def _do_nothing(*_: object) -> None:
    pass


PLANTED_BUGS = {
    "errors are not replayed": forgetting(
        lambda entry: entry.kind == "step" and entry.status == "failed"
    ),
    "cancellations are not replayed": forgetting(lambda entry: entry.status == "cancelled"),
    "inner steps are not replayed": forgetting(lambda entry: bool(entry.parent)),
    "failed waits are repeated": forgetting(
        lambda entry: entry.kind == "wait" and entry.status == "failed"
    ),
    "outcomes are not ordered": (Scope, "deliver", _do_nothing),
    "chunks are not stored": (OutputWriter, "_write", _do_nothing),
}


@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_a_planted_bug_is_caught(client: Client, bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the test above would prove nothing."""
    monkeypatch.setattr(*PLANTED_BUGS[bug])

    assert any(violations(client, range(first, first + 10)) for first in range(0, 100, 10))
