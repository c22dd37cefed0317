"""Tests that a flow survives when every worker and the supervisor are killed."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

from coordq import Client, Flow
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess, started

SHORT = {"beat_s": 0.3, "lease_s": 5.0}


def staged_flow(folder: Path, stages: int, width: int) -> tuple[Flow, list[Path]]:
    """Return a flow with stages of several tasks that wait for a file, and these files."""
    flow, gates = Flow("stages"), []
    before: list[Any] = []
    for stage in range(stages):
        gate = folder / f"gate-{stage}"
        gates.append(gate)
        before = [
            flow.task("gated", {"path": str(gate)}, key=f"s{stage}.{n}", after=before)
            for n in range(width)
        ]
    flow.task("echo", {"text": "home"}, key="home", after=before)
    return flow, gates


def kill(tree: Any) -> None:
    """Kill parent and children at once, as if the machine had failed."""
    tree.signal_all(signal.SIGKILL)
    tree.wait()


def test_flow_survives_the_crash_of_every_worker_and_of_the_supervisor(
    new_worker: NewWorker, new_supervisor: NewSupervisor, client: Client, tmp_path: Path
) -> None:
    """Each is killed while a stage runs; every task ends once, in order."""
    width = 4
    flow, gates = staged_flow(tmp_path, stages=4, width=width)
    workers: list[WorkerProcess] = [new_worker(concurrency=2, **SHORT) for _ in range(2)]
    supervisor = new_supervisor(lease_s=1)
    handle = client.flows.run(flow)

    for stage, gate in enumerate(gates):
        wait_until(lambda gate=gate: len(started(gate)) >= width, what=f"stage {stage}")  # type: ignore[misc]
        if stage < len(workers):
            kill(workers[stage])
            workers[stage] = new_worker(concurrency=2, **SHORT)
        elif stage == len(workers):
            kill(supervisor)
            supervisor = new_supervisor(lease_s=1)
        gate.touch()

    assert handle.result(timeout=60) == {"home": "home"}
    seen = handle.describe()
    assert (seen.state, seen.succeeded, seen.failed, seen.cancelled) == ("succeeded", 17, 0, 0)
    ended = [event.subject for event in client.events() if event.kind == "succeeded"]
    assert sorted(ended) == sorted(node.id for node in seen.nodes), "each was committed once"
    for first, second in zip(range(3), range(1, 4), strict=True):
        last = max(ended.index(seen.node(f"s{first}.{n}").id) for n in range(width))
        assert last < min(ended.index(seen.node(f"s{second}.{n}").id) for n in range(width))
