"""The scripts of lua/plans: each may be repeated, and what they store is bounded."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from coordq.coordination.plans import calls
from coordq.engine.call import Call, NamedArguments, named_call
from tests.coordination.plans.plan_fleet import PlanFleet
from tests.coordination.plans.replicas import new_replica, send
from tests.lost_reply import drop_next_reply, run_sync
from tests.proxy import LossyProxy

pytestmark = pytest.mark.integration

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


def test_a_replica_of_a_deleted_plan_changes_nothing_in_its_successor(fleet: PlanFleet) -> None:
    """The new plan has the same name, and another id."""
    run = fleet.engine.run
    run(CREATE)
    old = replace(NEW, id="old")
    run(calls.stage_chunk(NEW, "s", 0, b"abc"))

    run(calls.add_conflicts(old, [("a", "{}")]))
    run(calls.add_conflicts(replace(NEW, snapshot_id="trimmed since"), [("a", "{}")]))

    assert not run(calls.begin_trim(old, "s"))
    assert not run(calls.stage_chunk(old, "s", 0, b"abc"))
    assert not run(calls.finish_trim(old, "s", 1, 3))
    assert (fleet.info().conflicts, fleet.info().generation) == (0, 0)


def test_digests_are_compared_only_at_the_end_of_a_plan_that_exists(fleet: PlanFleet) -> None:
    """A replica that is behind rightly differs."""
    run = fleet.engine.run
    assert not run(calls.compare_digest(NEW, "a", "ada"))
    assert fleet.keys() == []

    run(CREATE)
    run(calls.exchange(NEW, b"delta", 1))
    assert not any(run(calls.compare_digest(NEW, digest, "ada")) for digest in "ab")


def test_plans_are_listed_across_pages_whatever_is_damaged(
    fleet: PlanFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operator has to find a damaged plan to delete it."""
    monkeypatch.setattr(calls, "LIST_PAGE", 2)
    for name in "abc":
        fleet.engine.run(calls.create(calls.PlanCursor(name, 0), name, calls.PlanOptions()))
    for key in ("plan:a", "plan-deltas:b"):
        fleet.redis.set(fleet.root + key, "another type")

    listed = [(one.name, one.deltas, one.created_ms > 0) for one in fleet.client.plans.list()]

    assert listed == [("a", 0, False), ("b", 0, True), ("c", 0, True)]


def test_a_long_stream_is_read_in_pages_up_to_its_end(fleet: PlanFleet) -> None:
    """No call holds Redis for long, and neither a load nor a sync stops after the first."""
    ada, writer = fleet.open("ada"), new_replica("bob")
    ada.go_offline()
    start = fleet.cursor()
    writer.plan.add("last")
    with fleet.redis.pipeline() as pipeline:
        for delta in [b""] * 256:
            pipeline.xadd(fleet.root + "plan-deltas:p", {"d": delta})
        pipeline.execute()
    [delta] = send(writer)
    fleet.engine.run(calls.exchange(start, delta, 1))

    assert not fleet.engine.run(calls.exchange(start)).cursor.is_at_end
    assert fleet.client.plans.get("p").ids() == ["last"]
    ada.go_online()
    assert ada.ids() == ["last"]


def test_the_oldest_snapshots_in_the_memory_are_surplus_a_hundred_at_a_time(
    fleet: PlanFleet,
) -> None:
    """Each is of another plan, so only their number counts."""
    fleet.redis.zadd(fleet.root + "memory:plan-snapshots", {f"e{n} p{n} 1": n for n in range(300)})
    args: NamedArguments = {
        "row": "",
        "per_plan": 1,
        "kept_max": 150,
        "room": 1000,
        "forgotten": [],
    }

    surplus = fleet.engine.run(named_call("plans/record_snapshot", 0, args, list, raw=True))

    assert surplus == [b"e%d p%d 1" % (n, n) for n in range(149, 49, -1)]


def test_a_replica_that_has_missed_a_trim_cannot_trim(fleet: PlanFleet) -> None:
    """It would seal the plan for a snapshot that is refused in the end."""
    run = fleet.engine.run
    run(CREATE)
    at = run(calls.exchange(NEW, b"delta", 1)).cursor
    run(calls.stage_chunk(at, "s", 0, b"abc"))
    outdated = replace(at, snapshot_id="trimmed since")

    assert not run(calls.begin_trim(outdated, "s"))
    assert not run(calls.stage_chunk(outdated, "s", 0, b"abc"))
    assert not run(calls.finish_trim(outdated, "s", 1, 3))
    assert run(calls.exchange(at, b"next", 1)).status == "stored"


@pytest.mark.parametrize("until_ms", [1, 2**50], ids=["ended", "the clock was set back"])
def test_only_the_trimmer_renews_its_lease_and_another_takes_it_over(
    fleet: PlanFleet, until_ms: int
) -> None:
    """A trimmer that has died must not keep the plan sealed."""
    run, key = fleet.engine.run, fleet.root + "plan:p"
    run(CREATE)
    run(calls.begin_trim(NEW, "first"))

    fleet.redis.hset(key, "trim_until", str(until_ms))
    run(calls.stage_chunk(NEW, "first", 0, b"abc"))
    assert fleet.redis.hget(key, "trim_until") != b"%d" % until_ms

    fleet.redis.hset(key, "trim_until", str(until_ms))
    run(calls.stage_chunk(NEW, "second", 0, b"abc"))
    assert run(calls.begin_trim(NEW, "second"))


def test_a_trim_needs_the_reported_conflicts_and_remembers_them(fleet: PlanFleet) -> None:
    """Otherwise the next generation would store them again."""
    run = fleet.engine.run
    run(CREATE)
    at = run(calls.exchange(NEW, b"delta", 1)).cursor
    run(calls.add_conflicts(at, [("a", "{}")]))

    for reported in (2, 1):
        run(calls.stage_chunk(at, "s", 0, b"abc"))
        assert run(calls.finish_trim(at, "s", 1, 3, reported)) is (reported == 1)
    run(calls.add_conflicts(replace(at, snapshot_id="s"), [("a", "{}"), ("b", "{}")]))

    assert fleet.info().conflicts == 2


def test_each_position_has_its_own_digest_and_its_own_event(fleet: PlanFleet) -> None:
    """An edit changes the digest, which is no divergence."""
    run = fleet.engine.run
    run(CREATE)
    at = NEW

    for digests in ("abb", "cdd"):
        at = run(calls.exchange(at, digests.encode(), 1)).cursor
        assert [run(calls.compare_digest(at, one, "ada")) for one in digests] == [False, True, True]

    assert len(fleet.events("plan-diverged")) == 2
