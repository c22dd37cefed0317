"""The demand for workers counts what could start now, also while no worker runs."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from threading import Event
from typing import Any

import pytest

import coordq
from coordq import Agent, Client
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.fleet.demand import calls
from coordq.fleet.demand.model import Demand
from coordq.fleet.demand.reader import read_demand
from coordq.fleet.demand.startable import ENTRIES_MAX, LISTS_MAX
from coordq.testing import InProcessWorker, run_burst
from coordq.work.tasks.options.builtin_names import BUILTIN
from coordq.work.tasks.queues.stats import read_queues
from coordq.work.tasks.queues.worker_info import AgentInfo
from tests.fleet.bus.bus_shard import BusShard
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, finish_task
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

OURS = AgentInfo("ours", "writer", ["gpu"], ["job"])


def demand(
    client: Client, *, served: list[str] | None = None, agents: Sequence[AgentInfo] | None = None
) -> Demand:
    async def read() -> Demand:
        url = client.engine.address.with_shards
        async with await open_async_engine(url, namespace=client.namespace) as engine:
            queues = await read_queues(engine)
            return await read_demand(engine, queues, served=served, agents=agents)

    return asyncio.run(read())


def enqueue(client: Client, amount: int, name: str = "job", **options: Any) -> None:
    client.tasks.enqueue_many([(name, {})] * amount, **options)


def new_agent(**listener_options: Any) -> Agent:
    agent = Agent("ours")

    @agent.task
    async def job() -> None: ...

    @agent.on("news.*", group="readers", **listener_options)
    async def read(body: int) -> None: ...

    return agent


# -- limits ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "startable"),
    [
        ({"concurrency": 3}, 3),
        ({"concurrency": 50}, 20),
        ({"rate": "4/hour", "burst": 4}, 4),
        ({"rate": "5/hour", "window": "sliding"}, 5),
        ({"quota": "13/day"}, 6),
        ({"quota": "1/day"}, 1),
        ({"ordered": True}, 1),
    ],
)
def test_as_many_tasks_count_as_a_claim_gets(
    client: Client, settings: dict[str, Any], startable: int
) -> None:
    """The count repeats the rules of claims, and must not drift from them."""
    client.limits.set("api", **settings)
    enqueue(client, 20, limits=["api:key"], cost=2)

    before = demand(client)
    claims = ShardClient(client.engine).claim(100, lease_ms=600_000).claims
    after = demand(client)

    assert before.waiting == len(claims) == startable
    assert (after.waiting, after.load) == (0, startable)


@pytest.mark.parametrize("cost", [0, 2, 20])
@pytest.mark.parametrize("earlier_run", ["goes on", "crashed", "was released"])
def test_the_count_follows_claims_after_an_earlier_run(
    client: Client, earlier_run: str, cost: int
) -> None:
    """A task may come back with its permit or with its rate and quota paid, and then needs less."""
    shard = ShardClient(client.engine)
    all_settings: list[dict[str, Any]] = [
        {"concurrency": 1},
        {"concurrency": 3},
        {"rate": "1/hour", "burst": 1},
        {"rate": "3/hour", "window": "sliding", "concurrency": 2},
        {"quota": "7/day"},
    ]
    for number, settings in enumerate(all_settings):
        client.limits.set(f"api{number}", **settings)
        enqueue(client, 6, limits=[f"api{number}"], cost=cost)
        first = claim_task(client)
        if earlier_run == "crashed":
            shard.expire_leases(first)
            shard.reclaim_expired()
        elif earlier_run == "was released":
            finish_task(client, first, "release")

        waiting = demand(client).waiting

        assert waiting == len(shard.claim(100, lease_ms=600_000).claims), settings
        client.limits.pause(f"api{number}")


def test_each_key_and_each_limit_of_a_task_counts(client: Client) -> None:
    """The lists of two queues and of tenants share the room of a limit."""
    client.limits.set("user", concurrency=2)
    client.limits.set("tenant:acme", concurrency=3)
    for user in ("ann", "bob"):
        enqueue(client, 5, limits=[f"user:{user}"])
        enqueue(client, 5, limits=[f"user:{user}"], queue="other")
    for tenant in ("acme", "free"):
        enqueue(client, 5, tenant=tenant)

    assert demand(client).load == 2 + 2 + 3 + 5


def test_a_limit_counts_once_for_all_shards(sharded_url: str) -> None:
    """Each shard has ready lists, but only the first knows the state of limits."""
    with coordq.connect(sharded_url) as client:
        client.limits.set("api", concurrency=3)
        for _ in range(20):
            client.tasks.enqueue("job", limits=["api"])
            client.tasks.enqueue("job")

        assert demand(client).load == 3 + 20


def test_nothing_counts_that_is_paused_or_cancelled(client: Client) -> None:
    """The entry of a cancelled task stays in its ready list."""
    client.limits.set("api", concurrency=100)
    client.limits.pause("api")
    enqueue(client, 5, limits=["api"])
    enqueue(client, 5, queue="paused")
    client.queues.pause("paused")
    client.tasks.enqueue("job").cancel()
    assert demand(client).load == 0

    client.limits.resume("api")
    assert demand(client).load == 5

    client.fleet.set_read_only(on=True)
    assert demand(client).load == 0


def test_a_task_that_has_kept_its_permit_through_a_crash_counts(client: Client) -> None:
    """Its limit is full, but only a worker for this very task can free it."""
    shard = ShardClient(client.engine)
    client.limits.set("api", concurrency=1)
    enqueue(client, 3, limits=["api"])
    shard.expire_leases(shard.claim_only())
    shard.reclaim_expired()

    assert demand(client).startable == {"default": 1}


def test_a_long_backlog_is_estimated(client: Client) -> None:
    """The estimate keeps to a limit, and asks for one worker if it cannot see the end."""
    amount = ENTRIES_MAX + 200
    client.limits.set("api", concurrency=2000)
    enqueue(client, amount, queue="free")
    enqueue(client, amount, queue="limited", limits=["api"])
    assert demand(client).startable == {"free": amount, "limited": 2000}

    client.limits.pause("api")
    client.limits.pause("queue:free")
    assert demand(client).startable == {"free": 0, "limited": 1}


@pytest.mark.long
def test_the_tasks_of_very_many_tenants_count(client: Client) -> None:
    """Each tenant has a list, and not all of them are read."""
    for tenant in range(LISTS_MAX + 50):
        client.tasks.enqueue("job", tenant=f"t{tenant}")
    assert demand(client).load == LISTS_MAX + 50

    client.limits.pause("task:job")
    assert demand(client).load == 0


# -- handlers ----------------------------------------------------------------------------------


def test_only_tasks_count_that_the_agents_can_run(client: Client) -> None:
    """Several groups may share a queue."""
    enqueue(client, 1)
    enqueue(client, 2, role="writer", capabilities=["gpu"])
    enqueue(client, 4, role="painter")
    enqueue(client, 8, "other")
    enqueue(client, 16, queue="elsewhere")

    assert demand(client, served=["default"], agents=[OURS]).load == 3


def test_unknown_tasks_ask_for_one_worker_at_most(client: Client) -> None:
    """Without a worker nobody can tell whether the next deploy has brought their handler."""
    agent = new_agent()
    enqueue(client, 5, "unknown")
    enqueue(client, 5, role="painter")
    assert demand(client).load == 10, "no worker has ever run"

    with InProcessWorker(client, agent):
        wait_until(lambda: client.workers.list()[0].info["agents"])
        assert demand(client).load == 0
    assert demand(client).load == 1

    enqueue(client, 3)
    assert demand(client).load == 3, "the catalog knows these"


# -- messages ----------------------------------------------------------------------------------


def test_messages_count_for_the_workers_of_their_listener(client: Client) -> None:
    """Those of a group that no listener reads need no worker."""
    run_burst(client, new_agent(), queues=["mail"])
    with client.bus.subscribe("news.*", group="others"):
        for number in range(7):
            client.bus.publish(f"news.{number % 2}", number)

    assert demand(client).waiting == 7
    assert demand(client, served=["mail"], agents=[OURS]).waiting == 7
    assert demand(client, served=["images"]).load == 0
    assert demand(client, agents=[replace(OURS, name="theirs")]).load == 0

    run_burst(client, new_agent(), queues=["mail"])
    assert demand(client).load == 0, "the other group still has them"


def test_messages_that_are_stored_for_another_group_do_not_count(client: Client) -> None:
    """Redis cannot tell the lag of a group that has joined in the middle of a stream."""
    with client.bus.subscribe("news.*", group="slow"):
        for number in range(20):
            client.bus.publish("news.a", number)
    run_burst(client, new_agent())
    for priority in ("critical", "normal", "low"):
        client.bus.publish("news.a", 21, priority=priority)

    assert demand(client).waiting == 3


def test_an_ordered_listener_has_one_message_of_each_channel_to_do(client: Client) -> None:
    """More workers could not take the others."""
    run_burst(client, new_agent(ordered=True))
    for number in range(7):
        client.bus.publish(f"news.{number % 2}", number)

    assert demand(client).waiting == 2


def test_a_message_that_is_being_handled_counts_but_does_not_wait(client: Client) -> None:
    """It keeps its worker, and starts no other."""
    run_burst(client, new_agent())
    client.bus.publish("news.a", 1)
    with client.bus.subscribe("news.*", group="readers", visibility_timeout=600) as subscription:
        assert subscription.receive(60)

        seen = demand(client)

    assert (seen.load, seen.waiting) == (1, 0)


def test_a_damaged_entry_hides_no_other_listener(client: Client) -> None:
    """An error would stop the scaling of all groups."""
    run_burst(client, new_agent())
    key = keys.catalog_listeners(keys.root(client.namespace, 0))
    client.engine.execute(0, "HSET", key, "a", "{", "b", '{"agent": 1}', "c", b"\xff")
    client.bus.publish("news.a", 1)

    assert demand(client).waiting == 1


def test_messages_do_not_count_after_their_listener_was_removed(client: Client) -> None:
    """Its consumer group stays for a day, and gets messages."""
    run_burst(client, new_agent())
    without_listener = new_agent()
    without_listener.listeners.clear()
    run_burst(client, without_listener)
    client.bus.publish("news.a", 1)

    assert demand(client).load == 0


def test_a_group_that_gets_one_message_at_a_time_needs_one_worker(client: Client) -> None:
    """None waits while one is held. The turns of a session count like that."""
    bus = BusShard(client.engine)
    bus.new_group("ordered", "t.*", ordered=True)
    bus.new_group("@ada")
    bus.publish("t.x", 1, 2)
    session = client.sessions.open(participants=["ada"], agent="bob")
    session.say(1)
    session.say(2)
    counts = calls.count_messages(0, ["ordered", "@ada", "deleted"])
    assert [tuple(pair) for pair in bus.run(counts)] == [(1, 0), (1, 0), (0, 0)]

    bus.receive("ordered", "@ada")
    bus.publish("t.x", 3)
    session.say(3)

    assert [tuple(pair) for pair in bus.run(counts)] == [(0, 1), (0, 1), (0, 0)]


def test_a_task_that_a_full_limit_would_skip_still_needs_a_worker(client: Client) -> None:
    """Only a claim can skip it."""
    client.limits.set("api", concurrency=1, on_conflict="skip")
    enqueue(client, 1, limits=["api:key"])
    ShardClient(client.engine).claim(1, lease_ms=600_000)
    enqueue(client, 1, limits=["api:key"])

    assert demand(client).waiting == 1


def test_tasks_of_coordq_itself_count_for_any_worker(client: Client) -> None:
    """No agent declares them."""
    run_burst(client, new_agent())
    shard = ShardClient(client.engine)
    for _ in range(2):
        shard.enqueue(min(BUILTIN))

    assert (demand(client).waiting, demand(client, agents=[OURS]).waiting) == (2, 2)


def test_an_entry_without_a_task_hides_no_other_tasks(client: Client) -> None:
    """Its record may have been deleted by hand."""
    shard = ShardClient(client.engine)
    enqueue(client, 1)
    (ready_list,) = [key for key in shard.keys_of_shard() if ":ready:" in key]
    shard.execute("LPUSH", ready_list, "0" * 22)

    assert demand(client).waiting == 1


def test_long_requests_are_answered_in_parts(client: Client) -> None:
    """No single call blocks Redis for long."""
    names = [f"n{number}" for number in range(100)]

    assert 0 < len(client.engine.run(calls.get_limit_room(names))) < 100
    assert 0 < len(client.engine.run(calls.count_messages(0, names))) < 100


def test_a_worker_that_is_still_loading_does_not_rule_out_unknown_tasks(client: Client) -> None:
    """Its code may have them."""
    run_burst(client, new_agent())
    enqueue(client, 3, "unknown")
    info = b'{"queues":["default"],"agents":[]}'
    ShardClient(client.engine).heartbeat(worker="loading", info=info)

    assert demand(client).waiting == 1


# -- calls of on_end ---------------------------------------------------------------------------


def test_calls_of_on_end_count_unless_the_workers_of_other_queues_make_them(client: Client) -> None:
    """Without any worker, an autoscaler that does not know the agents starts one."""
    may_end = Event()

    class Slow(coordq.Middleware):
        def on_end(self, task: coordq.Task) -> None:
            may_end.wait()

    agent = Agent("ours", middleware=[Slow()])

    @agent.task
    def job() -> None: ...

    def waiting(queue: str, agents: Sequence[AgentInfo] | None = None) -> int:
        return demand(client, served=[queue, "coordq.hooks"], agents=agents).waiting

    ours = [replace(OURS, tasks=["coordq.on_end"])]
    run_burst(client, agent)
    client.tasks.enqueue_many([job.item()] * 5)
    client.queues.purge("default")
    assert (waiting("gpu", ours), waiting("gpu")) == (5, 1)

    with InProcessWorker(client, agent, concurrency=1):
        try:
            wait_until(lambda: waiting("default") == waiting("default", ours) == 4)
            wait_until(lambda: waiting("gpu") == waiting("gpu", ours) == 0)
            assert waiting("default", [OURS]) == 0
        finally:
            may_end.set()
