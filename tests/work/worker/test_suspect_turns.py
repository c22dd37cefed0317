"""The parent hands out the turns of the suspects in all of its children."""

from __future__ import annotations

import pytest

from coordq import Client
from tests.waiting import wait_until_async
from tests.work.worker.child_pools import LoopWorker, SilentChild, worker_of

NUMBER = 7
ALONE = NUMBER, True
SHARED = NUMBER, False


async def children_of(worker: LoopWorker, amount: int) -> list[SilentChild]:
    """Waits until all children have been started."""
    await wait_until_async(lambda: len(worker.children) == amount)
    return list(worker.children)


def ask(child: SilentChild, *, shared_crashes: int = 0, started_ms: int = 0) -> None:
    """Lets a suspect of the child wait for its turn."""
    facts = {"shared_crashes": shared_crashes, "started_ms": started_ms, "has_survived": False}
    child.say(event="suspect", number=NUMBER, **facts)


async def record(child: SilentChild) -> tuple[int, bool]:
    """Waits for a turn, and confirms that Redis knows of it."""
    turn = await child.next_turn()
    child.say(event="suspect-recorded", number=NUMBER)
    return turn


async def test_a_suspect_stops_being_alone_before_another_child_starts_one(client: Client) -> None:
    """One of them could get the whole container killed."""
    async with worker_of(client, processes=2, concurrency=50) as worker:
        first, second = await children_of(worker, 2)
        ask(first)
        assert await record(first) == ALONE

        ask(second)

        assert await first.next_turn() == SHARED
        assert "turn" not in second.heard()
        first.say(event="suspect-recorded", number=NUMBER)
        assert await record(second) == SHARED


async def test_the_suspect_that_started_last_is_next_in_any_child(client: Client) -> None:
    """A killed child gives up its turn. A suspect with too many crashes waits for all others."""
    async with worker_of(client, processes=4, concurrency=25) as worker:
        holder, worst, earlier, later = await children_of(worker, 4)
        ask(holder, shared_crashes=99)
        assert await record(holder) == ALONE
        ask(worst, shared_crashes=99, started_ms=3)
        ask(earlier, started_ms=1)
        ask(later, started_ms=2)

        await holder.exit(-9)
        assert (await record(later), await record(later)) == (ALONE, SHARED)
        assert await record(earlier) == SHARED

        await earlier.exit(-9)
        assert "turn" not in worst.heard()
        later.say(event="suspect-ended", number=NUMBER)
        assert await record(worst) == ALONE


@pytest.mark.parametrize("dies", ["while it waits", "before it has recorded its turn"])
async def test_a_dead_child_holds_up_no_other_suspect(client: Client, dies: str) -> None:
    """Its suspect would have gone first."""
    async with worker_of(client, processes=2) as worker:
        doomed, survivor = await children_of(worker, 2)
        ask(doomed, started_ms=2)
        ask(survivor, started_ms=1)
        if dies != "while it waits":
            assert await doomed.next_turn() == ALONE

        await doomed.exit(-9)

        assert await record(survivor) == ALONE
