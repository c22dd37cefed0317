"""Nothing is deleted that something unfinished needs, and what was kept goes later."""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from coordq.engine.scripts import lua_root
from coordq.work.flows import calls
from coordq.work.flows.model import Edge
from coordq.work.replay.spawn_calls import keep_tasks
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.maintenance import cleanup
from coordq.work.tasks.dead_letters._sync.api import DeadLettersAPI
from tests.work.flows.flow_client import FlowClient, node
from tests.work.shard_client import ShardClient, task_request
from tests.work.tasks.audit.planted_errors import run_audit
from tests.work.tasks.retention.spawn_helpers import let_results_expire, spawn, task_keys

pytestmark = pytest.mark.integration


def purge(shard: ShardClient, task_id: str) -> None:
    """Purge a dead letter."""
    shard.delete(task_id)


def too_old(shard: ShardClient, task_id: str) -> None:
    """Let the retention of a dead letter end."""
    shard.execute("ZADD", shard.key("dead"), "XX", 1, task_id)
    shard.run(cleanup(0, dead_ms=86_400_000))


Delete = Callable[[ShardClient, str], None]
each_deletion = pytest.mark.parametrize("delete", [purge, too_old])


@each_deletion
def test_a_dead_letter_stays_until_its_parent_has_ended(shard: ShardClient, delete: Delete) -> None:
    """Then it goes without another purge."""
    parent = shard.claim_by_id(shard.enqueue())
    child = spawn(shard, parent)
    shard.finish_one(shard.claim_by_id(child), "failed")

    delete(shard, child)

    assert shard.state(child) == "failed"
    assert run_audit(shard, dry_run=True).findings == []
    shard.finish_one(parent)
    assert set(task_keys(shard)) == {shard.key(f"{one}:{parent.id}") for one in ("t", "spawned")}


@each_deletion
def test_a_flow_can_be_retried_after_its_dead_letter_was_deleted(
    shard: ShardClient, delete: Delete
) -> None:
    """Without the record, the next node would wait for ever."""
    flows, first = FlowClient(shard), node("first")
    flow = flows.start(first, node("second", first))
    flows.end("first", how="failed")

    delete(shard, first.id)
    flows.retry(flow)
    flows.end("first")
    flows.end("second")

    assert flows.outcome(flow) == "succeeded"


def test_a_purge_says_what_it_has_kept(
    shard: ShardClient, caplog: pytest.LogCaptureFixture
) -> None:
    """It names the flow, and does not count the dead letter as deleted."""
    flows, first = FlowClient(shard), node("first")
    flow = flows.start(first, node("other"))
    shard.finish_one(shard.claim_by_id(first.id), "failed")

    assert DeadLettersAPI(shard.engine).purge(first.id) == 0
    assert f"kept 1 dead letter for unfinished work (flow {flow.id})" in caplog.text


def test_a_node_outlives_its_flow_for_a_task_that_waited_for_it(shard: ShardClient) -> None:
    """That task asks for the result again in each run."""
    flows, only = FlowClient(shard), node("only")
    flow = flows.start(only)
    flows.end("only")
    waiter = shard.claim_by_id(shard.enqueue())
    shard.run(keep_tasks(waiter.key, [only.id]))

    flows.delete(flow)

    assert shard.state(only.id) == "succeeded"
    shard.finish_one(waiter)
    assert task_keys(shard) == [shard.key(f"t:{waiter.id}")]


@pytest.mark.parametrize("end", ["succeeded", "failed"])
def test_a_record_stays_until_all_dependents_know_its_end(shard: ShardClient, end: str) -> None:
    """They are told in pages, and the record may expire or be purged between two of them."""
    first = shard.enqueue()
    for _ in range(510):
        shard.run(calls.add_dependent_task(task_request(), [Edge(first)]))
    shard.finish_one(shard.claim_by_id(first), end)

    shard.delete(first)
    let_results_expire(shard)

    assert (shard.queue().ready if end == "succeeded" else shard.queue().cancelled) == 510


def test_a_repair_releases_what_a_lost_record_needed(shard: ShardClient) -> None:
    """A parent that was deleted by hand would otherwise keep its children for ever."""
    parent = shard.claim_by_id(shard.enqueue())
    shard.finish_one(shard.claim_by_id(spawn(shard, parent)))
    shard.finish_one(parent, "failed")
    shard.execute("DEL", shard.key(f"t:{parent.id}"))

    run_audit(shard, dry_run=False)
    let_results_expire(shard)

    assert task_keys(shard) == []


def test_only_retention_deletes_records() -> None:
    """The exceptions shorten an expiry, or undo or replace a record that their call has written."""
    removal = re.compile(r"'(DEL|UNLINK|P?EXPIRE(AT)?)',[^)]*'t:'|'t:'[^\n]*'[EP]X'")
    root = Path(str(lua_root()))
    found = {
        str(file.relative_to(root)): amount
        for file in root.rglob("*.lua")
        if (amount := len(removal.findall(file.read_text())))
    }

    owners = ("tasks/lib/retention.lua", "tasks/lib/expiring_record.lua")
    exceptions = (
        "tasks/lib/create_tasks.lua",
        "tasks/lib/expire_result.lua",
        "tasks/lib/plain_enqueue.lua",
        "journal/lib/spawn.lua",
    )
    assert found == dict.fromkeys((*owners, *exceptions), 1)


class RandomTasks:
    """Tasks that spawn, wait, end, and are requeued, cancelled and purged at random."""

    def __init__(self, shard: ShardClient, seed: int) -> None:
        self.shard, self.chance = shard, random.Random(seed)
        self.ids = [shard.enqueue()]
        self.needs: set[tuple[str, str]] = set()
        self.children: set[tuple[str, str]] = set()

    def states(self) -> dict[str, bytes]:
        """The letter of the state of each task that has a record."""
        records = self.shard.execute("MGET", *(self.shard.key(f"t:{one}") for one in self.ids))
        return {one: text[:1] for one, text in zip(self.ids, records, strict=True) if text}

    def act(self) -> None:
        """Do one thing, and check that each unfinished task has what it needs."""
        shard, states = self.shard, self.states()
        one = self.chance.choice(list(states) or self.ids)
        if one not in states or self.chance.random() < 0.15:
            self.ids.append(shard.enqueue())
            let_results_expire(shard)
        elif states[one] != b"q":
            actions: list[Callable[..., object]] = [purge, too_old, ShardClient.requeue]
            self.chance.choice(actions)(shard, one)
        elif self.chance.random() < 0.15:
            descendants = self.descendants(one)
            shard.cancel(one)
            assert b"q" not in map(self.states().get, descendants)
        else:
            self.run(shard.claim_by_id(one), self.chance.choice(list(states)))
        states = self.states()
        assert {needed for one, needed in self.needs if states.get(one) == b"q"} <= states.keys()

    def descendants(self, parent: str) -> list[str]:
        """All that it has spawned, at any depth."""
        children = [child for one, child in self.children if one == parent]
        return [one for child in children for one in (child, *self.descendants(child))]

    def run(self, claim: Claim, other: str) -> None:
        """Spawn a child, wait for another task, and end the run."""
        child = spawn(self.shard, claim, self.chance.choice("ab"))
        self.shard.run(keep_tasks(claim.key, [other]))
        self.needs.add((claim.id, other))
        if child not in self.ids:
            self.ids.append(child)
            self.needs.add((claim.id, child))
            self.children.add((claim.id, child))
        self.shard.finish_one(claim, self.chance.choice(["succeeded", "failed", "release"]))


@pytest.mark.parametrize("seed", range(12))
def test_any_history_keeps_what_is_needed_and_leaves_nothing(shard: ShardClient, seed: int) -> None:
    """No child succeeds twice, and tasks that waited for each other go in the end too."""
    history = RandomTasks(shard, seed)
    for _ in range(120):
        history.act()
    shard.audit()

    shard.purge()
    shard.delete(*(one for one, state in history.states().items() if state == b"f"))
    let_results_expire(shard)

    succeeded = [event.subject for event in shard.events() if event.kind == "succeeded"]
    assert len(succeeded) == len(set(succeeded)) > 0
    assert task_keys(shard) == []
