"""Tests of tasks that wait: they occupy no slot, and continue at the same call."""

from __future__ import annotations

import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coordq import Client, connect
from coordq.base.ids import child_id, new_id
from coordq.engine.async_engine import AsyncEngine
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.handlers.middleware import Middleware
from coordq.work.tasks.calls import approvals_and_signals
from coordq.work.tasks.model import Task
from tests.approvals import approve_pending
from tests.claims import claim_of, error_of, outcome_of
from tests.fixtures.processes import NewThreadWorker, NewWorker
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.worker.child.suspending_tasks import kinds, lasting
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.integration


def state_of(client: Client, task_id: str) -> str:
    return client.tasks.get(task_id).state.value


def wait_until_suspended(client: Client, task_id: str, *, times: int = 1) -> None:
    """Wait until a task is suspended for the given time."""
    wait_until(
        lambda: (
            state_of(client, task_id) == "suspended"
            and kinds(client, task_id).count("suspended") == times
        ),
        what="the suspension",
    )


def ended(client: Client, task_id: str) -> Task:
    """Wait until a task has ended, and return it."""
    wait_until(lambda: client.tasks.get(task_id).state.ended, what="the end")
    return client.tasks.get(task_id)


def approve(client: Client, task_id: str, **options: Any) -> None:
    """Answer the approval request of a task."""
    answer: Any = {"approved": True, "by": "ann"} | options
    client.engine.run(approvals_and_signals.resolve_approval(task_id, **answer))


def send_signal(client: Client, name: str, value: Any) -> None:
    client.engine.run(approvals_and_signals.send_signal(0, name, value, nonce=new_id()))


@pytest.mark.long
@pytest.mark.parametrize("task", ["parent", "sync_parent", "apart_parent"])
def test_task_and_its_children_need_only_one_slot(
    new_worker: NewWorker, client: Client, tmp_path: Path, task: str
) -> None:
    """If a suspended task occupied a slot, its children would wait forever."""
    lasting(new_worker, tmp_path, concurrency=1)

    handle = client.tasks.enqueue(task, {"texts": ["a", "b", "c"]})

    assert handle.result(timeout=60) == ["a", "b", "c"]
    assert (handle.describe().attempt, handle.describe().crashes) == (1, 0)
    assert "suspended" in kinds(client, handle.id)
    children = [child_id(handle.id, key) for key in ("echo", "echo#2", "echo#3")]
    assert [kinds(client, child).count("running") for child in children] == [1, 1, 1]


def test_handler_runs_again_after_each_wait(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """Earlier waits return their values at once."""
    lasting(new_thread_worker, tmp_path)
    gate = tmp_path / "gate"
    handle = client.tasks.enqueue("patient", {"path": str(gate)})

    wait_until_suspended(client, handle.id)
    approve(client, handle.id, value={"max": 3})
    wait_until_suspended(client, handle.id, times=2)
    send_signal(client, "go", "now")

    assert handle.result(timeout=60) == [{"max": 3}, "now", 1]
    assert len(started(gate)) == 3


@pytest.mark.long
def test_suspended_task_survives_crashes_of_its_worker_and_of_redis(
    new_worker: NewWorker, new_server: Callable[..., Server], namespace: str, tmp_path: Path
) -> None:
    """A person may take days to approve."""
    server = new_server(appendonly="yes", appendfsync="always")
    gate = tmp_path / "gate"
    with connect(server.url, namespace=namespace, redis_timeout=120) as client:
        worker = lasting(new_worker, tmp_path, url=server.url)
        handle = client.tasks.enqueue("patient", {"path": str(gate)})
        wait_until_suspended(client, handle.id)
        worker.signal_all(signal.SIGKILL)
        server.kill9()
        server.start()

        approve(client, handle.id, value=1)
        lasting(new_worker, tmp_path, url=server.url)
        wait_until_suspended(client, handle.id, times=2)
        send_signal(client, "go", 2)

        assert handle.result(timeout=60) == [1, 2, 1]


@pytest.mark.long
def test_no_suspended_task_is_lost_when_processes_are_killed_under_load(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Each parent gets the results of its own children."""
    worker = lasting(new_worker, tmp_path, processes=2, concurrency=10)
    texts = [[f"{parent}.{child}" for child in range(4)] for parent in range(40)]
    names = ["parent", "sync_parent"]
    handles = client.tasks.enqueue_many(
        [(names[at % 2], {"texts": each}) for at, each in enumerate(texts)]
    )

    for victim, some in zip(worker.children(), (30, 60), strict=True):
        wait_until(partial(_succeeded, client, some), what=f"{some} successes")
        worker.signal(signal.SIGKILL, pid=victim)
    worker.wait_for("serves:", times=4)

    assert [handle.result(timeout=60) for handle in handles] == texts
    stats = client.queues.get("default")
    assert (stats.succeeded, stats.failed, stats.running, stats.ready) == (200, 0, 0, 0)


def _succeeded(client: Client, some: int) -> bool:
    return client.queues.get("default").succeeded > some


def test_rejection_and_timeout_raise_exceptions(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """If the handler does not catch them, the attempt fails; the error tells who rejected it."""
    lasting(new_thread_worker, tmp_path)
    rejected = client.tasks.enqueue("patient", {"path": str(tmp_path / "x")}, max_attempts=1)
    wait_until_suspended(client, rejected.id)

    approve(client, rejected.id, approved=False, by="bob", note="too dear")

    assert client.tasks.run("impatient", wait_timeout=60) == "wait-expired"
    error = ended(client, rejected.id).error or {}
    assert error["type"] == "ApprovalRejected"
    assert "bob" in error["message"]
    assert "too dear" in error["message"]


def test_waiting_for_a_task_may_have_a_timeout(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """The child goes on. Later runs of the handler get the same timeout error."""
    lasting(new_thread_worker, tmp_path)
    handle = client.tasks.enqueue("hasty")

    assert handle.result(timeout=60) == ["wait-expired", "b"]
    wait_until_suspended(client, child_id(handle.id, "sleeper"))


def test_sleeping_task_occupies_no_slot_and_costs_no_attempt(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """Two tasks sleep at the same time, and a third one runs in the only slot."""
    lasting(new_thread_worker, tmp_path, concurrency=1)
    sleepers = [client.tasks.enqueue("sleeper", {"seconds": 2}) for _ in range(2)]
    for handle in sleepers:
        wait_until(partial(_has_slept, client, handle.id), what="the sleep")

    assert client.tasks.run("echo", {"text": "between"}, wait_timeout=60) == "between"
    assert [handle.result(timeout=60) for handle in sleepers] == [1, 1]


def _has_slept(client: Client, task_id: str) -> bool:
    """Return whether a task was suspended; it may have ended."""
    return "suspended" in kinds(client, task_id)


@pytest.mark.long
@pytest.mark.parametrize("task", ["greedy", "greedier", "sync_greedy"])
def test_handler_that_catches_its_suspension_has_no_effect(
    new_worker: NewWorker, client: Client, tmp_path: Path, task: str
) -> None:
    """Its result or exception is ignored, and its context does nothing more."""
    worker = lasting(new_worker, tmp_path)
    gate = tmp_path / "gate"
    handle = client.tasks.enqueue(task, {"path": str(gate)} if task == "greedier" else {})

    wait_until_suspended(client, handle.id)
    approve(client, handle.id, value="yes")

    assert handle.result(timeout=60) == "approved"
    assert len(started(gate)) == (task == "greedier")
    if task != "greedier":
        worker.wait_for("caught the exception that suspends it")


@pytest.mark.long
@pytest.mark.parametrize("task", ["together", "grouped"])
def test_parallel_waits_are_handled_one_by_one(
    new_worker: NewWorker, client: Client, tmp_path: Path, task: str
) -> None:
    """The first one suspends the run; the second one starts when the first has ended."""
    worker = lasting(new_worker, tmp_path)
    handle = client.tasks.enqueue(task)

    wait_until_suspended(client, handle.id)
    approve(client, handle.id, value=1, key="a")
    wait_until_suspended(client, handle.id, times=2)
    approve(client, handle.id, value=2, key="b")

    assert [one["value"] for one in handle.result(timeout=60)] == [1, 2]
    assert "caught the exception that suspends it" not in worker.log()


def test_failed_children_raise_exceptions_or_return_errors(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """Results have the order of the ids; a single id has a single result."""
    lasting(new_thread_worker, tmp_path)
    settled = client.tasks.enqueue("settled")
    unsettled = client.tasks.enqueue("unsettled")

    assert settled.result(timeout=60) == ["good", "task-failed", "good"]
    error = ended(client, unsettled.id).error or {}
    assert (error["type"], "ValueError: no" in error["message"]) == ("TaskFailed", True)
    # A retry of only the parent would find the same failed child.
    assert "Retry the awaited task first" in client.tasks.why(unsettled.id)


def test_task_that_waits_for_itself_ends_as_a_dead_letter(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """Otherwise it would be suspended forever."""
    lasting(new_thread_worker, tmp_path)
    handle = client.tasks.enqueue("selfish")

    assert ended(client, handle.id).reason == "dependency-cycle"


def test_middleware_is_told_that_a_run_is_suspended(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """That is neither a success nor a failure: a tracer closes its span."""
    lasting(new_thread_worker, tmp_path)
    handle = client.tasks.enqueue("observed")
    wait_until_suspended(client, handle.id)
    approve(client, handle.id, value="yes")
    handle.result(timeout=60)

    assert client.tasks.logs(handle.id) == [
        "after_run Suspended",
        "on_suspend approval ok",
        "approved by ann",
        "after_run NoneType",
    ]


def test_hook_of_a_sync_handler_cannot_block_the_event_loop() -> None:
    """Hooks run on the event loop: a blocking call there would wait for itself."""

    class Asks(Middleware):
        def before_run(self, ctx: Context, args: Any) -> None:
            ctx.sleep(1)  # type: ignore[unused-coroutine]

    def noop() -> None: ...

    agent = Agent("a", middleware=[Asks()])
    task = agent.task(noop)

    def no_engine() -> AsyncEngine:
        raise AssertionError("nothing may be sent")

    error = error_of(outcome_of(agent, claim_of(task), engine=no_engine))
    assert "on the event loop" in error["message"]


def test_a_task_waits_for_one_of_another_shard(
    new_thread_worker: NewThreadWorker, redis_url: str, namespace: str, tmp_path: Path
) -> None:
    """The worker passes the news on; there is no supervisor."""
    url = f"{redis_url}?ns={namespace}&shards=2"
    with connect(url) as client:
        lasting(new_thread_worker, tmp_path, url=url)
        far = client.tasks.enqueue("echo", {"text": "x"}, id=new_id(1), delay=3600)
        handle = client.tasks.enqueue("waiter", {"ids": [far.id]}, id=new_id(0))
        wait_until(lambda: handle.describe().state == "suspended", what="the wait")
        client.tasks.retry(far.id)

        done = ended(client, handle.id)

        assert (done.state, done.attempt) == ("succeeded", 1)


@pytest.mark.long
def test_a_loop_that_is_killed_after_a_checkpoint_asks_and_spawns_anew(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Each run is a process of its own, and all must agree on the places of the calls."""
    lasting(new_worker, tmp_path, concurrency=1)
    handle = client.tasks.enqueue("killed_loop")

    for times, region in enumerate(("eu", "us"), 1):
        wait_until_suspended(client, handle.id, times=times)
        approve_pending(client, handle.id, value=region)

    assert handle.result(timeout=60) == ["eu", "us"]
