"""Applications freeze time in their tests. Our timeouts and ids must not stop with it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

PROGRAM = """
import asyncio, datetime, sys, time
import freezegun, time_machine
from pytest import raises

library, moment, year, folder = sys.argv[1:]
began_ms = time.time() * 1000

def freeze_at(now):
    if now == moment and library == "freezegun":
        freezegun.freeze_time(f"{year}-01-01").start()
    elif now == moment:
        time_machine.travel(datetime.date(int(year), 1, 2), tick=False).start()

freeze_at("import")
import coordq
from coordq.base.ids import created_ms
from coordq.errors import RedisUnreachable, TaskFailed, WaitTimeout
from coordq.testing import InProcessWorker, run_burst

agent = coordq.Agent("shop")

@agent.task
def today() -> int:
    return datetime.date.today().year

@agent.task
def later(day: datetime.date, at: datetime.datetime) -> datetime.date:
    return max(day, at.date())

@agent.task(max_attempts=1)
async def hang() -> None:
    await asyncio.Event().wait()

async def use_async_client():
    async with coordq.connect_async(url) as client:
        assert await today.run(client) == int(year)
        with raises(WaitTimeout):
            await client.tasks.run("unserved", queue="other", wait_timeout=0.05)

freeze_at("connect")
url = f"embedded://{folder}"
with coordq.connect(url) as client:
    with InProcessWorker(client, agent):
        freeze_at("enqueue")
        handle = client.tasks.enqueue("today", delay=0.05)
        assert handle.result(timeout=60) == int(year)
        assert abs(created_ms(handle.id) - began_ms) < 3_600_000
        with raises(WaitTimeout):
            client.tasks.enqueue("unserved", queue="other").result(timeout=0.05)
        with raises(TaskFailed, match="TimedOut"):
            client.tasks.run("hang", timeout=0.05)
        now = datetime.datetime.now()
        assert later.run(client, now.date(), now) == now.date()
        asyncio.run(use_async_client())
    handle = today.enqueue(client)
    run_burst(client, agent)
    assert handle.describe().result == int(year)
    hang.enqueue(client)
    with raises(WaitTimeout):
        run_burst(client, agent, timeout=0.05)
with raises(RedisUnreachable):
    coordq.connect(f"unix://{folder}/none.sock", redis_timeout=0.05)
"""


@pytest.mark.parametrize(
    ("library", "frozen_before", "year"),
    [
        ("freezegun", "import", "2001"),
        pytest.param("freezegun", "connect", "2090", marks=pytest.mark.long),
        pytest.param("freezegun", "enqueue", "2090", marks=pytest.mark.long),
        pytest.param("time-machine", "import", "2001", marks=pytest.mark.long),
        ("time-machine", "enqueue", "2090"),
    ],
)
def test_timeouts_and_ids_follow_real_time(
    library: str, frozen_before: str, year: str, tmp_path: Path
) -> None:
    """Handlers still see the frozen date, which is what the application's test is about."""
    command = [sys.executable, "-c", PROGRAM, library, frozen_before, year, str(tmp_path)]

    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)

    assert done.returncode == 0, done.stderr
