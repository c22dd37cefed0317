"""Measures what new processes cost in a large Django project: with `--preload`, without, on Celery.

The CPU time is that of a worker's whole process tree, after its start. It needs Linux and Celery.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import chdir
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from statistics import median

import coordq
from benchmarks.django_project import write_project
from benchmarks.processes import BenchmarkProcess, ProcessGroup, wait_until
from benchmarks.redis_server import BenchmarkServer, pss_mb, tree_cpu_seconds
from benchmarks.tasks import Figures
from chaos.system import process_tree
from coordq.base import clock

FORKS = 30
CELERY_FORKS = 8
"""Fewer, since Celery may pause for five seconds before it replaces a child."""
IMPORTS = 2
"""How many processes are measured if each imports the project."""
CHILDREN = 4
PAUSE_S = 0.1
WITHIN_S = 600
_PROCESS_PER_TASK = ("--concurrency", "1", "--max-tasks-per-child", "1")


def preload(server: BenchmarkServer) -> Figures:
    """Returns the CPU time of a process per task, the start of isolated attempts, and memory."""
    if find_spec("celery") is None:
        sys.exit("The benchmark preload needs Celery: run `.venv/bin/pip install celery`.")
    with ProcessGroup() as processes, chdir(processes.folder):
        write_project(processes.folder, server.url)
        processes.env["DJANGO_SETTINGS_MODULE"] = "project_settings"
        figures = _coordq(processes, server.url, "--preload", FORKS)
        figures |= _coordq(processes, server.url, "default", IMPORTS)
        celery_ms = _celery_cpu_ms(processes, server.url)
    server.flush()
    ratio = figures["a process per task: CPU, --preload, ms"] / celery_ms
    figures["a process per task: CPU, Celery, ms"] = celery_ms
    figures["a process per task: CPU, --preload : Celery"] = ratio
    return dict(sorted(figures.items()))


def _coordq(processes: ProcessGroup, url: str, mode: str, tasks: int) -> Figures:
    options = [] if mode == "default" else [mode]
    notes = processes.folder / "notes"
    with coordq.connect(url) as client:

        def enqueue(name: str = "note") -> coordq.TaskHandle[object]:
            return client.tasks.enqueue(name, {"path": str(notes)})

        worker = processes.worker("recycling", url, "on_coordq.py", *_PROCESS_PER_TASK, *options)
        cpu_ms = _cpu_ms_per_task(worker, enqueue, notes, tasks)
        worker.end()

        worker = processes.worker(f"pool{mode}", url, "on_coordq.py", f"-p{CHILDREN}", *options)
        wait_until(
            lambda: worker.log.read_text().count("serves:") == CHILDREN,
            "all children",
            within_s=WITHIN_S,
        )
        for handle in [enqueue() for _ in range(1000)]:  # work makes forks copy some memory
            handle.result(timeout=WITHIN_S)
        memory_mb = sum(map(pss_mb, process_tree.tree(worker.pid)))
        starts_ms = []
        for _ in range(tasks):
            time.sleep(PAUSE_S)
            enqueued = clock.monotonic()
            enqueue("isolated").result(timeout=WITHIN_S)
            starts_ms.append((float(notes.read_text().split()[-1]) - enqueued) * 1000)
        worker.end()
    return {
        f"a process per task: CPU, {mode}, ms": cpu_ms,
        f"isolated attempt, {mode}: enqueue to start, p50, ms": median(starts_ms),
        f"worker with {CHILDREN} children, {mode}, MB (PSS)": memory_mb,
    }


def _celery_cpu_ms(processes: ProcessGroup, url: str) -> float:
    notes = processes.folder / "notes"
    celery = [sys.executable, "-m", "celery", "-A", "on_celery"]
    worker = processes.start("celery", [*celery, "worker", "-l", "info", *_PROCESS_PER_TASK])
    with import_module("celery").Celery(broker=url) as app:
        return _cpu_ms_per_task(
            worker, lambda: app.send_task("note", [str(notes)]), notes, CELERY_FORKS
        )


def _cpu_ms_per_task(
    worker: BenchmarkProcess, enqueue: Callable[[], object], notes: Path, tasks: int
) -> float:
    """Measures from the start of one task to that of a later one, while others wait."""
    notes.write_text("")

    def cpu_s_after(started: int) -> float:
        def has_started() -> bool:
            assert worker.alive, worker.log_tail()
            return notes.read_text().count("\n") >= started

        wait_until(has_started, f"task {started} on {worker.name}", within_s=WITHIN_S)
        return tree_cpu_seconds(worker.pid)

    for _ in range(1 + tasks):
        enqueue()
    before_s = cpu_s_after(1)
    return (cpu_s_after(1 + tasks) - before_s) * 1000 / tasks
