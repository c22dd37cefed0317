"""Tests that a hang harms no other task, and that restarts and drains can be seen."""

from __future__ import annotations

import re
import signal
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from coordq.errors import WaitTimeout
from coordq.testing import FakeContext
from coordq.work.worker.child.containment.stuck_runs import WAITS_CHECK_S
from coordq.work.worker.child_pool import STUCK_CHILDREN_MAX
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.worker.worker_process import started

IMPATIENT = """
import coordq
from coordq.work.worker.child.containment import stuck_runs
stuck_runs.NEIGHBOURS_MAX_S = 1
agent = coordq.Agent("impatient")

@agent.task
def unused() -> None: ...
"""
TARGETS = (str(Path(__file__).with_name("hanging_tasks.py")),)


def start(client: Client, name: str, path: Path, args: Any = None, **options: Any) -> Any:
    handle = client.tasks.enqueue(name, {"path": str(path), **(args or {})}, **options)
    wait_until(lambda: started(path), what=f"the start of {name}")
    return handle


def ended(handle: Any) -> Any:
    wait_until(lambda: handle.describe().state.ended, within=120, what="the end of the task")
    return handle.describe()


@pytest.mark.long
def test_a_listener_and_a_task_that_waits_for_healthy_work_finish_beside_a_hang(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Only a wait for the stuck task is a reason to end the process early."""
    worker = new_worker(targets=TARGETS, drain_timeout_s=0, lease_s=600)
    gate = tmp_path / "gate"
    healthy = start(client, "healthy", gate)
    waiter = start(client, "waiter", tmp_path / "waiter", {"how": "result", "other": healthy.id})
    client.bus.publish("exports", {"path": str(gate)})
    wait_until(lambda: len(started(gate)) == 2)
    hung = start(client, "hang", tmp_path / "hung")

    hung.cancel()
    worker.wait_for("serves:", times=2)
    names = (healthy.id, waiter.id, "healthy_listener")
    wait_until(lambda: all(name in client.tasks.why(hung.id) for name in names))
    with pytest.raises(WaitTimeout):
        hung.result(3 * WAITS_CHECK_S)
    gate.touch()

    assert ended(hung).state == "cancelled"
    waiter.result(60)
    assert (len(started(gate)), len(started(tmp_path / "waiter"))) == (2, 1)


@pytest.mark.parametrize(
    ("name", "how"),
    [
        ("hang", "limit"),
        pytest.param("hang", "result", marks=pytest.mark.long),
        pytest.param("hang", "follow", marks=pytest.mark.long),
        pytest.param("hang", "step", marks=pytest.mark.long),
        pytest.param("hang_in_step", "step", marks=pytest.mark.long),
        pytest.param("hang_in_step", "limit", marks=pytest.mark.long),
        pytest.param("hang_in_pool", "pool", marks=pytest.mark.long),
    ],
)
def test_a_task_that_waits_for_the_stuck_one_does_not_keep_their_process(
    new_worker: NewWorker, client: Client, tmp_path: Path, name: str, how: str
) -> None:
    """Each would wait for the other for ever."""
    new_worker(targets=TARGETS, drain_timeout_s=600, lease_s=600)
    client.limits.set("account", concurrency=1)
    hung = start(client, name, tmp_path / "hung", limits=["account"] if name == "hang" else [])
    waiter = start(client, "waiter", tmp_path / "waiter", {"how": how, "other": hung.id})

    hung.cancel()

    waiter.result(60)
    assert ended(hung).state == "cancelled"
    if name == "hang" and how != "step":  # a step may be parked instead
        (restart,) = client.history.errors(waiter.id)
        assert f"{hung.id} (hang) was stuck" in restart.message


@pytest.mark.long
def test_tasks_that_wait_for_a_lock_of_the_stuck_thread_do_not_keep_their_process(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """They get an hour, which this application shortens to a second."""
    (tmp_path / "impatient.py").write_text(IMPATIENT)
    new_worker(targets=(*TARGETS, str(tmp_path / "impatient.py")), lease_s=600)
    hung = start(client, "hang_with_locks", tmp_path / "hung")
    waiter = start(client, "take_lock", tmp_path / "waiter")

    hung.cancel()

    assert (ended(hung).state, ended(waiter).state) == ("cancelled", "succeeded")
    assert "had not ended an hour later" in client.history.errors(waiter.id)[0].message


@pytest.mark.long
def test_a_listener_that_waits_for_the_stuck_task_does_not_keep_their_process(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It has no record by which its wait could be found."""
    new_worker(targets=TARGETS)
    hung = start(client, "hang", tmp_path / "hung")
    later = client.tasks.enqueue("nothing", depends_on=[hung.id])
    client.bus.publish("waits", {"path": str(tmp_path / "waiter"), "other": later.id})
    wait_until(lambda: started(tmp_path / "waiter"))

    hung.cancel()

    assert ended(hung).state == "cancelled"


@pytest.mark.long
def test_a_task_that_asks_a_stuck_listener_does_not_keep_their_process(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The answer would never come."""
    new_worker(targets=TARGETS)
    args = {"how": "ask", "other": str(tmp_path / "hung")}

    start(client, "waiter", tmp_path / "waiter", args).result(60)


@pytest.mark.long
def test_a_task_that_waits_for_the_slot_of_the_stuck_one_does_not_keep_their_process(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The successor has no slot in which the awaited task could run."""
    new_worker(targets=TARGETS, concurrency=1)
    later = client.tasks.enqueue("nothing", delay=600)
    start(client, "waiter", tmp_path / "waiter", {"how": "result", "other": later.id})
    hung = start(client, "hang", tmp_path / "hung")

    hung.cancel()

    assert ended(hung).state == "cancelled"


@pytest.mark.long
def test_only_so_many_processes_wait_for_their_healthy_tasks(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Each takes memory. The earlier ones stay, so that long tasks finish in spite of hangs."""
    worker = new_worker(targets=TARGETS, concurrency=16)
    gates = [tmp_path / f"gate{number}" for number in range(STUCK_CHILDREN_MAX + 1)]
    for number, gate in enumerate(gates):
        healthy = start(client, "healthy", gate)
        start(client, "hang", tmp_path / f"hung{number}").cancel()
        worker.wait_for("serves:", times=number + 2)

    wait_until(lambda: len(started(gates[-1])) == 2)

    assert [len(started(gate)) for gate in gates[:-1]] == [1] * STUCK_CHILDREN_MAX
    assert "such processes already" in client.history.errors(healthy.id)[0].message


@pytest.mark.long
def test_a_handler_that_holds_the_gil_uses_its_attempts_and_times_out(
    new_worker: NewWorker, client: Client
) -> None:
    """It has not crashed its worker, and must not run more often than it may."""
    handle = client.tasks.enqueue("hold_gil")
    new_worker(targets=TARGETS)

    task = ended(handle)

    assert (task.reason, task.attempt, task.crashes) == ("timeout", 2, 0)


@pytest.mark.long
def test_a_stalled_child_gets_no_drain_time(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Kubernetes answers a failed probe with SIGTERM, and then waits for the whole grace period."""
    worker = new_worker(targets=TARGETS, drain_timeout_s=3600, stall_after_s=1.5)
    handle = start(client, "block_loop", tmp_path / "blocked")

    worker.signal(signal.SIGTERM)

    assert worker.wait() == 0
    wait_until(lambda: handle.describe().state == "ready")
    assert handle.describe().attempt == 0


@pytest.mark.long
def test_every_kind_of_handler_sees_the_drain(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """A long task can then stop at a safe point, before it is interrupted."""
    worker = new_worker(targets=TARGETS, drain_timeout_s=3600, stall_after_s=3600, lease_s=600)
    names = ("drain_def", "drain_async", "drain_isolated")
    handles = [start(client, name, tmp_path / name) for name in names]
    client.bus.publish("drains", {"path": str(tmp_path / "listener")})
    wait_until(lambda: started(tmp_path / "listener"))

    worker.signal(signal.SIGTERM)

    assert worker.wait() == 0
    assert [handle.describe().state for handle in handles] == ["succeeded"] * 3


def test_a_fake_context_drains_when_the_test_says_so() -> None:
    """The code for a deploy can be tested without a worker."""
    ctx = FakeContext()
    before = ctx.draining
    ctx.draining = True

    assert (before, ctx.draining, FakeContext(draining=True).draining) == (False, True, True)


@pytest.mark.long
def test_every_restart_is_in_the_history(
    new_worker: NewWorker, shell: Shell, client: Client, tmp_path: Path
) -> None:
    """A task with one attempt may have done its work several times."""
    gate = tmp_path / "gate"
    handle = client.tasks.enqueue("healthy", {"path": str(gate)})
    for starts, number in enumerate((signal.SIGTERM, signal.SIGQUIT), 1):
        worker = new_worker(targets=TARGETS, drain_timeout_s=0, lease_s=600)
        wait_until(lambda: len(started(gate)) == starts)  # noqa: B023 - it is called at once
        worker.signal(number)
        worker.wait()
    gate.touch()
    new_worker(targets=TARGETS, lease_s=600)
    handle.result(60)

    errors = client.history.get(handle.id).errors
    assert [(error.attempt, error.reason) for error in errors] == [(1, "interrupted")] * 2
    shown = shell("show", handle.id).stdout
    assert re.search(r"restarts\W+2", shown)
    assert "its worker process was shutting down" in shown


@pytest.mark.long
def test_a_blocked_timeout_is_retried_as_the_agent_that_ran_the_task_declares(
    new_worker: NewWorker, client: Client
) -> None:
    """Another agent of the worker has a task of the same name that is never retried."""
    new_worker(targets=TARGETS, lease_s=600)

    assert client.tasks.enqueue("shared_name", assignee="hanging").result(90) == 2
