"""While Redis does not answer, runs continue. They stop when it says that their claim is gone."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coordq import Client, connect, new_id
from coordq.base import clock
from coordq.engine import scripts
from coordq.work.tasks.calls.claim import claim
from coordq.work.tasks.calls.heartbeat import release
from coordq.work.worker.child.backend.redis_waits import REDIS_TIMEOUT_S
from tests.fixtures.processes import NewWorker
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import claim_request
from tests.work.worker.worker_process import WorkerProcess, started

pytestmark = pytest.mark.integration

LEASE_S = 5
AGENT = """
import asyncio, os, time
from pathlib import Path
from coordq import Agent, Context

agent = Agent("patient")

def note(path):
    with open(path + ".started", "a") as started:
        started.write(f"{os.getpid()}\\n")

async def gate(path):
    note(path)
    while not Path(path).exists():
        await asyncio.sleep(0.02)

def blocking_gate(path):
    note(path)
    while not Path(path).exists():
        time.sleep(0.02)

@agent.task
async def coroutine(path: str):
    await gate(path)

@agent.task
def thread(path: str):
    blocking_gate(path)

@agent.task(isolation="process")
def isolated(path: str):
    blocking_gate(path)

@agent.on("news", visibility_timeout=3)
async def listener(path: str):
    await gate(path)

@agent.on("ledger", visibility_timeout=3, ordered=True)
async def ordered_listener(path: str):
    try:
        await gate(path)
    finally:
        note(path + ".ended")

@agent.task
async def step(ctx: Context, path: str, limits: list[str] = []):
    await ctx.step.options(limits=limits)("gate", gate, path)

@agent.task
async def pays(ctx: Context, path: str):
    await gate(path)
    note(path + ".passed")
    await ctx.step("pay", note, path + ".paid")

@agent.task
async def follow_up():
    return "sent"

@agent.task(timeout=11, max_attempts=1)
async def enqueues_async(ctx: Context, path: str):
    await gate(path)
    return (await ctx.client.tasks.enqueue("follow_up")).id

@agent.task(timeout=11, max_attempts=1)
def enqueues_in_thread(path: str):
    blocking_gate(path)
    return follow_up.delay().id

@agent.task(timeout=11, max_attempts=1, isolation="process")
def enqueues_isolated(ctx: Context, path: str):
    blocking_gate(path)
    return ctx.client.tasks.enqueue("follow_up").id

@agent.task(timeout=11, max_attempts=1)
async def enqueues_on_loop(path: str):
    await gate(path)
    return follow_up.delay().id

@agent.task(timeout=11, max_attempts=1, isolation="process")
async def enqueues_on_isolated_loop(path: str):
    await gate(path)
    return follow_up.delay().id
"""


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    """A server that only this test uses; it loses nothing when it is killed."""
    return new_server(appendonly="yes", appendfsync="always")


@pytest.fixture
def client(server: Server, namespace: str) -> Iterator[Client]:
    with connect(server.url, namespace=namespace, redis_timeout=120) as client:
        yield client


@pytest.fixture
def start(new_worker: NewWorker, tmp_path: Path) -> Callable[[str], WorkerProcess]:
    """Starts a worker with the agent above."""
    file = tmp_path / "patient.py"
    file.write_text(AGENT)
    return lambda url: new_worker(url, targets=(str(file),), beat_s=0.5, lease_s=LEASE_S)


def let_outage_last(seconds: float) -> None:
    ends_at = clock.monotonic() + seconds
    wait_until(lambda: clock.monotonic() > ends_at, what="the end of the outage")


@pytest.mark.parametrize("fault", ["pause", pytest.param("restart", marks=pytest.mark.long)])
def test_an_outage_longer_than_a_lease_repeats_no_run(
    server: Server,
    client: Client,
    start: Callable[[str], WorkerProcess],
    tmp_path: Path,
    fault: str,
) -> None:
    """Another worker is idle, and would take over whatever it could."""
    client.limits.set("two", concurrency=2)
    start(server.url)
    gates = {name: tmp_path / name for name in ("coroutine", "thread", "isolated", "step")}
    handles = [client.tasks.enqueue(name, {"path": str(path)}) for name, path in gates.items()]
    gates |= {name: tmp_path / name for name in ("limited", "listener")}
    handles.append(
        client.tasks.enqueue("coroutine", {"path": str(gates["limited"])}, limits=["two"])
    )
    client.bus.publish("news", {"path": str(gates["listener"])})
    wait_until(lambda: all(map(started, gates.values())), what="the starts")
    start(server.url)

    server.pause() if fault == "pause" else server.kill9()
    let_outage_last(1.5 * LEASE_S)
    server.resume() if fault == "pause" else server.start()
    let_outage_last(1.5 * LEASE_S)  # until the grace period is over
    for path in gates.values():
        path.touch()

    assert [handle.result(timeout=60) for handle in handles] == [None] * 5
    wait_until(lambda: not any(group.lag for group in client.bus.groups()), what="the ack")
    assert {name: len(started(path)) for name, path in gates.items()} == dict.fromkeys(gates, 1)
    assert [handle.describe().crashes for handle in handles] == [0] * 5


def test_a_worker_that_was_kept_waiting_takes_nothing_over_for_a_lease(
    server: Server, client: Client, start: Callable[[str], WorkerProcess]
) -> None:
    """An overloaded Redis gets heartbeats but answers late, and the holder may fare no better."""
    with LossyProxy(server.port) as proxy:
        worker = start(proxy.url)
        client.tasks.enqueue("review")
        held = client.tasks.claim(me="ada", names=["review"], lease=3600)
        assert held
        stalled_at = clock.monotonic()
        proxy.stall()
        wait_until(lambda: "does not answer" in worker.log(), what="a timeout")
        held.beat(0.1)
        proxy.resume()

        wait_until(lambda: "reclaimed 1 claim" in worker.log(), what="the takeover")
        assert clock.monotonic() > stalled_at + LEASE_S


def test_only_runs_that_must_be_alone_stop_before_the_lease_ends(
    server: Server, client: Client, start: Callable[[str], WorkerProcess], tmp_path: Path
) -> None:
    """A task or a step has that promise from an ordered key or a concurrency of 1."""
    client.limits.set("one", concurrency=1)
    client.limits.set("line", ordered=True)
    worker = start(server.url)
    gates = [tmp_path / name for name in ("alone", "ordered", "step", "other")]
    paths = [{"path": str(path)} for path in gates]
    handles = [
        client.tasks.enqueue("coroutine", paths[0], limits=["one:a"]),
        client.tasks.enqueue("isolated", paths[1], limits=["line:a"]),
        client.tasks.enqueue("step", paths[2] | {"limits": ["one:b"]}),
        client.tasks.enqueue("coroutine", paths[3]),
    ]
    wait_until(lambda: all(map(started, gates)), what="the starts")

    server.pause()
    wait_until(lambda: worker.log().count("it must run alone") == 3, what="three stops")
    server.resume()
    wait_until(lambda: [len(started(path)) for path in gates] == [2, 2, 2, 1], what="new runs")
    for path in gates:
        path.touch()

    assert [handle.result(timeout=60) for handle in handles] == [None] * 4
    assert [(task.attempt, task.crashes) for task in client.tasks.list()] == [(1, 0)] * 4


def test_a_run_that_must_be_alone_does_not_start_before_a_heartbeat_is_answered(
    server: Server, namespace: str, start: Callable[[str], WorkerProcess], tmp_path: Path
) -> None:
    """It would be stopped at once. Its claim takes two calls, with a partition between them."""
    first, second = tmp_path / "first", tmp_path / "second"
    with (
        connect(f"{server.url}?shards=2", namespace=namespace) as client,
        LossyProxy(server.port) as proxy,
    ):
        client.limits.set("one", concurrency=1)
        worker = start(f"{proxy.url}?shards=2")
        client.tasks.enqueue("coroutine", {"path": str(first)}, limits=["one:a"], id=new_id(1))
        wait_until(lambda: started(first), what="the first start")
        task_id = new_id(1)
        proxy.stall(task_id.encode())
        handle = client.tasks.enqueue("thread", {"path": str(second)}, limits=["one:b"], id=task_id)
        wait_until(lambda: proxy.stalled, what="the reply to the first call")
        proxy.drop_request(scripts.load("tasks/heartbeat").sha.encode(), times=1_000_000)
        worker.wait_for("it must run alone")

        proxy.resume()
        wait_until(lambda: client.tasks.get(task_id).version >= 3, what="its claim and release")

        assert not started(second)
        proxy.stop_dropping()
        first.touch()
        second.touch()
        handle.result(timeout=60)
        assert len(started(second)) == 1
        assert worker.stop() == 0


def test_a_call_that_blocks_the_loop_does_not_delay_those_stops(
    server: Server, client: Client, start: Callable[[str], WorkerProcess], tmp_path: Path
) -> None:
    """`delay` would wait for Redis on the loop, which has to stop the task and the listener."""
    client.limits.set("one", concurrency=1)
    worker = start(server.url)
    alone, ordered, blocking = (tmp_path / name for name in ("alone", "ordered", "blocking"))
    client.tasks.enqueue("thread", {"path": str(alone)}, limits=["one"])
    client.bus.publish("ledger", {"path": str(ordered)})
    client.tasks.enqueue("enqueues_on_loop", {"path": str(blocking)})
    wait_until(lambda: all(map(started, (alone, ordered, blocking))), what="the starts")

    server.pause()
    try:
        blocking.touch()
        worker.wait_for("it must run alone")
        wait_until(lambda: started(tmp_path / "ordered.ended"), what="the listener's stop")
    finally:
        server.resume()
        alone.touch()
        ordered.touch()


def test_a_worker_that_is_cut_off_starts_no_step(
    server: Server, client: Client, start: Callable[[str], WorkerProcess], tmp_path: Path
) -> None:
    """Its code goes on, but another worker has taken the task over and runs the step."""
    gate = tmp_path / "gate"
    with LossyProxy(server.port) as proxy:
        cut_off = start(proxy.url)
        handle = client.tasks.enqueue("pays", {"path": str(gate)})
        wait_until(lambda: started(gate), what="the start")
        other = start(server.url)

        proxy.refuse()
        wait_until(lambda: len(started(gate)) == 2, what="the takeover")
        gate.touch()
        handle.result(timeout=60)
        wait_until(lambda: len(started(tmp_path / "gate.passed")) == 2, what="both runs")
        proxy.accept()
        cut_off.wait_for("answers again")

        assert cut_off.stop() == 0
    assert started(tmp_path / "gate.paid") == [other.children()]


@pytest.mark.parametrize(
    "names",
    [
        ("enqueues_async", "enqueues_in_thread", "enqueues_isolated", "enqueues_on_isolated_loop"),
        pytest.param(("enqueues_on_loop",), marks=pytest.mark.long),
    ],
)
def test_calls_of_handlers_wait_for_redis_without_using_up_the_timeout(
    server: Server,
    client: Client,
    start: Callable[[str], WorkerProcess],
    tmp_path: Path,
    names: tuple[str, ...],
) -> None:
    """The outage lasts longer than a client's `redis_timeout`, and than the tasks' timeout."""
    start(server.url)
    gate = tmp_path / "gate"
    handles = [client.tasks.enqueue(name, {"path": str(gate)}) for name in names]
    wait_until(lambda: len(started(gate)) == len(names), what="the starts")

    server.kill9()
    gate.touch()
    let_outage_last(REDIS_TIMEOUT_S + 2)
    server.start()

    follow_ups = {handle.result(timeout=60) for handle in handles}
    assert {task.id for task in client.tasks.list() if task.name == "follow_up"} == follow_ups
    assert len(started(gate)) == len(names)


def test_a_claim_that_no_child_knows_is_released(
    client: Client, server: Server, new_worker: NewWorker
) -> None:
    """Its reply was lost. It would otherwise live as long as the worker."""
    worker = new_worker(server.url, name="w", beat_s=0.2, lease_s=2)
    handle = client.tasks.enqueue("unserved")
    (name,) = [view.name for view in client.workers.list()]
    request = claim_request(served=["unserved"], claimant=f"{name}/0.0:lost")
    assert client.engine.run(claim(0, request)).claims

    worker.wait_for("released 1 claim that no child process had received")

    task = handle.describe()
    assert (task.state, task.attempt, task.crashes) == ("ready", 0, 0)


def test_a_claim_whose_reply_comes_after_its_release_does_not_run(
    client: Client, server: Server, new_worker: NewWorker, tmp_path: Path
) -> None:
    """A starved child reads its replies late. The task is no longer its own by then."""
    gate = tmp_path / "gate"
    gate.touch()
    with LossyProxy(server.port) as proxy:
        worker = new_worker(proxy.url, beat_s=0.2, lease_s=2)
        proxy.stall(str(gate).encode())
        handle = client.tasks.enqueue("gated", {"path": str(gate)})
        worker.wait_for("released 1 claim that no child process had received")
        proxy.resume()

        handle.result(timeout=60)

    assert len(started(gate)) == 1


def test_a_lost_claim_is_noticed_although_redis_counts_as_many(
    client: Client, server: Server, new_worker: NewWorker, tmp_path: Path
) -> None:
    """Redis has lost a call that ended one task and claimed the next."""
    new_worker(server.url, beat_s=0.2, lease_s=2, concurrency=1)
    gate = tmp_path / "gate"
    running = client.tasks.enqueue("gated", {"path": str(gate)})
    ((_, _, fence),) = wait_until(lambda: started(gate), what="the start")
    (name,) = [view.name for view in client.workers.list()]
    ended = client.tasks.enqueue("unserved")

    client.engine.run(claim(0, claim_request(served=["unserved"], claimant=f"{name}/0.0:lost")))
    client.engine.run(release(0, [f"{running.id}|{fence}"]))

    wait_until(lambda: len(started(gate)) == 2, what="a new run in the only slot")
    wait_until(lambda: ended.describe().state == "ready", what="the release")
    gate.touch()
