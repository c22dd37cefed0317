"""`delay`, and the default client behind it."""

from __future__ import annotations

import asyncio
import copy
import multiprocessing
import os
import pickle
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Middleware, OutgoingTask, SyncContext
from coordq.errors import InvalidArguments, TaskFailed
from coordq.testing import InProcessWorker
from coordq.work.handlers.default_client import connect_defaults, forget_clients, worker_options
from tests.raising import raises_code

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
    with coordq.connect() as new:
        assert new.tasks.get(ctx.task_id)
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


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.forks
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
import multiprocessing, os, subprocess, sys, threading, coordq
agent = coordq.Agent("app")
at_import = {"default at import": coordq.get_client(), "connect at import": coordq.connect()}

@agent.task
def note(origin: str) -> None: ...

def enqueue(origin):
    with coordq.connect() as client:
        note.enqueue(client, origin)

def enqueue_in_subprocess(origin):
    command = [sys.executable, "-m", "coordq", "enqueue", "note", f"origin={origin}"]
    subprocess.run(command, check=True)

@agent.task(max_attempts=1)
def from_handler() -> None:
    for origin, client in at_import.items():
        note.enqueue(client, origin)
    enqueue("connect")
    enqueue_in_subprocess("subprocess")
    thread = threading.Thread(target=note.delay, args=["thread"])
    thread.start()
    thread.join()

@agent.task(isolation="process", max_attempts=1)
def from_process() -> None:
    note.delay("isolated")
    enqueue_in_subprocess("subprocess of isolated")

@agent.task(max_attempts=1)
def from_multiprocessing() -> None:
    for method in ("fork", "spawn"):
        process = multiprocessing.get_context(method).Process(target=note.delay, args=[method])
        process.start()
        process.join()
"""
ORIGINS = {
    "from_handler": ["default at import", "connect at import", "connect", "subprocess", "thread"],
    "from_process": ["isolated", "subprocess of isolated"],
    "from_multiprocessing": ["fork", "spawn"],
}


@pytest.mark.integration
def test_all_code_in_a_worker_reaches_its_redis(client: Client, tmp_path: Path) -> None:
    """`--url` and `--namespace` win over the environment, also in what a handler starts."""
    (tmp_path / "app.py").write_text(APPLICATION)
    client.tasks.enqueue_many([(name, {}) for name in ORIGINS])
    environment = {"COORDQ_URL": "redis://127.0.0.1:1?ns=other"}

    address = ["--url", client.engine.address.url, "--namespace", client.namespace]
    worker = [sys.executable, "-m", "coordq", "worker", "app.py", "--burst", *address]
    subprocess.run(worker, cwd=tmp_path, env=os.environ | environment, check=True, timeout=120)

    notes = [client.tasks.get(task.id).args for task in client.tasks.list(name="note")]
    expected = [origin for origins in ORIGINS.values() for origin in origins]
    assert sorted(args["origin"] for args in notes if args) == sorted(expected)


def submit_flow() -> None:
    flow = coordq.Flow("mails")
    flow.task(send_mail, {"user": 1})
    coordq.get_client().flows.run(flow)


@pytest.fixture
def without_url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COORDQ_URL")
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.mark.integration
@pytest.mark.usefixtures("without_url")
@pytest.mark.parametrize(
    "enqueue",
    [
        pytest.param(lambda: send_mail.delay(1), id="delay"),
        pytest.param(lambda: asyncio.run(send_mail.delay_async(1)), id="delay_async"),
        pytest.param(submit_flow, id="flow"),
        pytest.param(lambda: coordq.get_client().tasks.enqueue_many([("a", {})]), id="by name"),
    ],
)
def test_falling_back_to_a_private_redis_is_logged_once(
    enqueue: Callable[[], object], caplog: pytest.LogCaptureFixture
) -> None:
    """A container that lacks the variable would return handles of tasks that never run."""
    enqueue()
    assert caplog.text.count("COORDQ_URL is not set") == 1
    assert "`coordq catalog list`" in caplog.text  # the name may be misspelled instead

    uses_own_client.delay()
    assert caplog.text.count("COORDQ_URL is not set") == 1


@pytest.mark.integration
@pytest.mark.usefixtures("without_url")
def test_an_embedded_server_that_is_meant_is_no_cause_for_a_warning(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is meant if a worker has declared the task there, or if COORDQ_URL names it."""
    with InProcessWorker(coordq.get_client(), agent):
        send_mail.delay(1)
    forget_clients()
    monkeypatch.setenv("COORDQ_URL", "embedded://")
    coordq.get_client().tasks.enqueue("undeclared")

    assert "COORDQ_URL" not in caplog.text


@pytest.mark.integration
@pytest.mark.usefixtures("without_url")
def test_a_pod_without_a_url_accepts_tasks_only_beside_a_worker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No other pod would see them, and they would end with this one."""
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    flow = coordq.Flow("mails")
    flow.task(send_mail, {"user": 1})

    with coordq.connect("embedded://") as chosen, coordq.connect(redis_timeout=0.1) as client:
        for enqueue in (
            lambda: send_mail.enqueue(client, 1),
            lambda: client.tasks.enqueue_many([("by_name", {})]),
            lambda: client.flows.run(flow),
        ):
            with raises_code("no-redis-url"):
                enqueue()
        assert chosen.tasks.list() == []

        with InProcessWorker(chosen, agent):
            pass
        assert send_mail.enqueue(client, 1).created


def test_a_task_is_pickled_and_copied_like_a_function() -> None:
    """A pool of processes pickles `task.delay`, and Django copies what `setUpTestData` keeps."""
    changed = send_mail.options(priority="high").options(delay=5)

    delay = pickle.loads(pickle.dumps(changed.delay))  # noqa: S301 - our own data

    assert delay.__self__.item(1) == changed.item(1)
    assert delay.__self__.handler is send_mail.handler
    assert copy.deepcopy(send_mail) is send_mail


def test_connect_without_an_address_means_the_redis_of_the_worker(
    monkeypatch: pytest.MonkeyPatch, redis_url: str, namespace: str
) -> None:
    """Also in a thread that a library has started, which knows of no task."""
    monkeypatch.setitem(worker_options, "url", redis_url)
    monkeypatch.setitem(worker_options, "namespace", namespace)

    assert connect_defaults() == {"url": redis_url, "namespace": namespace}


def test_an_awaited_delay_enqueues_once(client: Client) -> None:
    """It returns an async handle. With an explicit sync client, the attempt is not repeated."""
    signups = Agent("signups")

    @signups.task
    async def sign_up() -> str:
        handle = await send_mail.delay(1)
        return (await handle.describe()).name

    @signups.task(backoff=coordq.Backoff.fixed(0))
    async def sign_up_with_client() -> None:
        await send_mail.enqueue(client, 2)

    with InProcessWorker(client, signups):
        assert sign_up.delay().result(60) == "send_mail"
        with pytest.raises(TaskFailed, match="delay_async"):
            sign_up_with_client.delay().result(60)

    mails = [client.tasks.get(task.id) for task in client.tasks.list(name="send_mail")]
    assert sorted(str(mail.args) for mail in mails) == ["{'user': 1}", "{'user': 2}"]


async def test_get_with_a_timeout_names_the_method_that_waits(client: Client) -> None:
    """In Celery and Huey, `get` waits for the result."""
    flow = coordq.Flow("mails")
    flow.task(send_mail, {"user": 1})
    handles: list[Any] = [send_mail.delay(1), client.tasks.enqueue("other"), client.flows.run(flow)]
    async_handle: Any = await send_mail.delay_async(1)

    for handle in (*handles, async_handle):
        with pytest.raises(AttributeError, match=r"handle\.result\(timeout="):
            handle.get(timeout=1)
        for name in ("ready", "status", "state"):
            with pytest.raises(AttributeError, match=r"handle\.describe\(\)\.state"):
                getattr(handle, name)
        with pytest.raises(AttributeError, match="has no attribute 'other'"):
            handle.other()
