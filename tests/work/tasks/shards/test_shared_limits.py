"""A limit means what it says on any number of shards."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest

from coordq.engine.call import Call
from coordq.engine.codes import DUE
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.shards.calls import (
    apply_outbox,
    claim_permitted,
    grant_permits,
    read_outbox,
    refuse_all,
)
from tests.lost_reply import drop_next_reply, run_sync
from tests.proxy import LossyProxy
from tests.waiting import wait_until
from tests.work.shard_client import claim_request
from tests.work.tasks.shards.sharded_namespace import ShardedNamespace

pytestmark = pytest.mark.integration


def enqueue_in_order(shards: ShardedNamespace, *where: int) -> list[str]:
    """Each task has a millisecond of its own."""
    ids, later = [], 0

    def is_later() -> bool:
        return shards[0].now_ms() > later

    for shard in where:
        ids.append(shards[shard].enqueue())
        later = shards[0].now_ms() + 2
        wait_until(is_later, what="a later millisecond")
    return ids


@pytest.mark.quick
@pytest.mark.parametrize("where", [(0, 1, 2, 3), (2, 2, 2, 2)], ids=["spread", "on-one"])
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("queue:default", {"concurrency": 3}),
        ("task:job", {"rate": "3/day", "window": "sliding"}),
        ("tenant", {"rate": "1/day", "burst": 3}),
        ("api", {"quota": "3/366d"}),
    ],
)
def test_as_many_start_as_the_limit_says(
    shards: ShardedNamespace, name: str, settings: dict[str, Any], where: tuple[int, ...]
) -> None:
    """Neither more nor fewer, wherever they are, and although they were enqueued before it."""
    ids = [shards[shard].enqueue(tenant="acme", limits=["api:a"]) for shard in where * 2]
    shards.client.limits.set("api", unlimited=True)
    shards.client.limits.set(name, **settings)

    assert len(shards.claim_all() + shards.claim_all()) == 3
    assert sum(view.waiting for view in shards.client.limits.list()) == 5
    assert shards[ids[-1]].details(ids[-1]).limit_wait


def test_the_oldest_task_of_any_shard_is_next(shards: ShardedNamespace) -> None:
    """Shard 0 has no advantage, so no shard starves."""
    shards.client.limits.set("task:job", concurrency=1)
    ids = enqueue_in_order(shards, 0, 3, 3, 1, 0, 2, 3, 0)
    started = []
    for _ in ids:
        (claim,) = shards.claim_all() + shards.claim_all()
        started.append(claim.id)
        shards.finish(claim)

    assert started == ids


@pytest.mark.parametrize("where", [(1, 2), (0, 1), (1, 0)], ids=str)
@pytest.mark.parametrize("policy", ["skip", "cancel-newest", "cancel-oldest"])
def test_a_policy_sees_all_shards(
    shards: ShardedNamespace, policy: str, where: tuple[int, int]
) -> None:
    """The task that has to give way may be anywhere."""
    shards.client.limits.set("task:job", concurrency=1, on_conflict=policy)
    old, new = enqueue_in_order(shards, *where)
    shards.claim(where[0])

    assert shards.claim(where[1]) == shards.claim_all() == []
    assert shards.state(new) == ("ready" if policy == "cancel-oldest" else "cancelled")
    assert ("cancelling" in shards[old].event_kinds(old)) == (policy == "cancel-oldest")


@pytest.mark.parametrize("policy", ["skip", "cancel-newest"])
@pytest.mark.parametrize("shard", [0, 1, 2])
def test_a_task_that_has_ended_pushes_nobody_out(
    shards: ShardedNamespace, policy: str, shard: int
) -> None:
    """Its release is still in the outbox when the next one asks. Those after it do give way."""
    shards.client.limits.set("task:job", concurrency=1, on_conflict=policy)
    enqueue_in_order(shards, 1)
    shards.finish(*shards.claim(1))
    ids = enqueue_in_order(shards, shard)
    assert [one.id for one in shards.claim(shard) + shards.claim_all()] == ids
    late = enqueue_in_order(shards, 0, 2, 3)

    assert shards.claim_all() == shards.claim_all() == []
    assert {shards.state(one) for one in late} == {"cancelled"}


def test_a_late_repeat_leaves_the_permit_to_a_restart(shards: ShardedNamespace) -> None:
    """A worker froze before the reply. Its task keeps the permit, and another worker runs it."""
    shards.client.limits.set("task:job", concurrency=1)
    shards[1].enqueue()
    decisions = shards[0].run(grant_permits(shards[1].claim().permit_requests))
    call = claim_permitted(1, claim_request(), decisions)
    shards[1].expire_leases(*shards[1].run(call).claims)
    shards[1].reclaim_expired()
    assert len(shards.claim(1)) == 1
    shards[1].run(call)
    shards[2].enqueue()

    assert shards.claim_all() == []


@pytest.mark.quick
def test_why_counts_the_tasks_before_it_on_all_shards(shards: ShardedNamespace) -> None:
    """Each is the first of its own shard."""
    shards.client.limits.set("task:job", concurrency=1)
    *_, last = enqueue_in_order(shards, 0, 1, 2, 3)
    shards[0].heartbeat(info=b'{"queues":["default"],"agents":[{"name":"a","tasks":["job"]}]}')
    shards.claim_all()

    assert "2 of the 3 tasks" in shards.client.tasks.why(last)


def test_a_late_release_does_not_free_the_next_run(shards: ShardedNamespace) -> None:
    """The request of a second run overtakes the message about the end of the first."""
    shards.client.limits.set("task:job", concurrency=1)
    shards[1].enqueue()
    shards.finish(*shards.claim(1), "release")
    assert len(shards.claim(1)) == 1
    shards[2].enqueue()

    assert shards.claim_all() == []


def test_a_pause_by_a_handler_holds_everywhere(shards: ShardedNamespace) -> None:
    """The provider has refused the whole fleet, not one shard."""
    shards.client.limits.set("api", unlimited=True)
    for shard in range(4):
        shards[shard].enqueue(limits=["api"])
    shards.finish(*shards.claim(2), "rate-limited", b"api", 600_000)

    assert shards.claim_all() == []


def test_lost_replies_charge_a_limit_once(shards: ShardedNamespace, proxy: LossyProxy) -> None:
    """Each of the four scripts runs twice; the real cost of the run arrives once."""

    def twice(call: Call[Any]) -> Any:
        drop_next_reply(shards[0], proxy, call)
        return run_sync(proxy.url, shards.client.engine.namespace, call)

    shards.client.limits.set("task:job", concurrency=1, quota="100/366d")
    shards[1].enqueue(cost=2)
    decisions = twice(grant_permits(shards[1].claim().permit_requests))
    (claim,) = twice(claim_permitted(1, claim_request(), decisions)).claims
    shards[1].finish(TaskOutcome("succeeded", claim.id, claim.fence, b"1", units=7))
    applied, _ = twice(apply_outbox(1, 0, twice(read_outbox(1, 0))))

    view = shards.client.limits.get("task:job")
    assert (view.spent, view.running, proxy.dropped) == (7, 0, 4)
    assert shards[1].run(read_outbox(1, 0, applied=applied)) == []


def run_at_random(shards: ShardedNamespace, rng: random.Random) -> list[Claim]:
    """Make calls in any order, and check the limits after each. Returns what runs in the end."""
    running: list[Claim] = []
    asked: list[Any] = []
    answered: list[Any] = []
    for _ in range(200):
        for some in (running, asked, answered):
            rng.shuffle(some)
        shard = rng.randrange(4)
        match rng.randrange(12):
            case 0 | 1 | 2:
                got = shards[shard].claim(2)
                running += got.claims
                asked += [(shard, got.permit_requests)] if got.permit_requests else []
            case 3 | 4 if asked:
                shard, requests = asked.pop()
                decisions = shards[0].run(grant_permits(requests))
                answered.append((shard, rng.choice([decisions] * 4 + [refuse_all(requests), []])))
            case 5 | 6 if answered:
                shard, decisions = answered.pop()
                running += shards[0].run(claim_permitted(shard, claim_request(), decisions)).claims
            case 7 | 8 if running:
                shards.finish(running.pop(), rng.choice(["succeeded", "release"]))
            case 9 | 10:
                shards.deliver()
            case 11 if shard == 0:
                shards.skip_time()
        assert len(running) <= 3
        assert sum(bool(claim.spec.limits) for claim in running) <= 1
    return running


@pytest.mark.parametrize("seed", range(8))
def test_limits_hold_whichever_call_is_late_or_lost(shards: ShardedNamespace, seed: int) -> None:
    """Workers stall or die between any two calls. Never too many run, and in the end all have."""
    rng = random.Random(seed)
    shards.client.limits.set("queue", concurrency=3)
    shards.client.limits.set("api", concurrency=1)
    ids = [shards[rng.randrange(4)].enqueue(limits=["api"][: n % 2]) for n in range(24)]
    running = run_at_random(shards, rng)
    shards.audit()
    for _ in range(60):
        for claim in running:
            shards.finish(claim)
        if not (running := shards.claim_all()):
            if {shards.state(one) for one in ids} == {"succeeded"}:
                break
            shards.skip_time()
    shards.skip_time()

    assert {shards.state(one) for one in ids} == {"succeeded"}
    assert shards.keys("permits:", "permit:", "limit-waiting:", "outbox:") == []


def test_a_wake_up_time_that_no_task_needs_is_no_damage(shards: ShardedNamespace) -> None:
    """The last waiting task now waits for another limit. The timer stays until it fires."""
    timer = DUE.LIMIT_ROOM + "api"
    shards.client.limits.set("api", rate="1/day", burst=1)
    shards[0].enqueue(limits=["api"])
    shards.finish(*shards.claim(0))
    shards[1].enqueue(limits=["api"])
    assert shards.claim(1) == []

    shards.client.limits.set("task:job", concurrency=1)
    shards[0].enqueue()
    assert len(shards.claim(0)) == 1
    shards[1].make_due(timer)
    assert shards.claim(1) == []

    assert shards.keys("limit-remote:") == ["limit-remote:task:job"]
    assert shards[0].execute("ZSCORE", shards[0].key("due"), timer)
    shards.audit()

    shards[0].make_due(timer)
    shards[0].promote()
    assert shards[0].execute("ZSCORE", shards[0].key("due"), timer) is None


def decide(shards: ShardedNamespace, shard: int) -> Call[Any]:
    """Lets the tasks of a shard ask for permits. Returns the call that acts on the decisions."""
    decisions = shards[0].run(grant_permits(shards[shard].claim(10).permit_requests))
    return claim_permitted(shard, claim_request(), decisions)


OBSTACLES: dict[str, Callable[[ShardedNamespace], object]] = {
    "paused queue": lambda shards: shards[1].set_queue_options(paused=True),
    "read-only": lambda shards: shards[1].execute("SET", shards[1].key("read-only"), "operator"),
    "paused limit": lambda shards: shards[1].execute(
        "ZADD", shards[1].key("pauses"), 2**50, "task"
    ),
}


@pytest.mark.parametrize("hinder", OBSTACLES.values(), ids=OBSTACLES)
def test_a_permit_is_given_back_if_its_task_may_not_start_any_more(
    shards: ShardedNamespace, hinder: Callable[[ShardedNamespace], object]
) -> None:
    """That has changed while shard 0 decided. The task stays ready, and others get the permit."""
    shards.client.limits.set("task:job", concurrency=1)
    task_id = shards[1].enqueue()
    call = decide(shards, 1)
    hinder(shards)

    assert shards[1].run(call).claims == ()
    assert shards.state(task_id) == "ready"
    assert shards.client.limits.get("task:job").running == 0
    assert shards.keys("limit-waiting:") == []


def test_a_task_that_was_cancelled_while_it_asked_does_not_start(shards: ShardedNamespace) -> None:
    """Its permit is free again."""
    shards.client.limits.set("task:job", concurrency=1)
    task_id = shards[1].enqueue()
    call = decide(shards, 1)
    shards[1].cancel(task_id)

    assert shards[1].run(call).claims == ()
    assert shards.state(task_id) == "cancelled"
    assert shards.client.limits.get("task:job").running == 0


def test_a_task_asks_again_when_shard_0_did_not_answer(shards: ShardedNamespace) -> None:
    """The permit that it never learned of is given back."""
    shards.client.limits.set("task:job", concurrency=1)
    task_id = shards[1].enqueue()
    requests = shards[1].claim().permit_requests
    shards[0].run(grant_permits(requests))

    shards[1].run(claim_permitted(1, claim_request(), refuse_all(requests)))
    shards.deliver()

    view = shards.client.limits.get("task:job")
    assert (view.running, view.waiting) == (0, 1)
    shards.skip_time()
    assert [claim.id for claim in shards.claim_all()] == [task_id]


def test_a_lost_request_is_repeated_and_its_late_arrival_changes_nothing(
    shards: ShardedNamespace,
) -> None:
    """The worker that made it has stalled, and goes on when the task runs already."""
    shards.client.limits.set("task:job", concurrency=1)
    task_id = shards[1].enqueue()
    stalled = shards[1].claim().permit_requests
    assert shards.claim_all() == []

    shards.skip_time()
    assert [claim.id for claim in shards.claim_all()] == [task_id]
    decisions = shards[0].run(grant_permits(stalled))

    assert decisions[0].endswith(b" stale -")
    assert shards[1].run(claim_permitted(1, claim_request(), decisions)).claims == ()
    shards[2].enqueue()
    assert shards.claim_all() == []


def test_shard_0_takes_back_only_permits_that_nobody_uses(shards: ShardedNamespace) -> None:
    """One task runs, one still waits for its decision, and the release of the third was lost."""
    shards.client.limits.set("task:job", concurrency=3)
    running, asking, _ = (shards[shard].enqueue() for shard in (1, 2, 3))
    shards.claim(1)
    decide(shards, 2)
    shards.finish(*shards.claim(3))
    shards[3].execute("DEL", shards[3].key("outbox:0"))

    shards[0].make_due(*shards[0].execute("ZRANGE", shards[0].key("due"), 0, -1))
    shards[0].promote()
    shards.deliver()

    assert sorted(shards.keys("permit:")) == sorted([f"permit:{running}", f"permit:{asking}"])


def test_tasks_behind_a_refused_one_wait_without_asking(shards: ShardedNamespace) -> None:
    """A long backlog must not keep shard 0 busy. But a more urgent task asks, and is next."""
    shards.client.limits.set("task:job", concurrency=1)
    enqueue_in_order(shards, 1, 1)
    (holder,) = shards.claim(1)

    enqueue_in_order(shards, 1)
    assert not shards[1].claim(10).permit_requests
    urgent = shards[1].enqueue(priority="critical")
    shards.claim(1)
    shards.finish(holder)

    assert [claim.id for claim in shards.claim_all()] == [urgent]


def test_the_place_of_an_invited_task_is_kept_for_it(shards: ShardedNamespace) -> None:
    """A task of shard 0, which needs no permit, would otherwise always be faster."""
    shards.client.limits.set("task:job", concurrency=1)
    _, invited = enqueue_in_order(shards, 0, 1)
    (holder,) = shards.claim_all()
    shards.finish(holder)
    shards[0].execute("ZADD", shards[0].key("limit-invited:task:job"), "XX", 2**50, invited)
    shards[0].execute("PERSIST", shards[0].key("limit-invited:task:job"))
    shards[0].enqueue()

    assert [claim.id for claim in shards.claim_all()] == [invited]


def test_the_place_of_a_cancelled_task_goes_to_the_next_at_once(shards: ShardedNamespace) -> None:
    """Shard 0 learns of the cancel only when it invites the task."""
    shards.client.limits.set("task:job", concurrency=1)
    _, cancelled, following = enqueue_in_order(shards, 0, 1, 2)
    (holder,) = shards.claim_all()
    shards[1].cancel(cancelled)

    shards.finish(holder)

    assert [claim.id for claim in shards.claim_all()] == [following]


@pytest.mark.parametrize("where", [0, 2])
def test_a_task_that_nobody_claims_holds_up_the_next_only_for_a_time(
    shards: ShardedNamespace, where: int
) -> None:
    """No worker may serve the task whose turn it is."""
    shards.client.limits.set("task:job", concurrency=1)
    *_, following = enqueue_in_order(shards, 0, 1, where)
    (holder,) = shards.claim_all()
    shards.finish(holder)
    shards.deliver()
    assert shards.claim(where) == []

    shards.skip_time()
    shards.deliver()

    assert [claim.id for claim in shards.claim(where)] == [following]


def test_a_task_that_has_paid_its_rate_needs_no_second_permit(shards: ShardedNamespace) -> None:
    """It was given back at a shutdown. Nor does a crashed task, which keeps its permits."""
    shards.client.limits.set("task:job", rate="1/day", burst=1)
    task_id = shards[1].enqueue()
    shards.finish(*shards.claim(1), "release")

    assert shards[1].claim_only().id == task_id


@pytest.mark.parametrize("waits_on", [0, 2])
def test_a_policy_cancels_no_waiting_task_of_another_tenant(
    shards: ShardedNamespace, waits_on: int
) -> None:
    """On whichever shard that waits."""
    shards.client.limits.set("task:job", concurrency=1, on_conflict="cancel-oldest")
    ids = []
    for shard, tenant in ((0, "holds"), (waits_on, "waits"), (0, "comes")):
        ids.append(shards[shard].enqueue(tenant=tenant))
        shards.claim_all()

    assert [shards.state(one) for one in ids] == ["running", "ready", "ready"]


def test_a_policy_cancels_a_waiting_task_of_another_shard(shards: ShardedNamespace) -> None:
    """Another tenant holds the permit, so the older of two waiting tasks gives way."""
    shards.client.limits.set("task:job", concurrency=1, on_conflict="cancel-oldest")
    shards[0].enqueue(tenant="holds")
    shards.claim_all()
    old, new = enqueue_in_order(shards, 1, 2)

    assert shards.claim_all() == []
    assert (shards.state(old), shards.state(new)) == ("cancelled", "ready")
    assert shards[old].task(old).reason == "gave-way"


def test_a_policy_cancels_no_task_that_waits_only_for_a_rate(shards: ShardedNamespace) -> None:
    """It decides who gets a permit, and one is free."""
    shards.client.limits.set("task:job", concurrency=1, rate="1/day", on_conflict="skip")
    shards[0].enqueue()
    shards.finish(*shards.claim_all())
    waiting = shards[1].enqueue()

    assert shards.claim_all() + shards.claim_all() == []
    assert shards.state(waiting) == "ready"


def test_no_task_gives_way_to_a_cancelled_one_of_another_shard(shards: ShardedNamespace) -> None:
    """Another tenant holds the permit, so one task may wait for it."""
    shards.client.limits.set("task:job", concurrency=1, on_conflict="cancel-newest")
    shards[0].enqueue(tenant="holds")
    shards.claim_all()
    (cancelled,) = enqueue_in_order(shards, 1)
    shards.claim_all()
    shards[1].cancel(cancelled)
    following = shards[2].enqueue()

    assert shards.claim_all() == []
    assert shards.state(following) == "ready"


def test_a_policy_leaves_a_task_of_another_shard_that_has_just_ended(
    shards: ShardedNamespace,
) -> None:
    """The message that it has to give way comes too late, and its result stays."""
    shards.client.limits.set("task:job", concurrency=1, on_conflict="cancel-oldest")
    old, new = enqueue_in_order(shards, 1, 0)
    (held,) = shards.claim(1)
    shards.claim(0)
    shards.deliver()
    shards.claim(0)

    shards.finish(held)

    assert shards.state(old) == "succeeded"
    assert [claim.id for claim in shards.claim_all()] == [new]
