"""`delay`, and the default client behind it."""

from __future__ import annotations

import asyncio
import copy
import multiprocessing
import pickle
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Middleware, OutgoingTask, SyncContext
from coordq.errors import InvalidArguments
from coordq.testing import InProcessWorker
from coordq.work.handlers.default_client import forget_clients

announced: list[str] = []


class Announce(Middleware):
    def after_enqueue(self, task: OutgoingTask, handle: Any) -> None:
        announced.append(handle.id)


agent = Agent("mail", middleware=[Announce()])


@agent.task(queue="mail")
def send_mail(user: int) -> str:
    return f"sent to {user}"


@agent.task
def uses_own_client(ctx: SyncContext) -> bool:
    send_mail.delay(1)
    return coordq.get_client() is ctx.client


@agent.task
async def uses_own_async_client(ctx: Context) -> bool:
    await send_mail.delay_async(2)
    return await coordq.get_async_client() is ctx.client


@pytest.fixture(autouse=True)
def default_client(url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("COORDQ_URL", url)
    forget_clients()
    yield
    forget_clients()


def test_delay_enqueues_where_the_environment_says(client: Client) -> None:
    """It applies the options of the decorator and of the call, and the enqueue hooks."""
    handle = send_mail.options(priority="high").delay(7)

    task = client.tasks.get(handle.id)
    assert (task.queue, task.priority, task.args) == ("mail", "high", {"user": 7})
    assert announced[-1] == handle.id
    assert coordq.get_client() is coordq.get_client()


def test_wrong_arguments_are_refused_before_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mistake in the code is named, and not a Redis that happens to be missing."""
    monkeypatch.setenv("COORDQ_URL", "redis://127.0.0.1:1")
    mistake: Any = "ada"

    with pytest.raises(InvalidArguments, match="user"):
        send_mail.delay(mistake)


def test_each_event_loop_may_use_the_default_client(client: Client) -> None:
    """Under WSGI, each async view has its own loop."""

    async def send(user: int) -> str:
        handle = await send_mail.delay_async(user)
        return await handle.result(60)

    with InProcessWorker(client, agent):
        assert [asyncio.run(send(user)) for user in (1, 2)] == ["sent to 1", "sent to 2"]


def _send_from_fork() -> None:
    for user in range(20):
        send_mail.delay(user)
    asyncio.run(send_mail.delay_async(20))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forks_may_use_the_default_client(client: Client) -> None:
    """Gunicorn's `--preload` forks after the application may have enqueued."""
    _send_from_fork()
    fork = multiprocessing.get_context("fork").Process(target=_send_from_fork)

    fork.start()
    _send_from_fork()
    fork.join()

    assert (fork.exitcode, client.tasks.count().count) == (0, 63)


def test_a_task_uses_the_client_of_its_worker(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker may have another address than the environment."""
    monkeypatch.setenv("COORDQ_URL", "redis://127.0.0.1:1")

    with InProcessWorker(client, agent):
        assert uses_own_client.run(client)
        assert uses_own_async_client.run(client)

    assert len(client.tasks.list(name="send_mail")) == 2


APPLICATION = """
import threading, coordq
agent = coordq.Agent("app")
at_import = coordq.get_client()

@agent.task
def note(origin: str) -> None: ...

@agent.task
def from_thread() -> None:
    thread = threading.Thread(target=note.delay, args=["thread"])
    thread.start()
    thread.join()
    note.enqueue(at_import, "import")

@agent.task(isolation="process")
def from_process() -> None:
    note.delay("process")
"""


@pytest.mark.integration
def test_all_code_in_a_worker_reaches_its_redis(
    client: Client, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`--url` wins over COORDQ_URL for modules, threads and isolated processes too."""
    monkeypatch.setenv("COORDQ_URL", "redis://127.0.0.1:1")
    (tmp_path / "app.py").write_text(APPLICATION)
    client.tasks.enqueue_many([("from_thread", {}), ("from_process", {})])

    worker = [sys.executable, "-m", "coordq", "worker", "app.py", "--burst", "--url", url]
    subprocess.run(worker, cwd=tmp_path, check=True, capture_output=True)

    notes = [client.tasks.get(task.id).args for task in client.tasks.list(name="note")]
    assert sorted(args["origin"] for args in notes if args) == ["import", "process", "thread"]


def test_a_task_is_pickled_and_copied_like_a_function() -> None:
    """A pool of processes pickles `task.delay`, and Django copies what `setUpTestData` keeps."""
    changed = send_mail.options(priority="high").options(delay=5)

    delay = pickle.loads(pickle.dumps(changed.delay))  # noqa: S301 - our own data

    assert delay.__self__.item(1) == changed.item(1)
    assert delay.__self__.handler is send_mail.handler
    assert copy.deepcopy(send_mail) is send_mail
