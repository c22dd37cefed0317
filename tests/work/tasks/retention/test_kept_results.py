"""Results stay for a day while their shard has room, and for ten minutes in any case."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import coordq
from coordq.engine.call import make_room
from coordq.engine.codes import KEPT_RESULTS
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.cleanup import delete_expired
from tests.lost_reply import age_keys
from tests.servers import Server
from tests.work.shard_client import ShardClient, task_requests
from tests.work.tasks.retention.spawn_helpers import spawn

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
MEGABYTE = 1_000_000
each_path = pytest.mark.parametrize("options", [{}, {"tenant": "shop"}], ids=["plain", "general"])


def succeed(shard: ShardClient, value: object, amount: int = 1, **options: Any) -> list[str]:
    shard.enqueue_requests(task_requests(amount, **options))
    claims = shard.claim_all(amount)
    body = json.dumps(value).encode()
    shard.finish(*(TaskOutcome("succeeded", one.id, one.fence, body) for one in claims))
    return [one.id for one in claims]


def existing(shard: ShardClient, ids: list[str]) -> list[str]:
    return [one for one in ids if shard.execute("EXISTS", shard.key(f"t:{one}"))]


def let_time_pass(shard: ShardClient, ms: int) -> None:
    """Moves the expiries, the times in the records and those in the list into the past."""

    def earlier(text: bytes) -> bytes:
        return re.sub(rb"\b\d{13}\b", lambda time: b"%d" % (int(time[0]) - ms), text)

    age_keys(shard, ms)
    for key in list(shard.keys_of_shard()):
        if key.startswith((shard.key("t:"), shard.key("kept-results:page"))):
            shard.execute("SET", key, earlier(shard.execute("GET", key)), "KEEPTTL")
    for index, page in enumerate(shard.execute("LRANGE", shard.key("kept-results"), 0, -1)):
        shard.execute("LSET", shard.key("kept-results"), index, earlier(page))


def take_room(shard: ShardClient, size: int) -> None:
    """Acts as if the shard had newer results of this size."""
    shard.execute("INCRBY", shard.key("kept-results:bytes"), size)
    shard.execute("RPUSH", shard.key("kept-results"), f"{shard.now_ms()} {size} ")


def clean_up(shard: ShardClient) -> None:
    """Does what a worker does each minute."""

    async def run() -> None:
        engine = shard.engine
        async with coordq.connect_async(engine.address.url, namespace=engine.namespace) as client:
            await delete_expired(client.engine)

    asyncio.run(run())


@each_path
def test_a_value_is_kept_for_a_day(shard: ShardClient, options: dict[str, Any]) -> None:
    """A result of None, and one with its own TTL, are not."""
    value = succeed(shard, 1, 2, **options)
    others = succeed(shard, None, **options) + succeed(shard, 1, result_ttl=3600, **options)

    let_time_pass(shard, 23 * HOUR_MS)
    clean_up(shard)
    assert existing(shard, value + others) == value

    let_time_pass(shard, 2 * HOUR_MS)
    clean_up(shard)
    assert existing(shard, value) == shard.execute("KEYS", shard.key("kept-results*")) == []


@each_path
def test_a_result_without_room_is_kept_for_ten_minutes(
    shard: ShardClient, options: dict[str, Any]
) -> None:
    """So the bound holds even if nobody cleans up."""
    take_room(shard, KEPT_RESULTS.BYTES_MAX)
    ids = succeed(shard, 1, **options)

    let_time_pass(shard, 5 * MINUTE_MS)
    assert existing(shard, ids) == ids
    let_time_pass(shard, 6 * MINUTE_MS)
    assert existing(shard, ids) == []


def test_the_oldest_results_give_way_without_maxmemory(shard: ShardClient) -> None:
    """With all their keys, and not in their first ten minutes."""
    oldest = succeed(shard, 1, 300) + succeed(shard, "x" * MEGABYTE)
    newer = succeed(shard, "x" * MEGABYTE)
    take_room(shard, 100 * 2**20 - 3 * MEGABYTE // 2)
    clean_up(shard)
    assert existing(shard, oldest) == oldest

    let_time_pass(shard, 11 * MINUTE_MS)
    clean_up(shard)

    assert existing(shard, oldest + newer) == newer
    assert shard.keys_of_task(oldest[-1]) == []


def test_a_result_that_a_task_needs_does_not_give_way(shard: ShardClient) -> None:
    """When it is released, it gets the rest of its day."""
    (needed,) = succeed(shard, 1)
    parent = shard.claim_by_id(shard.enqueue())
    child = spawn(shard, parent, after=(needed,))
    clean_up(shard)
    take_room(shard, KEPT_RESULTS.BYTES_MAX)
    let_time_pass(shard, HOUR_MS)
    clean_up(shard)
    assert existing(shard, [needed]) == [needed]

    shard.finish_one(shard.claim_by_id(child))
    shard.finish_one(parent)
    assert 0 < shard.execute("PTTL", shard.key(f"t:{needed}")) <= 23 * HOUR_MS


@pytest.fixture
def own_shard(new_server: Callable[..., Server]) -> Iterator[tuple[Server, ShardClient]]:
    server = new_server()
    with coordq.connect(server.url) as client:
        yield server, ShardClient(client.engine)


@pytest.mark.integration
def test_results_take_a_tenth_of_maxmemory(own_shard: tuple[Server, ShardClient]) -> None:
    server, shard = own_shard
    server.config(maxmemory=str(45 * MEGABYTE))
    ids = [succeed(shard, "x" * MEGABYTE)[0] for _ in range(6)]
    let_time_pass(shard, HOUR_MS)

    clean_up(shard)

    assert existing(shard, ids) == ids[2:]


@pytest.mark.integration
def test_a_full_redis_keeps_only_the_promised_results(
    own_shard: tuple[Server, ShardClient],
) -> None:
    server, shard = own_shard
    old = succeed(shard, "x" * MEGABYTE)
    promised = succeed(shard, 1, result_ttl="1d")
    let_time_pass(shard, HOUR_MS)
    promised += succeed(shard, 1)
    server.config(maxmemory="1")

    while shard.run(make_room(0)).has_deleted:
        pass

    assert existing(shard, old + promised) == promised
