"""Plans under racing trims, forks, and a Cluster that moves hash slots or loses a primary."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import coordq
from coordq.coordination.plans.calls import shard_of_plan
from tests.clusters import Cluster, HashSlotMigration
from tests.coordination.plans.plan_fleet import PlanFleet, settle
from tests.forms import FULL
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

TRIMMER = """
import coordq, sys
plan = coordq.connect(sys.argv[1], namespace=sys.argv[2]).plans.open("p", me=sys.argv[3])
while True:
    plan.counter(plan.me).add(1)
    plan.trim()
    print(flush=True)
"""
FORKER = """
import coordq, gc, os, sys, warnings
from coordq.errors import ClientClosed
from tests.coordination.plans.test_races import editing
warnings.filterwarnings("ignore", "This process .* is multi-threaded")
client = coordq.connect(sys.argv[1], namespace=sys.argv[2])
ada, bob = (client.plans.open("p", me=me) for me in ("ada", "bob"))
with editing(ada), editing(bob):
    for _ in range(int(sys.argv[3])):
        if os.fork() == 0:
            for call in (ada.to_dict, ada.digest, ada.sync, ada.trim, ada.watch, ada.refresh):
                try:
                    sys.exit(f"{call} gives {call()}")
                except ClientClosed:
                    pass
            with client, ada, client.plans.open("p", me="child") as own:
                own.counter("children").add(1)
            gc.collect()
            os._exit(0)
        assert os.wait()[1] == 0
client.close()
"""


@contextmanager
def editing(plan: coordq.Plan, unsent_max: int = 50) -> Iterator[None]:
    """A thread edits all the time. Afterwards each of its edits must have counted once."""
    stop, item = threading.Event(), plan.add(plan.me)

    def edit() -> int:
        edits = 0
        while not stop.is_set():
            if plan.unsent < unsent_max:
                edits += 1
                item.fields["last"] = edits
                item.counter("n").add(1)
            else:
                stop.wait(0.001)
        return edits

    with ThreadPoolExecutor(1) as pool:
        edits = pool.submit(edit)
        try:
            yield
        finally:
            stop.set()
    plan.sync()
    assert (item.counter("n").value, item.fields.get("last", 0)) == (edits.result(), edits.result())


def test_sync_does_not_wait_for_later_edits(fleet: PlanFleet) -> None:
    """Each batch causes a trim here, and the edits that a trim repeats include later ones."""
    ada = fleet.open("ada", trim_after=10)

    with ThreadPoolExecutor(1) as pool, editing(ada, unsent_max=90_000):
        wait_until(lambda: fleet.info().generation)
        pool.submit(ada.sync).result(timeout=60)


def test_a_closing_replica_finishes_its_trim(fleet: PlanFleet) -> None:
    """Otherwise all writers would wait for its lease, as if it had died."""
    with fleet.open("ada", trim_after=10) as ada:
        for number in range(10):
            ada.register(f"r{number}").set(os.urandom(50_000).hex())
        wait_until(lambda: not ada.unsent)

    assert not fleet.redis.hexists(fleet.root + "plan:p", "trimmer")


@pytest.mark.has_long_form
def test_racing_and_killed_trimmers_lose_no_edit(fleet: PlanFleet) -> None:
    """Three processes trim all the time, and each is killed while a trim is under way."""
    ada, record = fleet.open("ada", trim_after=10), fleet.root + "plan:p"
    acknowledged = {}
    with ExitStack() as stack, editing(ada):
        trimmers = {}
        for name in ("t1", "t2", "t3"):
            command = [sys.executable, "-c", TRIMMER, fleet.url, fleet.namespace, name]
            trimmers[name] = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(trimmers[name].kill)
        trims = 100 if FULL else 3
        outputs = {name: one.stdout for name, one in trimmers.items() if one.stdout}
        assert all(output.readline() for output in outputs.values() for _ in range(trims))
        for name, one in trimmers.items():
            wait_until(lambda: fleet.redis.hexists(record, "trimmer"))
            one.kill()
            acknowledged[name] = trims + len(outputs[name].read())
            fleet.redis.hdel(record, "trim_until")

    new = settle(ada, fleet.open("new"))
    assert all(new.counter(name).value - count in {0, 1} for name, count in acknowledged.items())
    assert new.conflicts() == []
    assert [fleet.redis.ttl(key) for key in fleet.keys("plan-snapshot:*")].count(-1) == 1


@pytest.mark.long
@pytest.mark.has_long_form
def test_forks_of_a_busy_process(fleet: PlanFleet) -> None:
    """A child cannot read a copy that may have half an edit, and does not disturb its parent."""
    forks = 50 if FULL else 3
    command = [sys.executable, "-c", FORKER, fleet.url, fleet.namespace, str(forks)]

    ended = subprocess.run(command, check=False, timeout=600, capture_output=True, text=True)

    assert (ended.stderr, ended.returncode) == ("", 0)
    assert fleet.open("new").counter("children").value == forks


@pytest.mark.has_long_form
def test_a_plan_moves_with_its_hash_slot(cluster: Cluster, namespace: str) -> None:
    """Its keys move one by one, while replicas edit and trim it. None may take it for lost."""
    hash_slot = cluster.hash_slot_of(namespace, shard_of_plan("q", 4))
    with coordq.connect(f"{cluster.url}?shards=4", namespace=namespace, redis_timeout=60) as client:
        ada, bob = (client.plans.open("q", me=me, trim_after=100) for me in ("ada", "bob"))
        with editing(ada):
            for number in range(30 if FULL else 2):
                ada.trim()
                target = next(
                    one for one in cluster.primaries if one != cluster.primary_of(hash_slot)
                )
                with HashSlotMigration(cluster, hash_slot, target) as move:
                    while move.send_keys(1):
                        bob.counter("n").add(1)
                bob.add(f"after-{number}")
                wait_until(lambda n=number: f"after-{n}" in ada)  # type: ignore[misc]

        assert settle(ada, bob, client.plans.open("q", me="new")).conflicts() == []
        assert client.plans.delete(client.plans.list()[0].name)


@pytest.mark.long
def test_a_plan_outlives_its_primary(server_binary: Path) -> None:
    """The primary of a Cluster is killed while two replicas edit and trim."""
    with (
        Cluster(server_binary, replicas=True, node_timeout_ms=1000) as cluster,
        coordq.connect(f"{cluster.url}?shards=4", namespace="main", redis_timeout=60) as client,
    ):
        ada, bob = (client.plans.open("q", me=me, trim_after=100) for me in ("ada", "bob"))
        with editing(ada), editing(bob):
            wait_until(lambda: client.plans.list()[0].generation > 2)
            cluster.primary_of(cluster.hash_slot_of("main", shard_of_plan("q", 4))).kill9()
            bob.add("after")
            wait_until(lambda: "after" in ada)

        assert settle(ada, bob, client.plans.open("q", me="new")).conflicts() == []
