"""Tests that what a handler does stays in the handler: on the loop, in a thread, in a process."""

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordq import Client, connect
from coordq.errors import TaskFailed
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration


AGENT = """
import asyncio, atexit, multiprocessing, os, signal, sys, threading, time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any
from coordq import Agent, Batch, Context, Middleware

class Exiting(Middleware):
    def on_error(self, ctx, *, error, will_retry):
        sys.exit(1)

agent = Agent("tester")
hooked = Agent("hooked", middleware=[Exiting()])

@agent.task
async def loop(code: str) -> Any:
    value = eval(code)
    return await value if hasattr(value, "__await__") else value

@agent.task
async def subtask(code: str) -> Any:
    return await asyncio.create_task(loop(code))

@agent.task
def thread(code: str) -> Any:
    return eval(code)

@agent.task(isolation="process")
def process(code: str) -> Any:
    return eval(code)

@agent.task(batch=Batch(size=2))
async def batch(code: list[str]) -> list[Any]:
    return [await subtask(code[0])]

@hooked.task
async def with_hook(code: str) -> Any:
    return eval(code)

def throw(kind):
    raise kind

def double(number):
    return 2 * number

def pool(method):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as made:
        return made.submit(double, 2).result()

def terminate():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    child.start()
    child.terminate()
    child.join()
    return child.exitcode

def fork(then):
    pid = os.fork()
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) if pid else then()

def stay_in(folder):
    os.chdir(folder)
    Path("entered").touch()
    while not Path(folder, "leave").exists():
        time.sleep(0.02)
    return os.getcwd()

async def abandon_threads():
    for _ in range(33):
        began = threading.Event()
        call = asyncio.create_task(asyncio.to_thread(lambda: (began.set(), time.sleep(600))))
        while not began.is_set():
            await asyncio.sleep(0.001)
        call.cancel()

@agent.task
def fork_and_wait(ctx: Context, gate: str) -> int:
    Path(gate + ".entered").touch()
    while not Path(gate).exists():
        time.sleep(0.02)
    def count_threads():
        ctx.client.engine.execute(0, "BLPOP", "nothing", "0.01", timeout_s=0.01)
        sys.exit(len(set(started) - {os.getppid()}))
    started = []
    threading.setprofile(lambda *_: started.append(os.getpid()))
    return fork(count_threads)

def leave_thread(note):
    atexit.register(Path(note).touch)
    threading.Thread(target=time.sleep, args=(600,), daemon=False).start()
"""
PLACES = ["loop", "thread", "process"]


def quick_in(*places: str) -> list[Any]:
    """Marks places as quick: they need no process beside the shared worker."""
    return [pytest.param(place, marks=pytest.mark.quick) for place in places]


@pytest.fixture(scope="module")
def worker(tmp_path_factory: pytest.TempPathFactory, redis_url: str) -> Iterator[WorkerProcess]:
    folder = tmp_path_factory.mktemp("containment")
    (folder / "tester.py").write_text(AGENT)
    with WorkerProcess(folder, redis_url, "containment") as started:
        yield started


@pytest.fixture
def shared(worker: WorkerProcess, redis_url: str) -> Iterator[Client]:
    """A client of the worker that the tests share, whose child must survive each of them."""
    with connect(redis_url, namespace="containment") as client:
        before = run(client, "loop", "os.getpid()")
        yield client
        assert run(client, "loop", "os.getpid()") == before, worker.log()


def run(client: Client, place: str, code: str) -> Any:
    return client.tasks.enqueue(place, {"code": code}, max_attempts=1).result(timeout=90)


@pytest.mark.parametrize("place", [*quick_in("thread"), "loop", "process"])
def test_fork_can_be_terminated_at_once(shared: Client, place: str) -> None:
    """Pools end that way; the signal must neither be lost nor reach the worker."""
    assert run(shared, place, "[terminate() for _ in range(10)]") == [-signal.SIGTERM] * 10


@pytest.mark.parametrize("place", PLACES)
def test_pools_find_the_functions_of_the_tasks_file(shared: Client, place: str) -> None:
    """With every start method, and also for a file in a private package."""
    assert run(shared, place, "[*map(pool, ['fork', 'spawn', 'forkserver'])]") == [4, 4, 4]


@pytest.mark.parametrize("place", [*quick_in("loop", "thread"), "process"])
@pytest.mark.parametrize(
    ("end", "code"),
    [("'forked'", 0), ("sys.exit(7)", 7), ("sys.exit('why')", 1), ("1 / 0", 1)],
)
def test_fork_exits_with_its_handler(shared: Client, place: str, end: str, code: int) -> None:
    """It would go on as a second worker, and report an outcome of its own."""
    assert run(shared, place, f"fork(lambda: {end})") == code


@pytest.mark.long
def test_fork_that_waits_runs_no_other_task(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It has a copy of the calls that wait for a thread, and must start no thread for them."""
    (tmp_path / "tester.py").write_text(AGENT)
    new_worker(threads=1)
    forking = client.tasks.enqueue("fork_and_wait", {"gate": str(tmp_path / "gate")})
    wait_until((tmp_path / "gate.entered").exists, what="the only thread is taken")
    client.tasks.enqueue("thread", {"code": "1"})
    run(client, "loop", "1")  # so the task before it is queued
    (tmp_path / "gate").touch()

    assert forking.result(timeout=90) == 0


def test_fork_does_not_hide_the_crash_of_an_isolated_task(shared: Client) -> None:
    """It would keep the socket open whose end tells the worker."""
    with pytest.raises(TaskFailed, match="exited with code 3"):
        run(shared, "process", "os._exit(3) if os.fork() else time.sleep(600)")


@pytest.mark.parametrize("place", [*PLACES, "subtask", "batch", "with_hook"])
@pytest.mark.parametrize("kind", ["GeneratorExit", "SystemExit", "KeyboardInterrupt"])
def test_base_exception_fails_its_task_only(shared: Client, place: str, kind: str) -> None:
    """To asyncio these mean that a coroutine or the whole loop is to end."""
    with pytest.raises(TaskFailed, match=kind):
        run(shared, place, f"throw({kind})")


@pytest.mark.parametrize(
    "code",
    [
        "asyncio.to_thread(sys.exit)",
        "asyncio.to_thread(throw, GeneratorExit)",
        "asyncio.to_thread(throw, StopIteration)",
        "asyncio.current_task().cancel() and asyncio.sleep(1)",
        "asyncio.get_running_loop().stop() or 1 / 0",
    ],
)
def test_misuse_of_the_loop_fails_its_task_only(shared: Client, code: str) -> None:
    """The task must not hang, nor be given back and run again for ever."""
    with pytest.raises(TaskFailed):
        run(shared, "loop", code)


@pytest.mark.long
def test_handler_that_cancels_all_asyncio_tasks_becomes_a_dead_letter(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It has returned when the child ends; unblamed, it would end one child after the other."""
    (tmp_path / "tester.py").write_text(AGENT)
    new_worker()
    code = "[one.cancel() for one in asyncio.all_tasks() - {asyncio.current_task()}]"

    with pytest.raises(TaskFailed, match="poison"):
        run(client, "loop", code)


def test_isolated_sync_handler_has_the_main_thread(shared: Client) -> None:
    """Signal handlers need it, and asyncio.run needs it free of another loop."""
    code = "[signal.signal(signal.SIGALRM, print), asyncio.run(asyncio.sleep(0, 'ran'))][1]"

    assert run(shared, "process", code) == "ran"


@pytest.mark.parametrize("place", [*quick_in("loop", "thread"), "process", "subtask", "batch"])
def test_working_directory_is_restored(shared: Client, place: str) -> None:
    """Later tasks open their files by relative paths."""
    assert run(shared, place, "os.chdir('/') or os.getcwd()") == "/"
    assert run(shared, "thread", "os.getcwd()") == str(Path.cwd())


def test_working_directory_lasts_as_long_as_its_handler(shared: Client, tmp_path: Path) -> None:
    """The end of another task does not undo it, and an isolated task does not inherit it."""
    staying = shared.tasks.enqueue("thread", {"code": f"stay_in({str(tmp_path)!r})"})
    wait_until((tmp_path / "entered").exists, what="the change of directory")

    isolated = run(shared, "process", "os.getcwd()")
    (tmp_path / "leave").touch()

    assert (isolated, staying.result(timeout=60)) == (str(Path.cwd()), str(tmp_path))


def test_abandoned_threads_leave_room_for_others(shared: Client) -> None:
    """The default executor of asyncio has at most 32."""
    run(shared, "loop", "abandon_threads()")

    assert run(shared, "loop", "asyncio.to_thread(double, 2)") == 4


@pytest.mark.long
def test_leftover_threads_do_not_keep_a_worker(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The child exits by itself, and still calls the application's exit handlers."""
    (tmp_path / "tester.py").write_text(AGENT)
    own = new_worker()
    for place in PLACES:
        run(client, place, f"leave_thread({str(tmp_path / place)!r})")

    assert own.stop() == 0
    assert (tmp_path / "loop").exists()
    assert (tmp_path / "thread").exists()
