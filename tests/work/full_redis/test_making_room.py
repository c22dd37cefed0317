"""What a full Redis gives up and what it keeps, and how an operator frees memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr

import coordq
from coordq.engine.call import make_room
from coordq.engine.schema import read_info
from coordq.errors import Conflict, RedisFull, TaskCancelled, TaskNotFound
from coordq.interfaces.checks._sync.memory_parts import read_memory_parts
from coordq.interfaces.checks.inspection import Inspection
from coordq.interfaces.checks.server_checks import check_servers
from coordq.interfaces.masking import mask_tasks
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls.code_versions import add_deploy
from coordq.work.tasks.events.model import add_event
from coordq.work.worker.schedule_watcher import take_turn
from tests.lost_reply import age_keys
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

LARGE = "x" * 900_000
agent = coordq.Agent("app")


@agent.task
async def measure(text: str) -> int:
    return len(text)


@agent.task
async def durable(ctx: coordq.Context, text: str) -> int:
    return await ctx.step("measure", len, text)


@agent.task
async def broken(text: str) -> None:
    raise coordq.Reject(text[:5])


@agent.task
async def secret(text: str, key: SecretStr) -> str:
    return text[:5] + key.get_secret_value()


@agent.task
async def parent(ctx: coordq.Context) -> Any:
    child = await ctx.spawn(measure, {"text": LARGE})
    await ctx.wait_for(child)
    await ctx.wait_approval("go")
    return await ctx.wait_for(child)


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    return new_server()


@pytest.fixture
def client(server: Server) -> Iterator[coordq.Client]:
    with coordq.connect(server.url) as client:
        yield client
        server.config(maxmemory="0")
        ShardClient(client.engine).audit()


def used_bytes(client: coordq.Client) -> int:
    return int(read_info(client.engine.execute(0, "INFO", "memory"))["used_memory"])


def take_all_that_can_go(server: Server, client: coordq.Client) -> None:
    server.config(maxmemory="1")
    with pytest.raises(RedisFull):
        client.tasks.enqueue("measure", {"text": ""})
    server.config(maxmemory="0")


def test_the_oldest_arguments_make_room_for_a_new_task(
    server: Server, client: coordq.Client
) -> None:
    """Their age counts, and not how soon their results expire."""
    handles = []
    with InProcessWorker(client, agent):
        for ttl in ("2d", "10m", "1h") * 10:
            handles.append(client.tasks.enqueue("durable", {"text": LARGE}, result_ttl=ttl))
            handles[-1].result(60)
    server.config(maxmemory=str(used_bytes(client) - 11_000_000))  # more than its buffers may free

    client.tasks.enqueue("measure", {"text": "urgent"})

    deleted = [handle.describe().args_deleted for handle in handles]
    assert deleted == sorted(deleted, reverse=True)
    assert (handles[0].describe().args, handles[-1].describe().args) == (None, {"text": LARGE})
    assert {handle.result(60) for handle in handles} == {len(LARGE)}
    with pytest.raises(Conflict, match="arguments were deleted"):
        client.tasks.retry(handles[0].id, from_step="measure")


@pytest.mark.parametrize("size", [1000, 10_000])
def test_only_succeeded_tasks_lose_their_arguments(server: Server, size: int) -> None:
    """The shards of one server make room for each other."""
    args = {"text": "x" * size}
    with coordq.connect(f"{server.url}?shards=2") as client:
        enqueue = client.tasks.enqueue
        with InProcessWorker(client, agent):
            succeeded = [enqueue("measure", args) for _ in range(8)]
            rewound, cancelled = enqueue("durable", args), enqueue("measure", args, delay=600)
            cancelled.cancel()
            kept = [rewound, cancelled, enqueue("broken", args)]
            kept.append(enqueue("secret", args | {"key": "needed for masking"}))
            wait_until(lambda: all(one.describe().state.ended for one in (*succeeded, *kept)))
        client.tasks.retry(rewound.id, from_step="measure")

        take_all_that_can_go(server, client)

        assert [handle.describe().args for handle in succeeded] == [None] * 8
        assert [handle.describe().args_deleted for handle in kept] == [False] * 4
        client.tasks.retry(cancelled.id)


def test_a_child_that_outlives_its_result_ttl_makes_room(
    server: Server, client: coordq.Client
) -> None:
    """Its parent keeps it for as long as it runs."""
    with InProcessWorker(client, agent):
        client.tasks.enqueue("parent")
        wait_until(client.tasks.approvals)
    (child,) = client.tasks.list(state="succeeded")
    age_keys(ShardClient(client.engine), 2 * 86_400_000)

    take_all_that_can_go(server, client)

    assert client.tasks.get(child.id).args_deleted


def test_deleted_nodes_do_not_stay_listed(server: Server, client: coordq.Client) -> None:
    """Nor behind those of a flow that stays. They would take memory for ten days."""
    flow = coordq.Flow("wide")
    for _ in range(40):
        flow.task("measure", {"text": "x" * 300})
    with InProcessWorker(client, agent):
        client.flows.run(flow).result(60)
        for _ in range(5):
            handle = client.flows.run(flow)
            handle.result(60)
            client.flows.delete(handle.id)

    (key,) = server.ask("KEYS", "*spare-arguments:*")
    assert 80 <= server.ask("XLEN", key) <= 120


def test_a_rewind_that_races_for_the_arguments(server: Server, client: coordq.Client) -> None:
    """A task is either ready with its arguments, or succeeded without them."""
    with InProcessWorker(client, agent):
        handles = [client.tasks.enqueue("durable", {"text": "x" * 3000}) for _ in range(20)]
        assert [handle.result(60) for handle in handles]
    server.config(maxmemory="1")

    def rewind(task_id: str) -> None:
        with suppress(Conflict):
            client.tasks.retry(task_id, from_step="measure")

    with ThreadPoolExecutor(4) as pool:
        rewinds = pool.map(rewind, [handle.id for handle in handles])
        next(rewinds)
        wait_until(lambda: not client.engine.run(make_room(0)).has_deleted)
        list(rewinds)

    outcomes = {
        (task.state.value, task.args is None) for task in (one.describe() for one in handles)
    }
    assert outcomes <= {("ready", False), ("succeeded", True)}


def test_a_purged_task_is_cancelled_and_has_no_arguments(client: coordq.Client) -> None:
    """That does not depend on how full Redis is."""
    handle = client.tasks.enqueue("measure", {"text": LARGE})

    client.queues.purge("default")

    assert handle.describe().args is None
    with pytest.raises(TaskCancelled):
        handle.result(60)
    with pytest.raises(Conflict, match="arguments were deleted"):
        client.tasks.retry(handle.id)


@pytest.mark.parametrize("size", [1, 1000, 50_000])
def test_a_purge_makes_room(server: Server, client: coordq.Client, size: int) -> None:
    """The record of a small task grows when it is cancelled."""

    def bytes_of_tasks() -> int:
        keys = server.ask("KEYS", "*:" + "[0-9a-v]" * 22)
        return sum(client.engine.execute(0, "MEMORY", "USAGE", key) for key in keys)

    client.tasks.enqueue_many([("measure", {"text": "x" * size})] * 300)
    before = bytes_of_tasks()
    server.config(maxmemory=str(used_bytes(client) // 2))

    client.queues.purge("default")

    assert bytes_of_tasks() < before / 10


def test_on_end_gets_the_arguments_before_they_go(server: Server, client: coordq.Client) -> None:
    """The hook may need them to find its row in a table."""
    seen = []

    class Table(coordq.Middleware):
        def on_end(self, task: coordq.Task) -> None:
            seen.append(task.args)

    hooked = coordq.Agent("hooked", middleware=[Table()])

    @hooked.task
    def job(text: str) -> None: ...

    with InProcessWorker(client, hooked):
        handle = client.tasks.enqueue("job", {"text": LARGE}, delay=600)
    client.queues.purge("default")
    take_all_that_can_go(server, client)

    with InProcessWorker(client, hooked):
        wait_until(lambda: handle.describe().args_deleted)
    assert seen == [{"text": LARGE}]


def test_a_purged_flow_can_be_retried_until_its_arguments_go(
    server: Server, client: coordq.Client
) -> None:
    """It must not run a node without them."""
    flow = coordq.Flow("one")
    flow.task("measure", {"text": LARGE})
    flow_id = client.flows.run(flow).id
    client.queues.purge("default")
    client.flows.retry(flow_id)
    client.queues.purge("default")

    take_all_that_can_go(server, client)

    with pytest.raises(Conflict, match="arguments were deleted"):
        client.flows.retry(flow_id)


def test_purge_results_keeps_what_is_needed(server: Server, client: coordq.Client) -> None:
    """Two operators run it at once, on a full Redis."""
    flow = coordq.Flow("wide")
    for _ in range(60):
        flow.task("measure", {"text": ""})
    with InProcessWorker(client, agent):
        client.flows.run(flow).result(60)
        done = client.tasks.enqueue_many([("measure", {"text": ""})] * 150)
        dead, waiting = client.tasks.enqueue("broken", {"text": ""}), client.tasks.enqueue("parent")
        wait_until(lambda: all(handle.describe().state.ended for handle in (*done, dead)))
        wait_until(client.tasks.approvals)
        server.config(maxmemory="1")
        purge = client.tasks.purge_results

        assert [purge(queue="other"), purge(name="other"), purge(older_than="1h")] == [0, 0, 0]
        with ThreadPoolExecutor() as pool:
            assert sum(pool.map(lambda _: purge(), range(2))) == 210

        with pytest.raises(TaskNotFound):
            done[0].describe()
        assert not client.flows.list()
        assert dead.describe().state == "failed"
        client.tasks.approve(waiting.id)
        assert waiting.result(60) == len(LARGE)


def test_a_failed_flow_goes_once_it_has_no_dead_letter(
    server: Server, client: coordq.Client
) -> None:
    """Otherwise an operator would have to delete purged flows one by one."""
    flow = coordq.Flow("wide")
    nodes = [flow.task("measure", {"text": ""}) for _ in range(30)]
    flow.task("broken", {"text": LARGE}, after=nodes)
    with InProcessWorker(client, agent):
        failed = client.flows.run(flow)
        wait_until(lambda: failed.describe().state == "failed")
    one_node = coordq.Flow("one")
    one_node.task("measure", {"text": ""})
    client.flows.run(one_node)
    server.config(maxmemory="1")
    client.queues.purge("default")

    assert client.tasks.purge_results() == 1
    assert [one.id for one in client.flows.list()] == [failed.id]

    client.dead_letters.purge(queue="default")
    assert "dead letters" not in {part.kind for part in read_memory_parts(client.engine, [0], 0)}
    assert client.tasks.purge_results(older_than="1h") == 0
    assert client.tasks.purge_results() == 31
    assert not client.flows.list()


def test_dead_letters_that_fill_redis_stay_and_doctor_warns_first(
    server: Server, client: coordq.Client
) -> None:
    """New tasks are rejected instead."""
    shard = ShardClient(client.engine)
    dead = [client.tasks.enqueue("broken", {"text": LARGE}) for _ in range(20)]
    for handle in dead:
        shard.finish_one(shard.claim_by_id(handle.id), "failed")
    server.config(maxmemory=str(round(used_bytes(client) / 0.9)))

    (warning,) = (one for one in check_servers(Inspection(client)) if one.check == "memory")
    take_all_that_can_go(server, client)

    assert warning.grade == "warn"
    assert "coordq dead-letter purge --queue default" in warning.message
    assert all(handle.describe().args == {"text": LARGE} for handle in dead)


def test_failed_messages_and_scripts_are_named(client: coordq.Client) -> None:
    """As "other", they would send the operator to look for another application."""
    listener = coordq.Agent("listener")

    @listener.on("news", max_deliveries=1)
    def fail(body: str) -> None:
        raise ValueError(len(body))

    with InProcessWorker(client, listener):
        wait_until(client.bus.groups)
        client.bus.publish("news", LARGE[:50_000])
        wait_until(client.bus.dead_letters.list)

    kinds = {part.kind for part in read_memory_parts(client.engine, [0], 0)}
    assert kinds >= {"failed messages", "Lua scripts"}


def test_a_full_redis_records_stalls_and_deploys(server: Server, client: coordq.Client) -> None:
    """Their lists are capped, and an operator needs them most on such a day."""
    client.queues.list()
    server.config(maxmemory="1")

    assert client.engine.run(add_event(0, "worker", "worker-stalled"))
    client.engine.run(add_deploy("v2", ["app"]))
    assert "v2" in str(client.history.deploys())


@pytest.mark.long
def test_a_purge_stops_before_its_hooks_fill_the_machine(
    server: Server, client: coordq.Client
) -> None:
    """Each cancelled task adds a task for its hooks, and stays until that has run."""

    class Table(coordq.Middleware):
        def on_end(self, task: coordq.Task) -> None: ...

    hooked = coordq.Agent("hooked", middleware=[Table()])

    @hooked.task
    def job() -> None: ...

    with InProcessWorker(client, hooked):
        client.tasks.enqueue_many([("job", {})] * 10_500, delay=3600)
    server.config(maxmemory="1")

    with pytest.raises(RedisFull, match="purge again"):
        client.queues.purge("default")

    server.config(maxmemory="0")
    assert 0 < client.queues.purge("default") <= 500
    assert client.queues.get("coordq.hooks").backlog == 10_500


def test_deleted_arguments_uncover_no_secret(server: Server, client: coordq.Client) -> None:
    """The task has run before a deploy declared its argument as a secret."""
    old = coordq.Agent("app")

    @old.task(name="secret")
    def careless(text: str, key: str) -> str:
        return text[:5] + key

    with InProcessWorker(client, old):
        handle = client.tasks.enqueue("secret", {"text": LARGE, "key": "open-sesame"})
        handle.result(60)
    with InProcessWorker(client, agent), coordq.connect(server.url) as operator:
        take_all_that_can_go(server, client)

        (shown,) = mask_tasks(operator, [handle.describe()])

    assert shown.args_deleted
    assert "open-sesame" not in shown.result


def test_a_handler_uses_the_room_of_all_shards(server: Server) -> None:
    """Moving a queue's bound between shards is a write too."""
    producer = coordq.Agent("producer")

    @producer.task(max_attempts=1)
    async def produce(ctx: coordq.Context) -> None:
        server.config(maxmemory="300000000")
        for _ in range(4):
            await ctx.spawn("any", queue="bounded", detached=True)

    with coordq.connect(f"{server.url}?shards=2") as client, InProcessWorker(client, producer):
        client.queues.set("bounded", max_backlog=4)
        while used_bytes(client) < 305_000_000:
            server.ask("SETRANGE", coordq.new_id(), 2_000_000, "x")

        client.tasks.run("produce", timeout=60)


def test_a_large_result_is_stored(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its task must not run again because Redis has no room to note the blob."""
    monkeypatch.setenv("COORDQ_BLOB_URL", str(tmp_path))
    exporter = coordq.Agent("exporter")
    runs = []

    @exporter.task
    def export() -> str:
        runs.append(1)
        server.config(maxmemory="1")
        return LARGE * 6

    with coordq.connect(server.url) as client, InProcessWorker(client, exporter):
        assert len(client.tasks.enqueue("export").result(60)) == 6 * len(LARGE)
    assert runs == [1]


def test_workers_go_on_watching_the_schedules(server: Server, client: coordq.Client) -> None:
    """They would otherwise warn of schedules that are not even due."""
    client.schedules.add("daily", "measure", every="1d")
    server.config(maxmemory="1")

    assert client.engine.run(take_turn(0, "worker")).is_mine
