"""Ends a task of every kind in every way, and looks for what it has left behind."""

from __future__ import annotations

import json
import shutil
import signal
import sqlite3
import sys
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from coordq import Backoff, Client
from coordq.base import clock
from coordq.base.process_table import in_session, signal_each
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.worker.leftovers.support import alive
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")

HERE = Path(__file__).parent
STATUS_TABLE = HERE.parents[3] / "docs/examples/guides/status_table.py"
SIZE = 300_000
TASKS = (
    *("sync", "async", "with_dependencies", "to_thread", "thread_pool", "cached", "replayed"),
    *("async_step", "step_in_thread", "sync_step", "step_with_timeout", "parallel_steps"),
    *("nested_step", "parent", "with_clean_up", "async_batch", "sync_batch", "isolated"),
)
LISTENERS = ("async_listener", "sync_listener")
STEP_RESULT_SOURCES = ("type_codec.py", "wire.py")
"""The files that allocate a step's stored result: when it is written, and when it is read."""


@dataclass(frozen=True)
class Ending:
    """What the handlers do, with which options, and the state in which their tasks end."""

    behaviour: str
    state: str
    options: dict[str, Any] = field(default_factory=dict)
    has_listeners: bool = False
    ends_process: bool = False
    """Then the neighbour has to start again too."""


CRASH = Ending("blocks-once", "succeeded", has_listeners=True, ends_process=True)
ENDINGS = {
    "success": Ending("succeeds", "succeeded", has_listeners=True),
    "error": Ending("fails", "failed", has_listeners=True),
    "retry": Ending("fails-once", "succeeded", {"max_attempts": 2}),
    "timeout": Ending("blocks", "failed", {"timeout": 3, "max_attempts": 2}, has_listeners=True),
    "total-timeout": Ending("blocks", "failed", {"total_timeout": 5}),
    "cancel": Ending("blocks", "cancelled"),
    "hang": Ending("hangs", "cancelled"),
    "cancel-while-waiting": Ending("succeeds", "cancelled", {"delay": "1h"}),
    "expiry": Ending("succeeds", "failed", {"expires": 0.001}),
    "failed-parent": Ending("succeeds", "cancelled"),
    "deploy": CRASH,
    "child-killed": CRASH,
    "parent-killed": CRASH,
    "both-killed": CRASH,
}
CHEAP = {("success", "uvloop", False), ("error", "asyncio", False), ("cancel", "uvloop", True)}
CASES = [
    pytest.param(*case, False, marks=pytest.mark.integration if case in CHEAP else pytest.mark.long)
    for case in product(ENDINGS, ("asyncio", "uvloop"), (False, True))
]
CASES += [pytest.param(way, "uvloop", True, True, marks=pytest.mark.long) for way in ENDINGS]


@pytest.mark.parametrize(("way", "loop", "has_table", "preload"), CASES)
def test_a_task_leaves_nothing_behind_however_it_ends(
    *,
    new_worker: NewWorker,
    client: Client,
    tmp_path: Path,
    way: str,
    loop: str,
    has_table: bool,
    preload: bool,
) -> None:
    """Without the table's middleware, handlers take a shorter path through the worker."""
    ending = ENDINGS[way]
    setup = {"loop": loop, "has_table": has_table, "size": SIZE}
    setup["listener_timeout"] = ending.options.get("timeout", 0)
    (tmp_path / "setup.json").write_text(json.dumps(setup))
    shutil.copy(STATUS_TABLE, tmp_path)
    target = shutil.copy(HERE / "application.py", tmp_path)
    lease_s = 10 if way == "both-killed" else 60
    settings = {"targets": (str(target),), "concurrency": 64, "beat_s": 0.3, "lease_s": lease_s}
    settings["preload"] = preload
    worker = new_worker(**settings, drain_timeout_s=0.1 if way == "deploy" else 60)
    # The first isolated task starts a template, to which the child keeps descriptors.
    client.tasks.enqueue("isolated", {"job": "first succeeds ."}).result(timeout=60)
    descriptors = _census(client)["descriptors"]
    neighbour = client.tasks.enqueue("neighbour")
    wait_until((tmp_path / "neighbour.starts").exists)

    handles = _enqueue(client, way)
    kinds = TASKS + LISTENERS if ending.has_listeners else TASKS
    if way in {"cancel", "hang"} or ending.ends_process:
        wait_until(lambda: all((tmp_path / f"{kind}.ready").exists() for kind in kinds))
    if way in {"cancel", "hang", "cancel-while-waiting"}:
        for handle in handles:
            handle.cancel()
    if way == "hang":
        worker.wait_for("serves:", times=2)
        (tmp_path / "go").touch()  # the stuck threads end with their process, after the neighbour
    if ending.ends_process:
        _end_process(worker, way)
        if way != "child-killed":
            wait_until(lambda: not in_session(worker.pid), what="the end of all its processes")
            worker = new_worker(**settings)
    wait_until(lambda: all(handle.describe().state.ended for handle in handles), within=120)

    states = {kind: handle.describe().state for kind, handle in zip(TASKS, handles, strict=True)}
    assert states == dict.fromkeys(TASKS, ending.state)
    assert [kind for kind in TASKS if alive(tmp_path / f"{kind}.pids")] == []
    if ending.has_listeners and not ending.ends_process:
        wait_until(lambda: _settled_messages(client) == len(LISTENERS))
    assert [kind for kind in LISTENERS if alive(tmp_path / f"{kind}.pids")] == []
    survivors = {line for file in tmp_path.glob("*.starts") for line in file.read_text().split()}
    assert survivors == {"[]"}, "an attempt has run beside the processes of an earlier one"
    if way == "cancel":
        assert alive(tmp_path / "browser.pids")

    (tmp_path / "go").touch()
    neighbour.result(timeout=60)
    assert (tmp_path / "neighbour.starts").read_text().count("\n") == 1 + ending.ends_process
    if has_table:
        rows = {(handle.id, ending.state) for handle in handles}
        wait_until(lambda: rows <= _status_rows(tmp_path), what="the status table")
    if "timeout" in way:
        # On a busy machine, a timeout can interrupt a run while it writes or replays a step. Only
        # the garbage collector frees that step's result. All other data must be freed without it.
        _assert_freed(client, descriptors, except_from=STEP_RESULT_SOURCES)
        client.tasks.enqueue("collect_garbage").result(timeout=60)
    _assert_freed(client, descriptors)


def _enqueue(client: Client, way: str) -> list[Any]:
    ending = ENDINGS[way]
    options = {"max_attempts": 1, "backoff": Backoff.fixed(0), **ending.options}
    if way == "failed-parent":
        parent = client.tasks.enqueue(
            "sync", {"job": "dependency fails ."}, delay=1, max_attempts=1
        )
        options["depends_on"] = [parent.id]
    if way == "expiry":
        client.queues.pause("default")
    jobs = {kind: f"{kind} {ending.behaviour} {'x' * SIZE}" for kind in TASKS + LISTENERS}
    handles = [client.tasks.enqueue(kind, {"job": jobs[kind]}, **options) for kind in TASKS]
    if way == "expiry":
        enqueued_ms = clock.redis_now_ms()
        wait_until(lambda: clock.redis_now_ms() > enqueued_ms + 100)
        client.queues.resume("default")
    if ending.has_listeners:
        for kind in LISTENERS:
            client.bus.publish(kind, jobs[kind])
    return handles


def _end_process(worker: WorkerProcess, way: str) -> None:
    (child,) = worker.children()
    if way == "deploy":
        assert worker.stop() == 0
    elif way == "both-killed":
        worker.signal(signal.SIGSTOP)
        signal_each([child, worker.pid], signal.SIGKILL)
    else:
        worker.signal(signal.SIGKILL, pid=child if way == "child-killed" else worker.pid)


def _census(client: Client) -> Any:
    return client.tasks.enqueue("census").result(timeout=60)


def _assert_freed(client: Client, descriptors: int, except_from: tuple[str, ...] = ()) -> None:
    def remaining() -> list[str]:
        leftovers = _leftovers(client, descriptors)
        return [one for one in leftovers if not any(file in one for file in except_from)]

    with suppress(AssertionError):  # the last line shows the difference
        wait_until(lambda: not remaining(), what="all to be freed")
        return
    assert remaining() == []


def _leftovers(client: Client, descriptors_before: int) -> list[str]:
    census = _census(client)
    descriptors = ["a descriptor"] * (census["descriptors"] - descriptors_before)
    return [*census["memory"], *census["threads"], *descriptors]


def _settled_messages(client: Client) -> int:
    return sum(view.counters["handled"] + view.counters["dead"] for view in client.bus.groups())


def _status_rows(folder: Path) -> set[tuple[str, str]]:
    with closing(sqlite3.connect(folder / "jobs.db", timeout=60)) as database:
        return set(database.execute("SELECT id, status FROM jobs"))
