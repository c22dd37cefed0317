"""Waiting for results: handles, time limits, and what is raised instead of a result."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import coordq
from coordq import Client, TaskState
from coordq.engine import keys
from coordq.errors import TaskCancelled, TaskFailed, TaskNotFound, WaitTimeout
from coordq.testing import run_burst
from tests.raising import raises_code
from tests.waiting import wait_until, wait_until_async
from tests.work.manual_worker import claim_task, claim_tasks, fail, is_awaited, succeed


def test_a_handle_gives_the_result(client: Client) -> None:
    """A result survives the round trip through JSON unchanged."""
    handle = client.tasks.enqueue("job", {"n": 1})
    succeed(client, claim_task(client), {"answer": [1, 2.5, None, "ü"]})

    assert handle.result(timeout=60) == {"answer": [1, 2.5, None, "ü"]}


def test_a_result_is_waited_for(client: Client) -> None:
    """A waiting thread is woken by the task's end, not by a poll."""
    handle = client.tasks.enqueue("job")
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(handle.result, 60)
        succeed(client, claim_task(client), "done")

        assert waiting.result(60) == "done"


def test_a_result_can_be_asked_for_again(client: Client) -> None:
    """Reading a result does not use it up."""
    handle = client.tasks.enqueue("job")
    succeed(client, claim_task(client), 7)

    assert [handle.result(1), handle.result(1), client.tasks.result(handle.id)] == [7, 7, 7]


def test_waiting_ends_after_its_timeout(client: Client) -> None:
    """WaitTimeout is also a TimeoutError, and the task goes on."""
    handle = client.tasks.enqueue("job")

    with pytest.raises(WaitTimeout, match="it was not cancelled") as caught:
        handle.result(timeout=0.05)
    assert isinstance(caught.value, TimeoutError)
    assert handle.describe().state is TaskState.READY


def test_a_timeout_of_zero_does_not_block(client: Client) -> None:
    """timeout=0 asks "is it there?" without waiting."""
    handle = client.tasks.enqueue("job")

    with pytest.raises(WaitTimeout):
        handle.result(timeout=0)


def test_a_dead_letter_raises_its_reason(client: Client) -> None:
    """The error says what went wrong in the handler, as attributes and in its message."""
    handle = client.tasks.enqueue("job")
    fail(client, claim_task(client), "no such page", reason="rejected")

    with pytest.raises(TaskFailed, match="no such page") as caught:
        handle.result(timeout=60)
    assert (caught.value.id, caught.value.reason) == (handle.id, "rejected")
    assert caught.value.error["type"] == "ValueError"


def test_a_cancelled_task_raises(client: Client) -> None:
    """The waiting caller gets the reason of the cancel at once."""
    handle = client.tasks.enqueue("job")
    handle.cancel("changed our mind")

    with pytest.raises(TaskCancelled, match="changed our mind"):
        handle.result(timeout=60)


def test_an_unknown_task_is_not_waited_for(client: Client) -> None:
    """A wrong id is an error now, not a wait for ever."""
    with pytest.raises(TaskNotFound):
        client.tasks.result(coordq.new_id())


def test_run_enqueues_and_waits(client: Client) -> None:
    """run() is enqueue() and result() in one."""
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(client.tasks.run, "job", {"n": 1}, wait_timeout=60)
        held = wait_until(lambda: claim_tasks(client))
        succeed(client, held[0], "ran")

        assert waiting.result(60) == "ran"


def test_run_refuses_a_bad_wait_before_it_enqueues(client: Client) -> None:
    """A bad argument leaves nothing half done."""
    with raises_code("invalid-time"):
        client.tasks.run("job", wait_timeout=-1)

    assert client.stats().queues == ()


def test_run_waits_for_the_holder_of_a_unique_key(client: Client) -> None:
    """A duplicate gets the result of the task that is already there."""
    first = client.tasks.enqueue("job", unique="u")
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(client.tasks.run, "job", unique="u", wait_timeout=60)
        wait_until(lambda: is_awaited(client, first.id))
        succeed(client, claim_task(client), "once")

        assert waiting.result(60) == first.result(1) == "once"


# -- async ---------------------------------------------------------------------------------------


async def test_an_async_result_is_waited_for(client: Client, url: str) -> None:
    """The async client receives completions over one listening connection."""
    async with coordq.connect_async(url) as aclient:
        handle = await aclient.tasks.enqueue("job")
        waiting = asyncio.create_task(handle.result(timeout=60))
        succeed(client, claim_task(client), "done")

        assert await waiting == "done"


@pytest.mark.integration
async def test_hundreds_of_waits_share_a_listener(client: Client, url: str) -> None:
    """Waiting for 300 tasks takes one connection, and each waiter gets its own result."""
    async with coordq.connect_async(url) as aclient:
        handles = await aclient.tasks.enqueue_many([("job", {"n": n}) for n in range(300)])
        waiting = [asyncio.create_task(handle.result(timeout=60)) for handle in handles]
        for number in range(300):
            succeed(client, claim_task(client), number)

        assert await asyncio.gather(*waiting) == list(range(300))


async def test_two_callers_can_wait_for_one_task(client: Client, url: str) -> None:
    """When one times out, the other still gets the result."""
    async with coordq.connect_async(url) as aclient:
        handle = await aclient.tasks.enqueue("job")
        long_wait = asyncio.create_task(handle.result(timeout=60))
        with pytest.raises(WaitTimeout):
            await handle.result(timeout=0.05)
        succeed(client, claim_task(client), "both")

        assert await long_wait == "both"


async def test_a_cancelled_wait_does_not_affect_other_waits(client: Client, url: str) -> None:
    """Cancelling a wait cancels the wait: not the task, and not other waits for it."""
    async with coordq.connect_async(url) as aclient:
        handle = await aclient.tasks.enqueue("job")
        cancelled = asyncio.create_task(handle.result())
        await wait_until_async(lambda: is_awaited(client, handle.id))
        kept = asyncio.create_task(handle.result(timeout=60))
        cancelled.cancel()
        succeed(client, claim_task(client), 1)

        assert await kept == 1
        with pytest.raises(asyncio.CancelledError):
            await cancelled


async def test_waiting_starts_again_after_a_pause(client: Client, url: str) -> None:
    """The listener ends when nobody waits, and a new one starts with the next wait."""
    async with coordq.connect_async(url) as aclient:
        for number in range(3):
            handle = await aclient.tasks.enqueue("job")
            succeed(client, claim_task(client), number)

            assert await handle.result(timeout=60) == number


@pytest.mark.parametrize("steps", range(6))
async def test_a_wait_can_be_cancelled_at_any_step(url: str, steps: int) -> None:
    """A cancel is never swallowed, whatever the client is doing just then."""
    async with coordq.connect_async(url) as aclient:
        handle = await aclient.tasks.enqueue("job")
        waiting = asyncio.create_task(handle.result(timeout=60))
        for _ in range(steps):
            await asyncio.sleep(0)
        waiting.cancel()

        with pytest.raises(asyncio.CancelledError):
            await asyncio.wait_for(waiting, 60)


async def test_closing_at_once_takes_no_time(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """close() right after a wait began interrupts its listener; and no connection is left open."""
    monkeypatch.setattr("coordq.work.tasks.results.async_completion_waiter.BLOCK_S", 300.0)
    aclient = await coordq.connect_async(url)
    waiting = asyncio.create_task(aclient.tasks.result((await aclient.tasks.enqueue("job")).id))
    await asyncio.sleep(0)
    await asyncio.wait_for(aclient.close(), 60)

    with pytest.raises(coordq.CoordqError):
        await asyncio.wait_for(waiting, 60)


async def test_an_async_wait_ends_after_its_timeout(url: str) -> None:
    """It raises the same error as the sync client."""
    async with coordq.connect_async(url) as aclient:
        handle = await aclient.tasks.enqueue("job")

        with pytest.raises(WaitTimeout):
            await handle.result(timeout=0.05)


async def test_async_run_refuses_a_bad_wait_before_it_enqueues(client: Client, url: str) -> None:
    """An invalid argument leaves no task behind."""
    async with coordq.connect_async(url) as aclient:
        with raises_code("invalid-time"):
            await aclient.tasks.run("job", wait_timeout=-1)

    assert client.stats().queues == ()


async def test_closing_the_client_ends_its_waits(client: Client, url: str) -> None:
    """A wait on a closed client would never end."""
    aclient = await coordq.connect_async(url)
    handle = await aclient.tasks.enqueue("job")
    waiting = asyncio.create_task(handle.result())
    await wait_until_async(lambda: is_awaited(client, handle.id))
    await aclient.close()

    with pytest.raises(coordq.CoordqError, match="client is closed") as caught:
        await asyncio.wait_for(waiting, 60)
    assert caught.value.code == "redis-unreachable"


def test_threads_wait_for_their_own_results(client: Client) -> None:
    """Each thread has its own reply list, so none takes another's notification."""
    handles = client.tasks.enqueue_many([("job", {"n": n}) for n in range(8)])
    ready = threading.Barrier(9)

    def wait(at: int) -> int:
        ready.wait(60)
        result: int = handles[at].result(timeout=60)
        return result

    with ThreadPoolExecutor(8) as threads:
        waiting = [threads.submit(wait, at) for at in range(8)]
        ready.wait(60)
        for number in range(8):
            succeed(client, claim_task(client), number)

        assert [one.result(60) for one in waiting] == list(range(8))


async def test_an_async_wait_finds_an_end_whose_message_was_damaged(
    client: Client, url: str
) -> None:
    """It asks Redis for all that it waits for. The other task is still awaited."""
    first, second = (client.tasks.enqueue("job").id for _ in range(2))
    async with coordq.connect_async(url) as aclient:
        waits = [
            asyncio.create_task(aclient.tasks.result(one, timeout=60)) for one in (first, second)
        ]
        await wait_until_async(lambda: is_awaited(client, first) and is_awaited(client, second))
        key = keys.task(keys.root(client.namespace, 0), first)
        record = client.engine.execute(0, "GET", key)
        inbox = keys.reply_list(keys.root(client.namespace, 0), record.split(b" ")[6].decode())
        client.engine.execute(0, "SET", key, b"s" + record[1:] + b"\n7")

        client.engine.execute(0, "RPUSH", inbox, "junk")

        assert await waits[0] == 7
        succeed(client, claim_task(client), 8)
        assert await waits[1] == 8


def test_an_async_wait_without_time_only_looks(client: Client) -> None:
    """It does not count as blocking, so a handler may do it."""
    agent = coordq.Agent("a")
    other = client.tasks.enqueue("job").id

    @agent.task(max_attempts=1)
    async def look(ctx: coordq.Context) -> None:
        with pytest.raises(WaitTimeout):
            await ctx.client.tasks.result(other, timeout=0)

    handle = look.enqueue(client)
    run_burst(client, agent)

    assert handle.describe().state == "succeeded"


def test_the_children_of_an_unknown_task_are_not_an_empty_list(client: Client) -> None:
    """A mistyped id would look like a task that has spawned nothing."""
    with pytest.raises(TaskNotFound):
        client.tasks.children("0" * 22)
