"""A wait for a result never gets the outcome from before a retry."""

from __future__ import annotations

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq import Client, connect, connect_async
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.errors import TaskCancelled, WaitTimeout
from tests.proxy import LossyProxy
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def test_the_message_for_a_wait_that_has_timed_out_is_not_used_later(client: Client) -> None:
    """The cancel leaves it in the client's reply list, which nobody reads at that time."""
    handle = client.tasks.enqueue("job")
    with pytest.raises(WaitTimeout):
        handle.result(0.01)
    handle.cancel()
    client.tasks.retry(handle.id)

    with pytest.raises(WaitTimeout):
        handle.result(0.2)


async def test_the_same_with_the_async_client(redis_url: str, namespace: str) -> None:
    """A wait without any time asks for the message, but starts no listener."""
    async with await connect_async(redis_url, namespace=namespace) as client:
        handle = await client.tasks.enqueue("job")
        with pytest.raises(WaitTimeout):
            await handle.result(0)
        await handle.cancel()
        await client.tasks.retry(handle.id)

        with pytest.raises(WaitTimeout):
            await handle.result(0.2)


def cancel_during_the_next_poll(client: Client, proxy: LossyProxy, task_id: str) -> None:
    """Waits until another client waits for the task, and ends the task when that client polls."""
    shard = shard_of(task_id)
    key = keys.task(keys.root(client.namespace, shard), task_id)
    # A wait adds the name of its client's reply list to the task's record.
    wait_until(lambda: re.search(rb" [0-9a-f]{12} ", client.engine.execute(shard, "GET", key)))
    proxy.drop_reply(task_id.encode(), meanwhile=lambda: client.tasks.cancel(task_id))


def test_the_message_for_an_outcome_that_a_poll_has_found_is_not_used_later(
    client: Client, proxy: LossyProxy
) -> None:
    """A long wait polls now and then. If the task ends just then, its message stays unread."""
    with connect(proxy.url, namespace=client.namespace) as waiting, ThreadPoolExecutor() as pool:
        handle = waiting.tasks.enqueue("job")
        first_wait = pool.submit(handle.result, 60)
        cancel_during_the_next_poll(client, proxy, handle.id)
        with pytest.raises(TaskCancelled):
            first_wait.result()
        waiting.tasks.retry(handle.id)

        with pytest.raises(WaitTimeout):
            handle.result(0.2)


async def test_the_same_after_a_poll_of_the_async_client(client: Client, proxy: LossyProxy) -> None:
    async with await connect_async(proxy.url, namespace=client.namespace) as waiting:
        handle = await waiting.tasks.enqueue("job")
        first_wait = asyncio.create_task(handle.result(60))
        await asyncio.to_thread(cancel_during_the_next_poll, client, proxy, handle.id)
        with pytest.raises(TaskCancelled):
            await first_wait
        await waiting.tasks.retry(handle.id)

        with pytest.raises(WaitTimeout):
            await handle.result(0.2)


def test_the_message_for_a_wait_that_has_lost_a_reply_is_not_used_later(
    client: Client, proxy: LossyProxy
) -> None:
    """The first call asks for the message, and the repeated call finds the outcome."""
    with connect(proxy.url, namespace=client.namespace) as waiting:
        handle = waiting.tasks.enqueue("job")
        proxy.drop_reply(handle.id.encode(), meanwhile=lambda: client.tasks.cancel(handle.id))
        with pytest.raises(TaskCancelled):
            handle.result(60)
        waiting.tasks.retry(handle.id)

        with pytest.raises(WaitTimeout):
            handle.result(0.2)
