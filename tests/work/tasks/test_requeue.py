"""tasks/requeue_tasks and tasks/delete_tasks: ended tasks run again, or are deleted."""

from __future__ import annotations

import pytest

from coordq import Flow
from coordq.base.ids import new_id
from coordq.work.journal.calls import append, read_page
from coordq.work.journal.model import Entry, WriteLabel
from coordq.work.tasks.dead_letters.calls import requeue_tasks
from coordq.work.tasks.model import TaskState
from tests.work.flows.flow_client import FlowClient, node
from tests.work.replay.waits.wait_helpers import resolve
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("kind", ["failed", "cancelled"])
def test_an_ended_task_starts_again(shard: ShardClient, kind: str) -> None:
    """Attempts and crashes are counted from zero; its version still increases."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), kind)
    version = shard.task(task_id).version

    assert shard.requeue(task_id) == ["ok"]

    task = shard.task(task_id)
    assert (task.state.value, task.attempt, task.crashes, task.fence) == ("ready", 0, 0, 0)
    assert task.version == version + 1
    assert shard.claim_only().attempt == 1


def test_a_scheduled_task_becomes_ready_now(shard: ShardClient) -> None:
    """Somebody does not want to wait for the backoff."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "retry", delay_ms=3_600_000)

    assert shard.requeue(task_id) == ["ok"]

    assert (shard.state(task_id), shard.queue().scheduled) == ("ready", 0)


def test_a_poisoned_task_may_crash_three_more_times(shard: ShardClient) -> None:
    """Whoever retries it has repaired something."""
    task_id = shard.enqueue()
    for _ in range(3):
        shard.release(shard.claim_only(), reason="crash")
    shard.requeue(task_id)
    shard.release(shard.claim_only(), reason="crash")

    assert (shard.state(task_id), shard.task(task_id).crashes) == ("ready", 1)


@pytest.mark.parametrize("state", ["ready", "running"])
def test_an_unfinished_task_is_left_alone(shard: ShardClient, state: str) -> None:
    """The reply names its state."""
    task_id = shard.enqueue()
    if state == "running":
        shard.claim_only()
    before = shard.dump()

    assert shard.requeue(task_id) == [state]
    assert shard.dump() == before


def test_a_successful_task_needs_permission(shard: ShardClient) -> None:
    """Running it twice must be intended."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only())

    assert shard.requeue(task_id) == ["succeeded"]
    call = requeue_tasks([task_id], states=frozenset({TaskState.SUCCEEDED}))
    assert shard.run(call) == [("ok", "")]


def test_unknown_and_unrecognized_ids_are_reported(shard: ShardClient) -> None:
    """They do not affect the others."""
    shard.audit_at_end = False
    foreign, fine = new_id(), shard.enqueue()
    shard.execute("SET", shard.key(f"t:{foreign}"), "junk")
    shard.finish_one(shard.claim_only(), "failed")

    assert shard.requeue(new_id(), foreign, fine) == ["missing", "foreign", "ok"]


def test_a_record_of_another_type_does_not_affect_the_others(shard: ShardClient) -> None:
    """A batch that is half requeued and not counted would be worse than none."""
    shard.audit_at_end = False
    first, second, spoilt = shard.enqueue(), shard.enqueue(), new_id()
    shard.execute("RPUSH", shard.key(f"t:{spoilt}"), "junk")
    for claim in shard.claim(2).claims:
        shard.finish_one(claim, "failed")

    assert shard.requeue(first, spoilt, second) == ["ok", "foreign", "ok"]
    assert shard.queue().ready == 2


def test_large_arguments_are_kept(shard: ShardClient) -> None:
    """Those of a cancelled task were about to expire."""
    task_id = shard.enqueue("job", {"text": "x" * 3000})
    shard.cancel(task_id)
    shard.requeue(task_id)

    assert shard.execute("TTL", shard.key(f"p:{task_id}")) == -1
    assert len(shard.claim_only().args) > 3000


def test_a_repeated_requeue_does_nothing(shard: ShardClient) -> None:
    """The reply was lost, and the task may run by now."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "failed")
    shard.requeue(task_id)
    shard.claim_only()

    assert shard.requeue(task_id) == ["running"]


def test_five_hundred_tasks_are_one_call(shard: ShardClient) -> None:
    """Dead letters are retried in batches."""
    ids = [shard.enqueue() for _ in range(500)]
    for start in range(0, 500, 100):
        for claim in shard.claim(100).claims:
            shard.finish_one(claim, "failed")
        assert shard.queue().failed == start + 100

    assert shard.requeue(*ids) == ["ok"] * 500


def test_a_deleted_task_leaves_nothing(shard: ShardClient) -> None:
    """Neither record, arguments, log nor progress."""
    from coordq.work.tasks.calls.task_data import append_output

    task_id = shard.enqueue("job", {"text": "x" * 3000})
    claim = shard.claim_only()
    shard.run(append_output(claim.key, progress={"at": 1}, lines=["hello"]))
    shard.finish_one(claim, "failed")

    assert shard.delete(task_id) == 1
    assert not shard.keys_of_task(task_id)
    assert shard.delete(task_id) == 0


@pytest.mark.parametrize("state", ["ready", "scheduled", "running"])
def test_an_unfinished_task_is_not_deleted(shard: ShardClient, state: str) -> None:
    """Cancel it instead."""
    task_id = shard.enqueue(delay=60 if state == "scheduled" else 0)
    if state == "running":
        shard.claim_only()

    assert shard.delete(task_id) == 0
    assert shard.state(task_id) == state


@pytest.mark.parametrize("command", [("SET", "junk"), ("RPUSH", "junk")])
def test_an_unrecognized_dead_letter_can_be_deleted(
    shard: ShardClient, command: tuple[str, str]
) -> None:
    """There is no other way to remove it."""
    task_id = shard.enqueue()
    shard.execute("DEL", shard.key(f"t:{task_id}"))
    shard.execute(command[0], shard.key(f"t:{task_id}"), command[1])
    shard.claim(1)

    assert shard.delete(task_id) == 1
    assert shard.execute("EXISTS", shard.key(f"t:{task_id}")) == 0
    shard.audit_at_end = False


def test_an_unrecognized_key_that_is_no_dead_letter_stays(shard: ShardClient) -> None:
    """Nobody has decided about it."""
    shard.audit_at_end = False
    task_id = new_id()
    shard.execute("RPUSH", shard.key(f"t:{task_id}"), "junk")

    assert shard.delete(task_id) == 0
    assert shard.execute("EXISTS", shard.key(f"t:{task_id}")) == 1


def test_a_success_that_runs_again_repeats_its_steps(shard: ShardClient) -> None:
    """Otherwise it would only return its old result."""
    held = shard.claim_by_id(shard.enqueue())
    shard.run(append(held.key, WriteLabel(1), [Entry("step", "a", "succeeded")]))
    shard.finish_one(held)

    shard.run(requeue_tasks([held.id], states=frozenset({TaskState.SUCCEEDED})))

    entries, _ = shard.run(read_page(held.id))
    assert [entry for entry in entries if entry.kind == "step"] == []


def test_a_node_without_a_handler_is_not_requeued(shard: ShardClient) -> None:
    """No worker could run it."""
    flow = Flow("f")
    flow.approval("ship")
    (approval,) = FlowClient(shard).start(*flow.compile().nodes).nodes
    resolve(shard, approval.id, approved=False)

    assert shard.requeue(approval.id) == ["failed"]


def test_a_failed_flow_goes_on_with_all_nodes_of_one_requeue(shard: ShardClient) -> None:
    """No answer asks the operator to retry the flow."""
    flows = FlowClient(shard)
    flow = flows.start(node("a"), node("b"))
    flows.end("a", "b", how="failed")

    assert shard.run(requeue_tasks([one.id for one in flow.nodes])) == [("ok", "")] * 2
    flows.end("a", "b")
    assert flows.outcome(flow) == "succeeded"


def test_a_cancelled_flow_stays_so_when_a_node_is_requeued(shard: ShardClient) -> None:
    """The answer names the flow, so that the operator can be told."""
    flows = FlowClient(shard)
    flow = flows.start(node("a"))
    flows.cancel(flow)

    assert shard.run(requeue_tasks([flow.nodes[0].id])) == [("ok", flow.id)]
    assert "requeued" not in flows.fields(flow)
    assert flows.outcome(flow) == "cancelled"


def test_a_node_that_never_started_is_not_requeued_without_its_flow(shard: ShardClient) -> None:
    """It would run although its parent has failed."""
    shard.audit_at_end = False
    flows, parent = FlowClient(shard), node("parent")
    flow = flows.start(parent, node("child", parent))
    flows.end("parent", how="failed")
    shard.execute("DEL", shard.key(f"flow:{flow.id}"))

    assert shard.requeue(flow.nodes[1].id) == ["unstarted"]


def test_each_task_of_a_requeue_gets_only_its_own_changes(shard: ShardClient) -> None:
    """One without any keeps its options."""
    ids = [shard.enqueue(max_attempts=2) for _ in range(2)]
    for task_id in ids:
        shard.cancel(task_id)

    shard.run(requeue_tasks(ids, changes={ids[0]: "m=5"}))

    assert [shard.task(task_id).spec.max_attempts for task_id in ids] == [5, 2]
