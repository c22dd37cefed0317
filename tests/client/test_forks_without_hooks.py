"""A client works after a fork that runs none of Python's hooks, as those of uWSGI."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

import coordq
from coordq import Client
from coordq.base import clock, features, settings
from coordq.coordination.memory.stores.sqlite_store import SQLiteStore
from coordq.errors import CoordqError

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
]


def find_hook_lists() -> list[list[object]]:
    """Returns the three lists in which the interpreter keeps the hooks of `os.register_at_fork`."""

    def marker() -> None:
        pass

    os.register_at_fork(before=marker, after_in_parent=marker, after_in_child=marker)
    lists = [found for found in gc.get_referrers(marker) if isinstance(found, list)]
    assert len(lists) == 3
    return lists


HOOK_LISTS = find_hook_lists()


def fork_without_hooks() -> int:
    """Forks as C does, except that the interpreter repairs its own global lock.

    After a bare fork in C, the child hangs if any thread of pytest or of the client happened to be
    waiting for that lock.
    """
    saved = [list(hooks) for hooks in HOOK_LISTS]
    for hooks in HOOK_LISTS:
        hooks.clear()
    try:
        return os.fork()
    finally:
        for hooks, before in zip(HOOK_LISTS, saved, strict=True):
            hooks[:0] = before


def in_fork(work: Callable[[], object]) -> Any:
    """Returns what `work` returns in a fork without hooks, or the error that it raises."""
    reader, writer = os.pipe()
    pid = fork_without_hooks()
    if pid == 0:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(30)
            try:
                outcome = work()
            except CoordqError as error:
                outcome = f"{type(error).__name__}: {error.message}"
            os.write(writer, json.dumps(outcome).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader) as pipe:
        reply = pipe.read()
    os.waitpid(pid, 0)
    assert reply, "the forked process hung, or raised an unexpected error"
    return json.loads(reply)


@contextmanager
def held_by_a_thread(lock: AbstractContextManager[object]) -> Iterator[None]:
    is_held, may_release = threading.Event(), threading.Event()

    def hold() -> None:
        with lock:
            is_held.set()
            may_release.wait()

    with ThreadPoolExecutor() as threads:
        threads.submit(hold)
        try:
            assert is_held.wait(60)
            yield
        finally:
            may_release.set()


@pytest.mark.quick
def test_a_fork_in_c_has_its_own_connection_and_reply_list(client: Client) -> None:
    """Two processes on one socket read each other's replies. Closing leaves the parent alone."""

    def identify() -> list[object]:
        return [client.engine.execute(0, "CLIENT", "ID"), client.tasks._completions.get().reply_to]

    def identify_and_close() -> list[object]:
        with client:
            return identify()

    ours = identify()

    assert set(in_fork(identify_and_close)).isdisjoint(ours)
    assert identify() == ours


@pytest.mark.quick
def test_forks_in_c_make_different_ids() -> None:
    """Within one millisecond they would count on from their parent's id, and a task be lost."""

    def make_ids() -> list[str]:
        # After the clock has stepped back, all ids get the millisecond of the last one.
        now_ms = clock.now_ms()
        clock.sync_with_redis(now_ms + 3_600_000, asked_ms=now_ms)
        coordq.new_id()
        clock.sync_with_redis(now_ms, asked_ms=now_ms)
        return [in_fork(coordq.new_id), in_fork(coordq.new_id), coordq.new_id()]

    assert len(set(in_fork(make_ids))) == 3


@pytest.mark.long
@pytest.mark.forks
def test_a_fork_in_c_does_not_wait_for_a_thread_of_its_parent(url: str) -> None:
    """That thread does not exist in the fork, so it would never release its lock."""
    with held_by_a_thread(features.loading):
        assert in_fork(lambda: coordq.connect(url).engine.execute(0, "PING") == b"PONG") is True


@pytest.mark.long
@pytest.mark.forks
def test_an_async_client_needs_a_new_loop_after_a_fork(url: str) -> None:
    """The old loop reads from the parent's sockets, whatever the client does."""
    with asyncio.Runner() as runner:

        async def connect() -> coordq.AsyncClient:
            return await coordq.connect_async(url)

        async def identify() -> Any:
            return await client.engine.execute(0, "CLIENT", "ID")

        client = runner.run(connect())
        ours = runner.run(identify())

        assert in_fork(lambda: runner.run(identify())).startswith("ClientClosed")
        assert in_fork(lambda: asyncio.run(identify())) > ours
        assert runner.run(identify()) == ours


@pytest.mark.long
@pytest.mark.forks
def test_a_subscription_stays_with_its_process(client: Client) -> None:
    """A fork would deliver the parent's prefetched messages again, and end its group on closing."""
    with client.bus.subscribe("news") as subscription:
        client.bus.publish("news", "first")

        assert in_fork(lambda: subscription.receive(0) and "received").startswith("ClientClosed")
        in_fork(subscription.close)

        delivery = subscription.receive(60)
        assert delivery is not None


@pytest.mark.long
@pytest.mark.forks
def test_an_open_plan_stays_with_its_process(client: Client) -> None:
    """No more edits arrive in the fork, so it would read an old state for ever."""
    with client.plans.open("launch", me="ada") as plan:
        assert in_fork(lambda: list(plan.ids())).startswith("ClientClosed")


@pytest.mark.long
@pytest.mark.forks
def test_a_sqlite_store_that_was_in_use_at_the_fork_is_refused(tmp_path: Path) -> None:
    """The fork has half of its parent's transaction, which it can neither finish nor drop."""
    with closing(SQLiteStore(tmp_path / "cold.db")) as store:
        with held_by_a_thread(store._transaction()):
            assert in_fork(store.identity).startswith("ColdStoreUnreachable")

        assert in_fork(store.identity) == store.identity()


APPLICATION = """
import json, os, coordq

client = coordq.get_client()
client.limits.set("account", ordered=True)  # uWSGI forks after this

def application(environ, start_response):
    user = environ["QUERY_STRING"]
    handle = client.tasks.enqueue("export", {"user": user})
    found = client.tasks.get(handle.id).args["user"]
    start_response("200 OK", [])
    return [json.dumps([found, os.getpid(), client.engine.execute(0, "CLIENT", "ID")]).encode()]
"""


def test_each_process_of_uwsgi_gets_the_task_that_it_asks_for(
    client: Client, url: str, tmp_path: Path
) -> None:
    """By default, uWSGI imports the application and then forks in C."""
    program = Path(sys.executable).with_name("pyuwsgi")
    pytest.importorskip("pyuwsgi")
    (tmp_path / "site.wsgi").write_text(APPLICATION)
    users = [f"user-{number}" for number in range(200)]

    with socket.create_server(("127.0.0.1", 0)) as listener:
        _, port = listener.getsockname()
        options = f"--master --processes 4 --die-on-term --need-app --http-socket fd://{listener.fileno()}"
        server = subprocess.Popen(
            [program, *options.split(), "--wsgi-file", tmp_path / "site.wsgi"],
            env=settings.environment(COORDQ_URL=url),
            pass_fds=[listener.fileno()],
        )

    def ask(user: str) -> Any:
        with urlopen(f"http://127.0.0.1:{port}/?{user}", timeout=60) as response:
            return json.load(response)

    try:
        with ThreadPoolExecutor(8) as threads:
            found, pids, connections = zip(*threads.map(ask, users), strict=True)
    finally:
        server.terminate()
        server.wait(60)

    assert list(found) == users
    assert len(set(connections)) == len(set(pids)) > 1
    assert client.queues.get("default").ready == len(users)
