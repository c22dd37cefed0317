"""A process needs few connections, and goes on with those that it has when Redis refuses more."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import coordq
from coordq.engine import async_pool
from coordq.engine.async_engine import open_async_engine
from coordq.engine.async_pool import CALLS_MAX
from coordq.engine.call import Call
from coordq.errors import CoordqError, RedisUnreachable, TaskCancelled
from tests.fixtures.processes import NewWorker
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.tls import make_certificate, tls_proxy
from tests.waiting import wait_until, wait_until_async

NewServer = Callable[..., Server]
AGENT = """
import asyncio
import coordq
agent = coordq.Agent("tester")
all_run = asyncio.Barrier(16)

@agent.task
async def answer(ctx: coordq.Context) -> int:
    async def model() -> int:
        await all_run.wait()
        for token in range(10):
            await ctx.emit(token)
        return 1
    await ctx.client.queues.list()
    return await ctx.step("model", model)

@agent.on()
async def reply(body: int) -> int:
    return body
"""


def heartbeat() -> Call[list[object]]:
    return Call("tasks/heartbeat", 0, ("worker", 1000, "{}", "1"), list)


async def test_cancels_and_errors_do_not_mix_up_replies(redis_url: str, namespace: str) -> None:
    """All these requests are on one connection at the same time."""
    async with await open_async_engine(redis_url, namespace=namespace) as engine:
        texts = [b"%d" % number * 20_000 for number in range(30)]
        calls = [
            asyncio.create_task(engine.execute(0, command, text))
            for command, text in zip(["ECHO", "ECHO", "UNKNOWN"] * 10, texts, strict=True)
        ]
        await asyncio.sleep(0)
        for call in calls[::3]:
            call.cancel()
        replies = await asyncio.gather(*calls, return_exceptions=True)

    assert replies[1::3] == texts[1::3]
    assert all(isinstance(reply, CoordqError) for reply in replies[2::3])


async def test_all_calls_on_a_lost_connection_have_one_effect(
    proxy: LossyProxy, namespace: str
) -> None:
    """The replies behind the lost one are lost too."""
    async with coordq.connect_async(proxy.url, namespace=namespace, redis_timeout=60) as client:
        await client.tasks.enqueue_many([("job", {})])
        proxy.drop_reply(b"text-3")
        batches = [[("job", {"text": f"text-{number}"})] for number in range(10)]
        await asyncio.gather(*map(client.tasks.enqueue_many, batches))

        assert (proxy.dropped, len(await client.tasks.list(state="ready"))) == (1, 11)


async def test_a_heartbeat_does_not_queue_behind_other_calls(
    proxy: LossyProxy, namespace: str
) -> None:
    """Otherwise large replies on a slow network would cost a process its leases."""
    async with await open_async_engine(
        proxy.url, namespace=namespace, redis_timeout_s=None
    ) as engine:
        engine.reply_timeout_s = 3600
        proxy.stall(b"large")
        calls = asyncio.gather(*(engine.execute(0, "ECHO", "large") for _ in range(CALLS_MAX + 1)))
        await wait_until_async(lambda: proxy.stalled)

        await asyncio.wait_for(engine.run(heartbeat()), 60)
        await asyncio.wait_for(engine.run(Call("run_cache/renew", 0, ("id|1",), list)), 60)

        proxy.resume()
        await calls


async def test_impatient_callers_leave_a_silent_connection(
    proxy: LossyProxy, namespace: str
) -> None:
    """None of them waits for the engine's timeout, and a frozen server breaks no connection."""
    async with await open_async_engine(
        proxy.url, namespace=namespace, redis_timeout_s=None
    ) as engine:
        engine.reply_timeout_s = 3600
        proxy.stall(b"frozen")
        patient = asyncio.create_task(engine.execute(0, "ECHO", "frozen"))
        await wait_until_async(lambda: proxy.stalled)

        async def is_answered() -> bool:
            with suppress(TimeoutError):
                return bool(await asyncio.wait_for(engine.execute(0, "PING"), 0.2))
            return False

        await wait_until_async(is_answered)
        proxy.resume()
        assert await patient == b"frozen"


async def test_all_kinds_of_calls_make_do_with_one_connection(
    new_server: NewServer, caplog: pytest.LogCaptureFixture
) -> None:
    """Blocking commands poll then, or they would hold up the writes that they wait for."""
    async with await open_async_engine(new_server().url, redis_timeout_s=60) as engine:
        await engine.execute(0, "CONFIG", "SET", "maxclients", 1)
        dedicated = await engine.dedicated(0)
        assert await dedicated.block("BLPOP", "list", timeout_s=0.01) is None
        popped, read, *_ = await asyncio.gather(
            dedicated.block("BLPOP", "list", timeout_s=60),
            engine.execute(0, "XREAD", "BLOCK", 60_000, "STREAMS", "stream", 0, timeout_s=60),
            engine.run(heartbeat()),
            engine.execute(0, "RPUSH", "list", "item"),
            engine.execute(0, "XADD", "stream", "1-1", "a", "b"),
        )

    assert popped == [b"list", b"item"]
    assert read == [[b"stream", [[b"1-1", [b"a", b"b"]]]]]
    assert "refused a new connection: max number of clients" in caplog.text


async def test_a_poll_does_not_block_the_shared_connection(new_server: NewServer) -> None:
    """Even the shortest timeout can last 100 ms, and the polls of many callers would add up."""
    async with await open_async_engine(new_server().url, redis_timeout_s=60) as engine:
        await engine.execute(0, "CONFIG", "SET", "maxclients", 1)
        dedicated = await engine.dedicated(0)

        assert await dedicated.block("BLPOP", "list", timeout_s=0.001) is None
        assert await dedicated.block("BZPOPMIN", "a", "b", timeout_s=0.001) is None

        assert b"cmdstat_b" not in await engine.execute(0, "INFO", "commandstats")
        await engine.execute(0, "ZADD", "b", 0, 1)
        assert await dedicated.block("BZPOPMIN", "a", "b", timeout_s=60) == [b"b", b"1", b"0"]


async def test_connections_are_closed_after_a_burst_of_waits(
    new_server: NewServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each caller that waits for room borrows one, and a queue may be full only once a year."""
    monkeypatch.setattr(async_pool, "IDLE_MAX_S", 0)
    async with await open_async_engine(new_server(hz="500").url, redis_timeout_s=60) as engine:
        waits = [engine.execute(0, "BLPOP", "list", 0.01, timeout_s=0.01) for _ in range(5)]
        await asyncio.gather(*waits)

        async def has_one_connection() -> bool:
            return b"connected_clients:1\r" in await engine.execute(0, "INFO", "clients")

        await wait_until_async(has_one_connection)


@pytest.mark.integration
def test_a_thread_that_waits_leaves_the_only_connection_to_others(new_server: NewServer) -> None:
    """It would take the connection again before a thread that was refused comes back."""
    with coordq.connect(new_server().url, redis_timeout=60) as client, ThreadPoolExecutor() as pool:
        handle = client.tasks.enqueue("job")
        with coordq.connect(client.engine.address.url) as admin:
            admin.engine.execute(0, "CONFIG", "SET", "maxclients", 1)
            result = pool.submit(handle.result, 90)
            wait_until(lambda: b"cmd=blpop" in admin.engine.execute(0, "CLIENT", "LIST"))

        handle.cancel()

        assert isinstance(result.exception(), TaskCancelled)


async def test_a_loop_gives_up_the_last_connection(new_server: NewServer) -> None:
    """Otherwise a worker would go on claiming tasks whose outcomes it cannot commit."""
    async with await open_async_engine(new_server().url, redis_timeout_s=60) as engine:
        dedicated = await engine.dedicated(0)
        last = await dedicated.execute("CLIENT", "ID")
        await dedicated.execute("CONFIG", "SET", "maxclients", 1)
        await dedicated.execute("CLIENT", "KILL", "TYPE", "normal")
        call = asyncio.create_task(engine.execute(0, "CLIENT", "ID"))

        async def has_ended() -> bool:
            await dedicated.execute("PING")
            return call.done()

        await wait_until_async(has_ended)
        assert await call == last


def test_the_sync_client_logs_a_refusal(
    new_server: NewServer, caplog: pytest.LogCaptureFixture
) -> None:
    """Its calls may succeed in the end, and then nothing else tells why they were slow."""
    server = new_server()
    with coordq.connect(server.url) as first:
        first.engine.execute(0, "CONFIG", "SET", "maxclients", 1)
        with pytest.raises(RedisUnreachable):
            coordq.connect(server.url, redis_timeout=0)

    assert "raise maxclients" in caplog.text


@pytest.mark.integration
def test_one_broken_tls_connection_is_no_refusal(
    proxy: LossyProxy, namespace: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The warning would mislead, and heartbeats would share a connection without need."""
    certificate = make_certificate(tmp_path)
    proxy.drop_request(b"SETNAME")
    with tls_proxy(proxy.port, certificate) as port:
        url = f"rediss://127.0.0.1:{port}?ssl_ca_certs={certificate[0]}"
        coordq.connect(url, namespace=namespace, redis_timeout=60).close()

    assert proxy.dropped == 1
    assert "maxclients" not in caplog.text


async def test_connecting_takes_one_request(new_server: NewServer) -> None:
    """Short-lived processes pay each round trip again and again."""
    server = new_server()
    with coordq.connect(server.url) as admin:

        def writes() -> int:
            """Counts packets of replies. Reads would also count connections that end."""
            stats = admin.engine.execute(0, "INFO", "stats")
            return int(stats.partition(b"total_writes_processed:")[2].split()[0])

        before = writes()
        with coordq.connect(server.url, redis_timeout=60):
            async with coordq.connect_async(server.url, redis_timeout=60):
                assert writes() - before == 3  # one is the reply to INFO


@pytest.mark.long
@pytest.mark.parametrize("is_full", [False, True])
def test_a_busy_worker_has_at_most_eight_connections(
    new_server: NewServer, new_worker: NewWorker, tmp_path: Path, namespace: str, *, is_full: bool
) -> None:
    """Its tasks also end if Redis allows no more than it had when it started."""
    server = new_server()
    (tmp_path / "tester.py").write_text(AGENT)
    with coordq.connect(server.url, namespace=namespace) as client:
        new_worker(server.url, processes=1, concurrency=16)
        wait_until(lambda: b"cmd=bzpopmin" in client.engine.execute(0, "CLIENT", "LIST"))
        if is_full:
            client.engine.execute(0, "CONFIG", "SET", "maxclients", 1)

        handles = [client.tasks.enqueue("answer") for _ in range(16)]

        assert [handle.result(60) for handle in handles] == [1] * 16
        assert client.engine.execute(0, "CLIENT", "LIST").count(b"name=coordq:") <= 8
