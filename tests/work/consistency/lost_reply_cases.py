"""Cases for tests of lost replies: a call, and a check that it had exactly one effect."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from coordq.engine.call import Call
from coordq.engine.data_loss import ClockStep, LossDetector
from coordq.fleet.bus.owners import adopt
from coordq.work.claims import calls as claim_calls
from coordq.work.journal.calls import append, read_page
from coordq.work.journal.model import Entry, WriteLabel
from coordq.work.journal.resume.calls import resume_task
from coordq.work.journal.rewind.calls import rewind_task
from coordq.work.process import redis_monitor
from coordq.work.replay.spawn_calls import keep_tasks
from coordq.work.tasks.calls import cancel, claim, code_versions, finish, queries, task_data
from coordq.work.tasks.calls import enqueue as ordering
from coordq.work.tasks.calls import heartbeat as work_heartbeat
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.calls.maintenance import purge_results
from coordq.work.tasks.catalog import calls as catalog
from coordq.work.tasks.catalog import late_declarations
from coordq.work.tasks.catalog.declared_options import get_declarations
from coordq.work.tasks.dead_letters import calls
from coordq.work.tasks.events.model import add_event as note
from coordq.work.tasks.listing import calls as listing
from coordq.work.tasks.listing.model import Selection
from coordq.work.tasks.listing.sources import Source, TaskIndex
from coordq.work.tasks.queues import calls as queue_calls
from tests.work.shard_client import ERROR, ShardClient, claim_request, task_request, task_requests
from tests.work.tasks.retention.spawn_helpers import spawn_call, spawn_many_call

Check = Callable[[Any], None]
Case = Callable[[ShardClient], tuple[Call[Any], Check]]
CASES: dict[str, Case] = {}


def case(build: Case) -> Case:
    """A call whose reply gets lost, and what must be true afterwards."""
    CASES[build.__name__] = build
    return build


@case
def enqueue(shard: ShardClient) -> tuple[Call[Any], Check]:
    """One task is made, not two."""
    made = task_request(unique="u")

    def check(receipt: Any) -> None:
        assert receipt == ordering.EnqueueResult(made.id)
        assert (shard.queue().ready, shard.queue().enqueued) == (1, 1)
        assert len(shard.claim(10).claims) == 1

    return ordering.enqueue(made), check


@case
def enqueue_many(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A hundred tasks are made, not two hundred."""
    orders = task_requests(100)

    def check(receipts: Any) -> None:
        assert receipts == [ordering.EnqueueResult(each.id) for each in orders]
        assert (shard.queue().ready, shard.queue().enqueued) == (100, 100)

    return ordering.enqueue_many(orders, on_full="reject"), check


@case
def enqueue_into_a_full_queue(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task that filled the queue is not refused because of itself."""
    shard.set_queue_options(max_backlog=1)
    made = task_request()

    def check(receipt: Any) -> None:
        assert receipt == ordering.EnqueueResult(made.id)

    return ordering.enqueue(made), check


@case
def enqueue_delayed(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is scheduled once."""
    made = task_request(delay=60, expires=60, total_timeout=600)

    def check(_: Any) -> None:
        assert (shard.queue().scheduled, shard.execute("ZCARD", shard.key("due"))) == (1, 3)

    return ordering.enqueue(made), check


@case
def enqueue_shedding(shard: ShardClient) -> tuple[Call[Any], Check]:
    """One task is dropped, not two."""
    shard.set_queue_options(max_backlog=2)
    for _ in range(2):
        shard.enqueue(priority="low")
    made = task_request(on_full="shed")

    def check(receipt: Any) -> None:
        assert receipt == ordering.EnqueueResult(made.id)
        assert (shard.queue().ready, shard.queue().failed) == (2, 1)

    return ordering.enqueue(made), check


@case
def claim_two(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The same two tasks are returned, and no more."""
    orders = task_requests(5)
    shard.enqueue_requests(orders)

    def check(claimed: Any) -> None:
        assert [each.id for each in claimed.claims] == [each.id for each in orders[:2]]
        assert (shard.queue().running, shard.queue().ready) == (2, 3)

    return claim.claim(0, claim_request(2)), check


@case
def claim_one(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The call does not conflict with itself."""
    task_id = shard.enqueue()

    def check(taken: Any) -> None:
        assert (taken.id, taken.attempt) == (task_id, 1)

    return claim.claim_one(task_id, version=1, claimant="w1/1:a", nonce="one"), check


@case
def finish_and_claim(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The outcome is committed once, and the same task is claimed."""
    shard.enqueue()
    shard.enqueue()
    held = shard.claim_only()

    def check(done: Any) -> None:
        assert done.statuses == ("duplicate",)
        assert len(done.claimed.claims) == 1
        assert (shard.queue().succeeded, shard.queue().running) == (1, 1)

    return finish.finish(
        0, [TaskOutcome("succeeded", held.id, held.fence, b"1")], claim_request()
    ), check


def finishing(kind: str) -> Case:
    """A finish of one kind."""

    def finish_as(shard: ShardClient) -> tuple[Call[Any], Check]:
        shard.enqueue()
        held = shard.claim_only()
        before = shard.task(held.id).version

        def check(done: Any) -> None:
            assert done.statuses == ("duplicate",)
            assert shard.task(held.id).version == before + 1

        body = b'{"kind":"time","key":"k"}' if kind == "suspend" else ERROR
        return finish.finish(0, [TaskOutcome(kind, held.id, held.fence, body, 60_000)]), check

    return finish_as


for _kind in finish.LETTERS:
    CASES[f"finish_{_kind}"] = finishing(_kind)


@case
def heartbeat(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A second heartbeat has the same effect."""
    shard.enqueue()
    shard.claim_only()

    def check(beaten: Any) -> None:
        assert (beaten.known, beaten.held) == (True, 1)

    return work_heartbeat.heartbeat(0, work_heartbeat.HeartbeatRequest("w1", b"{}")), check


@case
def list_worker_claims(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It only reads."""
    shard.enqueue()
    held = shard.claim_only()

    def check(claims: set[str]) -> None:
        assert claims == {held.key}

    return work_heartbeat.list_worker_claims(0, "w1"), check


@case
def count_claims(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It only reads."""
    shard.enqueue()
    shard.claim_only()

    def check(counts: list[int]) -> None:
        assert counts == [1, 0]

    return work_heartbeat.count_claims(0), check


@case
def watch_leases(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A second call has the same effect."""
    shard.enqueue()
    shard.claim_only()

    def check(expires_in_ms: int) -> None:
        assert expires_in_ms > 0

    return work_heartbeat.watch_leases(0), check


@case
def register_code_version(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The version is listed once."""

    def check(_: int) -> None:
        assert len(shard.run(code_versions.list_code_versions())) == 1

    return code_versions.register_code_version("ab", ["default"], []), check


def _declare_queue() -> Call[bool]:
    declaration = late_declarations.make_declaration("job", {"queue": "mail"}, agent="a")
    return late_declarations.declare(0, [declaration])


@case
def declare(_shard: ShardClient) -> tuple[Call[Any], Check]:
    """The repeated call still asks for the sweep."""

    def check(needs_sweep: Any) -> None:
        assert needs_sweep

    return _declare_queue(), check


@case
def sweep(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task is moved once."""
    request = task_request()
    marked = replace(request.template, spec_line="default job G=-")
    shard.enqueue_request(request._replace(template=marked))
    shard.run(_declare_queue())

    def check(left: str) -> None:
        assert (left, shard.queue("mail").ready) == ("done", 1)

    return late_declarations.sweep(0), check


ENTRY = catalog.CatalogEntry(
    "job", '{"agent":"a","role":"","capabilities":[],"module":"m","options":{}}', "{}"
)


@case
def register_catalog_worker(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker still learns that it has to add its tasks, and which version has stopped."""
    shard.run(catalog.register_worker("cd", "a", "gone"))

    def check(state: catalog.VersionState) -> None:
        assert state == (0, ["cd"])

    return catalog.register_worker("ab", "a", "w"), check


@case
def register_names(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker is not asked to compare its names with its own."""
    shard.heartbeat()

    def check(reply: tuple[int, list[bytes]]) -> None:
        assert reply == (0, [])
        assert shard.execute("HKEYS", shard.key("catalog-manifests")) == [b"ab"]

    return catalog.register_names("w1", "ab", "[{},[]]", last_sequence=0), check


@case
def add_catalog_tasks(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The version is listed once."""

    def check(_: int) -> None:
        assert len(shard.run(get_declarations("job"))) == 1

    return next(catalog.add_tasks("ab", [ENTRY])), check


@case
def remove_catalog_tasks(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Only that version is removed."""
    for version in ("ab", "cd"):
        shard.run(next(catalog.add_tasks(version, [ENTRY])))

    def check(was_removed: object) -> None:
        assert was_removed
        assert [one.version for one in shard.run(get_declarations("job"))] == ["cd"]

    return next(catalog.remove_tasks("ab", ["job"])), check


@case
def get_catalog_declarations(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It only reads."""
    shard.run(next(catalog.add_tasks("ab", [ENTRY])))

    def check(declarations: Any) -> None:
        assert [one.agent for one in declarations] == ["a"]

    return get_declarations("job"), check


@case
def list_code_versions(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It only reads."""
    shard.run(code_versions.register_code_version("ab", ["default"], []))

    def check(versions: Any) -> None:
        assert [one.code_version for one in versions] == ["ab"]

    return code_versions.list_code_versions(), check


@case
def unregister_worker(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker is gone."""
    shard.heartbeat()

    def check(_: Any) -> None:
        assert shard.stats().workers == ()

    return work_heartbeat.unregister_worker(0, "w1"), check


@case
def send_worker_command(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker gets it once."""

    def check(_: Any) -> None:
        assert shard.execute("LRANGE", shard.key("inbox:w1"), 0, -1) == [b'{"do": "drain"}']

    return work_heartbeat.send_worker_command("w1", "drain"), check


@case
def reclaim_expired(shard: ShardClient) -> tuple[Call[Any], Check]:
    """One crash is counted, not two."""
    shard.enqueue()
    held = shard.claim_only()
    shard.expire_leases(held)

    def check(_: Any) -> None:
        assert (shard.task(held.id).crashes, shard.queue().reclaimed) == (1, 1)

    return work_heartbeat.reclaim_expired(0), check


@case
def release(shard: ShardClient) -> tuple[Call[Any], Check]:
    """One crash is counted, not two."""
    shard.enqueue()
    held = shard.claim_only()

    def check(_: Any) -> None:
        assert (shard.state(held.id), shard.task(held.id).crashes) == ("ready", 1)

    return work_heartbeat.release(0, [held.key], claimants=["w1/1:a"], reason="crash"), check


@case
def cancel_waiting(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The reply is the state to which the first call led."""
    task_id = shard.enqueue()

    def check(done: Any) -> None:
        assert done.state.value == "cancelled"
        assert shard.queue().cancelled == 1

    return cancel.cancel_task(task_id), check


@case
def adopt_task(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The cancel of the owner reaches the task once."""
    owner_id, task_id = shard.enqueue(), shard.enqueue()

    def check(is_cancelled: Any) -> None:
        shard.cancel(owner_id)
        assert (is_cancelled, shard.queue().cancelled) == (False, 2)

    return adopt(owner_id, task_id), check


@case
def cancel_running(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker is asked once."""
    task_id = shard.enqueue()
    shard.claim_only()

    def check(done: Any) -> None:
        assert done.requested
        assert shard.event_kinds(task_id).count("cancelling") == 1

    return cancel.cancel_task(task_id), check


@case
def requeue(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task is ready once."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "failed")

    def check(_: Any) -> None:
        assert (shard.queue().ready, shard.event_kinds(task_id).count("requeued")) == (1, 1)

    return calls.requeue_tasks([task_id]), check


@case
def rewind(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task is rewound once, and the caller learns that it was."""
    task_id = shard.enqueue()
    held = shard.claim_only()
    step = Entry("step", "draft#1", "succeeded", number=1)
    shard.run(append(held.key, WriteLabel(1), [step]))
    shard.finish_one(held, "failed")

    def check(reply: Any) -> None:
        entries, _ = shard.run(read_page(task_id))
        assert [entry.kind for entry in entries] == ["step", "rewind"]
        assert (reply, shard.queue().ready) == (("ok", ""), 1)

    return rewind_task(shard.task(task_id), step), check


@case
def resume(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The journal gets one entry, and the caller learns that the task was resumed."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "hold")

    def check(was_resumed: Any) -> None:
        entries, _ = shard.run(read_page(task_id))
        assert [entry.kind for entry in entries] == ["pass-over"]
        assert (was_resumed, shard.queue().ready, shard.task(task_id).held) == (True, 1, False)

    return resume_task(shard.task(task_id), {"from": 1}, by="ann", summary=""), check


@case
def delete_tasks(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It counts as deleted, and only its marker is left."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "failed")

    def check(reply: Any) -> None:
        left = [name for name in shard.keys_of_shard() if task_id in name]
        assert (reply[0], left) == (1, [])
        assert shard.execute("HLEN", shard.key(f"gone:{task_id[:7]}")) == 1

    return calls.delete_tasks([task_id]), check


@case
def spawn(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one child."""
    parent = shard.claim_by_id(shard.enqueue())

    def check(child: Any) -> None:
        assert shard.event_kinds(child.id) == ["ready"]
        assert shard.execute("LLEN", shard.key(f"needs:{parent.id}")) == 1

    return spawn_call(parent), check


@case
def spawn_many(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Each child is there once, and has one entry in the journal."""
    parent = shard.claim_by_id(shard.enqueue())

    def check(ids: Any) -> None:
        assert [shard.event_kinds(child) for child in ids] == [["ready"]] * 3
        assert shard.execute("HGET", shard.key(f"journal:{parent.id}"), "length") == b"3"

    return spawn_many_call(parent, "abc"), check


@case
def keep(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task is kept once."""
    holder = shard.claim_by_id(shard.enqueue())

    def check(held: Any) -> None:
        assert held
        assert shard.execute("LLEN", shard.key(f"needs:{holder.id}")) == 1

    return keep_tasks(holder.key, [shard.enqueue()]), check


@case
def purge_of_results(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The repeat reports the task that the first call has deleted."""
    shard.enqueue()
    shard.finish_one(shard.claim_only())

    def check(deleted: int) -> None:
        assert deleted == 1

    return purge_results(0, queue="", name="", before_ms=2**50), check


@case
def sample_of_memory(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It only reads."""
    shard.enqueue()
    before = shard.dump()

    def check(_: Any) -> None:
        assert shard.dump() == before

    return Call("tasks/sample_memory", 0, (0,), len), check


@case
def purge(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Each task is cancelled once."""
    requests = task_requests(5)
    shard.enqueue_requests(requests)

    def check(_: Any) -> None:
        assert (shard.queue().ready, shard.queue().cancelled) == (0, 5)

    ids = [request.id for request in requests]
    return queue_calls.purge_queue("default", ids, queue_calls.PurgedPage(0)), check


@case
def set_queue_options(_: ShardClient) -> tuple[Call[Any], Check]:
    """The settings are the same."""

    def check(after: Any) -> None:
        assert (after.paused, after.max_backlog) == (True, 9)

    return queue_calls.set_queue_options(0, "default", paused=True, max_backlog=9), check


@case
def notify_on_completion(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The reply list is notified once."""
    task_id = shard.enqueue()

    def check(found: Any) -> None:
        assert found == [None]
        shard.finish_one(shard.claim_only())
        assert shard.execute("LLEN", shard.key("reply-list:me")) == 1

    return queries.notify_on_completion([task_id], reply_to="me"), check


@case
def append_output(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Progress is the same, and the line is there once."""
    task_id = shard.enqueue()
    held = shard.claim_only()

    def check(accepted: Any) -> None:
        assert accepted
        assert shard.task(task_id).progress == {"at": 1}
        assert shard.execute("LRANGE", shard.key(f"log:{task_id}"), 0, -1) == [b"hello"]

    return task_data.append_output(held.key, progress={"at": 1}, lines=["hello"]), check


@case
def check_data_loss(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A loss has one report and one event."""
    detector = LossDetector("plain")
    shard.run(detector.check(0, durable=False, marking=True))
    shard.execute("DEL", f"{shard.root}marks")

    def check(_: Any) -> None:
        assert len(detector.losses(0)) == shard.execute("XLEN", f"{shard.root}events") == 1

    return detector.check(0, durable=False), check


@case
def move_timers(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A lease moves once."""
    shard.enqueue()
    claim = shard.claim_only(claimant="ada:a")
    expiry_ms = int(shard.execute("ZSCORE", shard.key("lease"), claim.key))
    shard.execute("HSET", shard.key("marks:server"), "step_from", expiry_ms, "step_pending", 1)

    def check(_: Any) -> None:
        assert int(shard.execute("ZSCORE", shard.key("lease"), claim.key)) == expiry_ms + 600_000

    return redis_monitor.move_timers(0, ClockStep(expiry_ms, 600_000)), check


@case
def add_event(_: ShardClient) -> tuple[Call[Any], Check]:
    """An event may be there twice, but never not at all."""

    def check(at: Any) -> None:
        assert "-" in at

    return note(0, "w1", "worker-stalled"), check


@case
def check_requeue(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Asking has no effect."""
    task_id = shard.enqueue()
    shard.cancel(task_id)

    def check(answers: Any) -> None:
        assert (answers, shard.state(task_id)) == ([("ok", "")], "cancelled")

    return calls.check_requeue([task_id], states=calls.RETRYABLE), check


@case
def get_task(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    task_id = shard.enqueue()

    def check(seen: Any) -> None:
        assert seen.task.id == task_id

    return queries.get_task(task_id), check


@case
def list_tasks(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.enqueue()

    def check(found: Any) -> None:
        assert len(found.rows) == 1

    return listing.list_tasks(Source(TaskIndex.READY, 0), Selection(), want=10), check


@case
def get_records(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    task_id = shard.enqueue()

    def check(found: Any) -> None:
        assert [task.id for task in found] == [task_id]

    return listing.get_records(0, [task_id]), check


@case
def get_queues(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.enqueue()

    def check(rows: Any) -> None:
        assert queue_calls.read_queue(*rows[0]).ready == 1

    return queue_calls.get_queues(0, ["default"]), check


@case
def count_tasks(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.enqueue(delay=60)

    def check(counts: Any) -> None:
        assert counts == [0, 1, 0, 0, 0]

    return queue_calls.count_tasks(0), check


@case
def list_ready_routes(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It reads, and notes who asks."""
    shard.enqueue()
    claimant = claim_calls.Claimant("ada", "", (), (), ("default",), 60_000)

    def check(ready: Any) -> None:
        assert len(ready.routes["default"]) == shard.queue().ready == 1

    return claim_calls.list_ready_routes(0, claimant), check


@case
def list_external_claims(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It only reads."""
    shard.enqueue()
    (held,) = shard.claim(1, claimant="ada:a").claims

    def check(holders: Any) -> None:
        assert list(holders) == [held.key]

    return claim_calls.list_external_claims(0), check


@case
def renew_claim(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The claim is still held."""
    shard.enqueue()
    (held,) = shard.claim(1).claims

    def check(status: Any) -> None:
        assert (status.standing, status.claim) == ("held", held)

    return claim_calls.renew_claim(held.key, 60_000, with_args=True), check
