"""Tests that a child never holds more claims than its concurrency allows."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from coordq.base.ids import new_id
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.options.spec import TaskSpec
from coordq.work.worker.child.claiming.slots import Slots
from coordq.work.worker.shared_claim_table import ClaimPhase, SharedClaimTable
from tests.claims import claim_of


@pytest.fixture
def table() -> Iterator[SharedClaimTable]:
    """A table for three claims."""
    table = SharedClaimTable.create(rows=3, shards=1)
    yield table
    table.close()


def a_claim() -> Claim:
    task_id = new_id()
    return Claim(task_id, 1, 1, 1, 0, TaskSpec("default", "echo"), b"{}", f"{task_id}|1")


def test_reserved_slots_cannot_be_reserved_again(table: SharedClaimTable) -> None:
    """Two parallel requests must not claim more than there is room for."""
    slots = Slots(table, 3)

    assert slots.reserve(2) == 2
    assert slots.reserve(2) == 1
    assert slots.reserve(2) == 0


def test_claim_is_in_the_table_until_it_is_removed(table: SharedClaimTable) -> None:
    """It must survive a crash until its outcome is acknowledged."""
    slots = Slots(table, 3)
    active = slots.add(a_claim())
    assert [found.member for found in table.claims()] == [active.claim.key]

    slots.remove(active)

    assert table.claims() == []
    assert slots.free == 3


def test_waiting_claim_is_marked_until_it_starts(table: SharedClaimTable) -> None:
    """A task whose handler had not started did not cause the crash of its process."""
    slots = Slots(table, 3)
    active = slots.add(a_claim())
    assert table.claims()[0].phase is ClaimPhase.WAITING
    assert (active.waiting, active.started_at, active.ended) == (True, 0, False)

    slots.set_phase(active, ClaimPhase.RUNNING, deadline_ns=5)

    (found,) = table.claims()
    assert (found.phase, found.deadline_ns) == (ClaimPhase.RUNNING, 5)

    slots.set_phase(active, ClaimPhase.WAITING)
    assert table.claims()[0].deadline_ns == 0


def test_wait_until_empty_includes_reserved_slots(table: SharedClaimTable) -> None:
    """A child that ended while a claim is in transit would lose the task."""

    async def leave() -> bool:
        slots = Slots(table, 3)
        reserved = slots.reserve(1)
        leaving = asyncio.create_task(slots.wait_until_empty())
        await asyncio.sleep(0)
        early = leaving.done()
        slots.release(reserved)
        await asyncio.wait_for(leaving, 5)
        return early

    assert asyncio.run(leave()) is False


def test_slots_of_claims_and_predecessors_are_not_free(table: SharedClaimTable) -> None:
    """The table has spare rows, which must not raise the concurrency."""
    slots = Slots(table, 2)
    slots.add(a_claim())
    assert slots.free == 1

    slots.held_by_predecessors = 2
    assert (slots.free, slots.reserve(1)) == (-1, 0)


def test_waiting_handler_frees_its_slot_until_its_last_wait_ends(table: SharedClaimTable) -> None:
    """The task that it waits for may need that slot."""
    slots = Slots(table, 1)
    claim = slots.add(a_claim()).claim

    for change, free in [(1, 1), (1, 1), (-1, 1), (-1, 0)]:
        slots.count_wait(claim, change, "")
        assert slots.free == free
    slots.count_wait(a_claim(), 1, "")
    assert slots.free == 0


@pytest.mark.parametrize(("full_queue", "saturated"), [("", {"echo"}), ("default", set())])
def test_waiting_handlers_of_one_name_are_limited(
    table: SharedClaimTable, full_queue: str, saturated: set[str]
) -> None:
    """They would fill the table. But only claiming can make room in their own queue."""
    slots = Slots(table, 1)

    for _ in range(table.rows):
        slots.count_wait(slots.add(a_claim()).claim, 1, full_queue)
        assert set(slots.saturated_names()) == saturated
    assert slots.free == 0


async def test_one_free_slot_wakes_the_claim_loop(table: SharedClaimTable) -> None:
    """A child with a concurrency of 1 never has more."""
    slots = Slots(table, 1)
    slots.reserve(1)
    waiting = asyncio.create_task(slots.wait_for_room())
    await asyncio.sleep(0)
    assert not waiting.done()

    slots.release(1)
    await asyncio.sleep(0)
    assert waiting.done()


async def test_a_name_is_saturated_only_by_its_own_waiting_handlers() -> None:
    """Waits of different tasks that add up to the number of slots stop none of them."""
    table = SharedClaimTable.create(rows=4, shards=1)
    slots = Slots(table, 2)
    saturated = []
    for name in ("a", "b", "a"):
        claim = claim_of(name)
        slots.add(claim)
        slots.count_wait(claim, 1, "")
        saturated.append(set(slots.saturated_names()))
    table.close()

    assert saturated == [set(), set(), {"a"}]
