"""Workers with `--preload`: one import, new code after a restart, and the death of each process."""

from __future__ import annotations

import re
import signal
import sys
import textwrap
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from coordq.errors import TaskFailed
from tests.fixtures.processes import NewSpawner, NewWorker
from tests.fleet.spawner.spawner_process import GROUP
from tests.waiting import wait_until
from tests.work.worker.child.test_isolated_process import alive
from tests.work.worker.worker_process import AGENT, WorkerProcess, started

pytestmark = pytest.mark.integration

TASKS = """
import ctypes, logging

importer = os.getpid()
runs = []

def about() -> dict:
    runs.append(1)
    logging.getLogger("app").info("asked")
    return {"importer": importer, "pid": os.getpid(), "runs": len(runs), "code": "first"}

def leave(code: int) -> None:
    os._exit(code)

def wait(path: str, holds_gil: bool = False) -> None:
    with open(path + ".started", "a") as file:
        print(os.getpid(), file=file)
    if holds_gil:
        ctypes.PyDLL(None).system(b"sleep 600")
    while not Path(path).exists():
        time.sleep(0.02)

for function in (about, leave, wait):
    agent.task(function)
    agent.task(name="isolated_" + function.__name__, isolation="process", max_attempts=1)(function)

@agent.task(isolation="process")
async def isolated_async() -> dict:
    return about()
"""
CODE = textwrap.dedent(AGENT) + TASKS


@pytest.fixture(autouse=True)
def _tasks(tmp_path: Path) -> None:
    (tmp_path / "tester.py").write_text(CODE)


def run(client: Client, name: str, **args: Any) -> Any:
    return client.tasks.enqueue(name, args).result(timeout=60)


def template_of(worker: WorkerProcess) -> int:
    return int(re.findall(r"template process \(pid (\d+)\) has imported", worker.log())[-1])


def test_each_process_is_a_fork_of_a_template_that_has_run_no_task(
    new_worker: NewWorker, client: Client
) -> None:
    """Also after the file has changed: a worker must not mix two versions of the code."""
    worker = new_worker(preload=True, max_tasks=1, processes=2, lease_s=600)
    worker.file.write_text("half a deploy")

    answers = [run(client, name) for name in ("about", "isolated_about", "isolated_async") * 2]

    assert {(one["importer"], one["runs"]) for one in answers} == {(template_of(worker), 1)}
    assert len({one["pid"] for one in answers} | {worker.pid, template_of(worker)}) == 8
    assert worker.stop() == 0
    assert len(re.findall(r"/[01] \[app\] task .* asked", worker.log())) == 6
    assert not alive(template_of(worker))


@pytest.mark.long
def test_forks_report_their_exit_codes_and_can_be_killed(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Only the template can read how a fork has ended."""
    worker = new_worker(preload=True, lease_s=600)
    with pytest.raises(TaskFailed, match="exited with code 3"):
        run(client, "isolated_leave", code=3)

    cancelled = client.tasks.enqueue("isolated_wait", {"path": str(tmp_path / "never")})
    [[pid]] = wait_until(lambda: started(tmp_path / "never"))
    cancelled.cancel()
    wait_until(lambda: not alive(pid))

    gate = tmp_path / "gate"
    handle = client.tasks.enqueue("isolated_wait", {"path": str(gate)})
    [[pid]] = wait_until(lambda: started(gate))
    worker.signal(signal.SIGKILL, pid=worker.children()[0])
    worker.wait_for("was killed by SIGKILL")
    wait_until(lambda: not alive(pid))
    gate.touch()
    handle.result(timeout=60)
    assert client.tasks.get(handle.id).crashes == 1
    assert worker.log().count("has imported") == 1


@pytest.mark.long
def test_death_of_the_template_restarts_no_task(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It is a large process, so the kernel may choose it when memory runs out."""
    worker = new_worker(preload=True, lease_s=600)
    gate = tmp_path / "gate"
    handles = [client.tasks.enqueue(one, {"path": str(gate)}) for one in ("wait", "isolated_wait")]
    wait_until(lambda: len(started(gate)) == 2)

    worker.signal(signal.SIGKILL, pid=template_of(worker))
    worker.wait_for("serves:", times=2)
    gate.touch()

    assert [handle.result(timeout=60) for handle in handles] == [None, None]
    assert len(started(gate)) == 2
    wait_until(lambda: not alive(worker.children()[0]))
    assert run(client, "isolated_about")["importer"] == template_of(worker)
    assert worker.stop() == 0


@pytest.mark.long
@pytest.mark.parametrize("holds_gil", [False, pytest.param(True, marks=pytest.mark.long)])
def test_all_processes_end_with_the_parent(
    new_worker: NewWorker, client: Client, tmp_path: Path, *, holds_gil: bool
) -> None:
    """For the kernel they are not its children, so they must notice that in another way."""
    if holds_gil and sys.platform != "linux":
        pytest.skip("only Linux ends a process that holds the GIL")
    worker = new_worker(preload=True, lease_s=600)
    pids = [template_of(worker)]
    for name in ("isolated_wait", "wait"):
        gate = tmp_path / name
        client.tasks.enqueue(name, {"path": str(gate), "holds_gil": holds_gil})
        pids += wait_until(partial(started, gate))[0]

    worker.signal(signal.SIGKILL)

    wait_until(lambda: not any(map(alive, pids)))


@pytest.mark.long
@pytest.mark.parametrize(
    ("code", "said"),
    [
        pytest.param("raise ValueError('no luck')", "no luck", id="error"),
        pytest.param("import os; os._exit(7)", "exited with 7", id="crash", marks=pytest.mark.long),
    ],
)
def test_failed_import_ends_the_worker(
    tmp_path: Path, redis_url: str, namespace: str, *, code: str, said: str
) -> None:
    """A deploy must fail as it does without the option."""
    worker = WorkerProcess(tmp_path, redis_url, namespace, preload=True, processes=2)
    worker.file.write_text(code)
    worker.ready_text = said
    with worker:
        assert worker.wait() == 1


@pytest.mark.long
def test_hanging_import_does_not_keep_the_worker_from_ending(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """Its children are killed before they exist."""
    worker = WorkerProcess(tmp_path, redis_url, namespace, preload=True, drain_timeout_s=0)
    worker.file.write_text(
        "import os; os.write(1, b'%d hangs' % os.getpid()); os.system('sleep 600')"
    )
    worker.ready_text = "hangs"
    with worker:
        assert worker.stop() == 1
        wait_until(lambda: not alive(int(re.findall(r"(\d+) hangs", worker.log())[0])))


@pytest.mark.long
def test_reload_starts_a_new_template(new_worker: NewWorker, client: Client) -> None:
    """An edit that does not import is no reason to give up."""
    worker = new_worker(preload=True, reload=True)
    first = template_of(worker)

    worker.file.write_text("raise ValueError('half an edit')")
    worker.wait_for("half an edit")
    wait_until(lambda: not alive(first))
    worker.file.write_text(CODE.replace("first", "second"))

    assert run(client, "isolated_about")["code"] == "second"


@pytest.mark.long
def test_rolling_restart_loads_new_code(new_spawner: NewSpawner, client: Client) -> None:
    """In gunicorn, preloading keeps a graceful restart from doing that."""
    spawner = new_spawner(GROUP + "preload = true")
    spawner.wait_until_serving()
    spawner.agents.write_text(CODE)

    spawner.order(do="restart", group="web", rolling=True)

    answer = run(client, "about")
    assert answer["importer"] != answer["pid"]


@pytest.mark.long
@pytest.mark.parametrize(("task", "max_tasks"), [("about", 1), ("isolated_about", 0)])
def test_worker_that_keeps_importing_names_the_option_once(
    new_worker: NewWorker, client: Client, tmp_path: Path, *, task: str, max_tasks: int
) -> None:
    """Nobody would guess why tasks have become slow."""
    (tmp_path / "tester.py").write_text(CODE + "time.sleep(1)")
    worker = new_worker(max_tasks=max_tasks)

    wait_until(lambda: run(client, task) and "--preload" in worker.log())
    run(client, task)
    run(client, task)

    assert worker.log().count("--preload") == 1
