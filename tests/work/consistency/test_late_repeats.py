"""A reply never arrives, so the repeat comes many seconds later, when others have gone on."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import coordq
from coordq import Client, Flow
from coordq.base.ids import new_id
from coordq.engine.call import Call
from coordq.engine.reconnect import REPEAT_MAX_S
from coordq.engine.sync_engine import open_engine
from coordq.errors import ReadOnly, RedisFull, RedisUnreachable
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls import enqueue as enqueue_calls
from coordq.work.tasks.calls import heartbeat
from coordq.work.tasks.queues import calls as queue_calls
from tests.lost_reply import age_keys, late_repeat
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration


@pytest.fixture
def caller(proxy: LossyProxy, namespace: str) -> Iterator[Client]:
    """The client whose reply is lost. The fixture `client` is everybody else."""
    with coordq.connect(proxy.url, namespace=namespace) as caller:
        yield caller


def run_all(shard: ShardClient, outcome: str = "succeeded") -> None:
    """Runs the tasks that are ready."""
    for held in shard.claim(10).claims:
        assert shard.finish_one(held, outcome) == "ok"


@pytest.mark.quick
@pytest.mark.parametrize("amount", [1, 3])
@pytest.mark.parametrize(
    ("script", "options"),
    [
        ("tasks/enqueue", {}),
        ("tasks/enqueue", {"tenant": "acme"}),
        ("tasks/enqueue_shedding", {"on_full": "shed"}),
    ],
    ids=["plain", "tenant", "shed"],
)
def test_a_task_whose_result_has_expired_is_not_enqueued_again(
    *,
    shard: ShardClient,
    proxy: LossyProxy,
    caller: Client,
    script: str,
    options: dict[str, Any],
    amount: int,
) -> None:
    """The short and the general paths of enqueue and finish, and the result is gone as promised."""
    items = [("job", {"n": n}) for n in range(amount)]

    with late_repeat(shard, proxy, script, lambda: run_all(shard)):
        handles = caller.tasks.enqueue_many(items, result_ttl=0, **options)

    assert all(handle.created for handle in handles)
    assert (shard.queue().enqueued, shard.queue().succeeded) == (amount, amount)
    assert not [key for key in shard.keys_of_shard() if key.startswith(shard.key("t:"))]


def test_a_purged_task_is_not_enqueued_again(
    shard: ShardClient, proxy: LossyProxy, caller: Client, client: Client
) -> None:
    """It has the default result TTL."""

    def fail_and_purge() -> None:
        run_all(shard, "failed")
        client.dead_letters.purge(client.dead_letters.list()[0].id)

    with late_repeat(shard, proxy, "tasks/enqueue", fail_and_purge):
        caller.tasks.enqueue("job")

    assert (shard.queue().enqueued, shard.queue().ready) == (1, 0)


def test_only_tasks_that_go_early_leave_a_marker(shard: ShardClient) -> None:
    """Other tasks cost no memory for it, and the marker goes after a minute."""
    shard.enqueue(result_ttl=60)
    shard.enqueue(result_ttl=60, tenant="acme")
    run_all(shard)
    assert not [key for key in shard.keys_of_shard() if "gone" in key]

    task_id = shard.enqueue(result_ttl=0)
    run_all(shard)
    age_keys(shard, 60_000)
    assert not [key for key in shard.keys_of_shard() if "gone" in key or task_id in key]


def test_a_dependent_task_that_has_expired_is_not_enqueued_again(
    shard: ShardClient, proxy: LossyProxy, caller: Client
) -> None:
    """Its parent has ended before, so it runs at once."""
    parent = shard.enqueue()
    run_all(shard)

    with late_repeat(shard, proxy, "flows/add_tasks", lambda: run_all(shard)):
        caller.tasks.enqueue("job", depends_on=[parent], result_ttl=0)

    assert (shard.queue().succeeded, shard.queue().ready) == (2, 0)


def test_an_outcome_whose_record_has_expired_is_not_stale(shard: ShardClient) -> None:
    """The worker would report that it has lost the task."""
    shard.enqueue(result_ttl=0)
    held = shard.claim_only()
    shard.finish_one(held)
    age_keys(shard, 10_000)

    assert shard.finish_one(held) == "duplicate"


@pytest.mark.parametrize("on_full", ["wait", "shed"])
def test_an_enqueue_succeeds_although_the_fleet_has_become_read_only(
    shard: ShardClient, proxy: LossyProxy, caller: Client, client: Client, on_full: Any
) -> None:
    """After ReadOnly, the application would enqueue the task again."""
    script = "tasks/enqueue_shedding" if on_full == "shed" else "tasks/enqueue"

    with late_repeat(shard, proxy, script, lambda: client.fleet.set_read_only(True)):
        handle = caller.tasks.enqueue("job", on_full=on_full)

    assert shard.state(handle.id) == "ready"
    with pytest.raises(ReadOnly):
        caller.tasks.enqueue("job", on_full=on_full)


def test_a_full_redis_recognizes_repeats(new_server: Callable[..., Server]) -> None:
    """It refuses new tasks, and still stores the receipts of the calls that it allows."""
    server = new_server(maxmemory_policy="noeviction")
    with LossyProxy(server.port) as proxy, coordq.connect(proxy.url) as caller:
        with open_engine(server.url) as engine:
            shard = ShardClient(engine)
            with late_repeat(shard, proxy, "tasks/enqueue", lambda: server.config(maxmemory="1")):
                caller.tasks.enqueue("job")

            proxy.drop_reply(b"default", meanwhile=lambda: shard.set_queue_options(paused=False))
            caller.queues.pause("default")

            assert (proxy.dropped, shard.queue().ready, shard.queue().paused) == (2, 1, False)
        with pytest.raises(RedisFull):
            caller.tasks.enqueue("job")


def test_a_task_that_has_failed_again_is_not_retried_again(
    shard: ShardClient, proxy: LossyProxy, caller: Client
) -> None:
    """It is a dead letter again, just as before the first copy."""
    task_id = shard.enqueue()
    run_all(shard, "failed")

    with late_repeat(shard, proxy, "tasks/requeue_tasks", lambda: run_all(shard, "failed")):
        caller.tasks.retry(task_id)

    assert (shard.state(task_id), shard.queue().failed) == ("failed", 2)


def test_a_cancel_does_not_undo_a_later_retry(
    shard: ShardClient, proxy: LossyProxy, caller: Client
) -> None:
    """The caller learns what its first copy has done."""
    task_id = shard.enqueue()

    with late_repeat(shard, proxy, "tasks/cancel_task", lambda: shard.requeue(task_id)):
        caller.tasks.cancel(task_id)

    assert shard.state(task_id) == "ready"


def test_a_purge_spares_the_tasks_that_came_after_it(
    shard: ShardClient, proxy: LossyProxy, caller: Client
) -> None:
    """The caller gets the count of the first copy."""
    shard.enqueue()
    shard.enqueue()

    with late_repeat(shard, proxy, "tasks/purge_queue", shard.enqueue):
        assert caller.queues.purge("default") == 2

    assert shard.queue().ready == 1


SETTINGS: dict[str, Callable[[Client, int], object]] = {
    "tasks/set_queue_options": lambda client, n: client.queues.set("default", max_backlog=n),
    "tasks/set_tenant_weight": lambda client, n: client.tenants.set_weight("acme", n),
    "limits/set": lambda client, n: client.limits.set("api", concurrency=n),
    "schedules/set": lambda client, n: client.schedules.add("often", "job", every=n, replace=True),
    "history/set": lambda client, n: client.history.set(max_tasks=n),
    "blobs/set_retention": lambda client, n: client.queues.set_blob_retention(n),
}
"""By script: a change of a setting to a number."""


@pytest.mark.parametrize("script", SETTINGS)
def test_a_setting_does_not_undo_a_later_one(
    shard: ShardClient, proxy: LossyProxy, caller: Client, client: Client, script: str
) -> None:
    """The repeat leaves everything as the other client has left it."""
    change = SETTINGS[script]
    after_other = {}

    def settings() -> dict[str, bytes]:
        dump = shard.dump()
        return {key: dump[key] for key in dump if "marks" not in key}

    def change_again() -> None:
        change(client, 20)
        after_other.update(settings())

    with late_repeat(shard, proxy, script, change_again):
        change(caller, 10)

    assert settings() == after_other


def test_a_flow_that_has_been_deleted_was_still_started(
    shard: ShardClient, proxy: LossyProxy, caller: Client, client: Client
) -> None:
    """After an error, the application would run the flow again."""
    flow = Flow("short-lived", ttl=0)
    flow.task("job")

    def run_and_delete() -> None:
        run_all(shard)
        client.flows.delete(client.flows.list()[0].id)

    with late_repeat(shard, proxy, "flows/start", run_and_delete):
        caller.flows.run(flow)

    assert (shard.queue().succeeded, shard.queue().ready) == (1, 0)


def test_an_approval_succeeds_although_its_task_has_gone(
    shard: ShardClient, proxy: LossyProxy, caller: Client, client: Client
) -> None:
    """The approval was the last node of its flow."""
    flow = Flow("short-lived", ttl=0)
    flow.approval("go")
    flow_id = client.flows.run(flow).id
    (request,) = client.tasks.approvals()

    with late_repeat(shard, proxy, "tasks/resolve_approval", lambda: client.flows.delete(flow_id)):
        caller.tasks.approve(request.task_id)


def test_the_same_call_is_a_new_one_after_its_reply(shard: ShardClient) -> None:
    """Loops run one Call until there is nothing left to do."""
    task_id = new_id()
    purge = queue_calls.purge_queue("default", [task_id], queue_calls.PurgedPage(0))
    assert shard.run(purge).cancelled == 0

    shard.enqueue(id=task_id)

    assert shard.run(purge).cancelled == 1


def run_without_timeout(kind: str, url: str, namespace: str, call: Call[Any]) -> Any:
    """Runs a call in a client that waits for Redis for ever."""

    async def run_async() -> Any:
        async with await coordq.connect_async(url, namespace=namespace, redis_timeout=None) as one:
            return await one.engine.run(call)

    if kind == "async":
        return asyncio.run(run_async())
    with coordq.connect(url, namespace=namespace, redis_timeout=None) as client:
        return client.engine.run(call) if kind == "sync" else client.engine.run_many([call])[0]


@pytest.mark.quick
@pytest.mark.parametrize("kind", ["sync", "pipelined", "async"])
def test_a_write_is_not_repeated_after_redis_may_have_forgotten_it(
    shard: ShardClient, proxy: LossyProxy, namespace: str, kind: str
) -> None:
    """Even without a `redis_timeout`. What is safe to repeat at any time goes on."""

    def run_with_long_outage(call: Call[Any]) -> Any:
        def let_a_minute_pass() -> None:
            assert call.first_sent_at is not None
            call.first_sent_at -= REPEAT_MAX_S

        with late_repeat(shard, proxy, call.script, let_a_minute_pass):
            return run_without_timeout(kind, proxy.url, namespace, call)

    with pytest.raises(RedisUnreachable, match="may have been applied"):
        run_with_long_outage(enqueue_calls.enqueue(task_request()))
    with pytest.raises(RedisUnreachable, match="may have been applied"):
        run_with_long_outage(heartbeat.send_worker_command("w1", "drain"))
    assert run_with_long_outage(heartbeat.unregister_worker(0, "w1")) is False


def test_a_swallowed_reply_does_not_run_a_task_twice(
    shard: ShardClient, proxy: LossyProxy, client: Client, namespace: str
) -> None:
    """The connection stays open and silent, so the repeat comes after the result has expired."""
    agent = coordq.Agent("mail")
    sent = []
    has_returned = threading.Event()

    @agent.task(result_ttl=0)
    def send(text: str) -> None:
        sent.append(text)

    with (
        InProcessWorker(client, agent),
        coordq.connect(proxy.url, namespace=namespace, redis_timeout=40) as caller,
    ):
        proxy.drop_reply(b"receipt", meanwhile=lambda: has_returned.wait(60))
        caller.tasks.enqueue("send", {"text": "receipt"})
        has_returned.set()

        assert (proxy.dropped, shard.queue().enqueued, sent) == (1, 1, ["receipt"])
