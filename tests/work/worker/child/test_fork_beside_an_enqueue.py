"""A handler may fork while another thread of its worker enqueues a task."""

from __future__ import annotations

from pathlib import Path

from coordq import Client
from tests.fixtures.processes import NewWorker

APPLICATION = '''
import builtins, multiprocessing, threading, coordq

agent = coordq.Agent("app")
may_fork, has_forked = threading.Event(), threading.Event()
plain_import = builtins.__import__

@agent.task
def note() -> None: ...

def enqueue():
    note.delay()
    may_fork.set()

thread = threading.Thread(target=enqueue)

def pausing_import(name, *args, **options):
    """pydantic-core imports uuid while it holds the lock of its table of types."""
    is_native = args[2:3] == ([],)  # The `fromlist` of an import statement is never a list.
    if name == "uuid" and is_native and threading.current_thread() is thread:
        may_fork.set()
        has_forked.wait()
    return plain_import(name, *args, **options)

@agent.task(max_attempts=1)
def fork() -> int | None:
    builtins.__import__ = pausing_import
    thread.start()
    may_fork.wait()
    process = multiprocessing.get_context("fork").Process(target=note.delay)
    process.start()
    has_forked.set()
    process.join(60)
    process.kill()
    return process.exitcode
'''


def test_a_fork_can_enqueue_during_the_first_enqueue_of_its_worker(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The fork would inherit a lock of pydantic-core, which no thread of its own releases."""
    file = tmp_path / "app.py"
    file.write_text(APPLICATION)
    new_worker(targets=(str(file),))

    assert client.tasks.run("fork", timeout=120) == 0
