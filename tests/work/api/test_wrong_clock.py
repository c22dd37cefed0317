"""Tests that the clock of a producer's machine decides nothing."""

from __future__ import annotations

import subprocess
import sys

import pytest

from coordq import Client
from coordq.base.ids import created_ms, new_id
from coordq.engine.schema import read_time
from coordq.work.tasks.calls.claim import claim_one

PRODUCER = """
import asyncio, sys, time
true_ns = time.time_ns
time.time_ns = lambda: true_ns() + int(sys.argv[3]) * 10**9
import coordq

async def enqueue():
    async with coordq.connect_async(sys.argv[1], namespace=sys.argv[2]) as client:
        return await client.tasks.enqueue("job")

coordq.new_id()
if sys.argv[4] == "async":
    print(asyncio.run(enqueue()).id)
else:
    print(coordq.connect(sys.argv[1], namespace=sys.argv[2]).tasks.enqueue("job").id)
"""


@pytest.mark.integration
@pytest.mark.parametrize(("wrong_s", "kind"), [("-7200", "sync"), ("7200", "async")])
def test_ids_follow_the_clock_of_redis(
    client: Client, redis_url: str, wrong_s: str, kind: str
) -> None:
    """The time in an id ranks a task, picks the oldest under a limit, and scales groups."""
    command = [sys.executable, "-c", PRODUCER, redis_url, client.namespace, wrong_s, kind]

    task_id = subprocess.check_output(command, text=True).strip()

    assert abs(created_ms(task_id) - read_time(client.engine.execute(0, "TIME"))) < 600_000


@pytest.mark.parametrize("time_in_id", ["000000001", "v00000000"])
def test_total_timeout_ignores_the_time_in_an_id(client: Client, time_in_id: str) -> None:
    """Spawned and requeued tasks have old ids too. A claim that is sent again says the same."""
    task_id = time_in_id + new_id()[9:]
    client.tasks.enqueue("job", {"text": "x" * 3000}, id=task_id, total_timeout=3600)
    call = claim_one(task_id, claimant="w/0:a", nonce="1", lease_ms=60_000)

    for claim in (client.engine.run(call), client.engine.run(call)):
        assert 3_000_000 < (claim.total_left_ms or 0) <= 3_600_000
        assert claim.args.endswith(b'x"}')
