"""Tests that workers keep, share and pass on messages: blocked, crashing, busy or outdated."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

from coordq import Client, connect
from coordq.errors import AskFailed
from tests.fixtures.processes import NewWorker
from tests.fleet.bus.listeners.message_agents import (
    ReadNotes,
    dead_messages,
    redelivery_ms,
    send,
    unacknowledged,
)
from tests.proxy import LossyProxy
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

Start = Callable[..., WorkerProcess]

HEAD = """
import asyncio, os, time
from pathlib import Path
from coordq import Agent

agent = Agent("ada")
GATE = Path(__file__).with_name("gate")

def note(body):
    with GATE.with_name("began").open("a") as file:
        print(body, os.getpid(), file=file)

async def gate():
    while not GATE.exists():
        await asyncio.sleep(0.02)
"""
GATED = """
@agent.on("t")
async def work(body):
    if body != "quick":
        note(body)
        await gate()
"""


@pytest.fixture
def start(new_worker: NewWorker, tmp_path: Path) -> Start:
    """Starts a worker whose agent `ada` has these listeners."""

    def start(listeners: str, **settings: Any) -> WorkerProcess:
        file = tmp_path / f"version{len(list(tmp_path.glob('*.py')))}.py"
        file.write_text(HEAD + dedent(listeners))
        return new_worker(targets=(str(file),), **settings)

    return start


@pytest.mark.integration
def test_blocked_listener_keeps_its_message(
    start: Start, client: Client, notes: ReadNotes, tmp_path: Path
) -> None:
    """Nobody else gets it, and the listener is not cancelled when its loop runs again."""
    start(
        """
        @agent.on("t", visibility_timeout=4)
        async def work(body):
            note(body)
            while not GATE.exists():
                time.sleep(0.02)
            await asyncio.sleep(0.1)
    """,
        processes=2,
    )
    send(client, "t", 1)
    wait_until(lambda: notes("began"), what="the start")
    first = redelivery_ms(client, "ada.work")

    wait_until(lambda: redelivery_ms(client, "ada.work") > first, what="the other child's try")
    (tmp_path / "gate").touch()

    wait_until(lambda: not unacknowledged(client, "ada.work"), what="the acknowledgement")
    assert len(notes("began")) == 1


@pytest.mark.long
def test_successor_leaves_a_draining_child_its_message(
    start: Start, client: Client, notes: ReadNotes
) -> None:
    """A child that is recycled has not crashed."""
    worker = start(GATED)
    send(client, "t", 1)
    wait_until(lambda: notes("began"), what="the start")

    worker.signal(signal.SIGTERM, pid=worker.children()[0])
    worker.wait_for("serves:", times=2)
    send(client, "t", 2)

    wait_until(lambda: len(notes("began")) > 1, what="the next start")
    assert [body for body, _ in notes("began")] == ["1", "2"]


def test_message_that_gets_its_child_killed_fails_alone(
    start: Start, client: Client, notes: ReadNotes
) -> None:
    """It blocks the loop past its timeout. Its neighbours survive their only delivery."""
    start("""
        @agent.on(kind="slow", max_deliveries=1)
        async def neighbour(body):
            note(body)
            await gate()

        @agent.on(max_deliveries=1, timeout=0.1)
        async def poison():
            GATE.touch()
            time.sleep(600)
    """)
    send(client, "@ada", 1, 2, 3, kind="slow")
    wait_until(lambda: len(notes("began")) == 3, what="the neighbours")

    with pytest.raises(AskFailed, match="crashed"):
        client.bus.ask("ada", "poison", timeout=120)

    wait_until(lambda: not unacknowledged(client, "@ada"), what="the end")
    assert [one.message().body for one in dead_messages(client)] == ["poison"]


@pytest.mark.quick
def test_busy_kind_does_not_hold_up_its_mailbox(
    start: Start, client: Client, notes: ReadNotes, tmp_path: Path
) -> None:
    """Other kinds are answered, a critical message is next, and the backlog keeps its order."""
    start("""
        @agent.on(kind="slow", concurrency=1)
        async def work(body):
            note(body)
            await gate()

        @agent.on()
        async def echo(body):
            return body
    """)
    send(client, "@ada", *range(600), kind="slow")
    wait_until(lambda: notes("began"), what="the start")
    send(client, "@ada", -1, kind="slow", priority="critical")

    assert client.bus.ask("ada", "there?", timeout=60) == "there?"
    (tmp_path / "gate").touch()
    wait_until(lambda: len(notes("began")) == 601, what="the backlog")
    assert [int(body) for body, _ in notes("began")] == [0, -1, *range(1, 600)]


@pytest.mark.long
def test_messages_taken_ahead_go_to_an_idle_worker(
    start: Start, client: Client, notes: ReadNotes
) -> None:
    """A listener that was quick may turn slow."""
    start(GATED, concurrency=2)
    send(client, "t", *["quick"] * 100, *range(4))
    wait_until(lambda: len(notes("began")) == 2, what="two starts")

    start(GATED, concurrency=2)

    wait_until(lambda: len(notes("began")) == 4, what="the others")
    assert sorted(int(body) for body, _ in notes("began")) == [0, 1, 2, 3]


@pytest.mark.integration
def test_each_message_reaches_a_version_that_knows_it(
    start: Start, redis_url: str, namespace: str
) -> None:
    """New kinds, topics and fields cost no delivery, though the old version starts last."""
    url = f"{redis_url}{'&' if '?' in redis_url else '?'}shards=2"
    new = start(
        """
        @agent.on(["known", "added"], max_deliveries=1)
        async def work(): return "new"

        @agent.on(kind="added", max_deliveries=1)
        async def added(): return "new"

        @agent.on(kind="changed", max_deliveries=1)
        async def changed(cents: int): return "new"
    """,
        url=url,
    )
    start(
        """
        @agent.on("known", max_deliveries=1)
        async def work(): raise ValueError("not my topic")

        @agent.on(kind="changed", max_deliveries=1)
        async def changed(euros: int): return "old"
    """,
        url=url,
    )

    with connect(url, namespace=namespace) as client:
        for _ in range(10):
            client.bus.publish("added", {})
            assert client.bus.ask("ada", {}, kind="added", timeout=60) == "new"
            assert client.bus.ask("ada", {"cents": 1}, kind="changed", timeout=60) == "new"
            assert client.bus.ask("ada", {"euros": 1}, kind="changed", timeout=60) == "old"
        wait_until(lambda: client.bus.group("ada.work").counters["handled"] == 10, what="the topic")
        with pytest.raises(AskFailed, match="invalid-arguments"):
            client.bus.ask("ada", {}, kind="changed", timeout=60)
        new.stop()
        with pytest.raises(AskFailed, match="no listener for kind 'added'"):
            client.bus.ask("ada", {}, kind="added", timeout=60)
        talk = client.sessions.open("a deploy", participants=["ada"], agent="me")
        with pytest.raises(AskFailed, match="no listener"):
            talk.ask("ada", "anything", timeout=60)


@pytest.mark.long
def test_a_worker_does_not_start_a_message_that_has_reached_it_too_late(
    start: Start, client: Client, proxy: LossyProxy, notes: ReadNotes
) -> None:
    """The reply is held up in a partition, while another worker handles it and the next one."""
    listener = """
    @agent.on("t", ordered=True, visibility_timeout=1)
    async def work(body):
        note(body)
    """

    def began() -> list[str]:
        return [line[0] for line in notes("began")]

    start(listener, url=proxy.url, processes=1)
    wait_until(client.bus.groups, what="the listener's group")
    proxy.stall(b"first")
    for body in ("first", "second"):
        client.bus.publish("t", body)
    wait_until(lambda: proxy.stalled, what="the reply with the first message")
    other = start(listener, processes=1)
    wait_until(lambda: "second" in began(), what="the takeover")
    other.signal(signal.SIGTERM)
    other.wait()

    proxy.resume()
    client.bus.publish("t", "third")

    wait_until(lambda: "third" in began(), what="the first worker's return")
    assert "first" not in began()[began().index("second") :]
