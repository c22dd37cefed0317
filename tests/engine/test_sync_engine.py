"""The sync engine: threads, forks, pipelining, and a Redis that goes away and comes back."""

from __future__ import annotations

import gc
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coordq.engine.call import Call, blocking
from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import QueueFull, ReadOnly, RedisUnreachable
from coordq.work.tasks.calls.enqueue import enqueue, enqueue_many
from coordq.work.tasks.queues.calls import set_queue_options
from tests.proxy import LossyProxy
from tests.raising import raises_code
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient, task_request, task_requests

pytestmark = pytest.mark.integration


@pytest.fixture
def engine(redis_url: str, namespace: str) -> Iterator[Engine]:
    """An engine on the shared server."""
    with open_engine(redis_url, namespace=namespace, name=namespace) as engine:
        yield engine


def connections(engine: Engine) -> int:
    """How many connections of this engine's name the server sees."""
    clients: bytes = engine.execute(0, "CLIENT", "LIST")
    return clients.count(f"name={engine.namespace} ".encode())


def test_one_thread_uses_one_connection(engine: Engine) -> None:
    """A new connection for each call would be slow."""
    for _ in range(20):
        engine.execute(0, "PING")

    assert connections(engine) == 1


@pytest.mark.parametrize("seconds", [-1.0, 0.0, 0.0004, 0.001, 0.0019])
def test_the_shortest_blocking_call_times_out(engine: Engine, seconds: float) -> None:
    """Redis before 7.0.8 blocks for ever with a timeout of a millisecond or less."""
    assert engine.execute(0, "BLPOP", "nothing", blocking(seconds)) is None


def test_threads_share_an_engine(engine: Engine) -> None:
    """Each call has a connection of its own while it lasts; no reply goes to another."""
    barrier = threading.Barrier(8)

    def echo(number: int) -> bool:
        barrier.wait(60)
        texts = [f"{number}-{n}".encode() for n in range(200)]
        return all(engine.execute(0, "ECHO", text) == text for text in texts)

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(echo, range(8)))
    assert 1 <= connections(engine) <= 8


def test_run_many_keeps_order(engine: Engine) -> None:
    """It sends the next call before the previous one is answered."""
    shard = ShardClient(engine)
    batches = [task_requests(20) for _ in range(7)]

    results = engine.run_many(enqueue_many(batch, on_full="wait") for batch in batches)

    assert [r.id for each in results for r in each] == [o.id for batch in batches for o in batch]
    assert shard.queue().ready == 140
    assert connections(engine) <= 2


def test_a_refusal_in_run_many_leaves_no_unread_reply(engine: Engine) -> None:
    """The reply to a call in flight must not be taken for the reply to the next call."""
    engine.run(set_queue_options(0, "default", max_backlog=3))
    batches = [task_requests(2) for _ in range(5)]

    with pytest.raises(QueueFull):
        engine.run_many([enqueue_many(batch, on_full="reject") for batch in batches])

    for n in range(5):
        assert engine.execute(0, "ECHO", f"{n}") == f"{n}".encode()


def test_run_many_ends_cleanly_when_its_generator_raises(engine: Engine) -> None:
    """The calls that were already sent must leave no unread reply."""

    def calls() -> Iterator[Call[Any]]:
        yield enqueue(task_request())
        raise RuntimeError("no more")

    with pytest.raises(RuntimeError):
        engine.run_many(calls())

    assert engine.execute(0, "ECHO", "fine") == b"fine"


def test_an_error_keeps_the_connection(engine: Engine) -> None:
    """An error reply is complete, so the connection can be reused."""
    engine.execute(0, "PING")
    for _ in range(5):
        with raises_code("script-error"):
            engine.execute(0, "NO-SUCH-COMMAND")

    assert connections(engine) == 1


@pytest.mark.forks
def test_a_forked_child_gets_connections_of_its_own(engine: Engine) -> None:
    """Two processes on one socket would read each other's replies."""
    mine = engine.execute(0, "CLIENT", "ID")
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(writer, str(engine.execute(0, "CLIENT", "ID")).encode())
        os._exit(0)
    os.waitpid(child, 0)
    theirs = int(os.read(reader, 100))
    os.close(reader)
    os.close(writer)

    assert theirs != mine
    assert engine.execute(0, "CLIENT", "ID") == mine


@pytest.mark.long
@pytest.mark.forks
def test_a_child_that_closes_the_engine_leaves_its_parent_alone(engine: Engine) -> None:
    """Both processes have the sockets that were open at the fork."""
    mine = engine.execute(0, "CLIENT", "ID")
    child = os.fork()
    if child == 0:
        engine.execute(0, "PING")
        engine.close()
        gc.collect()
        os._exit(0)
    os.waitpid(child, 0)

    assert engine.execute(0, "CLIENT", "ID") == mine


def test_close_closes_the_connection(redis_url: str, redis_server: Server, namespace: str) -> None:
    """A second `close` does no harm."""
    engine = open_engine(redis_url, namespace=namespace, name=namespace)
    engine.execute(0, "PING")
    engine.close()
    engine.close()

    name = f"name={namespace} ".encode()
    wait_until(lambda: name not in redis_server.ask("CLIENT", "LIST"), what="the connection to end")


def test_an_unreferenced_engine_is_collected(redis_url: str, namespace: str) -> None:
    """Nothing that belongs to the process may keep it alive."""
    engine = open_engine(redis_url, namespace=namespace)
    engine.close()
    gone = weakref.ref(engine)
    del engine
    gc.collect()

    assert gone() is None


# -- outages -----------------------------------------------------------------------------------


def test_a_broken_connection_is_replaced(proxy: LossyProxy, namespace: str) -> None:
    """Firewalls drop idle connections; the caller should see no error."""
    with open_engine(proxy.url, namespace=namespace) as engine:
        for _ in range(3):
            proxy.cut()
            assert engine.execute(0, "PING") == b"PONG"


def test_a_redis_that_is_down_is_unreachable_after_the_timeout(
    proxy: LossyProxy, namespace: str
) -> None:
    """The engine does not give up earlier, and the message names the timeout."""
    with open_engine(proxy.url, namespace=namespace, redis_timeout_s=0.3) as engine:
        proxy.refuse()
        began = time.monotonic()
        with pytest.raises(RedisUnreachable, match=r"did not answer within 0\.3 s"):
            engine.execute(0, "PING")
        assert time.monotonic() - began >= 0.25
        proxy.accept()
        assert engine.execute(0, "PING") == b"PONG"


def test_a_redis_that_comes_back_in_time_is_no_error(proxy: LossyProxy, namespace: str) -> None:
    """The call is retried until the timeout."""
    with (
        open_engine(proxy.url, namespace=namespace, redis_timeout_s=60) as engine,
        ThreadPoolExecutor(1) as pool,
    ):
        proxy.refuse()
        answer = pool.submit(engine.run, enqueue(task_request()))
        proxy.accept()
        assert answer.result(60).created


def test_work_survives_a_kill_of_the_server(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """Killed and restarted with its append-only file: tasks are there, scripts are sent again."""
    server = new_server(appendonly="yes", appendfsync="always")
    with open_engine(server.url, namespace=namespace, redis_timeout_s=60) as engine:
        shard = ShardClient(engine)
        ids = [shard.enqueue() for _ in range(10)]
        held = shard.claim_only()
        server.kill9()
        server.start()

        assert shard.finish_one(held) == "ok"
        assert [each.id for each in shard.claim(20).claims] == ids[1:]
        shard.audit()


def test_a_replica_raises_read_only_after_the_timeout(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """A failover may be under way, so the write is retried first."""
    server = new_server()
    with open_engine(server.url, namespace=namespace, redis_timeout_s=0.2) as engine:
        server.ask("REPLICAOF", "127.0.0.1", "1")
        server.config(replica_serve_stale_data="yes")
        with pytest.raises(ReadOnly):
            engine.run(enqueue(task_request()))
        server.ask("REPLICAOF", "NO", "ONE")
        assert engine.run(enqueue(task_request())).created


def test_a_server_that_hangs_is_given_up(new_server: Callable[..., Server], namespace: str) -> None:
    """A frozen server keeps its sockets open: only the reply timeout tells."""
    server = new_server()
    url = f"{server.url}?socket_timeout=0.2&socket_connect_timeout=0.2"
    with open_engine(url, namespace=namespace, redis_timeout_s=60) as engine:
        engine.redis_timeout_s = 0.3
        server.pause()
        try:
            with pytest.raises(RedisUnreachable):
                engine.execute(0, "PING")
        finally:
            server.resume()
        engine.redis_timeout_s = 60
        assert engine.execute(0, "PING") == b"PONG"


def test_a_late_reply_is_not_taken_for_the_next_one(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """The connection is closed after a timeout."""
    server = new_server()
    url = f"{server.url}?socket_timeout=0.2"
    with open_engine(url, namespace=namespace, redis_timeout_s=60) as engine:
        engine.redis_timeout_s = 0.1
        server.pause()
        with pytest.raises(RedisUnreachable):
            engine.execute(0, "ECHO", "late")
        server.resume()
        engine.redis_timeout_s = 60
        assert engine.execute(0, "ECHO", "next") == b"next"
