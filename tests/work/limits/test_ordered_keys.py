"""The scripts let only the first unfinished task of an ordered key start."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coordq.engine.codes import DUE
from coordq.errors import Refused
from coordq.work.limits import calls
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.forms import by_form
from tests.work.limits.limit_helpers import enqueue_limited, get_limit, ids_of, pass_time, set_limit
from tests.work.shard_client import ShardClient, claim_request, task_requests
from tests.work.tasks.audit.planted_errors import run_audit

pytestmark = pytest.mark.integration

KEY = ("chat:7",)
SLEEP = b'{"kind":"time","key":"nap"}'


@pytest.fixture(autouse=True)
def ordered_limit(shard: ShardClient) -> Iterator[None]:
    """Sets the limit. Afterwards, the audit must not take a waiting key for an error."""
    set_limit(shard, "chat", ordered=True)
    yield
    assert run_audit(shard, dry_run=True).findings == []


def claimed(shard: ShardClient, queues: str = "default") -> list[str]:
    return ids_of(shard.claim(50, queues=queues).claims)


def run_all(shard: ShardClient, queues: str = "default") -> list[str]:
    """Lets tasks succeed until none can start, and checks that they come one at a time."""
    started = []
    while claims := shard.claim(50, queues=queues).claims:
        (claim,) = claims
        started.append(claim.id)
        shard.finish_one(claim)
    return started


def test_each_key_runs_one_task_at_a_time(shard: ShardClient) -> None:
    """Keys do not wait for each other, and the finish of a task claims the next one."""
    first, second, _third = enqueue_limited(shard, 3, "chat:7")
    other = shard.enqueue(limits=("chat:8",))

    claims = shard.claim(50).claims
    assert ids_of(claims) == [first, other]
    outcome = TaskOutcome("succeeded", first, claims[0].fence, b"null")
    assert ids_of(shard.finish(outcome, then=claim_request(50)).claimed.claims) == [second]


@pytest.mark.quick
def test_the_order_is_that_of_redis_and_not_of_the_ids(shard: ShardClient) -> None:
    """Producers make ids before they send them, and their clocks differ."""
    requests = task_requests(5, limits=KEY)[::-1]
    shard.enqueue_requests(requests[:3])
    shard.enqueue_requests(requests[2:])  # one of them is a repeat

    assert run_all(shard) == [request.id for request in requests]


def test_queue_priority_and_tenant_do_not_change_the_order(shard: ShardClient) -> None:
    """They only decide when the first task of a key starts."""
    options: list[dict[str, Any]] = [
        {"priority": "low", "queue": "slow"},
        {"priority": "critical"},
        {"tenant": "acme"},
        {"priority": "high", "queue": "slow"},
    ]
    ids = [shard.enqueue(limits=KEY, **own) for own in options]

    assert claimed(shard) == []
    assert run_all(shard, "default slow") == ids


def _lose_lease(shard: ShardClient, claim: Claim) -> None:
    shard.expire_leases(claim)
    shard.reclaim_expired()
    shard.make_due(DUE.KEPT_PERMITS + claim.id)  # even when it has lost its permit


INTERRUPTIONS: dict[str, Callable[[ShardClient, Claim], object]] = {
    "retry": lambda shard, claim: shard.finish_one(claim, "retry", delay_ms=60_000),
    "snooze": lambda shard, claim: shard.finish_one(claim, "snooze", b"busy", 60_000),
    "reroute": lambda shard, claim: shard.finish_one(claim, "reroute", b"{}", 60_000),
    "rate-limited": lambda shard, claim: shard.finish_one(claim, "rate-limited", b"chat", 60_000),
    "suspend": lambda shard, claim: shard.finish_one(claim, "suspend", SLEEP, 60_000),
    "continue": lambda shard, claim: shard.finish_one(claim, "continue", b"{}"),
    "release": lambda shard, claim: shard.finish_one(claim, "release", b"shutdown"),
    "crash": lambda shard, claim: shard.release(claim, reason="crash"),
    "lost-lease": _lose_lease,
}


@pytest.mark.quick
@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_a_task_keeps_its_place_until_it_has_ended(shard: ShardClient, interruption: str) -> None:
    """A limit of one permit would let the second task start in between."""
    first = shard.enqueue(limits=KEY)
    second = shard.enqueue(limits=KEY, queue="other")
    INTERRUPTIONS[interruption](shard, shard.claim_only())

    assert claimed(shard, "other") == []
    pass_time(shard, 61_000)
    assert run_all(shard, "other default") == [first, second]


@pytest.mark.parametrize("kind", ["succeeded", "failed", "cancelled"])
def test_every_end_of_a_run_frees_the_key(shard: ShardClient, kind: str) -> None:
    """A dead letter does not block its key until somebody notices."""
    _first, second = enqueue_limited(shard, 2, *KEY)
    shard.finish_one(shard.claim_only(), kind)

    assert run_all(shard) == [second]
    assert not any("limit-order:" in key for key in shard.keys_of_shard())


def test_a_cancelled_task_frees_the_key_only_when_it_has_stopped(shard: ShardClient) -> None:
    """One that has not started leaves at once, whether it is first or not."""
    ready, running, middle, last = enqueue_limited(shard, 4, *KEY)
    shard.cancel(ready)
    claim = shard.claim_only()
    shard.cancel(middle)
    shard.cancel(running)

    assert claimed(shard) == []
    shard.finish_one(claim, "cancelled")
    assert run_all(shard) == [last]


def test_timeouts_run_while_a_task_waits_for_its_key(shard: ShardClient) -> None:
    """The first task waits for a delay here, and the second for the first."""
    delayed = shard.enqueue(limits=KEY, delay=600, total_timeout=60)
    expiring = shard.enqueue(limits=KEY, expires=30)
    last = shard.enqueue(limits=KEY)
    pass_time(shard, 61_000)

    assert run_all(shard) == [last]
    assert (shard.task(delayed).reason, shard.task(expiring).reason) == ("deadline", "expired")


def test_a_delayed_task_has_its_place_from_the_start(shard: ShardClient) -> None:
    """One that is due before its turn stays out of the ready list."""
    ids = [shard.enqueue(limits=KEY, delay=delay) for delay in (600, 0, 60)]
    pass_time(shard, 61_000)
    shard.promote()

    assert shard.execute("EXISTS", shard.key("ready:default:2job")) == 0
    pass_time(shard, 600_000)
    assert run_all(shard) == ids


def test_a_requeued_task_goes_behind_the_others(shard: ShardClient) -> None:
    """One that only waits for its retry has not ended, and stays in front."""
    dead, retrying, last = enqueue_limited(shard, 3, *KEY)
    shard.finish_one(shard.claim_only(), "failed")
    shard.finish_one(shard.claim_only(), "retry", delay_ms=60_000)

    assert shard.requeue(dead, retrying) == ["ok", "ok"]
    assert run_all(shard) == [retrying, last, dead]


def test_an_old_entry_of_a_ready_list_does_not_overtake(shard: ShardClient) -> None:
    """A cancel leaves the entry behind, and the requeue makes it valid again."""
    requeued, other = enqueue_limited(shard, 2, *KEY)
    shard.cancel(requeued)
    shard.requeue(requeued)

    assert run_all(shard) == [other, requeued]


@pytest.mark.parametrize("page", [1, 500])
@pytest.mark.parametrize("delay", [0, 600])
def test_a_purge_cancels_the_tasks_of_its_queue_only(
    shard: ShardClient, page: int, delay: int
) -> None:
    """Each cancel moves the next task to a ready list."""
    purged = [shard.enqueue(limits=KEY, delay=delay), *enqueue_limited(shard, 3, *KEY)]
    kept = shard.enqueue(limits=KEY, queue="other")
    while shard.purge(limit=page)[1]:
        pass

    assert {shard.state(task_id) for task_id in purged} == {"cancelled"}
    assert run_all(shard, "other") == [kept]


def test_a_shed_task_leaves_its_key(shard: ShardClient) -> None:
    """Tasks that wait for their key fill the queue like others."""
    first, shed = enqueue_limited(shard, 2, *KEY, priority="low")
    shard.set_queue_options(max_backlog=2)
    urgent = shard.enqueue(limits=KEY, on_full="shed")

    assert shard.task(shed).reason == "shed"
    assert run_all(shard) == [first, urgent]


def test_a_claim_by_id_cannot_overtake(shard: ShardClient) -> None:
    """Agents outside workers choose their tasks."""
    first, second = enqueue_limited(shard, 2, *KEY)

    with pytest.raises(Refused, match="chat:7"):
        shard.claim_by_id(second)
    shard.finish_one(shard.claim_by_id(first))
    assert shard.claim_by_id(second).id == second


def test_other_limits_hold_back_only_the_first_task(shard: ShardClient) -> None:
    """The second one lacks the paused limit, and still has to wait."""
    set_limit(shard, "model", unlimited=True)
    shard.run(calls.pause_limit(0, "model", None))
    ids = [shard.enqueue(limits=(*KEY, "model")), shard.enqueue(limits=KEY)]

    assert claimed(shard) == []
    shard.run(calls.pause_limit(0, "model", 0))
    assert run_all(shard) == ids


def test_an_ordered_limit_may_have_a_rate(shard: ShardClient) -> None:
    """The next task is woken by the time then, and not by an end."""
    set_limit(shard, "chat", ordered=True, rate="1/min", window="sliding")
    first, second = enqueue_limited(shard, 2, *KEY)

    assert run_all(shard) == [first]
    pass_time(shard, 61_000)
    assert run_all(shard) == [second]


def test_claims_never_see_the_tasks_behind_a_blocked_key(shard: ShardClient) -> None:
    """Otherwise other keys would have to wait until claims have skipped them all."""
    shard.enqueue(limits=KEY, delay=600)
    shard.enqueue_requests(task_requests(300, limits=KEY))
    other = shard.enqueue(limits=("chat:8",))

    assert shard.claim_only().id == other
    view = get_limit(shard, "chat:7")
    assert (view.waiting, view.next_start_ms) == (300, None)


def test_a_task_without_a_record_does_not_block_its_key(shard: ShardClient) -> None:
    """Somebody may have deleted it."""
    _first, lost, last = enqueue_limited(shard, 3, *KEY)
    claim = shard.claim_only()
    shard.execute("DEL", shard.key(f"t:{lost}"))
    shard.finish_one(claim)

    assert run_all(shard) == [last]
    run_audit(shard)  # it corrects the counters


class RandomEvents:
    """What happens to ordered tasks. The model is a list of the unfinished ones of each key."""

    def __init__(self, shard: ShardClient, seed: int) -> None:
        self.shard = shard
        self.chance = random.Random(seed)
        self.unfinished: dict[str, list[str]] = {"chat:1": [], "chat:2": [], "chat:3": []}
        self.key_of: dict[str, str] = {}
        self.running: list[Claim] = []

    def enqueue(self) -> None:
        choose = self.chance.choice
        key = choose(list(self.unfinished))
        task_id = self.shard.enqueue(
            limits=choose([(key,), ("model", key)]),
            queue=choose(["default", "other"]),
            priority=choose(["low", "critical"]),
            delay=choose([0, 0, 30]),
            expires=choose([0, 0, 100]),
        )
        self.key_of[task_id] = key
        self.unfinished[key].append(task_id)

    def claim(self) -> None:
        claims = self.shard.claim(5, queues="default other").claims
        self.forget_ended()
        for claim in claims:
            assert claim.id == self.unfinished[self.key_of[claim.id]][0]
        self.running += claims

    def end_run(self) -> None:
        if not self.running:
            return
        claim = self.running.pop(self.chance.randrange(len(self.running)))
        way = self.chance.choice([*INTERRUPTIONS, *["succeeded", "failed"] * 4])
        if way in INTERRUPTIONS:
            INTERRUPTIONS[way](self.shard, claim)
        else:
            self.shard.finish_one(claim, way)

    def cancel_or_requeue(self) -> None:
        task_id = self.chance.choice(list(self.key_of))
        self.forget_ended()
        unfinished = self.unfinished[self.key_of[task_id]]
        if task_id in unfinished:
            self.shard.cancel(task_id)
        elif self.shard.requeue(task_id) == ["ok"]:
            unfinished.append(task_id)

    def wait(self) -> None:
        pass_time(self.shard, 61_000)

    def forget_ended(self) -> None:
        for ids in self.unfinished.values():
            ids[:] = [task_id for task_id in ids if not self.shard.task(task_id).state.ended]


@pytest.mark.has_long_form
@pytest.mark.parametrize("seed", range(2))
def test_any_sequence_of_events_keeps_the_order(shard: ShardClient, seed: int) -> None:
    """No key is left blocked either, so all tasks end."""
    set_limit(shard, "model", concurrency=1)
    events = RandomEvents(shard, seed)
    kinds = [events.enqueue, events.cancel_or_requeue, events.wait]
    kinds += [events.claim, events.end_run] * 2
    events.enqueue()
    for _ in range(by_form(short=150, long=2000)):
        events.chance.choice(kinds)()

    for _ in range(2 * len(events.key_of)):
        while events.running:
            shard.finish_one(events.running.pop())
        events.wait()
        events.claim()
        if not any(events.unfinished.values()):
            break
    assert not any(events.unfinished.values())


def test_a_key_shows_no_start_while_its_first_task_is_not_due(shard: ShardClient) -> None:
    """Its permit is free, but the tasks that wait cannot have it."""
    shard.enqueue(limits=KEY, delay=600)
    shard.enqueue(limits=KEY)

    assert get_limit(shard, "chat:7").next_start_ms is None


def test_the_next_task_of_a_paused_key_stays_out_of_the_ready_list(shard: ShardClient) -> None:
    """It is still shown as waiting for its limit, until the end of the pause."""
    enqueue_limited(shard, 2, *KEY)
    held = shard.claim_only()
    shard.execute("ZADD", shard.key("pauses"), shard.now_ms() + 3_600_000, "chat")

    shard.finish_one(held)

    assert get_limit(shard, "chat:7").waiting == 1
    assert get_limit(shard, "chat:7").next_start_ms
