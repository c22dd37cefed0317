"""Tests that a handler continues from its last checkpoint."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from coordq import Client, Flow
from coordq.engine import keys
from coordq.work.tasks.calls.enqueue import enqueue
from coordq.work.tasks.options.backoff import Backoff
from coordq.work.tasks.result_refs import attach_inputs
from coordq.work.tasks.task_builder import TaskBuilder
from tests.fixtures.processes import NewThreadWorker, NewWorker
from tests.waiting import wait_until
from tests.work.worker.child.suspending_tasks import kinds, lasting
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("task", ["steps", "sync_steps"])
def test_killed_run_continues_after_its_last_checkpoint(
    new_worker: NewWorker, client: Client, tmp_path: Path, task: str
) -> None:
    """The steps before the checkpoint are not repeated."""
    worker = lasting(new_worker, tmp_path)
    gate = tmp_path / "gate"
    handle = client.tasks.enqueue(task, {"path": str(gate)})
    wait_until(lambda: len(started(gate)) == 2, what="two steps")
    wait_until(lambda: _state(client, handle.id) == b"[0,1]", what="the checkpoint")

    worker.signal(signal.SIGKILL, pid=worker.children()[0])
    worker.wait_for("serves:", times=2)
    gate.touch()

    assert handle.result(timeout=60) == [0, 1, 2, 3]
    assert [step for _, _, step in started(gate)] == [0, 1, 2, 3]
    assert len({pid for pid, _, _ in started(gate)}) == 2


def _state(client: Client, task_id: str) -> bytes | None:
    root = keys.root(client.namespace, 0)
    state: bytes | None = client.engine.execute(0, "HGET", keys.checkpoint(root, task_id), "state")
    return state


@pytest.mark.long
def test_checkpoint_of_a_failed_attempt_is_there_in_the_next_isolated_process(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Isolated handlers go on where they were, too."""
    lasting(new_worker, tmp_path)

    result = client.tasks.run("apart", {"path": ""}, backoff=Backoff.fixed(0), wait_timeout=60)

    assert result == [{"first": 1}, 2]


@pytest.mark.long
@pytest.mark.parametrize("task", ["late", "sync_late", "apart_late"])
def test_checkpoint_of_a_lost_claim_stops_the_handler(
    new_worker: NewWorker, client: Client, tmp_path: Path, task: str
) -> None:
    """Another worker may have the task by now; the rest must not be done twice."""
    lasting(new_worker, tmp_path)
    gate = tmp_path / "gate"
    handle = client.tasks.enqueue(task, {"path": str(gate)})
    ((_, _, fence),) = wait_until(lambda: started(gate), what="the start")
    lease = keys.lease(keys.root(client.namespace, 0))
    client.engine.execute(0, "ZREM", lease, f"{handle.id}|{fence}")

    gate.touch()

    wait_until(lambda: "stale-outcome" in kinds(client, handle.id), what="the refusal")
    assert [fence] == [last for _, _, last in started(gate)], "it did not pass the checkpoint"


def test_inputs_are_loaded_before_arguments_are_checked(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """Results of other tasks are inserted into the arguments."""
    lasting(new_thread_worker, tmp_path)
    flow = Flow("inputs")
    first = flow.task("echo", {"text": "a"})
    second = flow.task("joined", {"parts": [1]}, key="second")
    broken = flow.task("broken")
    inputs = {"parts": [first, broken], "page": second, "why": broken.error}
    flow.returns(flow.task("joined", inputs, if_failed="continue"))

    found = client.flows.run(flow).result(timeout=60)

    assert found["parts"] == ["a", None]
    assert found["page"] == {"parts": [1], "page": None, "why": None}
    assert found["why"]["message"] == "no"


def test_missing_input_fails_the_task_at_once(
    new_thread_worker: NewThreadWorker, client: Client, tmp_path: Path
) -> None:
    """Another attempt would not help. The message names the missing task."""
    lasting(new_thread_worker, tmp_path)
    gone = client.tasks.enqueue("echo", {"text": "a"})
    gone.result(timeout=60)
    client.engine.execute(0, "DEL", keys.task(keys.root(client.namespace, 0), gone.id))

    request = TaskBuilder(1).build("joined", {}, {})
    client.engine.run(enqueue(request._replace(args=attach_inputs(b"{}", {"parts": [gone.id]}))))

    wait_until(lambda: client.tasks.get(request.id).state == "failed", what="the end")
    task = client.tasks.get(request.id)
    assert (task.reason, task.attempt) == ("input-not-found", 1)
    assert gone.id in (task.error or {})["message"]
