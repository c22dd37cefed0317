"""The async engine gives the guarantees of the sync engine on one event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future

import pytest

from coordq.engine.async_batcher import AsyncBatcher
from coordq.engine.async_concurrency import result_of
from coordq.engine.async_engine import AsyncEngine, open_async_engine
from coordq.errors import ClientClosed, QueueFull, RedisUnreachable, TaskNotFound
from coordq.work.tasks.calls.enqueue import enqueue, enqueue_many
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.queues.calls import count_tasks, set_queue_options
from coordq.work.tasks.task_builder import EnqueueCalls
from tests.proxy import LossyProxy
from tests.raising import raises_code
from tests.servers import Server
from tests.waiting import wait_until_async
from tests.work.shard_client import task_request, task_requests

pytestmark = pytest.mark.integration

Scenario = Callable[[AsyncEngine], Awaitable[None]]


def run_scenario(
    scenario: Scenario, url: str, namespace: str, *, redis_timeout_s: float = 10.0
) -> None:
    """Run a scenario on an engine of its own."""

    async def run() -> None:
        async with await open_async_engine(
            url, namespace=namespace, name=namespace, redis_timeout_s=redis_timeout_s
        ) as engine:
            await scenario(engine)

    asyncio.run(run())


async def connections(engine: AsyncEngine) -> int:
    """How many connections of this engine's name the server sees."""
    clients: bytes = await engine.execute(0, "CLIENT", "LIST")
    return clients.count(f"name={engine.namespace} ".encode())


def test_sequential_calls_share_a_connection(redis_url: str, namespace: str) -> None:
    """A new connection for each call would be slow."""

    async def scenario(engine: AsyncEngine) -> None:
        for _ in range(20):
            await engine.execute(0, "PING")
        assert await connections(engine) == 1

    run_scenario(scenario, redis_url, namespace)


def test_concurrent_calls_get_their_own_replies(redis_url: str, namespace: str) -> None:
    """No coroutine reads the reply of another."""

    async def echo(engine: AsyncEngine, n: int) -> bool:
        return bool(await engine.execute(0, "ECHO", str(n)) == str(n).encode())

    async def scenario(engine: AsyncEngine) -> None:
        assert all(await asyncio.gather(*(echo(engine, n) for n in range(100))))

    run_scenario(scenario, redis_url, namespace)


def test_concurrent_calls_share_a_connection(redis_url: str, namespace: str) -> None:
    """A server limits its connections, and other clients need some too."""

    async def scenario(engine: AsyncEngine) -> None:
        seen = await asyncio.gather(*(engine.run(count_tasks(0)) for _ in range(500)))
        assert len(seen) == 500
        assert await connections(engine) == 1

    run_scenario(scenario, redis_url, namespace)


def test_run_many_keeps_order_and_bounds_its_connections(redis_url: str, namespace: str) -> None:
    """A hundred batches are not all sent at once."""

    async def scenario(engine: AsyncEngine) -> None:
        batches = [task_requests(10) for _ in range(100)]
        results = await engine.run_many(enqueue_many(batch, on_full="wait") for batch in batches)
        assert [r.id for each in results for r in each] == [o.id for b in batches for o in b]
        assert await connections(engine) == 1

    run_scenario(scenario, redis_url, namespace)


def test_a_refusal_in_run_many_stops_the_rest(redis_url: str, namespace: str) -> None:
    """The caller gets that error, and the engine stays usable."""

    async def scenario(engine: AsyncEngine) -> None:
        await engine.run(set_queue_options(0, "default", max_backlog=3))
        calls = [enqueue_many(task_requests(2), on_full="reject") for _ in range(50)]
        with pytest.raises(QueueFull):
            await engine.run_many(calls)
        assert await engine.execute(0, "ECHO", "fine") == b"fine"

    run_scenario(scenario, redis_url, namespace)


def test_an_error_keeps_the_connection(redis_url: str, namespace: str) -> None:
    """An error reply is complete, so the connection can be reused."""

    async def scenario(engine: AsyncEngine) -> None:
        for _ in range(5):
            with raises_code("script-error"):
                await engine.execute(0, "NO-SUCH-COMMAND")
        assert await connections(engine) == 1

    run_scenario(scenario, redis_url, namespace)


def test_a_cancelled_call_leaves_its_reply_to_nobody(redis_url: str, namespace: str) -> None:
    """Its reply is still to come: the next call must not read it."""

    async def scenario(engine: AsyncEngine) -> None:
        for n in range(20):
            call = asyncio.create_task(engine.execute(0, "ECHO", "mine"))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            call.cancel()
            await asyncio.gather(call, return_exceptions=True)
            assert await engine.execute(0, "ECHO", str(n)) == str(n).encode()

    run_scenario(scenario, redis_url, namespace)


def test_a_blocking_call_returns_none_on_timeout(redis_url: str, namespace: str) -> None:
    """It uses a dedicated connection, so that no other call waits behind it."""

    async def scenario(engine: AsyncEngine) -> None:
        dedicated = await engine.dedicated(0)
        assert await dedicated.block("BLPOP", f"{namespace}:empty", timeout_s=0.01) is None
        waiting = asyncio.create_task(dedicated.block("BLPOP", f"{namespace}:list", timeout_s=60))
        await engine.execute(0, "RPUSH", f"{namespace}:list", "x")
        assert await waiting == [f"{namespace}:list".encode(), b"x"]
        await dedicated.close()

    run_scenario(scenario, redis_url, namespace)


def test_a_dedicated_connection_reconnects(proxy: LossyProxy, namespace: str) -> None:
    """It does so during a blocking call too."""

    async def scenario(engine: AsyncEngine) -> None:
        dedicated = await engine.dedicated(0)
        await dedicated.execute("PING")
        waiting = asyncio.create_task(dedicated.block("BLPOP", f"{namespace}:list", timeout_s=60))
        await asyncio.sleep(0)
        proxy.cut()
        await engine.execute(0, "RPUSH", f"{namespace}:list", "x")
        assert await waiting == [f"{namespace}:list".encode(), b"x"]
        await dedicated.close()

    run_scenario(scenario, proxy.url, namespace)


def test_an_attempt_runs_plain_commands_in_one_go(redis_url: str, namespace: str) -> None:
    """The replies are in order, and the next call gets its own."""

    async def scenario(engine: AsyncEngine) -> None:
        dedicated = await engine.dedicated(0)
        assert await dedicated.attempt(("ECHO", "a"), ("ECHO", "b")) == [b"a", b"b"]
        assert await dedicated.execute("ECHO", "c") == b"c"
        await dedicated.close()

    run_scenario(scenario, redis_url, namespace)


def test_a_refused_attempt_keeps_the_connection_in_step(redis_url: str, namespace: str) -> None:
    """The reply to the command after the refused one must not go to the next call."""

    async def scenario(engine: AsyncEngine) -> None:
        dedicated = await engine.dedicated(0)
        await dedicated.execute("SET", f"{namespace}:text", "x")
        connection = dedicated.connection
        assert await dedicated.attempt(("ZCARD", f"{namespace}:text"), ("ECHO", "b")) is None
        assert await dedicated.execute("ECHO", "c") == b"c"
        assert dedicated.connection is connection
        await dedicated.close()

    run_scenario(scenario, redis_url, namespace)


@pytest.mark.parametrize("loss", ["request", "reply"])
def test_an_attempt_that_is_lost_is_not_repeated(
    proxy: LossyProxy, namespace: str, loss: str
) -> None:
    """The caller of `attempt` does not want to wait; the connection stays usable."""

    async def scenario(engine: AsyncEngine) -> None:
        dedicated = await engine.dedicated(0)
        await dedicated.execute("PING")
        (proxy.drop_request if loss == "request" else proxy.drop_reply)(b"INCR")
        assert await dedicated.attempt(("INCR", f"{namespace}:tries"), ("PING",)) is None
        tries = await dedicated.execute("GET", f"{namespace}:tries")
        assert tries == (None if loss == "request" else b"1")
        await dedicated.close()

    run_scenario(scenario, proxy.url, namespace)


def test_an_attempt_without_a_server_returns_none(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """It does not wait for the server to come back."""
    server = new_server()

    async def scenario(engine: AsyncEngine) -> None:
        dedicated = await engine.dedicated(0)
        server.kill9()
        assert await dedicated.attempt(("PING",)) is None

    run_scenario(scenario, server.url, namespace)


def test_a_frozen_server_times_out(
    new_server: Callable[..., Server], namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its late reply must not be taken for the reply to the next request."""
    server = new_server()

    async def scenario(engine: AsyncEngine) -> None:
        dedicated = await engine.dedicated(0)
        assert await dedicated.execute("ECHO", "before") == b"before"
        engine.redis_timeout_s = 0.1
        server.pause()
        try:
            with pytest.raises(RedisUnreachable, match="did not answer"):
                await dedicated.execute("ECHO", "lost")
        finally:
            server.resume()
        engine.redis_timeout_s = 60
        assert await dedicated.execute("ECHO", "after") == b"after"
        await dedicated.close()

    monkeypatch.setattr("coordq.engine.engine_base.REPLY_TIMEOUT_S", 0.3)
    run_scenario(scenario, server.url, namespace, redis_timeout_s=60)


def test_idle_connections_that_broke_are_replaced(proxy: LossyProxy, namespace: str) -> None:
    """They all break at once when Redis restarts."""

    async def scenario(engine: AsyncEngine) -> None:
        await asyncio.gather(*(engine.execute(0, "PING") for _ in range(10)))
        proxy.cut()
        answers = await asyncio.gather(*(engine.run(enqueue(task_request())) for _ in range(10)))
        assert all(result.created for result in answers)

    run_scenario(scenario, proxy.url, namespace)


def test_a_redis_that_is_down_is_unreachable_after_the_timeout(
    proxy: LossyProxy, namespace: str
) -> None:
    """The same engine works again when Redis is back."""

    async def scenario(engine: AsyncEngine) -> None:
        proxy.refuse()
        with pytest.raises(RedisUnreachable):
            await engine.run(enqueue(task_request()))
        proxy.accept()
        assert (await engine.run(enqueue(task_request()))).created

    run_scenario(scenario, proxy.url, namespace, redis_timeout_s=0.3)


def test_close_closes_all_connections(redis_server: Server, namespace: str) -> None:
    """A second `close` does no harm."""

    async def scenario(engine: AsyncEngine) -> None:
        await asyncio.gather(*(engine.execute(0, "PING") for _ in range(5)))
        await engine.close()
        name = f"name={namespace} ".encode()
        await wait_until_async(lambda: name not in redis_server.ask("CLIENT", "LIST"))

    run_scenario(scenario, redis_server.url, namespace)


async def test_an_item_that_is_given_up_is_not_sent_and_harms_no_other(url: str) -> None:
    """One caller gives up before its batch is sent, and another while it is on its way."""
    requests = task_requests(3)
    async with await open_async_engine(url) as engine:
        batcher = AsyncBatcher(engine, EnqueueCalls())
        early, late, patient = map(batcher.add, requests)
        early.cancel()
        await asyncio.sleep(0)  # the batch is taken
        late.cancel()

        assert (await patient).created
        with pytest.raises(TaskNotFound):
            await engine.run(get_task(requests[0].id))


async def test_work_that_a_closing_client_cancels_does_not_cancel_its_caller() -> None:
    """That gets an error. A cancel of the caller itself stays one."""
    closed, running = Future[None](), Future[None]()
    closed.cancel()
    caller = asyncio.create_task(result_of(running))
    await asyncio.sleep(0)
    caller.cancel()

    with pytest.raises(ClientClosed):
        await result_of(closed)
    with pytest.raises(asyncio.CancelledError):
        await caller


async def test_a_missing_socket_is_named() -> None:
    """And not a host and port that nobody gave."""
    with pytest.raises(RedisUnreachable, match=r"connecting to .*/no\.sock"):
        await open_async_engine("unix:///nowhere/no.sock", redis_timeout_s=0)
