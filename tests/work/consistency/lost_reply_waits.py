"""Lost-reply cases for checkpoints, waits and flows; see lost_reply_cases.py."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.work.flows.status import causes
from coordq.work.flows.status.calls import cleanup
from coordq.work.journal import calls as journal
from coordq.work.journal import run_cache_calls as run_cache
from coordq.work.journal.calls import checkpoint as checkpointing
from coordq.work.journal.model import Entry, WriteLabel
from coordq.work.journal.output import calls as output
from coordq.work.tasks.calls import approvals_and_signals, task_data
from coordq.work.tasks.calls import held as held_calls
from coordq.work.tasks.calls.approvals_and_signals import SignalResult
from coordq.work.tasks.calls.approvals_and_signals import resolve_approval as answering
from coordq.work.tasks.calls.approvals_and_signals import send_signal as signalling
from coordq.work.tasks.calls.claim import ClaimRequest, claim
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from coordq.work.tasks.calls.signal_with_start import make_signal
from coordq.work.tasks.calls.signal_with_start import signal_with_start as starting
from coordq.work.tasks.calls.task_data import get_checkpoints as reading
from coordq.work.tasks.task_builder import TaskBuilder
from tests.work.consistency.lost_reply_cases import Check, case
from tests.work.flows.flow_client import FlowClient, node
from tests.work.journal.output_helpers import emit_call
from tests.work.replay.waits.wait_helpers import (
    cached_run,
    suspend,
    suspend_outcome,
    suspended_task,
    wait,
    wait_result,
)
from tests.work.shard_client import ShardClient


@case
def save_checkpoint(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is saved, and the version stays."""
    shard.enqueue()
    held = shard.claim_only()
    version = shard.task(held.id).version

    def check(kept: Any) -> None:
        assert kept
        assert shard.run(reading(0, [held.id])) == [{"state": b'{"page":3}'}]
        assert shard.task(held.id).version == version

    return checkpointing(held.key, b'{"page":3}'), check


@case
def start_suspect(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The claim is still held, and the version stays."""
    shard.enqueue()
    held = shard.claim_only()

    def check(is_held: Any) -> None:
        assert is_held
        assert shard.task(held.id).version == held.version

    return task_data.start_suspect(held.key), check


@case
def get_suspicion(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It only reads."""

    def check(suspicion: Any) -> None:
        assert suspicion == (0, 0, False)

    return task_data.get_suspicion(shard.enqueue()), check


@case
def end_hold(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task runs, and is no longer held."""
    shard.enqueue()
    first = shard.claim_only()
    shard.finish(TaskOutcome("hold", first.id, first.fence, b'{"reason":"journal-mismatch"}'))
    shard.run(held_calls.offer_held(0, "other", "2", 0, [first.id]))
    (second,) = shard.run(claim(0, ClaimRequest("other/0:a", "1", 1, "default", " job "))).claims

    def check(has_claim: object) -> None:
        task = shard.task(first.id)
        assert (has_claim, task.state, task.held, task.error) == (True, "running", False, None)

    return held_calls.end_hold(second.key), check


@case
def renew_cached_runs(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A run without a reservation is named again."""
    key = suspended_task(shard, wait("approval")).key

    def check(leaving: Any) -> None:
        assert leaving == [key]

    return run_cache.renew([key]), check


@case
def read_answer_of_cached_run(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The run can still go on."""

    def check(answer: Any) -> None:
        assert answer.entry is None

    return run_cache.read_answer(cached_run(shard).key), check


@case
def evict_cached_run(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task waits on, for any worker."""
    held = cached_run(shard)

    def check(_: Any) -> None:
        assert shard.run(run_cache.read_answer(held.key)) is None
        assert shard.state(held.id) == "suspended"

    return run_cache.evict(held.key, has_clean_up=False), check


@case
def offer_held(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker has one offer."""
    shard.enqueue()
    first = shard.claim_only()
    shard.finish(TaskOutcome("hold", first.id, first.fence, b'{"reason":"journal-mismatch"}'))

    def check(offers: Any) -> None:
        assert offers == 1

    return held_calls.offer_held(0, "other", "2", 0, [first.id]), check


@case
def emit(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The chunk is there once, without a drop."""
    shard.enqueue()
    held = shard.claim_only()

    def check(stored: Any) -> None:
        reading = output.read_output("box", [output.OutputPosition(held.id, 0, "", -1)])
        assert stored == 1
        ((state, _, (entry,), _),) = shard.run(reading)
        assert state == "r"
        assert entry.startswith(f'[1,"{held.key[-6:]}",["s#1",0,7]]\n'.encode())

    return emit_call(held.key, WriteLabel(1), "s#1", 0, b"7"), check


@case
def read_output(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The reader is woken once."""
    shard.enqueue()
    held = shard.claim_only()

    def check(pages: Any) -> None:
        assert pages == [None]
        shard.run(emit_call(held.key, WriteLabel(1), "", 0, b"7"))
        assert shard.execute("XLEN", f"{shard.root}output-wakeups:box") == 1

    return output.read_output("box", [output.OutputPosition(held.id, 0, "r", -1)]), check


@case
def get_checkpoints(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.enqueue()
    held = shard.claim_only()
    shard.run(checkpointing(held.key, b"1"))

    def check(found: Any) -> None:
        assert found == [{"state": b"1"}, {}]

    return reading(0, [held.id, "0" * 22]), check


@case
def wait_for_a_task(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one edge, so the end of that task wakes the waiting one once."""
    task_id = shard.enqueue()
    held = shard.claim_by_id(shard.enqueue("waiter"))

    def check(done: Any) -> None:
        assert done.statuses == ("duplicate",)
        assert shard.execute("LLEN", shard.key(f"children:{task_id}")) == 1
        shard.finish_one(shard.claim_only())
        assert shard.event_kinds(held.id).count("resumed") == 1

    return finish(0, [suspend_outcome(held, wait("tasks", ids=(task_id,)))]), check


@case
def resolve_approval(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task is approved once, even if it waits for the next approval by then."""
    held = suspended_task(shard, wait("approval"))

    def check(_: Any) -> None:
        assert shard.event_kinds(held.id).count("approved") == 1
        assert wait_result(shard, held.id)["value"] == 7

    return answering(held.id, approved=True, by="ann", value=7), check


@case
def send_signal(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task receives it once, even if it waits for the same signal again."""
    held = suspended_task(shard, wait("signal", name="go"))

    def check(heard: Any) -> None:
        assert heard == SignalResult(0, more=False)
        again = shard.claim_only(served=("waiter",))
        assert again.id == held.id
        assert suspend(shard, again, wait("signal", "second", name="go")) == "ok"
        shard.run(signalling(0, "go", 1, nonce="one"))
        assert shard.state(held.id) == "suspended"

    return signalling(0, "go", 1, nonce="one"), check


@case
def signal_task(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The repeat reports success, and does not answer the task's next wait for that signal."""
    held = suspended_task(shard, wait("signal", name="go"))
    call = approvals_and_signals.signal_task(held.id, "go", 1, nonce="one", keep_s=600)

    def check(was_sent: Any) -> None:
        assert was_sent
        again = shard.claim_only(served=("waiter",))
        assert suspend(shard, again, wait("signal", "second", name="go")) == "ok"
        shard.run(call)
        assert shard.state(held.id) == "suspended"

    return call, check


@case
def signal_with_start(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one task with one signal, and a repeat after its end starts no other."""
    request = TaskBuilder(1).build("job", {}, {"unique": "chat"})
    call = starting(make_signal("go", 1, None), request)

    def check(result: Any) -> None:
        assert (result.id, result.created) == (request.id, True)
        assert shard.task(request.id).unread_signals == 1
        shard.cancel(request.id)
        assert shard.run(call) == result
        assert shard.task(request.id).unread_signals == 1
        assert shard.queue().backlog == 0

    return call, check


@case
def flow_cleanup(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The flow is gone; the next one is not deleted instead."""
    flows = FlowClient(shard)
    first, second = flows.start(node("a")), flows.start(node("b"))
    flows.end("a", "b")
    shard.execute("ZADD", shard.key("flows:ended"), 1, first.id)

    def check(swept: Any) -> None:
        assert (swept.tasks, swept.flows) == (0, 0)
        assert flows.fields(first) == {}
        assert flows.outcome(second) == "succeeded"

    return cleanup(0), check


@case
def flow_stuck(shard: ShardClient) -> tuple[Call[Any], Check]:
    """One event is written."""
    made = FlowClient(shard).start(node("a"))
    moved = int(shard.execute("ZSCORE", shard.key("flows:open"), made.id))

    def check(told: Any) -> None:
        assert told is False
        assert shard.event_kinds(made.id).count("flow-stuck") == 1

    return causes.mark_stuck(made.id, moved, causes.Blocker("sign", "a waits")), check


STEP = Entry("step", "draft#1", "succeeded", body=b"1", number=1)


@case
def journal_append(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one step."""
    held = shard.claim_by_id(shard.enqueue())

    def check(stored: Any) -> None:
        assert (stored, shard.run(journal.read_page(held.id, 0))) == ([], ([STEP], False))

    return journal.append(held.key, WriteLabel(1), [STEP]), check


@case
def journal_read(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    held = shard.claim_by_id(shard.enqueue())
    shard.run(journal.append(held.key, WriteLabel(1), [STEP]))

    def check(page: Any) -> None:
        assert page == ([STEP], False)

    return journal.read_page(held.id, 0), check


@case
def list_approvals(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    held = suspended_task(shard, wait("approval"))

    def check(page: Any) -> None:
        assert [request.task_id for request in page[1]] == [held.id]

    return approvals_and_signals.list_approvals(0, "-", "+"), check
