"""Concurrent async enqueues are batched, and one caller's error does not affect the others."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

import coordq
from coordq import Client
from coordq.errors import DuplicateTask, InvalidArguments, QueueFull
from tests.servers import Server
from tests.work.manual_worker import claim_task

pytestmark = pytest.mark.integration


def scripts_run(server: Server) -> int:
    """How many scripts a server has run so far."""
    text: str = server.ask("INFO", "commandstats").decode()
    lines = [line for line in text.splitlines() if line.startswith(("cmdstat_eval",))]
    return sum(int(line.split("calls=")[1].split(",")[0]) for line in lines)


@pytest.fixture
def own_server(new_server: Callable[..., Server]) -> Server:
    """A private server, so that no other test affects its command counts."""
    return new_server()


async def test_concurrent_callers_share_script_calls(own_server: Server) -> None:
    """A hundred callers at once cost a few round trips, not a hundred."""
    async with coordq.connect_async(own_server.url) as aclient:
        await aclient.tasks.enqueue("job")  # the script is loaded
        before = scripts_run(own_server)
        handles = await asyncio.gather(
            *(aclient.tasks.enqueue("job", {"n": n}) for n in range(100))
        )
        calls = scripts_run(own_server) - before

        assert len({handle.id for handle in handles}) == 100
        assert calls <= 3


async def test_a_single_caller_does_not_wait_for_a_batch(own_server: Server) -> None:
    """Sequential callers get a script call each: batching never delays."""
    async with coordq.connect_async(own_server.url) as aclient:
        await aclient.tasks.enqueue("job")
        before = scripts_run(own_server)
        for _ in range(5):
            await aclient.tasks.enqueue("job")

        assert scripts_run(own_server) - before == 5


async def test_more_than_500_callers_are_split(client: Client, url: str) -> None:
    """A script takes at most 500 tasks, so more are sent in several calls."""
    async with coordq.connect_async(url) as aclient:
        await asyncio.gather(*(aclient.tasks.enqueue("job", {"n": n}) for n in range(1_234)))

    assert client.queues.get("default").ready == 1_234


async def test_callers_keep_their_order(client: Client, url: str) -> None:
    """Batching keeps the order in which one event loop enqueues."""
    async with coordq.connect_async(url) as aclient:
        handles = await asyncio.gather(*(aclient.tasks.enqueue("job", {"n": n}) for n in range(50)))

    assert [claim_task(client).id for _ in range(50)] == [handle.id for handle in handles]


async def test_each_caller_gets_its_own_answer(url: str) -> None:
    """A refused duplicate in a batch raises for its caller and for nobody else."""
    async with coordq.connect_async(url) as aclient:
        await aclient.tasks.enqueue("job", unique="taken")
        answers = await asyncio.gather(
            aclient.tasks.enqueue("job", {"n": 1}),
            aclient.tasks.enqueue("job", unique="taken", on_duplicate="reject"),
            aclient.tasks.enqueue("job", {"n": 2}),
            return_exceptions=True,
        )

    assert [type(answer) for answer in answers] == [
        coordq.AsyncTaskHandle,
        DuplicateTask,
        coordq.AsyncTaskHandle,
    ]


async def test_bad_arguments_never_reach_the_batch(client: Client, url: str) -> None:
    """Arguments that are not JSON are refused before they can fail other callers."""
    async with coordq.connect_async(url) as aclient:
        answers = await asyncio.gather(
            *(aclient.tasks.enqueue("job", {"x": value}) for value in (1, object(), 2)),
            return_exceptions=True,
        )

    assert isinstance(answers[1], InvalidArguments)
    assert client.queues.get("default").ready == 2


async def test_a_rejected_caller_does_not_fail_the_batch(client: Client, url: str) -> None:
    """on_full="reject" accepts the tasks that fit; only the rest raise QueueFull."""
    client.queues.set("small", max_backlog=3)
    async with coordq.connect_async(url) as aclient:
        answers = await asyncio.gather(
            *(aclient.tasks.enqueue("job", queue="small", on_full="reject") for _ in range(10)),
            return_exceptions=True,
        )

    refused = [answer for answer in answers if isinstance(answer, QueueFull)]
    assert len(refused) == 7
    assert client.queues.get("small").ready == 3
    assert (refused[0].queue, refused[0].depth, refused[0].max_backlog) == ("small", 3, 3)


async def test_a_full_queue_does_not_block_another(client: Client, url: str) -> None:
    """A caller that waits for capacity in one queue does not delay callers of other queues."""
    client.queues.set("full", max_backlog=1)
    client.tasks.enqueue("job", queue="full")
    async with coordq.connect_async(url) as aclient:
        stuck = asyncio.create_task(aclient.tasks.enqueue("job", queue="full", on_full_timeout=120))
        handle = await asyncio.wait_for(aclient.tasks.enqueue("job", queue="free"), 60)

        assert handle.created
        assert not stuck.done()
        client.queues.set("full", max_backlog=2)
        assert (await asyncio.wait_for(stuck, 60)).created


async def test_a_caller_cancelled_before_sending_enqueues_nothing(client: Client, url: str) -> None:
    """The batcher drops the requests of cancelled callers."""
    async with coordq.connect_async(url) as aclient:
        given_up = asyncio.create_task(aclient.tasks.enqueue("job", {"n": 1}))
        kept = asyncio.create_task(aclient.tasks.enqueue("job", {"n": 2}))
        await asyncio.sleep(0)  # both have joined the batch; it leaves with the next step
        given_up.cancel()
        handle = await kept

    assert given_up.cancelled()
    assert [task.id for task in client.tasks.list()] == [handle.id]


async def test_a_cancelled_caller_does_not_fail_the_batch(client: Client, url: str) -> None:
    """When some of a hundred give up, the others get their handles all the same."""
    async with coordq.connect_async(url) as aclient:
        callers = [asyncio.create_task(aclient.tasks.enqueue("job", {"n": n})) for n in range(100)]
        await asyncio.sleep(0)
        for caller in callers[::3]:
            caller.cancel()
        answers = await asyncio.gather(*callers, return_exceptions=True)

    assert sum(isinstance(answer, asyncio.CancelledError) for answer in answers) == 34
    assert client.queues.get("default").ready == 66


async def test_closing_sends_pending_enqueues(client: Client, url: str) -> None:
    """close() does not drop an enqueue that has begun."""
    aclient = await coordq.connect_async(url)
    caller = asyncio.create_task(aclient.tasks.enqueue("job"))
    await asyncio.sleep(0)
    await aclient.close()

    handle = await caller
    assert client.tasks.get(handle.id).state == "ready"


async def test_a_large_enqueue_many_takes_few_connections(own_server: Server) -> None:
    """20,000 tasks are 40 calls, and a handful of connections."""
    async with coordq.connect_async(own_server.url) as aclient:
        await aclient.tasks.enqueue_many([("job", {"n": n}) for n in range(20_000)])
        listed: bytes = own_server.ask("CLIENT", "LIST")

        assert listed.count(b"name=coordq") < 12


async def test_closing_twice_is_fine(url: str) -> None:
    """close() may be called in a finally block after `async with`."""
    async with coordq.connect_async(url) as aclient:
        await aclient.tasks.enqueue("job")
    await aclient.close()


async def test_connect_async_can_be_awaited_or_entered(url: str) -> None:
    """Both forms give the same client."""
    aclient = await coordq.connect_async(url)
    await aclient.close()
    async with coordq.connect_async(url) as other:
        assert other.namespace == aclient.namespace


def test_a_client_is_not_tied_to_the_first_loop_of_the_process(url: str) -> None:
    """Each asyncio.run has its own client, one after the other."""

    async def once() -> str:
        async with coordq.connect_async(url) as aclient:
            return (await aclient.tasks.enqueue("job")).id

    assert asyncio.run(once()) != asyncio.run(once())


@pytest.mark.parametrize("amount", [1, 499, 500, 501])
async def test_bulk_sizes_around_the_limit(client: Client, url: str, amount: int) -> None:
    """The edges of a batch of 500 lose nothing and repeat nothing."""
    async with coordq.connect_async(url) as aclient:
        handles = await aclient.tasks.enqueue_many([("job", {"n": n}) for n in range(amount)])

    assert len({handle.id for handle in handles}) == amount
    assert client.queues.get("default").ready == amount
