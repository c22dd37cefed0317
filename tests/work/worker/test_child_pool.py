"""Tests of how the child pool starts, replaces and ends its children."""

from __future__ import annotations

import asyncio
import textwrap
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from coordq import Client, connect
from coordq.base.ids import new_id
from coordq.engine.async_engine import open_async_engine
from coordq.work.worker import child_pool
from coordq.work.worker.child_pool import EARLY_DEATHS_MAX, STABLE_S
from coordq.work.worker.child_process import ChildPhase, ChildProcess
from coordq.work.worker.settings import WorkerSettings
from coordq.work.worker.shared_claim_table import CounterField
from tests.waiting import wait_until_async
from tests.work.manual_worker import claim_task
from tests.work.worker.child_pools import SilentChild, child_pool_of, settings_of
from tests.work.worker.worker_process import AGENT

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("command", ["drain", "stop", "kill"])
def test_command_reaches_child_that_is_being_started(
    redis_url: str, namespace: str, tmp_path: Path, command: str
) -> None:
    """Otherwise a worker that is stopped while it starts would end only after its timeout."""
    (tmp_path / "tester.py").write_text(textwrap.dedent(AGENT))
    settings = WorkerSettings((str(tmp_path / "tester.py"),), url=redis_url, namespace=namespace)

    async def run() -> None:
        async def interrupted(*args: Any, **options: Any) -> ChildProcess:
            child = await ChildProcess.spawn(*args, **options)
            getattr(child_pool, command)()
            return child

        async with await open_async_engine(redis_url, namespace=namespace) as engine:
            child_pool = child_pool_of(engine, settings, spawn=interrupted)
            await child_pool.start()
            await wait_until_async(lambda: not child_pool.children, what="the child's end")
            await child_pool.wait_until_released(60)

    asyncio.run(run())


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_pool, "LATE_GRANTS_S", 0)
    monkeypatch.setattr(child_pool, "RESTART_MAX_S", 0)


@asynccontextmanager
async def silent_pool(client: Client, *, processes: int = 1) -> AsyncIterator[Any]:
    """A started pool of children for which the test speaks."""
    settings = settings_of(client, processes=processes)
    async with await open_async_engine(settings.url, namespace=settings.namespace) as engine:
        pool = child_pool_of(engine, settings, spawn=SilentChild.open)
        await pool.start()
        try:
            yield pool
        finally:
            pool.kill()
            await pool.wait_until_released(60)


async def end(pool: Any, child: SilentChild, code: int) -> None:
    """Ends a child, and waits for all that the pool does about it."""
    is_released = asyncio.Event()
    pool.on_change = is_released.set
    await child.exit(code)
    await is_released.wait()
    await pool._restarts.wait(60)


@pytest.mark.parametrize("says_bye", [True, False])
async def test_an_exit_with_code_0_is_reported_unless_it_was_announced(
    client: Client, caplog: pytest.LogCaptureFixture, *, says_bye: bool
) -> None:
    """A handler may have called `os._exit(0)` while a claim was on its way."""
    async with silent_pool(client) as pool:
        (child,) = pool.children
        if says_bye:
            child.say(event="bye")
        await end(pool, child, 0)

        assert ("exited with 0: releasing" in caplog.text) is not says_bye
        assert (child.status().state, child.status().running) == ("exited", 0)


async def test_the_claims_of_a_dead_child_are_released_on_their_own_shards(
    sharded_url: str,
) -> None:
    """Each of the tasks that ran counts one crash."""
    with connect(sharded_url) as client:
        ids = [client.tasks.enqueue("job", id=new_id(shard)).id for shard in (0, 2)]
        async with silent_pool(client) as pool:
            (child,) = pool.children
            for row, shard in enumerate((0, 2)):
                child.claim_table.write(row, claim_task(client, shard=shard).key.encode())
            await end(pool, child, 1)

        assert [client.tasks.get(task_id).crashes for task_id in ids] == [1, 1]


@pytest.mark.parametrize("has_served", [True, False])
async def test_code_that_cannot_be_loaded_is_tried_again_only_if_it_has_worked_before(
    client: Client, *, has_served: bool
) -> None:
    """A deploy may be half-way through; but a worker that has never served should end."""
    async with silent_pool(client) as pool:
        if has_served:
            await pool.children[0].serve()
            await end(pool, pool.children[0], 1)
        pool.children[0].say(event="broken", message="no such module")
        await end(pool, pool.children[0], 1)

        assert (pool.failure, len(pool.children)) == ("no such module", int(has_served))


@pytest.mark.parametrize("excuse", ["", "has served", "has lived long"])
async def test_a_worker_gives_up_if_all_its_children_die_early(client: Client, excuse: str) -> None:
    """One that has served goes on for ever, since a task may be to blame."""
    async with silent_pool(client) as pool:
        if excuse == "has served":
            await pool.children[0].serve()
        for _ in range(EARLY_DEATHS_MAX + 1):
            (child,) = pool.children
            child.started_at += -STABLE_S - 1 if excuse == "has lived long" else 3600
            await end(pool, child, 1)

        assert bool(pool.children) is bool(excuse)
        assert ("no child became ready" in pool.failure) is not bool(excuse)


async def test_a_child_gets_one_successor_and_none_in_a_shutdown(client: Client) -> None:
    """It may ask to retire while a reload replaces it. A late "ready" does not revive it."""
    async with silent_pool(client) as pool:
        (old,) = pool.children
        await pool.replace(old)
        await pool.replace(old)
        await old.serve()
        _, new = pool.children
        assert (old.phase, old.heard()) == (ChildPhase.DRAINING, ["drain"])

        pool.drain()
        await pool.replace(new)
        await pool.replace_all()
        assert (pool.children, new.heard()) == ([old, new], ["drain"])


async def test_a_reload_replaces_each_child_and_fills_the_places_of_broken_ones(
    client: Client,
) -> None:
    """The edit may have repaired them."""
    async with silent_pool(client, processes=2) as pool:
        first, broken = pool.children
        broken.say(event="broken", message="a typo")
        await broken.exit(1)

        await pool.replace_all()

        assert [child.index for child in pool.children if child.alive] == [0, 1]
        assert first.heard() == ["drain"]


async def test_only_its_own_successor_is_told_which_slots_a_child_still_uses(
    client: Client,
) -> None:
    """The other children keep all of theirs."""
    async with silent_pool(client, processes=2) as pool:
        old, neighbour = pool.children
        old.say(event="slots", tasks=3, listeners={}, stuck=[])
        old.say(event="retiring", reason="it has started 9 tasks")
        await wait_until_async(lambda: len(pool.children) == 3)

        assert (pool.children[2].heard(), neighbour.heard()) == (["reserve"], [])


async def test_a_drain_reaches_a_child_that_is_being_started(client: Client) -> None:
    """The remaining children are not started at all."""

    async def interrupted(settings: WorkerSettings, **identity: Any) -> SilentChild:
        pool.drain()
        return await SilentChild.open(settings, **identity)

    settings = settings_of(client, processes=2)
    async with await open_async_engine(settings.url, namespace=settings.namespace) as engine:
        pool: Any = child_pool_of(engine, settings, spawn=interrupted)
        await pool.start()
        heard = [child.heard() for child in pool.children]
        pool.kill()
        await pool.wait_until_released(60)

    assert heard == [["drain"]]


async def test_only_a_serving_child_is_asked_for_its_stacks(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The signal would kill one that has not set up its handlers yet."""
    monkeypatch.setattr(child_pool, "DUMP_TURN_S", 0)
    async with silent_pool(client, processes=2) as pool:
        starting, serving = pool.children
        await serving.serve()

        pool.dump()

        assert await wait_until_async(serving.heard) == ["dump"]
        assert (starting.heard(), starting.alive) == ([], True)


async def test_a_successor_takes_over_the_messages_only_of_a_child_that_has_exited(
    client: Client,
) -> None:
    """Messages belong to an index and a number, so the numbers of other children do not count."""
    async with silent_pool(client, processes=2) as pool:
        crashed, draining = pool.children
        await end(pool, crashed, 1)
        await pool.replace(draining)

        names = [(one.index, one.claim_table.get(CounterField.CONSUMER)) for one in pool.children]
        assert names == [(1, 0), (0, 0), (1, 1)]


async def test_a_child_that_dies_is_replaced_while_its_predecessor_still_drains(
    client: Client,
) -> None:
    """Neither that one nor a neighbour takes new tasks in its place."""
    async with silent_pool(client, processes=2) as pool:
        await pool.replace(pool.children[0])
        await end(pool, pool.children[-1], 1)

        assert [child.index for child in pool.children if child.alive] == [1, 0]
