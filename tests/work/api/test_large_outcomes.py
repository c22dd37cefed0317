"""Results and errors of more than 2 KiB are stored outside the record, and read whole."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coordq import Client, Flow
from coordq.errors import FlowFailed, TaskFailed, TaskNotFound
from coordq.work.tasks.blobs._sync.api import load_value
from coordq.work.tasks.calls import queries
from coordq.work.tasks.stored_error import error_body
from coordq.work.values.blob_reference import BlobReference
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, claim_tasks, fail, is_awaited, succeed
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

LARGE = {"text": "x" * 100_000, "score": 7}
ERROR = json.loads(error_body(ValueError('a "needle'), "exception")) | {
    "traceback": '","reason":"\\' * 600
}
ERROR_BODY = json.dumps(ERROR, separators=(",", ":")).encode()


@pytest.fixture
def shard(client: Client) -> Iterator[ShardClient]:
    """Shard 0 of the client. It is audited after the test, also for the lifetime of outcomes."""
    shard = ShardClient(client.engine)
    yield shard
    shard.audit()


def size(shard: ShardClient, key: str) -> int:
    """Returns the length of a string, or 0 if it does not exist."""
    return int(shard.execute("STRLEN", shard.key(key)))


@pytest.mark.parametrize(("length", "apart"), [(2048, 0), (2049, 2049)])
def test_a_result_leaves_the_record_above_2_kib(
    client: Client, shard: ShardClient, length: int, apart: int
) -> None:
    """On both sides of the limit, all ways to read a task give the result."""
    handle, text = client.tasks.enqueue("job"), "x" * (length - 2)
    succeed(client, claim_task(client), text)

    assert size(shard, f"o:{handle.id}") == apart
    assert (size(shard, f"t:{handle.id}") < 200) is bool(apart)
    assert handle.result(60) == text
    assert client.tasks.get(handle.id, load_blobs=False).result == text
    assert [task.result for task in client.tasks.follow(handle.id)] == [text]
    assert [task.result for task in client.tasks.list(large_results=False)] == [text]


def test_a_reply_list_gets_no_copy_of_a_large_result(client: Client, shard: ShardClient) -> None:
    """The waiting client fetches it, so it is kept as long as the message."""
    handle = client.tasks.enqueue("job", result_ttl=5)
    with ThreadPoolExecutor() as pool:
        result = pool.submit(handle.result, 60)
        wait_until(lambda: is_awaited(client, handle.id))
        client.engine.run(queries.notify_on_completion([handle.id], reply_to="other"))
        succeed(client, claim_task(client), LARGE)
        assert result.result() == LARGE

    assert len(shard.execute("LPOP", shard.key("reply-list:other"))) < 200
    assert shard.execute("PTTL", shard.key(f"o:{handle.id}")) > 5000


def test_a_large_error_is_read_whole_and_filtered(client: Client, shard: ShardClient) -> None:
    """The record keeps the error without its traceback; a purge deletes both."""
    handle = client.tasks.enqueue("job")
    client.engine.run(queries.notify_on_completion([handle.id], reply_to="other"))
    shard.finish_one(claim_task(client), "failed", ERROR_BODY)

    assert size(shard, f"t:{handle.id}") < 300
    assert client.tasks.get(handle.id).error == ERROR
    assert [task.error for task in client.tasks.follow(handle.id)] == [ERROR]
    assert [task.error for task in client.dead_letters.list(error='a "needle')] == [ERROR]
    message = shard.execute("LPOP", shard.key("reply-list:other"))
    assert queries.read_completion(message)[1].error == ERROR
    with pytest.raises(TaskFailed, match="needle"):
        handle.result(60)
    shard.delete(handle.id)
    assert size(shard, f"o:{handle.id}") == 0


@pytest.mark.parametrize("result", [1, LARGE], ids=["small", "large"])
def test_a_result_replaces_a_large_error(client: Client, shard: ShardClient, result: Any) -> None:
    """The error stays through a requeue, and nothing is left of it afterwards."""
    handle = client.tasks.enqueue("job")
    shard.finish_one(claim_task(client), "failed", ERROR_BODY)
    assert client.tasks.retry(handle.id).error == ERROR

    succeed(client, claim_task(client), result)

    assert handle.result(60) == result
    assert size(shard, f"o:{handle.id}") == (0 if result == 1 else len(json.dumps(LARGE)))


def test_a_flow_passes_on_large_results(client: Client, shard: ShardClient) -> None:
    """Conditions read them, also beyond the first page of edges, and children receive them."""
    flow = Flow("pages")
    first = flow.task("job", key="first")
    for number in range(120):
        flow.task("other", key=f"skipped-{number}", after=first, when="result.score < 5")
    flow.task("job", {"page": first}, key="last", when="result.score > 5")
    handle = client.flows.run(flow)
    succeed(client, claim_task(client), LARGE)

    last = wait_until(lambda: client.tasks.claim(me="tester", names=["job"]))
    assert last is not None
    assert last.args == {"page": LARGE}
    last.finish([LARGE])
    last.finish([LARGE])  # a repeat is compared with the stored result

    assert handle.result(60)["last"] == [LARGE]
    assert claim_tasks(client, "other") == []
    assert size(shard, f"t:{last.id}") < 500


def test_a_flow_shows_large_errors_until_its_retry(client: Client, shard: ShardClient) -> None:
    """Nodes have their tracebacks, and the result of the flow is loaded."""
    flow = Flow("one")
    flow.returns(flow.task("job", key="only"))
    handle = client.flows.run(flow)
    held = claim_task(client)
    shard.finish_one(held, "failed", ERROR_BODY)

    assert handle.describe().nodes[0].error == ERROR
    with pytest.raises(FlowFailed):
        handle.result(60)
    client.flows.retry(handle.id)
    assert size(shard, f"o:{held.id}") == 0
    succeed(client, claim_task(client), LARGE)
    assert handle.describe().result == handle.result(60) == LARGE


def test_a_large_result_inside_the_record_is_read(client: Client, shard: ShardClient) -> None:
    """Earlier builds wrote such records."""
    handle = client.tasks.enqueue("job")
    succeed(client, claim_task(client), 1)
    key = shard.key(f"t:{handle.id}")
    shard.execute(
        "SET", key, shard.execute("GET", key)[:-1] + json.dumps(LARGE).encode(), "KEEPTTL"
    )

    assert handle.result(60) == client.tasks.get(handle.id).result == LARGE
    assert [task.result for task in client.tasks.list()] == [LARGE]
    assert [task.result for task in client.tasks.list(large_results=False)] == [None]


def test_a_lost_result_is_an_error(client: Client, shard: ShardClient) -> None:
    """It is never taken for None."""
    handle = client.tasks.enqueue("job")
    succeed(client, claim_task(client), LARGE)
    shard.execute("DEL", shard.key(f"o:{handle.id}"))

    with pytest.raises(TaskNotFound):
        handle.result(60)


def test_a_large_error_is_never_returned_as_a_result(client: Client) -> None:
    """The task was run again, or deleted, between the news of its success and the read."""
    task_id = client.tasks.enqueue("job").id
    fail(client, claim_task(client), "x" * 5000)

    for one in (task_id, "0" * 22):
        with pytest.raises(TaskNotFound):
            load_value(client.engine, BlobReference({"$result": one}))
