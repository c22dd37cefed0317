"""A task that was enqueued before its declaration gets its unique key and its delay too."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Flow
from coordq.testing import InProcessWorker, run_burst
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("shard")]  # which audits at the end
KEY = "user:{user}"


def declaring(**options: Any) -> Agent:
    agent = Agent("profiles")

    async def refresh(ctx: coordq.Context, user: int) -> int:
        return user * ctx.attempt

    agent.task(**options)(refresh)
    return agent


def enqueue(client: Client, *users: int, **options: Any) -> list[str]:
    return [client.tasks.enqueue("refresh", {"user": user}, **options).id for user in users]


def endings(client: Client, ids: list[str]) -> list[str]:
    return [task.reason or task.state for task in map(client.tasks.get, ids)]


@pytest.mark.parametrize("concurrency", [1, 16])
@pytest.mark.parametrize(
    ("options", "winner"),
    [
        ({"tenant": "acme"}, 0),
        ({"on_duplicate": "keep-last"}, 2),
        ({"on_duplicate": "replace", "limits": [KEY]}, 2),
    ],
)
def test_one_task_of_each_key_runs(
    client: Client, options: dict[str, Any], winner: int, concurrency: int
) -> None:
    """It is the one whose arguments would have counted, and it has all its attempts."""
    client.limits.set(KEY.partition(":")[0], unlimited=True)
    ids = enqueue(client, 1, 1, 1, 2)

    run_burst(client, declaring(unique=KEY, **options), concurrency=concurrency)

    expected = ["succeeded" if at in (winner, 3) else "duplicate" for at in range(4)]
    assert endings(client, ids) == expected
    assert client.tasks.get(ids[winner]).result == 1


def test_racing_workers_give_the_key_to_one_task(client: Client) -> None:
    """It is the key that later calls get, and each tenant has its own."""
    ids = enqueue(client, *[1] * 40) + enqueue(client, 1, tenant="other")
    agent = declaring(unique=KEY, unique_for="1h", tenant="acme")

    with InProcessWorker(client, agent), InProcessWorker(client, agent):
        wait_until(lambda: {*endings(client, ids)} <= {"succeeded", "duplicate"})

    assert endings(client, ids).count("succeeded") == 2
    assert enqueue(client, 1)[0] in ids


def test_an_early_call_does_not_replace_a_later_one(client: Client) -> None:
    """The later one had the task's function."""
    early = enqueue(client, 1)
    later = enqueue(client, 1, unique="user:1", on_duplicate="keep-last", delay="1h")

    run_burst(client, declaring(unique=KEY, on_duplicate="keep-last"))

    assert endings(client, early + later) == ["duplicate", "scheduled"]
    with pytest.raises(coordq.errors.Conflict, match="later call"):
        client.tasks.retry(early[0])


def test_it_waits_for_a_cancelled_holder_to_stop(client: Client, shard: ShardClient) -> None:
    """Otherwise neither would do the work."""
    (holder,) = enqueue(client, 1, unique="user:1")
    shard.claim_only(served=["refresh"], lease_ms=600_000)
    client.tasks.cancel(holder)
    (early,) = enqueue(client, 1)

    with InProcessWorker(client, declaring(unique=KEY)):
        wait_until(lambda: "snoozed" in shard.event_kinds(early))
        client.tasks.cancel(holder, force=True)
        assert client.tasks.result(early, timeout=60) == 1


def test_the_declared_delay_applies_unless_the_call_has_its_own(client: Client) -> None:
    """A call may also release the key."""
    ids = enqueue(client, 1) + enqueue(client, 2, at=1e9) + enqueue(client, 1, delay=0, unique=None)

    run_burst(client, declaring(delay="1h", unique=KEY, unique_for="1d"))

    assert endings(client, ids) == ["scheduled", "succeeded", "succeeded"]
    client.tasks.cancel(ids[0])  # it has not started, so that frees its key
    assert enqueue(client, 1) != ids[:1]


def test_the_task_can_still_expire(client: Client, shard: ShardClient) -> None:
    """Being picked up for its delay is no start."""
    ids = enqueue(client, 1)
    run_burst(client, declaring(delay="1h", expires="1h"))

    for timer in (ids[0], f"x{ids[0]}"):
        assert shard.execute("ZSCORE", shard.key("due"), timer)
        shard.make_due(timer)
        shard.promote()

    assert endings(client, ids) == ["expired"]


def test_the_task_pays_its_limits_once(client: Client) -> None:
    """It is claimed twice."""
    client.limits.set("api", rate="1/hour")
    ids = enqueue(client, 1)

    run_burst(client, declaring(unique=KEY, limits=["api"]))

    assert endings(client, ids) == ["succeeded"]


def test_a_key_that_cannot_be_given_makes_a_dead_letter(client: Client) -> None:
    """The first key was made without the tenant, so a later call would not find it."""
    enqueue(client, 1, unique="own")
    enqueue(client, 2, on_duplicate="keep-last")
    flow = Flow("one")
    flow.task("refresh", {"user": 3})
    client.flows.run(flow)

    run_burst(client, declaring(unique=KEY, tenant="acme"))

    assert [task.reason for task in client.dead_letters.list()] == ["declared-too-late"] * 3


def test_on_several_shards_an_operator_decides(sharded_url: str) -> None:
    """The task cannot move to the shard of its key."""
    agent = declaring(unique=KEY)
    with coordq.connect(sharded_url, namespace=f"n{coordq.new_id()}") as client:
        ids = enqueue(client, 1)
        run_burst(client, agent)
        assert endings(client, ids) == ["declared-too-late"]

        client.dead_letters.requeue(everything=True)
        run_burst(client, agent)
        assert endings(client, ids) == ["succeeded"]
