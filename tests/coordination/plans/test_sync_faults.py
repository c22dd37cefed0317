"""Plans under faults: cuts, lost replies, killed writers, lost writes, and damaged data."""

from __future__ import annotations

import gc
import random
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq.coordination.plans import calls
from coordq.coordination.plans.replication._sync import storage
from coordq.coordination.plans.replication.replica_sync import ReplicaSync
from coordq.errors import ReadOnly, RedisFull, RedisUnreachable, UnrecognizedData
from tests.coordination.plans.plan_fleet import PlanFleet, settle
from tests.damage import VALUES
from tests.forms import FULL
from tests.proxy import LossyProxy
from tests.replicas import SentinelGroup, cut
from tests.scraping import scrape_fleet
from tests.servers import Server
from tests.stepping import run_step, stepped
from tests.waiting import wait_until

WRITER = """
import coordq, os, signal, sys
plan = coordq.connect(sys.argv[1], namespace=sys.argv[2]).plans.open("p", me="killed")
for _ in range(25):
    plan.counter("acknowledged").add(1)
    plan.sync()
plan.add("racing", title="All or nothing", status="done")
with plan._replica.lock:  # keeps the sender from taking the next edit
    plan.add("unsent")
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.integration
@pytest.mark.parametrize("trims", [0, 3])
def test_a_replica_returns_from_a_cut(proxy: LossyProxy, fleet: PlanFleet, trims: int) -> None:
    """By itself. After a trim it repeats only the edits whose field has not changed."""
    ada, bob = fleet.open("ada"), fleet.open_at(proxy.url, "bob", redis_timeout=0.05)
    ada.add("docs")
    settle(ada, bob)
    proxy.refuse()
    bob["docs"].update(progress=40, assignee="bob")
    bob.counter("n").add(1)
    with pytest.raises(RedisUnreachable):
        bob.sync()
    ada["docs"].update(progress=70)
    for _ in range(trims):
        ada.counter("n").add(1)
        ada.trim()

    proxy.accept()

    wait_until(lambda: ada["docs"].assignee == "bob" and fleet.info().conflicts)
    assert settle(ada, bob).counter("n").value == 1 + trims
    (conflict,) = ada.conflicts()
    assert {conflict.kept, conflict.lost} == {40, 70}
    assert conflict.kept == bob["docs"].progress
    assert conflict.kept == 70 or not trims


def manual_replica(fleet: PlanFleet, me: str) -> ReplicaSync:
    """A replica without background work: the test runs its steps."""
    load = storage.load(fleet.engine, calls.PlanCursor("p", 0))
    return ReplicaSync(stepped(fleet.engine), load, me, calls.PlanOptions())


def finish(fleet: PlanFleet, steps: Any) -> None:
    """Runs all steps of an operation of a manual replica."""
    reply = None
    with suppress(StopIteration):
        while True:
            reply = run_step(fleet.engine, steps.send(reply))


@pytest.mark.parametrize("trims", [0, 2])
def test_a_lost_reply_does_not_count_twice(fleet: PlanFleet, trims: int) -> None:
    """Not even if the edit is in a snapshot by the time that its writer tries again."""
    ada, bob = fleet.open("ada"), manual_replica(fleet, "bob")
    bob.replica.plan.counter("n").add(1)
    run_step(fleet.engine, bob.send().send(None))
    bob.replica.plan.counter("n").add(10)
    for _ in range(trims):
        ada.trim()

    while bob.has_unsent:
        finish(fleet, bob.send())

    assert settle(ada).counter("n").value == 11


@pytest.mark.has_long_form
@pytest.mark.parametrize("seed", range(100 if FULL else 4))
def test_any_order_of_calls_and_losses_converges(fleet: PlanFleet, seed: int) -> None:
    """Replicas take turns call by call. Replies get lost, and with odd seeds Redis's writes too."""
    chance, edits = random.Random(seed), 0
    fleet.engine.run(calls.create(calls.PlanCursor("p", 0), "id", calls.PlanOptions(trim_after=10)))
    replicas = [manual_replica(fleet, name) for name in "abc"]
    running: dict[ReplicaSync, tuple[Any, Any]] = {}
    roll_back = fleet.save()

    for _ in range(300):
        one, roll = chance.choice(replicas), chance.random()
        if roll < 0.2:
            one.replica.plan.counter("n").add(1)
            edits += 1
        elif roll < 0.25:
            running.pop(one, None)
            fleet.redis.hdel(fleet.root + "plan:p", "trim_until")
        elif roll < 0.29:
            roll_back = fleet.save()
        elif roll < 0.31 and seed % 2:
            roll_back()
        else:
            begin = chance.choice([one.send, one.receive])
            steps, reply = running.pop(one, None) or (begin(), None)
            with suppress(StopIteration):
                running[one] = steps, run_step(fleet.engine, steps.send(reply))

    fleet.redis.hdel(fleet.root + "plan:p", "trim_until")
    for one in replicas * 2:
        finish(fleet, one.receive())
        while one.has_unsent:
            finish(fleet, one.send())
    replicas.append(manual_replica(fleet, "new"))
    assert [one.replica.plan.counter("n").value for one in replicas] == [edits] * 4


@pytest.mark.long
def test_a_writer_is_killed_between_edit_and_send(fleet: PlanFleet) -> None:
    """What was acknowledged stays, no edit arrives in part, and the name can write again."""
    ada = fleet.open("ada", trim_after=10)

    command = [sys.executable, "-c", WRITER, fleet.url, fleet.namespace]
    assert subprocess.run(command, check=False, timeout=120).returncode == -signal.SIGKILL

    again = fleet.open("killed")
    again.counter("acknowledged").add(1)
    assert settle(again, ada).counter("acknowledged").value == 26
    assert [(one.id, one.status) for one in ada] in ([], [("racing", "done")])


@pytest.mark.integration
def test_another_writer_finishes_the_trim_of_a_stopped_one(fleet: PlanFleet) -> None:
    """When that one goes on, its snapshot is refused and deleted."""
    ada, at = fleet.open("ada"), fleet.cursor()
    assert fleet.engine.run(calls.begin_trim(at, "late"))
    assert fleet.engine.run(calls.stage_chunk(at, "late", 0, b"old"))
    ada.add("docs")

    fleet.redis.hset(fleet.root + "plan:p", "trim_until", 1)
    ada.sync()

    assert not fleet.engine.run(calls.finish_trim(at, "late", 1, 3))
    assert fleet.keys("plan-snapshot:late") == []
    assert "docs" in fleet.open("bob")


@pytest.mark.parametrize("lost", ["tail", "trim", "everything"])
def test_replicas_restore_what_redis_has_lost(fleet: PlanFleet, lost: str) -> None:
    """Each edit counts once, although two replicas have it."""
    roll_back = fleet.save()
    with fleet.open("gone") as gone:
        gone.counter("n").add(1)
        gone.trim()
    ada, bob = fleet.open("ada"), fleet.open("bob")
    roll_back = roll_back if lost == "everything" else fleet.save()
    for plan in (ada, bob):
        plan.counter("n").add(10)
        settle(ada, bob)
        if lost == "trim":
            plan.trim()

    roll_back()
    ada.counter("n").add(100)

    settle(ada, bob)
    assert settle(ada, fleet.open("new")).counter("n").value == 121


@pytest.mark.long
def test_a_real_failover_loses_no_edit_that_a_replica_has(server_binary: Path) -> None:
    """A reader sends again what a writer that has left had sent to the old master."""
    with (
        SentinelGroup(server_binary) as group,
        coordq.connect(group.url, redis_timeout=60) as client,
    ):
        reader = client.plans.open("p", me="reader")
        cut(group.master)
        with client.plans.open("p", me="writer") as writer:
            writer.counter("n").add(1)
        reader.sync()

        group.fail_over()

        assert settle(reader, client.plans.open("p", me="new")).counter("n").value == 1


def test_edits_wait_while_redis_takes_none(new_server: Callable[..., Server]) -> None:
    """When it is full, or the fleet is read-only. The plan can still be opened and read."""
    server = new_server()
    with PlanFleet(server.url, "main") as fleet:
        ada = fleet.open("ada")
        server.config(maxmemory="1")
        ada.add("docs")
        with pytest.raises(RedisFull):
            ada.sync()
        bob = settle(fleet.open("bob"))
        server.config(maxmemory="0")
        wait_until(lambda: "docs" in bob)

        fleet.redis.set(fleet.root + "read-only", "operator maintenance")
        ada.add("tests")
        with pytest.raises(ReadOnly):
            ada.sync()
        assert len(settle(fleet.open("eve"))) == 1
        fleet.redis.delete(fleet.root + "read-only")
        assert len(settle(ada, bob)) == 2


@pytest.mark.integration
def test_differing_digests_after_quiet_are_an_event(fleet: PlanFleet) -> None:
    """Somebody removes a delta that one replica has read. A trim there repairs the others."""
    ada = fleet.open("ada")
    for name in ("docs", "tests"):
        ada.add(name)
        ada.sync()
    stream = fleet.root + "plan-deltas:p"
    fleet.redis.xdel(stream, fleet.redis.xrange(stream)[0][0])
    bob = fleet.open("bob")

    (event,) = wait_until(lambda: fleet.events("plan-diverged"))

    assert event.subject == "p"
    assert f"ada has {ada.digest()[:12]}" in event.detail
    assert scrape_fleet(fleet)("coordq_events_total", event="plan-diverged") == 1
    ada.trim()
    assert len(settle(ada, bob)) == 2


@pytest.mark.integration
def test_damaged_records_harm_only_themselves(
    fleet: PlanFleet, request: pytest.FixtureRequest
) -> None:
    """Deltas, conflicts and the numbers of the plan's record."""
    # Deeply nested JSON reaches the recursion limit. A garbage collection at that depth would make
    # the finalizers of other tests' objects fail.
    gc.disable()
    request.addfinalizer(gc.enable)
    ada = fleet.open("ada")
    numbers = ("edits", "bytes", "window", "generation", "created", "trim_after", "trim_until")

    for value in VALUES:
        fleet.redis.xadd(fleet.root + "plan-deltas:p", {"other": value})
        fleet.redis.rpush(fleet.root + "plan-conflicts:p", value)
        fleet.redis.hset(fleet.root + "plan:p", mapping=dict.fromkeys(numbers, value))
        ada.counter("n").add(1)
        assert (ada.conflicts(), fleet.info().name) == ([], "p")

    ada.trim()
    assert settle(ada, fleet.open("bob")).counter("n").value == len(VALUES)


@pytest.mark.integration
@pytest.mark.parametrize("keeps_size", [True, False])
def test_an_open_replica_replaces_a_damaged_snapshot(fleet: PlanFleet, *, keeps_size: bool) -> None:
    """Until then the plan does not open, rather than open empty."""
    ada = fleet.open("ada")
    ada.add("docs")
    ada.trim()
    (key,) = fleet.keys("plan-snapshot:*")
    fleet.redis.hset(key, "0", b"x" * (fleet.redis.hstrlen(key, "0") if keeps_size else 1))

    with pytest.raises(UnrecognizedData, match="snapshot"):
        fleet.open("bob")

    ada.trim()
    assert "docs" in fleet.open("bob")


@pytest.mark.integration
def test_a_conflict_is_stored_once_though_a_failover_lost_its_id(fleet: PlanFleet) -> None:
    """The replica that trims believes that it has renewed the id, which the trim would forget."""
    ada, bob = fleet.open("ada"), fleet.open("bob")
    ada.add("docs")
    settle(ada, bob)
    bob.go_offline()
    bob["docs"].update(progress=40)
    ada["docs"].update(progress=70)
    bob.go_online()
    settle(ada, bob)
    ada.trim()
    ada.close()
    bob.close()
    trimmer = manual_replica(fleet, "trimmer")
    finish(fleet, trimmer.report_all())
    fleet.execute("DEL", f"{fleet.root}plan-conflict-ids:p")

    finish(fleet, trimmer.trim())
    fleet.execute("HDEL", f"{fleet.root}plan:p", "trim_until")
    finish(fleet, trimmer.trim())

    assert len(fleet.open("new").conflicts()) == 1
    assert fleet.info().generation == 2
