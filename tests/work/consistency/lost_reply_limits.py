"""Lost-reply cases for the scripts of limits; see lost_reply_cases.py."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.work.limits import calls, model, step_calls
from coordq.work.tasks.calls import budgets, claim, finish
from coordq.work.tasks.calls import enqueue as ordering
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.work.consistency.lost_reply_cases import Check, case
from tests.work.limits.limit_helpers import enqueue_limited, get_limit, pass_time, step_request
from tests.work.limits.limit_helpers import set_limit as allow
from tests.work.shard_client import ShardClient, claim_request, task_request

GRANTED = step_calls.Granted(is_exclusive=True)


@case
def set_limit(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one limit."""

    def check(_: Any) -> None:
        assert shard.run(calls.list_limiters(0)) == ["openai"]

    return calls.set_limit(0, model.make_limit("openai", rate="5/s")), check


@case
def delete_limit(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is gone, whatever the second reply says."""
    allow(shard, "openai", concurrency=1)

    def check(_: Any) -> None:
        assert shard.run(calls.list_limiters(0)) == []

    return calls.delete_limit(0, "openai"), check


@case
def pause_limit(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Its duration is not doubled."""

    def check(left_ms: Any) -> None:
        assert 0 < left_ms <= 60_000
        assert shard.execute("ZCARD", shard.key("pauses")) == 1

    return calls.pause_limit(0, "openai", 60_000), check


@case
def resume_limit(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The waiting task is in its ready list once."""
    allow(shard, "openai", unlimited=True)
    shard.run(calls.pause_limit(0, "openai", None))
    enqueue_limited(shard, 1, "openai")
    shard.claim(5)

    def check(left_ms: Any) -> None:
        assert left_ms == 0
        assert shard.execute("LLEN", shard.key("ready:default:2job")) == 1

    return calls.pause_limit(0, "openai", 0), check


@case
def release_waiting(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Two more permits let two more tasks start."""
    allow(shard, "openai", concurrency=1)
    enqueue_limited(shard, 5, "openai")
    shard.claim(5)
    shard.run(calls.set_limit(0, model.make_limit("openai", concurrency=3)))

    def check(_: Any) -> None:
        assert len(shard.claim(5).claims) == 2
        assert get_limit(shard, "openai").waiting == 2

    return calls.release_waiting(0, "openai"), check


@case
def get_limits(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    allow(shard, "openai", concurrency=2)

    def check(views: Any) -> None:
        assert [view.limiter for view in views] == ["openai"]

    return calls.get_limits(0, "openai"), check


@case
def claim_under_limits(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The same task is returned, and has paid once."""
    allow(shard, "openai", concurrency=1, quota="10/365days")
    enqueue_limited(shard, 3, "openai")

    def check(claimed: Any) -> None:
        assert len(claimed.claims) == 1
        view = get_limit(shard, "openai")
        assert (view.running, view.spent, view.waiting) == (1, 1, 2)

    return claim.claim(0, claim_request(5)), check


@case
def finish_under_limits(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Its permit goes to one other task, and its cost is corrected once."""
    allow(shard, "openai", concurrency=1, quota="1000/365days")
    enqueue_limited(shard, 3, "openai")
    held = shard.claim_only()
    shard.claim(5)

    def check(done: Any) -> None:
        assert len(done.claimed.claims) == 1
        view = get_limit(shard, "openai")
        assert (view.running, view.spent, view.waiting) == (1, 51, 1)

    outcome = TaskOutcome("succeeded", held.id, held.fence, b"1", units=50)
    return finish.finish(0, [outcome], claim_request()), check


@case
def spend_under_limits(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The units are booked once, and the declared cost is given back once."""
    allow(shard, "openai", quota="1000/365days")
    enqueue_limited(shard, 2, "openai", cost=100)
    held, _ = shard.claim(2).claims

    def check(_: Any) -> None:
        assert get_limit(shard, "openai").spent == 230

    return budgets.spend(held.key, 130), check


@case
def set_budget(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The budget has the new cap."""
    task_id = shard.enqueue(budget=100)

    def check(budget: Any) -> None:
        assert budget == budgets.Budget(task_id, 200, 0)

    return budgets.set_cap(task_id, 200), check


@case
def spend_from_a_budget(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The units are booked once."""
    task_id = shard.enqueue(budget=100)

    def check(budget: Any) -> None:
        assert budget == budgets.Budget(task_id, 100, 30)

    return budgets.update_budget(task_id, shard.claim_only().key, 30), check


@case
def enqueue_replacing(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The waiting task has the new arguments, and there is no second one."""
    first = shard.enqueue(unique="k", on_duplicate="replace")
    made = task_request(args={"n": 2}, unique="k", on_duplicate="replace")

    def check(receipt: Any) -> None:
        assert receipt == ordering.EnqueueResult(first, created=False)
        assert shard.task(first).args == {"n": 2}
        assert shard.queue().ready == 1

    return ordering.enqueue(made), check


@case
def enqueue_after_a_run(shard: ShardClient) -> tuple[Call[Any], Check]:
    """One task waits for the end of the run, not two."""
    shard.enqueue(unique="k", on_duplicate="keep-last")
    held = shard.claim_only()
    made = task_request(unique="k", on_duplicate="keep-last")

    def check(receipt: Any) -> None:
        assert receipt == ordering.EnqueueResult(made.id)
        assert shard.claim(5).claims == ()
        shard.finish_one(held)
        assert [each.id for each in shard.claim(5).claims] == [made.id]

    return ordering.enqueue(made), check


@case
def claim_released_tasks(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A start is charged once."""
    allow(shard, "openai", rate="1/hour")
    enqueue_limited(shard, 3, "openai")
    shard.claim(5)
    pass_time(shard, 3_600_000)

    def check(claimed: Any) -> None:
        assert len(claimed.claims) == 1
        assert shard.claim(5).claims == ()

    return claim.claim(0, claim_request(5)), check


@case
def enqueue_shedding_a_waiting_task(shard: ShardClient) -> tuple[Call[Any], Check]:
    """One task is dropped for one that arrives."""
    allow(shard, "openai", concurrency=1)
    enqueue_limited(shard, 3, "openai", priority="low")
    shard.claim(5)
    shard.set_queue_options(max_backlog=2)
    made = task_request(on_full="shed")

    def check(receipt: Any) -> None:
        assert receipt.id == made.id
        assert (shard.queue().ready, get_limit(shard, "openai").waiting) == (2, 1)

    return ordering.enqueue(made), check


@case
def enqueue_with_an_ordered_key(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task has one place."""
    allow(shard, "chat", ordered=True)
    enqueue_limited(shard, 1, "chat:7")
    made = task_request(limits=("chat:7",))

    def check(_: Any) -> None:
        place = shard.details(made.id).place
        assert place is not None
        assert (place.before, place.behind, shard.queue().ready) == (1, 0, 2)

    return ordering.enqueue(made), check


@case
def order_older_tasks(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Each task has one place."""
    ids = enqueue_limited(shard, 2, "chat:7")
    allow(shard, "chat", ordered=True)

    def check(_: Any) -> None:
        places = shard.execute("ZRANGE", shard.key("limit-order:chat:7"), 0, -1)
        assert [place.decode() for place in places] == ids

    return calls.order_tasks("chat", ids), check


def limited_steps(shard: ShardClient, started: int) -> list[step_calls.StepRequest]:
    """Returns two steps of a running task for one permit, of which so many have asked."""
    allow(shard, "openai", quota="1000/365days", concurrency=1)
    shard.enqueue()
    held = shard.claim_only()
    requests = [step_request(held, key, "openai", cost=100) for key in ("first", "second")]
    for request in requests[:started]:
        shard.run(step_calls.start_step(request, "process"))
    return requests


@case
def start_step(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It does not wait for its own permit, and pays once."""
    first, _ = limited_steps(shard, started=0)

    def check(answer: Any) -> None:
        view = get_limit(shard, "openai")
        assert (answer, view.running, view.spent) == (GRANTED, 1, 100)

    return step_calls.start_step(first, "process"), check


@case
def end_step(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The estimate is corrected once, and the next step is invited."""
    first, second = limited_steps(shard, started=2)

    def check(_: Any) -> None:
        assert get_limit(shard, "openai").spent == 150
        assert shard.run(step_calls.poll_steps("process")) == [second.ticket]

    return step_calls.end_step(first, {"openai": 150}, step_calls.Pause()), check


@case
def park_steps(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The step keeps its place."""
    _, second = limited_steps(shard, started=2)

    def check(_: Any) -> None:
        assert get_limit(shard, "openai").waiting == 1

    return step_calls.park_steps(second.fence, [second.ticket]), check


@case
def poll_steps(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A step whose invitation is lost gets its permit when it asks by itself."""
    first, second = limited_steps(shard, started=2)
    shard.run(step_calls.end_step(first, {}, step_calls.Pause()))

    def check(_: Any) -> None:
        assert shard.run(step_calls.start_step(second, "process")) == GRANTED

    return step_calls.poll_steps("process"), check


@case
def get_waiting_steps(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It only reads."""
    _, second = limited_steps(shard, started=2)

    def check(waits: Any) -> None:
        assert list(waits) == ["second"]

    return step_calls.get_waiting_steps(second.ticket.removeprefix("second")), check
