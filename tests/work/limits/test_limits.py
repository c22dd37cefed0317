"""Limits: which tasks may start, which wait, and what lets them continue."""

from __future__ import annotations

import pytest

from coordq.engine import keys
from coordq.errors import Conflict
from coordq.work.limits import calls
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.work.limits.limit_helpers import enqueue_limited, get_limit, ids_of, pass_time, set_limit
from tests.work.shard_client import ShardClient, claim_request

pytestmark = pytest.mark.integration

LONG, LONG_MS = "52weeks", 52 * 7 * 86_400_000
"""A period of a quota that hardly ever ends in the middle of a test, as a day does at midnight."""

# -- permits -------------------------------------------------------------------------------------


def test_no_more_tasks_run_than_there_are_permits(shard: ShardClient) -> None:
    """The others wait for the limit: they are ready, in no ready list, and counted as before."""
    set_limit(shard, "openai", concurrency=2)
    ids = enqueue_limited(shard, 5, "openai")

    claimed = shard.claim(10)

    assert ids_of(claimed.claims) == ids[:2]
    assert (shard.queue().ready, shard.queue().running) == (3, 2)
    assert (get_limit(shard, "openai").running, get_limit(shard, "openai").waiting) == (2, 3)
    assert shard.event_kinds(ids[4]) == ["ready", "waiting-for-limit"]
    assert shard.task(ids[4]).version == 1


@pytest.mark.parametrize(
    "kind", ["succeeded", "failed", "retry", "snooze", "cancelled", "rate-limited"]
)
def test_each_end_gives_its_permit_to_the_next_task(shard: ShardClient, kind: str) -> None:
    """In the same step, so the same call can claim it."""
    set_limit(shard, "openai", concurrency=1)
    first, second, _ = enqueue_limited(shard, 3, "openai")
    held = shard.claim_only()
    shard.claim(10)
    body = b"other" if kind == "rate-limited" else b"{}"
    outcome = TaskOutcome(kind, held.id, held.fence, body, 60_000)

    done = shard.finish(outcome, then=claim_request(10))

    assert held.id == first
    assert ids_of(done.claimed.claims) == [second]


def test_a_released_task_has_no_permit_but_has_paid(shard: ShardClient) -> None:
    """A shutdown frees the permit for others; the rate is not charged twice."""
    set_limit(shard, "openai", concurrency=1, rate="1/hour")
    (task_id,) = enqueue_limited(shard, 1, "openai")
    held = shard.claim_only()

    shard.release(held)

    assert get_limit(shard, "openai").running == 0
    assert shard.claim_only().id == task_id


@pytest.mark.parametrize("end", ["reclaim", "crash"])
def test_a_recovering_task_waits_for_no_limit(shard: ShardClient, end: str) -> None:
    """It keeps its permit and its charges, and its next run starts at once."""
    set_limit(shard, "openai", concurrency=1, rate="1/hour", quota="1/day")
    first, _ = enqueue_limited(shard, 2, "openai")
    held = shard.claim_only()
    shard.claim(10)

    if end == "reclaim":
        shard.expire_leases(held)
        shard.reclaim_expired()
    else:
        shard.release(held, reason="crash")

    assert get_limit(shard, "openai").running == 1
    again = shard.claim(10).claims
    assert ids_of(again) == [first]
    shard.finish_one(again[0])
    assert get_limit(shard, "openai").running == 0


def test_a_poisoned_task_frees_its_permit(shard: ShardClient) -> None:
    """There is no next run for which to keep it."""
    set_limit(shard, "openai", concurrency=1)
    first, second = enqueue_limited(shard, 2, "openai")
    for _ in range(3):
        held = shard.claim_only()
        assert held.id == first
        shard.release(held, reason="crash")

    assert shard.state(first) == "failed"
    assert shard.claim_only().id == second


def test_waiting_tasks_return_by_priority_and_age(shard: ShardClient) -> None:
    """As they would have been claimed from ready lists."""
    set_limit(shard, "openai", concurrency=1)
    running = shard.enqueue(limits=("openai",))
    held = shard.claim_only()
    low, old, young, high = (
        shard.enqueue(limits=("openai",), priority=priority)
        for priority in ("low", "normal", "normal", "critical")
    )
    shard.claim(10)

    order_of_start = []
    while True:
        done = shard.finish(
            TaskOutcome("succeeded", held.id, held.fence, b"1"), then=claim_request()
        )
        if not done.claimed.claims:
            break
        (held,) = done.claimed.claims
        order_of_start.append(held.id)

    assert running not in order_of_start
    assert order_of_start == [high, old, young, low]


def test_each_key_has_its_own_permits(shard: ShardClient) -> None:
    """A limit without a key applies to each key, unless the key has one."""
    set_limit(shard, "repo", concurrency=1)
    set_limit(shard, "repo:big", concurrency=2)
    for name in ("a", "a", "b", "big", "big", "big"):
        shard.enqueue(limits=(f"repo:{name}",))

    shard.claim(10)

    running = {
        limiter: get_limit(shard, limiter).running for limiter in ("repo:a", "repo:b", "repo:big")
    }
    assert running == {"repo:a": 1, "repo:b": 1, "repo:big": 2}


@pytest.mark.parametrize(
    "name", ["queue:default", "queue", "task:job", "task", "tenant:t", "tenant"]
)
def test_queues_names_and_tenants_count_automatically(shard: ShardClient, name: str) -> None:
    """Tasks need not name them."""
    set_limit(shard, name, concurrency=1)
    for _ in range(3):
        shard.enqueue(tenant="t")

    assert len(shard.claim(10).claims) == 1


def test_a_task_takes_all_its_permits_or_none(shard: ShardClient) -> None:
    """If one limit refuses it, it is not charged by the other."""
    set_limit(shard, "wide", concurrency=5, rate="100/hour", quota=f"100/{LONG}")
    set_limit(shard, "narrow", concurrency=1)
    enqueue_limited(shard, 4, "wide", "narrow")

    shard.claim(10)

    view = get_limit(shard, "wide")
    assert (view.running, view.spent, get_limit(shard, "narrow").waiting) == (1, 1, 3)


def test_a_claim_by_id_respects_limits(shard: ShardClient) -> None:
    """When there is room, it also gets a task that waits for the limit."""
    set_limit(shard, "openai", concurrency=1)
    _, other = enqueue_limited(shard, 2, "openai")
    held = shard.claim_only()

    with pytest.raises(Conflict, match="openai"):
        shard.claim_by_id(other)
    shard.claim(10)
    with pytest.raises(Conflict, match="openai"):
        shard.claim_by_id(other)
    shard.finish_one(held)

    assert shard.claim_by_id(other).id == other
    assert shard.claim(10).claims == ()


def test_tasks_without_a_worker_do_not_block_others(shard: ShardClient) -> None:
    """A free permit goes to a task that can run, after a second check."""
    set_limit(shard, "openai", concurrency=1)
    blocker = shard.enqueue(limits=("openai",))
    held = shard.claim_only()
    for name in ("unknown", "job"):
        shard.enqueue(name, limits=("openai",))
    shard.claim(10, served=("job", "unknown"))
    shard.finish_one(held)
    assert shard.claim(10).claims == ()  # no worker serves the task that was released

    shard.make_due("lopenai")

    (taken,) = shard.claim(10).claims
    assert taken.id != blocker
    assert taken.name == "job"


# -- rates -------------------------------------------------------------------------------------


def test_a_bucket_keeps_its_rate_with_eight_claimers(shard: ShardClient) -> None:
    """Within two per cent over a minute, however the claims are spread."""
    set_limit(shard, "openai", rate="100/min")
    enqueue_limited(shard, 150, "openai")
    began, started = shard.now_ms(), len(shard.claim(8).claims)
    for _ in range(240):
        pass_time(shard, 250)
        started += len(shard.claim(8).claims)

    expected = 100 * (60_000 + shard.now_ms() - began) / 60_000
    assert expected * 0.98 <= started <= expected * 1.02 + 1


def test_a_burst_is_allowed_after_a_pause(shard: ShardClient) -> None:
    """There is no second one before the bucket has filled again."""
    set_limit(shard, "openai", rate="60/hour", burst=10)
    enqueue_limited(shard, 30, "openai")

    first = len(shard.claim(30).claims)
    pass_time(shard, 5 * 60_000)

    assert (first, len(shard.claim(30).claims)) == (10, 5)


def test_a_sliding_window_never_exceeds_its_rate(shard: ShardClient) -> None:
    """Each start is remembered for exactly one period."""
    set_limit(shard, "openai", rate="3/hour", window="sliding")
    enqueue_limited(shard, 9, "openai")

    starts = [len(shard.claim(2).claims), len(shard.claim(2).claims)]
    pass_time(shard, 59 * 60_000)
    starts.append(len(shard.claim(9).claims))
    pass_time(shard, 60_001)
    starts.append(len(shard.claim(9).claims))

    assert starts == [2, 1, 0, 3]


def test_a_claim_returns_when_the_next_task_may_start(shard: ShardClient) -> None:
    """So the worker sleeps until then."""
    set_limit(shard, "openai", rate="1/min")
    enqueue_limited(shard, 2, "openai")

    claimed = shard.claim(10)

    assert len(claimed.claims) == 1
    assert claimed.next_due_ms is not None
    assert 0 < claimed.next_due_ms <= 60_000


def test_a_worker_that_gets_busy_wakes_another_one(shard: ShardClient) -> None:
    """It may run for an hour, while the next task may start in a minute."""
    set_limit(shard, "openai", rate="1/min")
    enqueue_limited(shard, 3, "openai")
    shard.execute("DEL", shard.key("marker:default:job"))

    shard.claim(2)
    marks = shard.count_markers()
    shard.execute("DEL", shard.key("marker:default:job"))

    assert marks == 1
    assert shard.claim(2).next_due_ms is not None
    assert shard.count_markers() == 0, "who got nothing waits by itself"


def test_only_as_many_tasks_return_as_may_start(shard: ShardClient) -> None:
    """The others would only have to wait again."""
    set_limit(shard, "openai", rate="60/min")
    enqueue_limited(shard, 50, "openai")
    shard.claim(50)
    pass_time(shard, 2_000)

    shard.promote()

    assert shard.execute("LLEN", shard.key("ready:default:2job")) == 2


def test_a_raised_or_deleted_limit_releases_its_tasks(shard: ShardClient) -> None:
    """At once, not at the end of the old period."""
    set_limit(shard, "openai", rate="1/day")
    ids = enqueue_limited(shard, 4, "openai")
    shard.claim(10)

    set_limit(shard, "openai", rate="1000000/s")
    pass_time(shard, 1)
    raised = shard.claim(1)
    shard.run(calls.delete_limit(0, "openai"))
    shard.run(calls.release_waiting(0, "openai"))

    assert ids_of(raised.claims) == ids[1:2]
    assert ids_of(shard.claim(10).claims) == ids[2:]


# -- pauses ------------------------------------------------------------------------------------


def test_a_429_pauses_the_limit_for_all_workers(shard: ShardClient) -> None:
    """One call ends the run and pauses the limit, which needs no settings."""
    set_limit(shard, "openai", unlimited=True)
    first, second = enqueue_limited(shard, 2, "openai:gpt-4")
    other = shard.enqueue(limits=("openai:gpt-3",))
    held = shard.claim_only()

    shard.finish(TaskOutcome("rate-limited", held.id, held.fence, b"openai:gpt-4", 60_000))

    assert held.id == first
    assert shard.task(first).attempt == 0
    assert ids_of(shard.claim(10).claims) == [other]
    pass_time(shard, 60_001)
    assert set(ids_of(shard.claim(10).claims)) == {first, second}


def test_a_pause_applies_to_all_keys_of_a_limit(shard: ShardClient) -> None:
    """Until somebody ends it; running tasks continue."""
    set_limit(shard, "openai", unlimited=True)
    ids = [shard.enqueue(limits=(f"openai:{key}",)) for key in "ab"]
    shard.run(calls.pause_limit(0, "openai", None))

    paused = shard.claim(10)
    shard.run(calls.pause_limit(0, "openai", 0))
    shard.run(calls.release_waiting(0, "openai"))

    assert paused.claims == ()
    assert set(ids_of(shard.claim(10).claims)) == set(ids)


def test_the_longer_of_two_pauses_counts(shard: ShardClient) -> None:
    """A second 429 with a shorter delay does not end the first."""
    shard.run(calls.pause_limit(0, "openai", 60_000))

    assert shard.run(calls.pause_limit(0, "openai", 1_000)) > 50_000


# -- quotas -----------------------------------------------------------------------------------


def test_a_quota_is_spent_by_declared_costs(shard: ShardClient) -> None:
    """A task that does not fit waits for the next period."""
    set_limit(shard, "tenant:acme", quota=f"100/{LONG}")
    for cost in (60, 30, 20, 5):
        shard.enqueue(tenant="acme", cost=cost)

    started = shard.claim(10).claims

    assert [each.spec.cost for each in started] == [60, 30, 5]
    assert get_limit(shard, "tenant:acme").spent == 95
    pass_time(shard, LONG_MS)
    assert len(shard.claim(10).claims) == 1


def test_reported_costs_replace_declared_ones(shard: ShardClient) -> None:
    """A lower cost gives room at once, and a higher one counts, too."""
    set_limit(shard, "llm", quota=f"100/{LONG}")
    enqueue_limited(shard, 2, "llm", cost=80)
    held = shard.claim_only()
    shard.claim(10)

    done = shard.finish(
        TaskOutcome("succeeded", held.id, held.fence, b"1", units=12.5), then=claim_request()
    )

    (second,) = done.claimed.claims
    assert get_limit(shard, "llm").spent == 92.5
    shard.finish(TaskOutcome("retry", second.id, second.fence, b"{}", 60_000, units=100))
    assert get_limit(shard, "llm").spent == 112.5


@pytest.mark.parametrize(("paid_days_ago", "expected"), [(0, 110), (400, 210)])
def test_a_declared_cost_is_given_back_only_to_the_period_that_was_charged(
    shard: ShardClient, paid_days_ago: int, expected: int
) -> None:
    """A task may wait into the next period before it first reports a cost."""
    set_limit(shard, "llm", quota="1000/365days")
    enqueue_limited(shard, 2, "llm", cost=100)
    held, _ = shard.claim(2).claims
    shard.finish(TaskOutcome("release", held.id, held.fence))
    key = f"{keys.root(shard.engine.namespace, 0)}budget:{held.id}"
    paid_ms = float(shard.engine.execute(0, "HGET", key, "paid"))
    shard.engine.execute(0, "HSET", key, "paid", paid_ms - paid_days_ago * 86_400_000)

    shard.finish(TaskOutcome("succeeded", held.id, shard.claim_only().fence, b"1", units=10))

    assert get_limit(shard, "llm").spent == expected


def test_a_task_above_the_quota_starts_in_a_new_period(shard: ShardClient) -> None:
    """Otherwise it would wait for ever."""
    set_limit(shard, "llm", quota="10/day")
    enqueue_limited(shard, 2, "llm", cost=50)

    assert len(shard.claim(10).claims) == 1


def test_a_crashed_task_passes_those_that_its_limit_has_just_refused(shard: ShardClient) -> None:
    """It still has its permit, although a more urgent task comes first in the same claim."""
    set_limit(shard, "api", concurrency=1)
    crashed = shard.enqueue(limits=["api"], queue="second")
    shard.release(shard.claim_only(queues="second"), reason="crash")
    shard.enqueue(limits=["api"])

    assert ids_of(shard.claim(10, queues="default second").claims) == [crashed]


def test_a_strict_queue_is_not_last_in_the_line_of_a_limit(shard: ShardClient) -> None:
    """Its ranks are on another scale, but a normal priority means the same in each queue."""
    set_limit(shard, "api", concurrency=1)
    shard.set_queue_options("strict", strict_priority=True)
    shard.enqueue(limits=["api"])
    held = shard.claim_only()
    older = shard.enqueue(limits=["api"], queue="strict")
    shard.enqueue(limits=["api"])
    shard.claim(10, queues="default strict")

    shard.finish_one(held)

    assert ids_of(shard.claim(10, queues="default strict").claims) == [older]


def test_a_waiting_task_whose_record_is_lost_does_not_take_the_free_permit(
    shard: ShardClient,
) -> None:
    """The one behind it gets it."""
    shard.audit_at_end = False
    set_limit(shard, "api", concurrency=1)
    _, lost, last = enqueue_limited(shard, 3, "api")
    (held,) = shard.claim(10).claims
    shard.execute("DEL", shard.key(f"t:{lost}"))

    shard.finish_one(held)

    assert shard.claim_only().id == last


@pytest.mark.parametrize("key", ["limit-waiting:api", "bucket:api", "pauses"])
def test_a_key_of_another_type_does_not_stop_claims(shard: ShardClient, key: str) -> None:
    """Another program may have written it. No task is lost by that."""
    shard.audit_at_end = False
    set_limit(shard, "api", concurrency=1, rate="9/day", burst=9)
    shard.execute("HSET", shard.key(key), "junk", 1)
    first, second = enqueue_limited(shard, 2, "api")

    (held,) = shard.claim(10).claims
    shard.finish_one(held)

    assert [held.id, shard.claim_only().id] == [first, second]


def test_a_limit_that_cannot_be_read_holds_its_tasks_back(shard: ShardClient) -> None:
    """It counts as not set."""
    shard.execute("HSET", shard.key("limits"), "api", "junk")
    enqueue_limited(shard, 2, "api")

    assert shard.claim(10).claims == ()


def test_a_reported_cost_is_booked_only_where_there_is_a_quota(shard: ShardClient) -> None:
    """A task may have limits of both kinds."""
    set_limit(shard, "api", quota=f"100/{LONG}")
    set_limit(shard, "permits", concurrency=1)
    shard.enqueue(limits=["api", "permits"])
    held = shard.claim_only()

    shard.finish(TaskOutcome("succeeded", held.id, held.fence, b"1", units=7))

    assert [get_limit(shard, name).spent for name in ("api", "permits")] == [7, 0]


# -- batches -------------------------------------------------------------------------------------


@pytest.mark.parametrize("want", [0, 1, 4, 10])
def test_a_batch_wakes_one_task_for_each_permit(shard: ShardClient, want: int) -> None:
    """Workers are woken for the tasks that the call does not claim itself, or one for the timer."""
    set_limit(shard, "openai", concurrency=4)
    waiting = enqueue_limited(shard, 10, "openai")[4:]
    outcomes = [TaskOutcome("succeeded", one.id, one.fence, b"1") for one in shard.claim(10).claims]
    markers = f"{shard.root}marker:default:job"
    shard.execute("DEL", markers)

    done = shard.finish(*outcomes, then=claim_request(want) if want else None)

    assert ids_of(done.claimed.claims) == waiting[: min(want, 4)]
    assert shard.execute("ZCARD", markers) == max(1, 4 - want)
    assert get_limit(shard, "openai").waiting == 2


def test_tasks_of_several_keys_return_to_their_list_by_age(shard: ShardClient) -> None:
    """They go before a younger task that is already in the list."""
    set_limit(shard, "user", concurrency=2)
    ids = [shard.enqueue(limits=[f"user:{number % 3}"]) for number in range(12)]
    outcomes = [TaskOutcome("succeeded", one.id, one.fence, b"1") for one in shard.claim(12).claims]
    younger = shard.enqueue()

    shard.finish(*outcomes[:1])
    shard.finish(*reversed(outcomes[1:]))

    assert ids_of(shard.claim(12).claims) == [*ids[6:], younger]
