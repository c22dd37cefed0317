"""Tests a process that receives a message again while it still handles the first delivery."""

from __future__ import annotations

import signal
import textwrap
from pathlib import Path

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.fleet.bus import keys as bu_keys
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until

AGENT = """
    import asyncio
    from pathlib import Path
    from coordq import Agent, Context

    HERE = Path(__file__).parent
    agent = Agent("ada")

    def note(kind: str, ctx: Context) -> None:
        with (HERE / kind).open("a") as file:
            file.write(f"{ctx.attempt}\\n")

    @agent.on("slow", visibility_timeout=600)
    async def gated(ctx: Context) -> None:
        note("begun", ctx)
        while not (HERE / f"gate-{ctx.attempt}").exists():
            await asyncio.sleep(0.02)
        note("ended", ctx)
"""


@pytest.mark.long
def test_two_deliveries_of_a_message_to_one_process_are_separate(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The process was stopped for longer than the visibility timeout.

    The end of the first run must not end the second, and a drain must wait for both. The timeout
    is so long that it is not extended between the change in this test and the redelivery.
    """
    file = tmp_path / "listening.py"
    file.write_text(textwrap.dedent(AGENT))
    worker = new_worker(targets=(str(file),))
    key = bu_keys.in_flight(keys.root(client.namespace, 0), "ada.gated")

    def attempts(kind: str) -> list[str]:
        path = tmp_path / kind
        return path.read_text().split() if path.exists() else []

    client.bus.publish("slow", {})
    wait_until(lambda: attempts("begun") == ["1"], what="the first run")
    (member,) = client.engine.execute(0, "ZRANGE", key, 0, -1)
    client.engine.execute(0, "ZADD", key, "XX", 0, member)
    wait_until(lambda: attempts("begun") == ["1", "2"], what="the second run")
    (tmp_path / "gate-1").touch()
    wait_until(lambda: not client.engine.execute(0, "ZCARD", key), what="the acknowledgement")
    worker.signal(signal.SIGTERM)
    (tmp_path / "gate-2").touch()

    assert worker.wait() == 0
    assert attempts("ended") == ["1", "2"]
    assert "could not be handled" not in worker.log()
