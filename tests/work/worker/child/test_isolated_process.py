"""Tests of tasks that run in a process of their own, which can be killed at any moment."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import textwrap
import threading
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from coordq import Client, connect
from coordq.testing import run_burst
from coordq.work.handlers.agent import Agent
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.progress import Progress
from coordq.work.worker.child.containment.isolated_process import Isolation
from coordq.work.worker.child.running.executor import Executor
from coordq.work.worker.child.startup.loader import load
from tests.claims import RecordingReporter, claim_of, error_of, executed, outcome_of
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

CODE = """
import asyncio, os, signal, subprocess, sys, threading, time
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.handlers.injection import Depends
from coordq.work.handlers.middleware import Middleware
from coordq.work.tasks.control_exceptions import Reject, Retry, Snooze


class Loud(Middleware):
    def before_run(self, ctx, args):
        ctx.log("middleware in " + ("the worker" if os.getenv("IS_WORKER") else "a process"))


def connection():
    yield "connection"


IMPORTER = os.getpid()
agent = Agent("apart")
loud = Agent("loud", middleware=[Loud()])


@agent.task(isolation="process")
def where(ctx: Context, n: int) -> dict:
    ctx.progress(1, 2, "half", unit="parts")
    ctx.log("hello")
    return {"pid": os.getpid(), "n": n, "fence": ctx.fence, "attempt": ctx.attempt,
            "left": ctx.remaining(), "main": __name__ == "__main__", "headers": dict(ctx.headers)}


@agent.task(isolation="process")
async def quick(it: str = Depends(connection)) -> str:
    await asyncio.sleep(0)
    return it


@agent.task(isolation="process")
def fails() -> None:
    raise ValueError("inside")


@agent.task(isolation="process")
def signals(kind: str) -> None:
    raise {"retry": Retry(3), "snooze": Snooze(4), "failed": Reject("no")}[kind]


@agent.task(isolation="process")
def dies(how: str) -> None:
    if how == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "exit":
        os._exit(3)
    if how == "abort":
        os.abort()
    sys.exit("just an exception")


@agent.task(isolation="process")
def hangs(path: str) -> None:
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    with open(path + ".new", "w") as file:
        file.write(f"{os.getpid()} {child.pid}")
    os.rename(path + ".new", path)
    while True:
        pass


@agent.task(isolation="process")
def big() -> str:
    return "ü" * 400_000


@agent.task(isolation="process")
def leaves_threads() -> int:
    threading.Thread(target=time.sleep, args=(600,), daemon=False).start()
    return 1


@agent.task(isolation="process")
def enqueues(ctx: Context) -> str:
    return ctx.client.tasks.enqueue("echo").id


@agent.task(isolation="process")
async def enqueues_async(ctx: Context) -> str:
    return (await ctx.client.tasks.enqueue("echo")).id


@agent.task(isolation="process")
def start_state() -> dict:
    import random, coordq
    return {"template": os.getppid(), "importer": IMPORTER, "pid": os.getpid(),
            "zone": time.tzname[0], "unique": [random.random(), coordq.new_id()]}


@loud.task(isolation="process")
def wrapped() -> None: ...
"""


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A file with agents."""
    file = tmp_path_factory.mktemp("app") / "apart.py"
    file.write_text(textwrap.dedent(CODE))
    return file


@pytest.fixture
def agent(target: Path) -> Agent:
    """The first agent of that file."""
    return load([str(target)])[0]


def alive(pid: int) -> bool:
    """Return whether a process runs; a zombie does not."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state != "Z"


def pids_in(file: Path) -> list[int]:
    wait_until(file.exists, what="the handler to start")
    return [int(word) for word in file.read_text().split()]


@pytest.mark.quick
def test_arguments_context_progress_and_logs_cross_the_process_boundary(agent: Agent) -> None:
    """A handler need not know that it is isolated."""
    reporter = RecordingReporter()
    claim = claim_of("where", n=3, attempt=2, timeout_ms=30_000, headers={"trace": "ü"})
    done = outcome_of(agent, claim, reporter=reporter)
    result = json.loads(done.body)

    assert done.kind == "succeeded"
    assert result.pop("pid") != os.getpid()
    assert 0 < result.pop("left") <= 30
    assert result == {"n": 3, "fence": 7, "attempt": 2, "main": False, "headers": {"trace": "ü"}}
    assert reporter.reports == [(claim.id, Progress(1, 2, "half", "parts")), (claim.id, "hello")]


@pytest.mark.long
def test_dependencies_and_middleware_run_in_the_isolated_process(target: Path) -> None:
    """That is where the handler needs them."""
    apart, loud = load([str(target)])
    reporter = RecordingReporter()

    assert outcome_of(apart, claim_of("quick")).body == b'"connection"'
    os.environ["IS_WORKER"] = "yes"
    try:
        outcome_of(loud, claim_of("wrapped"), reporter=reporter)
    finally:
        del os.environ["IS_WORKER"]
    assert [line for _, line in reporter.reports] == ["middleware in the worker"]


def test_error_looks_the_same_as_without_isolation(agent: Agent) -> None:
    """It has the type, the message and the lines of the handler."""
    error = error_of(outcome_of(agent, claim_of("fails")))

    assert (error["type"], error["message"], error["reason"]) == (
        "ValueError",
        "inside",
        "exception",
    )
    assert 'raise ValueError("inside")' in error["traceback"]


@pytest.mark.parametrize(("kind", "delay_ms"), [("retry", 3000), ("snooze", 4000), ("failed", 0)])
def test_control_exceptions_work_in_an_isolated_process(
    agent: Agent, kind: str, delay_ms: int
) -> None:
    """Retry and Snooze mean the same there."""
    end = outcome_of(agent, claim_of("signals", kind=kind))

    assert (end.kind, end.delay_ms) == (kind, delay_ms)


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ("killed", "crashed: signal 9"),
        ("abort", "crashed: signal 6"),
        ("exit", "crashed: exit code 3"),
        ("sys.exit", "exception"),
    ],
)
def test_crash_of_the_process_is_a_failure_of_the_task(agent: Agent, how: str, reason: str) -> None:
    """It costs an attempt, not the worker."""
    end = outcome_of(agent, claim_of("dies", how=how))

    assert (end.kind, error_of(end)["reason"]) == ("retry", reason)
    assert outcome_of(agent, claim_of("dies", how=how, attempt=9)).kind == "failed"


@pytest.mark.long
def test_process_is_killed_at_its_timeout_with_all_its_children(
    agent: Agent, tmp_path: Path
) -> None:
    """Also if the handler never awaits. A busy machine may need long to start it."""
    for timeout_ms in (2_000, 20_000, 100_000):
        end = outcome_of(
            agent, claim_of("hangs", path=str(tmp_path / "pids"), timeout_ms=timeout_ms)
        )
        assert (end.kind, error_of(end)["reason"]) == ("retry", "timeout")
        if (tmp_path / "pids").exists():
            break

    for pid in pids_in(tmp_path / "pids"):
        wait_until(lambda pid=pid: not alive(pid), what=f"{pid} to end")  # type: ignore[misc]


@pytest.mark.parametrize(
    ("reason", "kind"), [("cancelled", "cancelled"), ("shutdown", "release"), ("lost", None)]
)
def test_isolated_task_can_be_stopped_at_once(
    agent: Agent, tmp_path: Path, reason: str, kind: str | None
) -> None:
    """Also code that never returns to the event loop."""
    claim = claim_of("hangs", path=str(tmp_path / "pids"))

    async def steps(executor: Executor) -> TaskOutcome | None:
        running = asyncio.create_task(executor.run(claim))
        await asyncio.to_thread(pids_in, tmp_path / "pids")
        assert executor.cancel(claim.key, reason)
        return await running

    end = executed(agent, steps)

    assert (end.kind if end else None) == kind
    for pid in pids_in(tmp_path / "pids"):
        wait_until(lambda pid=pid: not alive(pid), what=f"{pid} to end")  # type: ignore[misc]


@pytest.mark.long
def test_isolated_process_dies_with_its_worker(target: Path, tmp_path: Path) -> None:
    """Otherwise it would go on with a task that another worker has claimed."""
    program = f"""if True:
        from coordq.work.worker.child.startup.loader import load
        from tests.claims import claim_of, outcome_of
        agent = load([{str(target)!r}])[0]
        outcome_of(agent, claim_of("hangs", path={str(tmp_path / "pids")!r}))
    """
    worker = subprocess.Popen([sys.executable, "-c", program])
    try:
        pids = pids_in(tmp_path / "pids")
        assert all(map(alive, pids))
    finally:
        worker.send_signal(signal.SIGKILL)
        worker.wait()

    for pid in pids:
        wait_until(lambda pid=pid: not alive(pid), what=f"{pid} to end")  # type: ignore[misc]


@pytest.mark.long
def test_limit_of_the_result_size_is_the_same(agent: Agent) -> None:
    """A result is committed by the same script."""
    assert len(outcome_of(agent, claim_of("big")).body) == 800_002
    refused = outcome_of(agent, claim_of("big"), result_max=800_001)

    assert (refused.kind, error_of(refused)["reason"]) == ("failed", "result-too-large")


@pytest.mark.long
def test_threads_that_still_run_do_not_delay_the_outcome(agent: Agent) -> None:
    """They end with their process."""
    assert outcome_of(agent, claim_of("leaves_threads")).body == b"1"


def test_arguments_are_checked_before_the_process_starts(agent: Agent) -> None:
    """Starting one costs a third of a second."""
    dead = outcome_of(agent, claim_of("where", n="x"))

    assert (dead.kind, error_of(dead)["reason"]) == ("failed", "invalid-arguments")


def test_error_names_the_task_that_is_missing_in_a_changed_file(
    agent: Agent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file may have changed after the worker loaded it."""
    other = tmp_path / "other.py"
    other.write_text(
        "from coordq.work.handlers.agent import Agent\nagent = Agent('other')\n"
        "@agent.task\ndef another() -> None: ...\n"
    )
    monkeypatch.setattr(agent.handlers["where"], "source", str(other))
    end = outcome_of(agent, claim_of("where", n=1))

    assert end.kind == "retry"
    assert "no task 'where'" in error_of(end)["message"]


@pytest.mark.long
def test_targets_of_the_worker_are_loaded_if_the_source_is_unknown(
    agent: Agent, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without those, it is the file that defines the handler."""
    monkeypatch.setattr(agent.handlers["where"], "source", "")
    isolation = Isolation(targets=[str(target.parent)])

    assert outcome_of(agent, claim_of("where", n=1), isolation=isolation).kind == "succeeded"
    assert outcome_of(agent, claim_of("where", n=1)).kind == "succeeded"


@pytest.mark.long
def test_client_of_an_isolated_task_connects_to_the_workers_redis(
    agent: Agent, redis_url: str, namespace: str
) -> None:
    """What it enqueues belongs to the same fleet."""
    isolation = Isolation(url=redis_url, namespace=namespace)
    for name in ("enqueues", "enqueues_async"):
        end = outcome_of(agent, claim_of(name), isolation=isolation)
        assert end.kind == "succeeded", end.body
    with connect(redis_url, namespace=namespace) as client:
        assert [task.name for task in client.tasks.list()] == ["echo", "echo"]


@pytest.mark.long
def test_parallel_isolated_tasks_do_not_mix(agent: Agent) -> None:
    """Each has its own socket, and inherits no other."""

    async def steps(executor: Executor) -> list[Any]:
        return [*await asyncio.gather(*(executor.run(claim_of("where", n=n)) for n in range(4)))]

    results = [json.loads(end.body) for end in executed(agent, steps)]

    assert [result["n"] for result in results] == [0, 1, 2, 3]
    assert len({result["pid"] for result in results}) == 4


def _our_threads() -> set[threading.Thread]:
    return {one for one in threading.enumerate() if one.name.startswith("coordq-")}


@pytest.mark.long
def test_no_descriptor_or_thread_is_left_open(agent: Agent) -> None:
    """A worker starts thousands of such processes."""
    there = _our_threads()

    def descriptors() -> int:
        return len(os.listdir("/proc/self/fd"))  # noqa: PTH208

    async def steps(executor: Executor) -> tuple[int, int]:
        await executor.run(claim_of("dies", how="exit"))
        before = descriptors()
        for how in ("exit", "killed"):
            await executor.run(claim_of("dies", how=how))
        return before, descriptors()

    before, after = executed(agent, steps)
    assert after <= before
    wait_until(lambda: _our_threads() <= there, what="the threads to end")


async def start_state(executor: Executor) -> dict[str, Any]:
    end = await executor.run(claim_of("start_state"))
    assert end is not None
    return dict(json.loads(end.body))


def test_tasks_share_an_interpreter_start_but_each_imports_the_application(agent: Agent) -> None:
    async def steps(executor: Executor) -> list[dict[str, Any]]:
        return [await start_state(executor), await start_state(executor)]

    first, second = executed(agent, steps)

    assert first["template"] == second["template"] != os.getpid()
    assert first["importer"] == first["pid"] != second["pid"] == second["importer"]
    assert set(first["unique"]).isdisjoint(second["unique"])
    assert not alive(first["template"])


@pytest.mark.long
def test_a_task_starts_with_the_current_environment(
    agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The time zone is among the variables that a process reads only when it starts."""

    async def steps(executor: Executor) -> list[str]:
        zones = []
        for zone in ("AAA1", "BBB2"):
            monkeypatch.setenv("TZ", zone)
            zones.append((await start_state(executor))["zone"])
        return zones

    assert executed(agent, steps) == ["AAA", "BBB"]


@pytest.mark.long
def test_a_killed_template_is_replaced(agent: Agent) -> None:
    async def steps(executor: Executor) -> list[int]:
        killed = (await start_state(executor))["template"]
        os.kill(killed, signal.SIGKILL)
        return [killed, (await start_state(executor))["template"]]

    killed, replacement = executed(agent, steps)

    assert killed != replacement


def test_an_interpreter_that_cannot_start_fails_the_attempt(
    agent: Agent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text("import os; os._exit(7)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    end = outcome_of(agent, claim_of("quick"))

    assert end.kind == "retry"
    assert "code 7" in error_of(end)["message"]


TERMINATED_ONCE = """
import os, signal
os.remove(__file__)
signal.raise_signal(signal.SIGTERM)
"""


def test_sigterm_while_python_starts_uses_no_attempt(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A platform may signal all processes before this one has set its handler."""
    (tmp_path / "terminated.py").write_text(CODE)
    (tmp_path / "sitecustomize.py").write_text(TERMINATED_ONCE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    handle = client.tasks.enqueue("quick", max_attempts=1)

    run_burst(client, *load([str(tmp_path / "terminated.py")]))

    assert handle.result(60) == "connection"
    assert not (tmp_path / "sitecustomize.py").exists()


EXITING = """
import atexit, ctypes, sys
from pathlib import Path
from coordq import Agent

agent = Agent("exiting")
HAD_PYDANTIC = "pydantic.main" in sys.modules


@agent.task(isolation="process")
def leaves_files_open(folder: str) -> bool:
    def note_modules():
        import logging as late
        Path(folder, "atexit").write_text(str(late is logging))

    import logging
    atexit.register(note_modules)
    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    libc.fputs(b"from C", ctypes.c_void_p(libc.fopen(f"{folder}/c".encode(), b"w")))
    return HAD_PYDANTIC
"""


def test_the_process_exits_like_an_interpreter_and_has_the_workers_pydantic(tmp_path: Path) -> None:
    """It does not free coordq's modules, but exit functions run, and C's buffers are flushed."""
    import_module("pydantic")
    (tmp_path / "exiting.py").write_text(EXITING)
    (agent,) = load([str(tmp_path / "exiting.py")])
    folder = tmp_path / "files"
    folder.mkdir()

    end = outcome_of(agent, claim_of("leaves_files_open", folder=str(folder)))

    assert (end.kind, end.body) == ("succeeded", b"true")
    assert [(folder / name).read_text() for name in ("c", "atexit")] == ["from C", "True"]
