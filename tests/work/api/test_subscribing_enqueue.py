"""An enqueue subscribes to the result if the client has waited at once for its previous task."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coordq import Agent, Client, Context, connect, connect_async, new_id
from coordq.base.ids import shard_of
from coordq.engine import keys, scripts
from coordq.testing import run_burst
from coordq.work.tasks.results import completion
from tests.client.test_forks_without_hooks import in_fork
from tests.proxy import LossyProxy
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, claim_tasks, fail, is_awaited, succeed

pytestmark = pytest.mark.integration

LOOK_UP = scripts.load("tasks/notify_on_completion").sha.encode()


@pytest.fixture(autouse=True)
def _every_wait_begins_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completion, "AT_ONCE_MS", 3_600_000)


@pytest.fixture
def sent(proxy: LossyProxy) -> list[bytes]:
    """The requests that have passed the proxy."""
    requests: list[bytes] = []

    def record(request: bytes) -> bytes:
        requests.append(bytes(request))
        return request

    proxy.rewrite = record
    return requests


@pytest.fixture
def producer(client: Client, proxy: LossyProxy, sent: list[bytes]) -> Iterator[Client]:
    """A client whose next enqueue subscribes."""
    with connect(proxy.url, namespace=client.namespace) as producer:
        wait_for_a_task(producer, client)
        sent.clear()
        yield producer


def count(sent: list[bytes], word: bytes) -> int:
    return sum(word in request for request in sent)


def finish_when_awaited(client: Client, task_id: str, result: Any = None) -> None:
    wait_until(lambda: is_awaited(client, task_id))
    succeed(client, claim_task(client, shard=shard_of(task_id)), result)


def wait_for_a_task(producer: Client, client: Client, **options: Any) -> None:
    handle = producer.tasks.enqueue("job", **options)
    with ThreadPoolExecutor() as threads:
        threads.submit(finish_when_awaited, client, handle.id)
        handle.result(60)


def reply_list(producer: Client) -> str:
    name = producer.tasks._completions.get().reply_to
    return keys.reply_list(keys.root(producer.namespace, 0), name)


def test_lone_tasks_need_no_look_up(client: Client, producer: Client, sent: list[bytes]) -> None:
    for number in range(3):
        handle = producer.tasks.enqueue("job")
        succeed(client, claim_task(client), number)
        assert handle.result(60) == number

    assert (count(sent, LOOK_UP), count(sent, b"BLPOP")) == (0, 3)


async def test_async_lone_tasks_need_no_look_up_and_no_new_connection(
    client: Client, proxy: LossyProxy, sent: list[bytes]
) -> None:
    async with await connect_async(proxy.url, namespace=client.namespace) as producer:
        for number in range(4):
            if number == 1:
                sent.clear()
            handle = await producer.tasks.enqueue("job")
            finishing = asyncio.to_thread(finish_when_awaited, client, handle.id, number)
            assert await asyncio.gather(handle.result(60), finishing) == [number, None]

    assert (count(sent, LOOK_UP), count(sent, b"SETNAME")) == (0, 0)


def test_a_producer_that_stops_waiting_gets_one_notification(
    client: Client, producer: Client
) -> None:
    for _ in range(5):
        producer.tasks.enqueue("job")
        succeed(client, claim_task(client))

    assert client.engine.execute(0, "LLEN", reply_list(producer)) == 1


def test_a_late_wait_reads_the_task_and_allows_no_subscription(
    client: Client, producer: Client, sent: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(completion, "AT_ONCE_MS", -3_600_000)
    wait_for_a_task(producer, client)

    assert count(sent, LOOK_UP) >= 1
    assert not is_awaited(client, producer.tasks.enqueue("job").id)


@pytest.mark.parametrize("timeout", [0, 1e-6])
def test_a_short_wait_finds_an_ended_task(client: Client, producer: Client, timeout: float) -> None:
    handle = producer.tasks.enqueue("job")
    succeed(client, claim_task(client), 7)

    assert handle.result(timeout) == 7


def test_a_notification_that_another_wait_has_taken_is_not_waited_for(
    client: Client, producer: Client, sent: list[bytes]
) -> None:
    first = producer.tasks.enqueue("job")
    succeed(client, claim_task(client), 7)
    wait_for_a_task(producer, client)
    sent.clear()

    assert [first.result(60), first.result(60)] == [7, 7]
    assert (count(sent, LOOK_UP), count(sent, b"BLPOP")) == (2, 0)


def test_threads_that_share_a_client_get_their_own_results(
    client: Client, producer: Client
) -> None:
    def call(number: int) -> Any:
        return producer.tasks.enqueue("job", {"n": number}).result(60)

    with ThreadPoolExecutor(8) as threads:
        results = threads.map(call, range(100))
        for _ in range(100):
            (held,) = wait_until(lambda: claim_tasks(client))
            succeed(client, held, json.loads(held.args)["n"])

        assert list(results) == list(range(100))


@pytest.mark.parametrize("option", ["unique", "id"])
def test_the_wait_for_an_existing_task_reads_it(
    client: Client, producer: Client, sent: list[bytes], option: str
) -> None:
    options: dict[str, Any] = {option: new_id()}
    existing = client.tasks.enqueue("job", **options)
    handle = producer.tasks.enqueue("job", **options)
    succeed(client, claim_task(client), 7)

    assert (handle.id, handle.result(60)) == (existing.id, 7)
    assert (count(sent, LOOK_UP), count(sent, b"BLPOP")) == (1, 0)


def test_a_failure_from_before_a_retry_is_not_reported(client: Client, producer: Client) -> None:
    handle = producer.tasks.enqueue("job")
    fail(client, claim_task(client))
    client.tasks.retry(handle.id)

    with ThreadPoolExecutor() as threads:
        threads.submit(finish_when_awaited, client, handle.id, 7)
        assert handle.result(60) == 7


async def test_the_same_with_the_async_client(client: Client, redis_url: str) -> None:
    async with await connect_async(redis_url, namespace=client.namespace) as producer:
        for is_retried in (False, True):
            handle = await producer.tasks.enqueue("job")
            assert is_awaited(client, handle.id) == is_retried
            if is_retried:
                fail(client, claim_task(client))
                client.tasks.retry(handle.id)
            finishing = asyncio.to_thread(finish_when_awaited, client, handle.id, 7)
            assert await asyncio.gather(handle.result(60), finishing) == [7, None]


def test_a_success_from_before_a_rewind_is_not_reported(client: Client, producer: Client) -> None:
    agent = Agent("counter")
    numbers = itertools.count(1)

    @agent.task
    def counting(ctx: Context) -> int:
        return ctx.step("count", lambda: next(numbers))

    handle = counting.enqueue(producer)
    run_burst(client, agent)
    client.tasks.retry(handle.id, from_step="count")
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(handle.result, 60)
        wait_until(lambda: waiting.done() or is_awaited(client, handle.id))
        run_burst(client, agent)

        assert waiting.result() == 2


def test_a_lost_notification_is_made_up_for_by_a_poll(
    client: Client, producer: Client, sent: list[bytes]
) -> None:
    handle = producer.tasks.enqueue("job")
    succeed(client, claim_task(client), 7)
    assert client.engine.execute(0, "DEL", reply_list(producer)) == 1

    assert handle.result(60) == 7
    assert count(sent, LOOK_UP) == 1


def test_an_enqueue_whose_reply_was_lost_has_subscribed(
    client: Client, producer: Client, proxy: LossyProxy, sent: list[bytes]
) -> None:
    proxy.drop_reply(b"lose this", meanwhile=lambda: succeed(client, claim_task(client), 7))

    assert producer.tasks.enqueue("job", {"note": "lose this"}).result(60) == 7
    assert count(sent, LOOK_UP) == 0


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_fork_leaves_the_notification_to_its_parent(
    client: Client, producer: Client, sent: list[bytes]
) -> None:
    handle = producer.tasks.enqueue("job")
    succeed(client, claim_task(client), 7)

    assert in_fork(lambda: handle.result(60)) == 7
    assert (count(sent, LOOK_UP), count(sent, b"BLPOP")) == (1, 0)
    assert handle.result(60) == 7
    assert (count(sent, LOOK_UP), count(sent, b"BLPOP")) == (1, 1)


def test_a_wait_allows_a_subscription_only_on_its_own_shard(redis_url: str, namespace: str) -> None:
    """No wait would empty the reply lists of the other shards."""
    with connect(f"{redis_url}?shards=4", namespace=namespace) as client:
        wait_for_a_task(client, client, id=new_id(2))
        ids = [client.tasks.enqueue("job").id for _ in range(100)]

        assert [shard_of(one) for one in ids if is_awaited(client, one)] == [2]


def test_a_task_that_reuses_an_id_does_not_get_the_old_result(
    producer: Client, client: Client
) -> None:
    """The first task's notification is still in the reply list."""
    first = producer.tasks.enqueue("job")
    succeed(client, claim_task(client), "old")
    client.tasks.purge_results()

    second = producer.tasks.enqueue("job", id=first.id)
    with ThreadPoolExecutor() as threads:
        threads.submit(finish_when_awaited, client, second.id, "new")

        assert second.result(60) == "new"
