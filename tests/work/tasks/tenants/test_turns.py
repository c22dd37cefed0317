"""Tenants share a ready list by weight, however many tasks they have."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from coordq.work.tasks.tenants import calls as tenant_calls
from tests.work.limits.limit_helpers import set_limit
from tests.work.shard_client import ShardClient, error_body, task_requests
from tests.work.tasks.test_priority import enqueue_aged

pytestmark = pytest.mark.integration


def enqueue_for(shard: ShardClient, tenant: str, amount: int = 1, **options: Any) -> list[str]:
    """Enqueue tasks of one tenant."""
    ids = []
    for start in range(0, amount, 500):
        orders = task_requests(min(500, amount - start), tenant=tenant, **options)
        shard.enqueue_requests(orders)
        ids += [each.id for each in orders]
    return ids


def claimed_tenants(shard: ShardClient, want: int, at_once: int = 1) -> list[str]:
    """The tenants of `want` claimed tasks, in order; each call claims `at_once`."""
    calls = range(0, want, at_once)
    return [each.spec.tenant for _ in calls for each in shard.claim(at_once).claims]


def set_weights(shard: ShardClient, **weights: float) -> None:
    """Set weights of tenants."""
    for name, weight in weights.items():
        shard.run(tenant_calls.set_tenant_weight(0, name, weight))


# -- turns -------------------------------------------------------------------------------------


@pytest.mark.parametrize("at_once", [1, 7, 100])
def test_small_tenants_run_beside_a_large_one(shard: ShardClient, at_once: int) -> None:
    """One has a thousand tasks; after a hundred turns, nine others have had their ten each."""
    enqueue_for(shard, "large", 1000)
    for number in range(9):
        enqueue_for(shard, f"small-{number}", 10)

    counts = Counter(claimed_tenants(shard, 105, at_once)[:105])

    assert all(9 <= counts[f"small-{number}"] <= 10 for number in range(9))


def test_a_large_claim_is_as_fair_as_single_ones(shard: ShardClient) -> None:
    """A worker with a hundred slots serves tenants like a hundred workers with one."""
    weights = {"a": 1, "b": 2.5, "c": 0.3, "d": 7}
    set_weights(shard, **weights)
    for queue in ("one", "many"):
        for tenant in weights:
            enqueue_for(shard, tenant, 40, queue=queue)

    one = [each.spec.tenant for _ in range(100) for each in shard.claim(1, queues="one").claims]
    many = [each.spec.tenant for each in shard.claim(100, queues="many").claims]

    assert one == many


def test_weights_are_shares(shard: ShardClient) -> None:
    """A weight of three gives three turns for each turn of the others."""
    set_weights(shard, acme=3)
    for tenant in ("acme", "globex", "initech"):
        enqueue_for(shard, tenant, 200)

    counts = Counter(claimed_tenants(shard, 100, 10))

    for tenant, share in (("acme", 60), ("globex", 20), ("initech", 20)):
        assert abs(counts[tenant] - share) <= 1


def test_a_new_weight_takes_effect_at_once(shard: ShardClient) -> None:
    """A tenant whose tiny weight had set it far back does not have to wait for that."""
    set_weights(shard, slow=0.001)
    enqueue_for(shard, "slow", 10)
    enqueue_for(shard, "other", 100)
    assert set(claimed_tenants(shard, 10)) == {"slow", "other"}

    set_weights(shard, slow=1)

    assert Counter(claimed_tenants(shard, 10))["slow"] >= 4


def test_a_late_tenant_does_not_catch_up(shard: ShardClient) -> None:
    """It gets no thousand turns because another one had them before."""
    enqueue_for(shard, "there", 1100)
    enqueue_for(shard, "comes", 1)
    claimed_tenants(shard, 1000, 100)

    enqueue_for(shard, "comes", 100)

    assert Counter(claimed_tenants(shard, 20))["comes"] == 10


def test_an_early_tenant_does_not_pay_for_the_past(shard: ShardClient) -> None:
    """It had all turns while it was alone, and shares like the others from then on."""
    enqueue_for(shard, "first", 1000)
    claimed_tenants(shard, 900, 100)

    enqueue_for(shard, "second", 100)

    assert abs(Counter(claimed_tenants(shard, 20))["first"] - 10) <= 1


def test_enqueueing_one_by_one_has_no_advantage(shard: ShardClient) -> None:
    """A tenant that enqueues its next task when the last one starts takes normal turns."""
    enqueue_for(shard, "patient", 100)
    enqueue_for(shard, "eager", 1)
    seen = Counter[str]()

    for _ in range(40):
        (tenant,) = claimed_tenants(shard, 1)
        seen[tenant] += 1
        if tenant == "eager":
            enqueue_for(shard, "eager", 1)

    assert 18 <= seen["eager"] <= 20


def test_new_tenants_do_not_delay_waiting_ones(shard: ShardClient) -> None:
    """However many arrive with one task each."""
    waiting = enqueue_for(shard, "waits", 2)
    got: list[str] = []

    for number in range(20):
        enqueue_for(shard, f"a-{number}", 1)  # sorts before "waits"
        got.append(shard.claim_only().id)

    assert waiting[0] in got[:2]
    assert waiting[1] in got[:5]


def test_within_a_tenant_the_oldest_is_first(shard: ShardClient) -> None:
    """A share decides whose task is next, not which one."""
    ids = {tenant: enqueue_for(shard, tenant, 20) for tenant in ("a", "b")}

    claims = shard.claim(40).claims

    for tenant, expected in ids.items():
        assert [each.id for each in claims if each.spec.tenant == tenant] == expected


# -- other ready lists -------------------------------------------------------------------------


def test_priorities_come_before_shares(shard: ShardClient) -> None:
    """Urgent tasks of any tenant run first."""
    enqueue_for(shard, "a", 3)
    enqueue_for(shard, "b", 1, priority="critical")
    enqueue_for(shard, "a", 1, priority="high")

    assert claimed_tenants(shard, 3) == ["b", "a", "a"]


def test_a_strict_queue_is_strict_for_tenants(shard: ShardClient) -> None:
    """Old tasks of low priority wait there until nothing else is left."""
    shard.set_queue_options(strict_priority=True)
    enqueue_aged(shard, "low", 10_000_000, tenant="old")
    enqueue_for(shard, "young", 2)

    assert claimed_tenants(shard, 3) == ["young", "young", "old"]


def test_a_queue_that_becomes_strict_ranks_its_tenants_again(shard: ShardClient) -> None:
    """As it does with other ready lists."""
    enqueue_aged(shard, "low", 10_000_000, tenant="old")
    enqueue_for(shard, "young", 1)

    shard.set_queue_options(strict_priority=True)

    assert claimed_tenants(shard, 2) == ["young", "old"]


def test_tasks_without_a_tenant_compete_by_age(shard: ShardClient) -> None:
    """They are in the normal ready list."""
    oldest = enqueue_aged(shard, "normal", 3000)
    middle = enqueue_aged(shard, "normal", 2000, tenant="a")
    youngest = enqueue_aged(shard, "normal", 1000)

    assert [shard.claim_only().id for _ in range(3)] == [oldest, middle, youngest]


def test_the_ready_index_has_one_entry_for_all_tenants(shard: ShardClient) -> None:
    """So a claim is as fast with ten thousand tenants as with one."""
    for number in range(50):
        enqueue_for(shard, f"t{number}")

    assert shard.execute("ZRANGE", shard.key("ready-index:default"), 0, -1) == [b"2job~"]
    assert shard.execute("ZCARD", shard.key("fair:default:2job~")) == 50


def test_a_requirement_is_independent_of_the_tenant(shard: ShardClient) -> None:
    """Workers find the route and its markers, whoever the tenant is."""
    enqueue_for(shard, "a", role="reader")

    assert shard.execute("ZRANGE", shard.key("routes"), 0, -1) == [b"default job@reader"]
    assert shard.count_markers("job@reader") == 1
    assert claimed_tenants(shard, 1) == []
    assert [each.spec.tenant for each in shard.claim(1, served=("job@reader",)).claims] == ["a"]


def test_markers_wake_workers_for_tenants(shard: ShardClient) -> None:
    """A batch wakes several workers, and one that takes a part of it wakes the next."""
    enqueue_for(shard, "a", 20)
    shard.execute("DEL", shard.key("marker:default:job"))

    shard.claim(5)

    assert shard.count_markers() == 1


# -- tenants that must not delay others ------------------------------------------------------------


@pytest.mark.parametrize("at_once", [1, 10])
def test_cancelled_tasks_take_no_turn(shard: ShardClient, at_once: int) -> None:
    """Their entries stay in the ready list until a claim finds them."""
    gone = enqueue_for(shard, "fickle", 30)
    enqueue_for(shard, "fickle", 30)
    enqueue_for(shard, "steady", 60)
    for task_id in gone:
        shard.cancel(task_id)

    got = claimed_tenants(shard, 50, at_once)

    assert len(got) == 50
    assert 23 <= Counter(got)["fickle"] <= 27


def test_cancelled_tasks_do_not_delay_other_tenants(shard: ShardClient) -> None:
    """However many one tenant has, each claim finds tasks of the others."""
    for task_id in enqueue_for(shard, "fickle", 300):
        shard.cancel(task_id)
    enqueue_for(shard, "steady", 30)

    assert claimed_tenants(shard, 20) == ["steady"] * 20
    fickle, steady = shard.execute("ZMSCORE", shard.key("fair:default:2job~"), "fickle", "steady")
    assert float(steady) - 17 <= float(fickle) <= float(steady), (
        "nor does it save up turns for ever"
    )


def test_a_rare_turn_is_not_lost_on_a_cancelled_task(shard: ShardClient) -> None:
    """A tenant with one turn in a hundred does not wait for another hundred."""
    set_weights(shard, rare=0.01)
    enqueue_for(shard, "often", 200)
    gone, *_ = enqueue_for(shard, "rare", 2)
    claimed_tenants(shard, 99)
    shard.cancel(gone)

    assert "rare" in claimed_tenants(shard, 5)


@pytest.mark.parametrize("at_once", [1, 10])
def test_a_limited_tenant_delays_no_other(shard: ShardClient, at_once: int) -> None:
    """Its tasks move to the limit when a claim finds them, and the claim serves the others."""
    set_limit(shard, "slow", concurrency=1)
    enqueue_for(shard, "limited", 100, limits=("slow",))
    enqueue_for(shard, "free", 60)

    got = claimed_tenants(shard, 40, at_once)

    assert Counter(got) == {"limited": 1, "free": 39}


def test_a_limited_tenant_keeps_its_share(shard: ShardClient) -> None:
    """Waiting for the limit neither takes turns nor saves them up."""
    set_limit(shard, "slow", concurrency=1)
    enqueue_for(shard, "limited", 30, limits=("slow",))
    enqueue_for(shard, "free", 100)
    claimed_tenants(shard, 60, 10)

    set_limit(shard, "slow", concurrency=50)

    assert abs(Counter(claimed_tenants(shard, 20, 5))["limited"] - 10) <= 1


def test_a_limit_on_a_tenant_delays_no_other(shard: ShardClient) -> None:
    """`tenant:<name>` needs no option of the task."""
    set_limit(shard, "tenant:limited", concurrency=2)
    enqueue_for(shard, "limited", 50)
    enqueue_for(shard, "free", 50)

    assert Counter(claimed_tenants(shard, 30, 3)) == {"limited": 2, "free": 28}


def test_a_crash_gives_the_turn_back(shard: ShardClient) -> None:
    """The task is among the next ones, before another round of all tenants."""
    lost = enqueue_for(shard, "z", 1)
    for number in range(20):
        enqueue_for(shard, f"a{number}", 5)
    held = next(each for each in shard.claim(30).claims if each.id == lost[0])

    shard.release(held, reason="crash")

    assert lost[0] in [each.id for each in shard.claim(25).claims]


def test_a_paused_queue_keeps_its_turns(shard: ShardClient) -> None:
    """No share changes meanwhile."""
    enqueue_for(shard, "a", 5)
    enqueue_for(shard, "b", 5)
    shard.set_queue_options(paused=True)
    assert claimed_tenants(shard, 5) == []

    shard.set_queue_options(paused=False)

    assert abs(Counter(claimed_tenants(shard, 6))["a"] - 3) <= 1


def test_shedding_takes_from_the_largest_tenant(shard: ShardClient) -> None:
    """It drops the youngest of its tasks; a tenant with a single one keeps it."""
    shard.set_queue_options(max_backlog=11)
    many = enqueue_for(shard, "many", 10, priority="low")
    few = enqueue_for(shard, "few", 1, priority="low")

    urgent = task_requests(2, tenant="few", priority="high")
    shard.enqueue_requests(urgent, on_full="shed")

    assert [shard.state(one) for one in many] == ["ready"] * 8 + ["failed"] * 2
    assert [shard.state(one) for one in (*few, urgent[0].id, urgent[1].id)] == ["ready"] * 3


def test_purging_includes_all_tenants(shard: ShardClient) -> None:
    """Page by page, until no tenant has a turn left."""
    for number in range(30):
        enqueue_for(shard, f"t{number}", 10)

    pages = [shard.purge(limit=100) for _ in range(4)]

    assert sum(amount for amount, _ in pages) == 300
    assert max(amount for amount, _ in pages) <= 100
    assert not pages[-1][1]
    assert (
        shard.execute("EXISTS", shard.key("ready-index:default"), shard.key("fair:default:2job~"))
        == 0
    )


def test_retries_and_delays_return_to_their_tenant(shard: ShardClient) -> None:
    """However a task becomes ready, it is in the ready list of its tenant."""
    (retried,) = enqueue_for(shard, "a")
    shard.finish_one(shard.claim_only(), "retry", error_body(), delay_ms=1000)
    (delayed,) = enqueue_for(shard, "a", delay=60)
    enqueue_for(shard, "b", 3)

    shard.make_due(retried, delayed)
    shard.promote()

    assert sorted(claimed_tenants(shard, 5)) == ["a", "a", "b", "b", "b"]


def test_a_tenant_saves_up_at_most_sixteen_turns(shard: ShardClient) -> None:
    """Turns without a task are given back, but must not let a tenant hold up others for long."""
    cancelled = [shard.enqueue(tenant="a") for _ in range(26)][1:]
    shard.enqueue_requests(task_requests(5, tenant="a"))
    shard.enqueue_requests(task_requests(40, tenant="b"))
    for task_id in cancelled:
        shard.cancel(task_id)

    shard.claim_all(24)

    pass_a, pass_b = shard.execute("ZMSCORE", shard.key("fair:default:2job~"), "a", "b")
    assert float(pass_b) - float(pass_a) == 16
