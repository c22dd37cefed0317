"""Fixtures that start workers, supervisors and spawners."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coordq.client.client import Client, connect
from coordq.runtime.executor.loader import load
from coordq.testing import InProcessWorker
from tests.runtime.message_agents import AGENT, NewListeningWorker, ReadNotes
from tests.runtime.spawner_process import SpawnerProcess
from tests.runtime.supervisor_process import SupervisorProcess
from tests.runtime.worker_process import WorkerProcess

NewWorker = Callable[..., WorkerProcess]
NewThreadWorker = Callable[..., InProcessWorker]
NewSupervisor = Callable[..., SupervisorProcess]
NewSpawner = Callable[..., SpawnerProcess]


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of the test's namespace."""
    with connect(redis_url, namespace=namespace) as client:
        yield client


@pytest.fixture
def new_worker(tmp_path: Path, redis_url: str, namespace: str) -> Iterator[NewWorker]:
    """Starts a worker with the `tester` agent: `new_worker(processes=2)`. It ends with the test."""
    with ExitStack() as stack:

        def start(url: str = redis_url, **settings: Any) -> WorkerProcess:
            worker = WorkerProcess(tmp_path, url, namespace, **settings)
            return stack.enter_context(worker)

        yield start


@pytest.fixture
def new_thread_worker(redis_url: str, namespace: str) -> Iterator[NewThreadWorker]:
    """Runs the agents of files in this process: `new_thread_worker(targets=[file])`.

    It costs far less than `new_worker`. Take it unless signals, forks or kills are the subject.
    """
    with ExitStack() as stack:

        def start(url: str = redis_url, *, targets: list[str], **options: Any) -> InProcessWorker:
            client = stack.enter_context(connect(url, namespace=namespace))
            worker = InProcessWorker(client, *load(targets).agents, drain_timeout=0, **options)
            return stack.enter_context(worker)

        yield start


@pytest.fixture
def new_supervisor(tmp_path: Path, redis_url: str, namespace: str) -> Iterator[NewSupervisor]:
    """Starts a supervisor: `new_supervisor(lease_s=1)`. It ends with the test.

    By default its lease is so long that it stays the leader on a busy machine.
    """
    with ExitStack() as stack:

        def start(url: str = redis_url, **settings: Any) -> SupervisorProcess:
            supervisor = SupervisorProcess(tmp_path, url, namespace, **{"lease_s": 60.0} | settings)
            return stack.enter_context(supervisor)

        yield start


@pytest.fixture
def new_spawner(tmp_path: Path, redis_url: str, namespace: str) -> Iterator[NewSpawner]:
    """Runs `coordq fleet up` with a fleet file: `new_spawner(GROUP + "workers = 2")`."""
    with ExitStack() as stack:

        def start(text: str, url: str = redis_url, **options: str) -> SpawnerProcess:
            return stack.enter_context(SpawnerProcess(tmp_path, url, namespace, text, **options))

        yield start


@pytest.fixture
def new_listening_worker(new_worker: NewWorker, tmp_path: Path) -> NewListeningWorker:
    """Starts a worker whose agents subscribe to topics and answer messages."""
    file = tmp_path / "listening.py"
    file.write_text(textwrap.dedent(AGENT))

    def start(**settings: Any) -> Any:
        return new_worker(targets=(str(file),), **settings)

    return start


@pytest.fixture
def new_listening_thread(new_thread_worker: NewThreadWorker, tmp_path: Path) -> NewListeningWorker:
    """Runs the agents of `new_listening_worker` in this process."""
    file = tmp_path / "listening.py"
    file.write_text(textwrap.dedent(AGENT))
    return partial(new_thread_worker, targets=[str(file)])


@pytest.fixture
def notes(tmp_path: Path) -> ReadNotes:
    """Reads the words of each line that handlers have written to the file `kind`."""

    def read(kind: str) -> list[list[str]]:
        file = tmp_path / kind
        return [line.split() for line in file.read_text().splitlines()] if file.exists() else []

    return read
