"""Tests that tasks survive when processes crash, freeze or hang."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.work.tasks.calls.claim import ClaimRequest, claim
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess, started

SHORT = {"beat_s": 0.3, "lease_s": 5.0}
"""Short enough to wait for, and longer than the machine may pause."""
LONG_S = 600.0
"""A lease that no test here waits for."""


def events(client: Client, task_id: str) -> list[str]:
    """Return the kinds of all events of a task, in order."""
    return [event.kind for event in client.events() if event.subject == task_id]


# -- a child dies ---------------------------------------------------------------------------------


@pytest.mark.quick
def test_tasks_of_a_killed_child_run_elsewhere_at_once(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Not after the lease of ten minutes: the parent notices the crash and releases the claims."""
    worker = new_worker(processes=2, concurrency=4, lease_s=LONG_S)
    gate = tmp_path / "gate"
    handles = client.tasks.enqueue_many([("gated", {"path": str(gate)})] * 4)
    wait_until(lambda: len(started(gate)) == 4, what="four starts")
    victim = started(gate)[0][0]
    lost = sum(pid == victim for pid, _, _ in started(gate))

    worker.signal(signal.SIGKILL, pid=victim)
    wait_until(lambda: len(started(gate)) >= 4 + lost, what="the second starts")
    gate.touch()

    assert [handle.result(timeout=60) for handle in handles] == [1] * 4, "no attempt was spent"


def test_killed_child_is_replaced(new_worker: NewWorker, client: Client) -> None:
    """A worker keeps its capacity."""
    worker = new_worker()
    (first,) = worker.children()

    worker.signal(signal.SIGKILL, pid=first)
    worker.wait_for("serves:", times=2)

    assert client.tasks.run("pid", timeout=10) == worker.children()[1]


def test_no_task_is_lost_when_a_child_is_killed_under_load(
    new_worker: NewWorker, client: Client
) -> None:
    """Claims and results in transit and a full claim table: all tasks come back."""
    worker = new_worker(processes=2, concurrency=20)
    handles = []
    for _ in range(6):
        handles += client.tasks.enqueue_many([("echo", {"text": "x"})] * 500)
    wait_until(lambda: client.queues.get("default").succeeded > 200, what="some successes")

    worker.signal(signal.SIGKILL, pid=worker.children()[0])

    wait_until(lambda: client.queues.get("default").succeeded == 3000, within=200, what="all done")
    stats = client.queues.get("default")
    assert (stats.ready, stats.running, stats.failed) == (0, 0, 0)


def test_task_that_kills_its_workers_becomes_a_dead_letter(
    new_worker: NewWorker, client: Client
) -> None:
    """After three crashes; otherwise one bad input would crash workers again and again."""
    worker = new_worker(concurrency=4)

    handle = client.tasks.enqueue("deadly")

    wait_until(lambda: handle.describe().state == "failed", within=120, what="the third crash")
    assert handle.describe().reason == "poison"
    worker.wait_for(f"a crash counted for {handle.id}")


def test_tasks_beside_a_deadly_one_succeed(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """They share its first two crashes and then take turns, so the cause is found."""
    new_worker(concurrency=8)
    gate = tmp_path / "gate"
    innocent = client.tasks.enqueue_many([("gated", {"path": str(gate)})] * 5)
    wait_until(lambda: len(started(gate)) == 5, what="five starts")

    deadly = client.tasks.enqueue("deadly")
    wait_until(lambda: len(started(gate)) > 5, what="a start after the first death")
    gate.touch()

    wait_until(lambda: deadly.describe().state == "failed", within=120, what="the third crash")
    assert [handle.result(timeout=60) for handle in innocent] == [1] * 5
    assert max(handle.describe().crashes for handle in innocent) < 3


LONG_RUNS = """
import asyncio, os, pathlib
from coordq import Agent, Context

agent = Agent("long")
folder = pathlib.Path(__file__).parent

async def work(number):
    (folder / f"{os.getpid()}-{number}").touch()
    while not (folder / "gate").exists():
        await asyncio.sleep(0.05)

async def store():
    pass

@agent.task(max_attempts=1)
async def healthy(number: int) -> None:
    await work(number)

@agent.on("news", max_deliveries=1, concurrency=40)
async def listen(body: int) -> None:
    await work(body)

@agent.task(max_attempts=1)
async def resuming(ctx: Context) -> None:
    await ctx.step("first", work, 0)
    await ctx.sleep(3)
    (folder / "resumed").touch()
    await ctx.step("second", asyncio.sleep, 3600)

@agent.task
async def deadly(ctx: Context) -> None:
    (folder / f"deadly-{os.getpid()}").touch()
    for _ in folder.glob("deadly-*"):
        await ctx.step("store", store)
    await asyncio.sleep(0.6)
    os._exit(1)
"""


def start_long_runs(new_worker: NewWorker, folder: Path) -> WorkerProcess:
    """Start a worker in which a suspect's first head start is a quarter of a second."""
    (folder / "long_runs.py").write_text(LONG_RUNS)
    return new_worker(targets=(str(folder / "long_runs.py"),), concurrency=40)


def wait_for_long_runs(worker: WorkerProcess, folder: Path, amount: int) -> None:
    """Wait until that many healthy handlers run at once in the newest child."""
    wait_until(
        lambda: len(list(folder.glob(f"{worker.children()[-1]}-*"))) == amount,
        within=90,
        what="all handlers to run at once",
    )


@pytest.mark.long
@pytest.mark.parametrize("kind", ["tasks", "messages"])
def test_suspects_run_together_again_and_survive_further_crashes(
    new_worker: NewWorker, client: Client, tmp_path: Path, kind: str
) -> None:
    """None of them ends before all run, and each has only one attempt or delivery."""
    worker = start_long_runs(new_worker, tmp_path)
    for number in range(4):
        if kind == "tasks":
            client.tasks.enqueue("healthy", {"number": number})
        else:
            client.bus.publish("news", number)

    for children in (2, 3, 4):
        wait_for_long_runs(worker, tmp_path, 4)
        worker.signal(signal.SIGKILL, pid=worker.children()[-1])
        worker.wait_for("serves:", times=children)

    wait_for_long_runs(worker, tmp_path, 4)


def test_a_suspect_that_resumes_after_a_wait_does_not_run_as_the_only_suspect(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It would make others wait for its head start, and take the blame for the next crash."""
    worker = start_long_runs(new_worker, tmp_path)
    handle = client.tasks.enqueue("resuming")
    for children in (2, 3):
        wait_for_long_runs(worker, tmp_path, 1)
        worker.signal(signal.SIGKILL, pid=worker.children()[-1])
        worker.wait_for("serves:", times=children)
    (tmp_path / "gate").touch()
    wait_until((tmp_path / "resumed").exists, what="the run after the wait")

    (tmp_path / "resumed").unlink()
    worker.signal(signal.SIGKILL, pid=worker.children()[-1])

    wait_until(lambda: (tmp_path / "resumed").exists() or handle.describe().state == "failed")
    assert (handle.describe().state, handle.describe().crashes) == ("running", 2)


@pytest.mark.long
def test_the_only_suspect_is_not_blamed_for_the_crashes_of_a_new_task(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It has survived an earlier culprit, and still runs when the next one arrives."""
    worker = start_long_runs(new_worker, tmp_path)
    innocent = client.tasks.enqueue("healthy", {"number": 0})
    for children in (2, 3):
        wait_for_long_runs(worker, tmp_path, 1)
        worker.signal(signal.SIGKILL, pid=worker.children()[-1])
        worker.wait_for("serves:", times=children)
    wait_for_long_runs(worker, tmp_path, 1)
    assert "it is a suspect" in client.tasks.why(innocent.id)

    deadly = client.tasks.enqueue("deadly")
    wait_until(lambda: deadly.describe().state == "failed", within=120, what="the dead letter")
    (tmp_path / "gate").touch()

    assert innocent.result(timeout=60) is None


@pytest.mark.long
def test_a_deadly_task_is_found_among_tasks_that_do_not_end(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It stores a new step before each crash, and outlives its first head start."""
    worker = start_long_runs(new_worker, tmp_path)
    healthy = [("healthy", {"number": number}) for number in range(6)]
    handles = client.tasks.enqueue_many([*healthy[:3], ("deadly", {}), *healthy[3:]])
    deadly = handles.pop(3)

    wait_until(lambda: deadly.describe().state == "failed", within=120, what="the dead letter")
    wait_for_long_runs(worker, tmp_path, 6)
    (tmp_path / "gate").touch()

    assert deadly.describe().reason == "poison"
    assert [handle.result(timeout=60) for handle in handles] == [None] * 6


def test_handler_that_exits_counts_as_a_crash(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """os._exit(0) looks like a success, but the child has not announced its exit."""
    (tmp_path / "quitter.py").write_text(
        "import os\n"
        "from coordq.work.handlers.agent import Agent\n"
        "agent = Agent('quitter')\n"
        "@agent.task\n"
        "async def leave() -> None:\n"
        "    os._exit(0)\n"
    )
    new_worker(targets=(str(tmp_path / "quitter.py"),))

    handle = client.tasks.enqueue("leave")

    wait_until(lambda: handle.describe().state == "failed", within=120, what="the third crash")
    assert handle.describe().reason == "poison"


# -- the parent dies ------------------------------------------------------------------------------


def test_orphaned_child_releases_its_claims(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """After kill -9 of the parent nothing extends the leases, so the child must stop."""
    worker = new_worker()
    handle = client.tasks.enqueue("gated", {"path": str(tmp_path / "gate")})
    wait_until(lambda: started(tmp_path / "gate"), what="the start")

    worker.signal(signal.SIGKILL)

    wait_until(lambda: handle.describe().state == "ready", what="the task to be back")
    assert handle.describe().attempt == 0
    assert "released" in events(client, handle.id)


@pytest.mark.quick
def test_orphaned_child_ends(new_worker: NewWorker, client: Client, tmp_path: Path) -> None:
    """Also when a handler in a thread does not stop."""
    worker = new_worker()
    (child,) = worker.children()
    client.tasks.enqueue("blocking", {"path": str(tmp_path / "gate")})
    wait_until(lambda: started(tmp_path / "gate"), what="the start")

    worker.signal(signal.SIGKILL)
    worker.wait()

    wait_until(lambda: not _exists(child), what="the child's end")


def test_tasks_of_a_killed_worker_run_after_their_lease(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """After a power failure nothing is released: the next worker claims it when the lease ends."""
    worker = new_worker(**SHORT)
    handle = client.tasks.enqueue("gated", {"path": str(tmp_path / "gate")})
    wait_until(lambda: started(tmp_path / "gate"), what="the start")
    other = new_worker(**SHORT)

    worker.signal_all(signal.SIGKILL)
    wait_until(lambda: len(started(tmp_path / "gate")) == 2, what="the second start")
    (tmp_path / "gate").touch()

    assert handle.result(timeout=60) == 1
    assert started(tmp_path / "gate")[1][0] in other.children()
    assert "lease-expired" in events(client, handle.id)


# -- a process freezes ----------------------------------------------------------------------------


@pytest.mark.quick
def test_worker_that_wakes_after_its_lease_is_refused(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """After two leases of SIGSTOP another worker has the task, and the events show it."""
    worker = new_worker(**SHORT)
    gate = tmp_path / "gate"
    handle = client.tasks.enqueue("blocking", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    worker.signal_all(signal.SIGSTOP)
    new_worker(**SHORT)
    wait_until(lambda: len(started(gate)) == 2, what="the start elsewhere")
    worker.signal_all(signal.SIGCONT)

    wait_until(lambda: "stale-outcome" in events(client, handle.id), what="the refusal")
    gate.touch()
    assert handle.result(timeout=60) == "done"
    kinds = events(client, handle.id)
    assert kinds.count("succeeded") == 1
    assert "lease-expired" in kinds


def test_blocked_child_keeps_its_leases(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """A handler that blocks the event loop is slow, not dead: its task runs once."""
    new_worker(beat_s=0.3, lease_s=LONG_S)
    path = tmp_path / "rude"

    handle = client.tasks.enqueue("rude", {"path": str(path), "seconds": 200.0})
    wait_until(lambda: started(path), what="the start")
    first = _lease_end_ms(client)
    wait_until(lambda: _lease_end_ms(client) > first + 4_000, what="an extended lease")
    path.touch()

    assert handle.result(timeout=60) == "done"
    assert len(started(path)) == 1


def test_blocked_child_is_reported_as_stalled(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """An operator can tell a busy worker from a blocked one."""
    worker = new_worker(stall_after_s=1.5)
    path = tmp_path / "rude"

    handle = client.tasks.enqueue("rude", {"path": str(path), "seconds": 200.0})
    worker.wait_for("is stalled")

    wait_until(
        lambda: any(event.kind == "worker-stalled" for event in client.events()),
        what="the event",
    )
    path.touch()
    assert handle.result(timeout=60) == "done"
    worker.wait_for("runs again")


def test_stalled_child_is_killed_with_stall_policy_kill(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The other tasks of the child are worth more than the one that hangs."""
    worker = new_worker(stall_after_s=1.5, stall_policy="kill")
    (child,) = worker.children()

    client.tasks.enqueue("rude", {"path": str(tmp_path / "rude"), "seconds": 200.0})

    wait_until(lambda: not _exists(child), what="the child's end")
    worker.wait_for("serves:", times=2)


@pytest.mark.long
def test_handler_that_blocks_past_its_timeout_is_blamed_alone(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Only the parent can enforce the timeout of a handler that never awaits."""
    worker = new_worker()
    (child,) = worker.children()
    gate = tmp_path / "gate"
    beside = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    rude = {"path": str(tmp_path / "rude"), "seconds": 200.0}
    handle = client.tasks.enqueue("rude", rude, timeout=0.2)
    wait_until(lambda: not _exists(child), what="the child's end")
    gate.touch()

    assert beside.result(timeout=60) == 1
    assert beside.describe().crashes == 0
    assert client.history.errors(handle.id)[0].reason == "timeout"
    assert client.history.errors(beside.id)[0].reason == "interrupted"
    client.tasks.cancel(handle.id)


def test_claim_whose_reply_was_lost_is_released(new_worker: NewWorker, client: Client) -> None:
    """The child died before it read the reply; the name of the claimant tells what it had claimed.

    The claim is made by this test, or by a request that the child sent before it was stopped.
    """
    worker = new_worker(processes=1)
    (child,) = worker.children()
    root = keys.root(client.namespace, 0)
    worker.signal(signal.SIGSTOP, pid=child)
    handle = client.tasks.enqueue("echo", {"text": "x"})

    name = client.engine.execute(0, "ZRANGE", keys.workers(root), 0, 0)[0].decode()
    request = ClaimRequest(f"{name}/0.0:a", "unseen", 1, "default", " echo ", 600_000)
    client.engine.run(claim(0, request))
    assert handle.describe().state == "running"
    worker.signal(signal.SIGKILL, pid=child)

    assert handle.result(timeout=60) == "x"


def _exists(pid: int) -> bool:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"


def _lease_end_ms(client: Client) -> float:
    """Return when the lease of the only worker ends."""
    lease = keys.worker_leases(keys.root(client.namespace, 0))
    return float(client.engine.execute(0, "ZRANGE", lease, 0, 0, "WITHSCORES")[1])
