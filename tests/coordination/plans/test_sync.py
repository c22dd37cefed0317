"""`client.plans` on a real Redis: edits travel, histories are trimmed, conflicts are stored."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import CoordqError
from coordq.base import clock
from coordq.coordination.plans import calls
from coordq.coordination.plans.replication._sync.storage import CHUNK_BYTES
from coordq.errors import ClientClosed, InvalidOption, ReadOnly, RedisUnreachable
from coordq.work.tasks.calls.read_only import set_read_only
from tests.coordination.plans.plan_fleet import PlanFleet, settle
from tests.raising import raises_code
from tests.waiting import wait_until


def test_edits_travel_without_a_call(fleet: PlanFleet) -> None:
    """Each watcher sees each change after its start, and ends when the plan is closed."""
    ada, bob = fleet.open("ada"), fleet.open("bob")
    ada.add("docs")
    wait_until(lambda: "docs" in bob)
    watchers = [bob.watch(60), bob.watch(), ada.watch(60)]

    ada["docs"].update(status="done")

    seen = {(one.item, one.field, one.value, one.by) for one in map(next, watchers)}
    assert seen == {("docs", "status", "done", "ada")}
    assert list(bob.watch(0.01)) == []
    bob.close()
    assert list(watchers[1]) == []


def test_edits_travel_in_batches(fleet: PlanFleet) -> None:
    """What piles up while nothing can be sent costs one entry."""
    ada = fleet.open("ada")
    ada.go_offline()
    for _ in range(100):
        ada.counter("n").add(1)
    with pytest.raises(RedisUnreachable, match="go_online"):
        ada.sync()

    ada.go_online()

    assert (ada.unsent, fleet.info().deltas, fleet.open("bob").counter("n").value) == (0, 1, 100)


@pytest.mark.parametrize(
    "kind", [pytest.param("fake", marks=pytest.mark.integration), "shards", "cluster"]
)
def test_async_plans_work_on_each_engine_and_loop(
    kind: str, redis_url: str, namespace: str, request: pytest.FixtureRequest
) -> None:
    """A plan outlives the event loop that opened it; names spread over the shards."""
    url = {"fake": f"fake://{namespace}", "shards": f"{redis_url}?shards=4"}.get(kind)
    url = url or request.getfixturevalue("cluster").url + "?shards=4"

    async def begin() -> Any:
        client = await coordq.connect_async(url, namespace=namespace)
        return client, [await client.plans.open(name, me="ada") for name in "abd"]

    async def go_on(client: coordq.AsyncClient, plans: list[coordq.AsyncPlan]) -> None:
        async with client:
            for ada in plans:
                async with await client.plans.open(ada.name, me="bob") as bob:
                    changes = bob.watch(60)
                    ada.add("docs")
                    assert (await anext(changes)).item == "docs"
                    await bob.go_offline()
                    ada["docs"].update(status="done")
                    bob["docs"].update(status="blocked")
                    await ada.trim()
                    await bob.go_online()
                    assert [one.lost for one in await ada.conflicts()] == ["blocked"]
            assert await client.plans.delete("b")
            assert [one.name for one in await client.plans.list()] == ["a", "d"]

    asyncio.run(go_on(*asyncio.run(begin())))


@pytest.mark.integration
def test_steady_writers_cannot_starve_a_trim(fleet: PlanFleet) -> None:
    """The stream never passes its limit, each edit counts once, and one snapshot remains."""
    plans = [fleet.open(f"agent-{number}", trim_after=20) for number in range(6)]

    def write(plan: coordq.Plan) -> None:
        for _ in range(30):
            plan.counter("n").add(1)
            plan.sync()
            assert fleet.info().deltas <= 21

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(write, plans))

    assert settle(*plans, fleet.open("new")).counter("n").value == 180
    assert fleet.info().generation >= 7
    wait_until(lambda: len(fleet.keys("plan-snapshot:*")) == 1)


@pytest.mark.integration
def test_a_large_snapshot_travels_in_chunks(fleet: PlanFleet) -> None:
    """No call holds Redis for a time that grows with the plan."""
    ada = fleet.open("ada")
    for number in range(30):
        ada.map("files")[f"f{number}"] = random.Random(number).randbytes(15_000).hex()

    ada.trim()

    chunks = fleet.redis.hvals(*fleet.keys("plan-snapshot:*"))
    assert len(chunks) > 1
    assert max(map(len, chunks)) == CHUNK_BYTES
    settle(ada, fleet.open("bob"))


def test_a_conflict_is_stored_once(fleet: PlanFleet) -> None:
    """All replicas find it, also later ones, and it outlives the history that shows it."""
    ada, bob, eve = map(fleet.open, ("ada", "bob", "eve"))
    ada.add("docs", title="Write the user guide")
    ada.add("release", reads=["docs"])
    settle(ada, bob)
    bob.go_offline()
    ada["docs"].update(status="done")
    bob["docs"].update(status="blocked")
    bob.add("guide", title="Write the user guide")
    bob.go_online()
    settle(ada, bob, eve)
    found = [plan.conflicts() for plan in (ada, bob, eve)][-1]

    for _ in range(3):
        assert fleet.open("new").conflicts() == eve.conflicts() == found
        ada.trim()

    (write,) = (one for one in found if one.kind == "concurrent-write")
    sides = {write.kept_by: write.kept, write.lost_by: write.lost}
    assert (sides, write.kept) == ({"ada": "done", "bob": "blocked"}, eve["docs"].status)
    assert {one.kind for one in found} == {"concurrent-write", "stale-read", "similar"}
    assert len({one.id for one in found}) == len(found) == fleet.info().conflicts


def test_all_replicas_use_the_plans_conflict_window(fleet: PlanFleet) -> None:
    """Otherwise what is reported would depend on who looks."""
    ada, bob = fleet.open("ada", conflict_window=0.001), fleet.open("bob")
    bob.go_offline()
    bob.add("docs", status="blocked")
    wait_until(lambda: clock.redis_now_ms() > bob.history("docs")[-1].at_ms + 2)
    ada.add("docs", status="done")
    bob.go_online()

    assert settle(ada, bob).conflicts() == []
    with pytest.raises(InvalidOption, match="another conflict_window"):
        fleet.open("eve", conflict_window=5)


def test_a_deleted_plan_stays_deleted(fleet: PlanFleet) -> None:
    """A replica that was away neither restores it nor writes into a new plan of that name."""
    ada = fleet.open("ada")
    ada.add("docs")
    ada.trim()
    ada.go_offline()
    ada.add("tests")

    assert [fleet.client.plans.delete("p") for _ in range(2)] == [True, False]

    assert fleet.keys("plan*") == fleet.keys("plan-deleted:*")
    bob = fleet.open("bob")
    with raises_code("plan-not-found", match="was deleted"):
        ada.go_online()
    assert len(settle(bob)) == 0


def test_closing_the_client_sends_the_last_edits(fleet: PlanFleet) -> None:
    """Afterwards an edit is refused, since nothing would send it."""
    with coordq.connect(fleet.url, namespace=fleet.namespace) as client:
        ada = client.plans.open("p", me="ada")
        ada.go_offline()
        ada.add("docs")

    assert "docs" in fleet.open("bob")
    with raises_code("invalid-plan-edit", match="open it again"):
        ada.add("tests")
    assert "tests" not in ada


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.forks
def test_a_forked_process_opens_its_own_replica(fleet: PlanFleet) -> None:
    """Two processes that write under one identity would damage the plan."""
    ada = settle(fleet.open("ada"))
    ada.go_offline()

    if (pid := os.fork()) == 0:
        try:
            with pytest.raises(ClientClosed, match="fork"):
                ada.add("inherited")
            with fleet.open("child") as own:
                own.add("own")
        finally:
            os._exit(0)
    os.waitpid(pid, 0)

    ada.go_online()
    assert list(ada.ids()) == ["own"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("call", "code", "message"),
    [
        (lambda plans: plans.open("", me="a"), "invalid-name", "plan name"),
        (lambda plans: plans.open("a b", me="a"), "invalid-name", "plan name"),
        (lambda plans: plans.open("p" * 101, me="a"), "invalid-name", "plan name"),
        (lambda plans: plans.open(None, me="a"), "invalid-name", "plan"),
        (lambda plans: plans.open("p", me=""), "invalid-name", "agent name"),
        (lambda plans: plans.open("p", me="a\nb"), "invalid-name", "agent name"),
        (lambda plans: plans.open("p", me=7), "invalid-name", "agent"),
        (lambda plans: plans.open("p", me="a", create="no"), "invalid-option", "True or False"),
        (lambda plans: plans.open("p", me="a", trim_after=0), "invalid-option", "trim_after"),
        (lambda plans: plans.open("p", me="a", trim_after=20.5), "invalid-option", "trim_after"),
        (lambda plans: plans.open("p", me="a", create=False), "plan-not-found", "no plan 'p'"),
        (lambda plans: plans.delete("*"), "invalid-name", "plan name"),
        (lambda plans: plans.open("q", me="a").watch(-1), "invalid-time", "timeout"),
    ],
)
def test_bad_input_is_refused(
    fleet: PlanFleet, call: Callable[[Any], object], code: str, message: str
) -> None:
    """With a stable code, and before anything is created."""
    with pytest.raises(CoordqError, match=message) as caught:
        call(fleet.client.plans)

    assert (caught.value.code, fleet.keys("plan:p")) == (code, [])


def test_opening_with_options_does_not_create_a_plan_that_must_exist(fleet: PlanFleet) -> None:
    """It changes `trim_after` of one that does."""
    with raises_code("plan-not-found"):
        fleet.open("ada", create=False, trim_after=20)
    assert fleet.keys() == []

    fleet.open("ada")
    fleet.open("bob", create=False, trim_after=20)
    assert fleet.redis.hget(fleet.root + "plan:p", "trim_after") == b"20"


def test_a_read_only_fleet_neither_creates_nor_trims_nor_detaches(fleet: PlanFleet) -> None:
    """Conflicts can be read, unless edits that only this replica has would be missing."""
    ada = fleet.open("ada")
    ada.start(ada.add("a", task="t"))
    claim = fleet.client.tasks.claim(me="eve")
    assert claim
    fleet.engine.run(set_read_only(0, by="ann", reason="a test"))

    for call in (lambda: fleet.client.plans.open("new", me="ada"), lambda: ada.detach("a")):
        with pytest.raises(ReadOnly):
            call()
    with pytest.raises(ReadOnly):
        fleet.engine.run(calls.begin_trim(fleet.cursor(), "s"))
    assert (ada.conflicts(), ada["a"].status) == ([], "running")
    ada.add("b")
    with pytest.raises(ReadOnly):
        ada.conflicts()
    with pytest.raises(ReadOnly):
        ada.close()


def test_a_stored_conflict_has_the_start_of_a_long_value(fleet: PlanFleet) -> None:
    """Redis keeps a thousand of them."""
    ada, bob = fleet.open("ada"), fleet.open("bob")
    bob.go_offline()
    ada.register("r").set("a" * 1000)
    bob.register("r").set("b" * 1001)
    bob.go_online()

    (conflict,) = settle(ada, bob).conflicts()

    assert {conflict.kept, conflict.lost} == {"a" * 1000, "b" * 1000 + "..."}
