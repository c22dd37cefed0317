"""The scripts of lua/plans: each may be repeated, and what they store is bounded."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coordq.coordination.plans import calls
from coordq.engine.call import Call
from tests.coordination.plans.plan_fleet import PlanFleet
from tests.lost_reply import drop_next_reply, run_sync
from tests.proxy import LossyProxy

NEW = calls.PlanCursor("p", 0, "id")
CREATE = calls.create(NEW, "id", calls.PlanOptions())


def test_each_script_has_one_effect_after_a_lost_reply(proxy: LossyProxy, fleet: PlanFleet) -> None:
    """The life of a plan, in which the first reply to each call is lost."""

    def twice(call: Call[Any]) -> Any:
        dropped = proxy.dropped
        drop_next_reply(fleet, proxy, call)
        answer = run_sync(proxy.url, fleet.namespace, call)
        assert proxy.dropped == dropped + 1
        return answer

    twice(CREATE)
    page = twice(calls.exchange(NEW, b"delta", 1))
    at = page.cursor
    assert (page.status, page.deltas, fleet.info().deltas) == ("stored", [], 1)
    twice(calls.add_conflicts(at, [("a", "{}")]))
    differs = [twice(calls.compare_digest(at, digest, "ada")) for digest in "aab"]
    assert (differs, len(fleet.events("plan-diverged"))) == ([False, False, True], 1)
    assert twice(calls.begin_trim(at, "s"))
    assert twice(calls.stage_chunk(at, "s", 0, b"abc"))
    assert twice(calls.finish_trim(at, "s", 1, 3))
    assert not twice(calls.stage_chunk(at, "s", 0, b"abc"))
    assert fleet.redis.ttl(fleet.root + "plan-snapshot:s") == -1
    (info,) = twice(calls.list_page(0, ""))
    assert (info.generation, info.conflicts, info.stored_bytes) == (1, 1, 3)
    twice(calls.delete(at))
    twice(CREATE)
    assert fleet.keys() == fleet.keys("plan-deleted:id")


def test_a_snapshot_that_lacks_something_is_refused(fleet: PlanFleet) -> None:
    """A delta, or a chunk: a failover can lose the seal and staged chunks."""
    run: Callable[[Call[Any]], Any] = fleet.engine.run
    run(CREATE)
    at = run(calls.exchange(NEW, b"delta", 1)).cursor

    for cursor, chunks in ((NEW, 1), (at, 2)):
        run(calls.stage_chunk(cursor, "s", 0, b"abc"))
        assert not run(calls.finish_trim(cursor, "s", chunks, 3))


def test_large_deltas_seal_the_stream_and_come_in_pages(fleet: PlanFleet) -> None:
    """Few edits can be many bytes."""
    run = fleet.engine.run
    run(CREATE)

    pages = [run(calls.exchange(NEW, bytes([number]) * 2**18, 1)) for number in range(9)]

    assert [page.status for page in pages] == ["stored"] * 8 + ["read"]
    assert max(len(page.deltas) for page in pages) == 4


@pytest.mark.parametrize(("size", "kept"), [(10, 1000), (1000, 400)])
def test_stored_conflicts_are_bounded(fleet: PlanFleet, size: int, kept: int) -> None:
    """One that was dropped does not come back when a late replica reports it."""
    fleet.engine.run(CREATE)

    for page in (*range(12), 0):
        fleet.engine.run(
            calls.add_conflicts(NEW, [(f"{page}.{n}", "x" * size) for n in range(100)])
        )

    assert fleet.redis.llen(fleet.root + "plan-conflicts:p") == kept
    assert (fleet.info().conflicts, len(fleet.events("plan-conflicts-frequent"))) == (1200, 1)
