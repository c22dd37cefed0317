"""Tests that a worker ends in stages without losing tasks or attempts."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from coordq import Client
from coordq.work.process import shutdown
from coordq.work.worker.child import drain
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess, started


@pytest.fixture
def gate(tmp_path: Path) -> Path:
    """The file that the running tasks of a test wait for."""
    return tmp_path / "gate"


def test_sigterm_lets_running_tasks_finish(
    new_worker: NewWorker, client: Client, gate: Path
) -> None:
    """A deployment interrupts no work."""
    worker = new_worker(concurrency=2)
    running = client.tasks.enqueue_many([("gated", {"path": str(gate)})] * 2)
    wait_until(lambda: len(started(gate)) == 2, what="the starts")

    worker.signal(signal.SIGTERM)
    wait_until(lambda: _states(client) == ["draining"], what="the children to drain as well")
    later = client.tasks.enqueue("echo", {"text": "not here"})
    gate.touch()

    assert worker.wait() == 0
    assert [handle.result(timeout=60) for handle in running] == [1, 1]
    assert later.describe().state == "ready", "a draining worker claims nothing"


def test_draining_worker_keeps_its_leases(
    new_worker: NewWorker, client: Client, gate: Path
) -> None:
    """It sends heartbeats until the last task has ended; else another worker would start it."""
    worker = new_worker(beat_s=0.2, lease_s=2.5)
    new_worker(beat_s=0.2, lease_s=2.5, concurrency=1)
    client.tasks.enqueue_many([("gated", {"path": str(gate)})] * 4)
    wait_until(lambda: len(started(gate)) == 4, what="the starts")

    worker.signal(signal.SIGTERM)
    worker.wait_for("draining")
    wait_until(lambda: _beats(worker, client) >= 25, what="heartbeats for two leases")
    gate.touch()

    assert worker.wait() == 0
    assert len(started(gate)) == 4


def test_second_sigterm_releases_running_tasks(
    new_worker: NewWorker, client: Client, gate: Path
) -> None:
    """The tasks get their attempts back."""
    worker = new_worker()
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    worker.signal(signal.SIGTERM)
    worker.wait_for("draining")
    worker.signal(signal.SIGTERM)

    assert worker.wait() == 0
    assert (handle.describe().state, handle.describe().attempt, handle.describe().crashes) == (
        "ready",
        0,
        0,
    )


def test_drain_timeout_releases_running_tasks(
    new_worker: NewWorker, client: Client, gate: Path
) -> None:
    """Orchestrators send SIGKILL some time after SIGTERM; the tasks must be released by then."""
    worker = new_worker(drain_timeout_s=0.3)
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    worker.signal(signal.SIGTERM)

    assert worker.wait() == 0
    assert (handle.describe().state, handle.describe().attempt) == ("ready", 0)


def test_blocked_thread_does_not_keep_the_worker_from_ending(
    new_worker: NewWorker, client: Client, gate: Path
) -> None:
    """A thread cannot be stopped, but its process can, once the task is back in its queue."""
    worker = new_worker(drain_timeout_s=600)
    handle = client.tasks.enqueue("blocking", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    worker.signal(signal.SIGINT)
    worker.wait_for("Waiting up to 10m for 1 task to finish. Press Ctrl-C again to interrupt")
    worker.signal(signal.SIGINT)

    assert worker.wait() == 0
    assert "Interrupting 1 task" in worker.log()
    assert "is stuck" not in worker.log()
    assert (handle.describe().state, handle.describe().attempt) == ("ready", 0)


def test_a_stopping_child_has_time_to_spare_before_it_is_killed() -> None:
    """A busy machine needs that time, as do the hooks of a task with a blocked thread."""
    longest_wait_s = drain.CANCELLED_S + drain.FINALLY_S + drain.LAST_COMMIT_S

    assert shutdown.STOP_S - longest_wait_s >= 2.5


def test_sigquit_ends_everything_at_once(new_worker: NewWorker, client: Client, gate: Path) -> None:
    """The parent kills its children and releases their claims without counting crashes."""
    worker = new_worker(processes=2)
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    worker.signal(signal.SIGQUIT)

    assert worker.wait() == 1, "it was forced"
    assert (handle.describe().state, handle.describe().attempt, handle.describe().crashes) == (
        "ready",
        0,
        0,
    )


def test_ctrl_c_in_a_terminal_drains(new_worker: NewWorker, client: Client, gate: Path) -> None:
    """A terminal sends SIGINT to parent and children alike; only the parent may act on it."""
    worker = new_worker(processes=2)
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    worker.signal_all(signal.SIGINT)
    worker.wait_for("draining")
    gate.touch()

    assert worker.wait() == 0
    assert handle.result(timeout=60) == 1
    assert "Traceback" not in worker.log()


def test_child_that_receives_sigterm_is_replaced(
    new_worker: NewWorker, client: Client, gate: Path
) -> None:
    """It finishes its tasks while the new one takes over."""
    worker = new_worker()
    (child,) = worker.children()
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    worker.signal(signal.SIGTERM, pid=child)
    worker.wait_for("serves:", times=2)
    assert client.tasks.run("pid", timeout=10) == worker.children()[1]
    gate.touch()

    assert handle.result(timeout=60) == 1


def _states(client: Client) -> list[str]:
    """Return the states that workers report; a parent reports it after it told its children."""
    return [worker.info["state"] for worker in client.workers.list()]


def _beats(worker: WorkerProcess, client: Client) -> int:
    """Count the heartbeats of the worker since the first call."""
    from coordq.engine import keys

    key = keys.workers(keys.root(client.namespace, 0))
    rows = client.engine.execute(0, "ZRANGE", key, 0, -1, "WITHSCORES")
    names = [name.decode() for name in rows[::2]]
    at = next(i for i, name in enumerate(names) if f".{worker.pid}-" in name)
    seen: set[float] = worker.__dict__.setdefault("seen", set())
    seen.add(float(rows[2 * at + 1]))
    return len(seen)
