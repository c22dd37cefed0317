"""Tests that workers handle messages of topics, with retries, dead letters and redelivery."""

from __future__ import annotations

import asyncio
import signal
import threading
from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Client, Context
from coordq.engine.codes import SETTLEMENT
from coordq.errors import AskFailed
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.listener_registry import register_listeners, subscription_version
from coordq.fleet.bus.calls.publish import reply_address
from coordq.testing import InProcessWorker
from tests.fleet.bus.bus_shard import BusShard
from tests.fleet.bus.listeners.message_agents import (
    NewListeningWorker,
    ReadNotes,
    dead_messages,
    redelivery_ms,
    send,
    unacknowledged,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def test_each_agent_handles_a_message_once(
    new_listening_worker: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """Two agents in two processes: each message is handled twice, not four times."""
    new_listening_worker(processes=2)

    send(client, "orders.created", *({"number": number} for number in range(40)))

    wait_until(lambda: len(notes("hears")) >= 40 and len(notes("listens_too")) >= 40, what="all")
    assert sorted(int(line[0]) for line in notes("hears")) == list(range(40))
    assert sorted(int(line[0]) for line in notes("listens_too")) == list(range(40))


def test_message_handlers_support_middleware_dependencies_and_threads(
    new_listening_thread: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """They are written like handlers of tasks."""
    new_listening_thread()

    send(client, "threads.one", {"number": 7})

    wait_until(lambda: notes("threaded"), what="the handler")
    assert notes("threaded") == [["7", "hello"]]
    assert notes("before") == [["@ada.threaded", "threads.one"]]


@pytest.mark.quick
def test_failed_message_is_retried_and_becomes_a_dead_letter(
    new_listening_thread: NewListeningWorker,
    client: Client,
    notes: ReadNotes,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The dead letter has the type, the message and the traceback of the error."""
    new_listening_thread()

    send(client, "rough.sea", {"number": 5})

    wait_until(lambda: dead_messages(client), what="the dead letter")
    (letter,) = dead_messages(client)
    assert notes("fails") == [["5", "1"], ["5", "2"]]
    assert letter.reason == "exception: ValueError: unlucky 5"
    assert (letter.group, letter.deliveries) == ("ada.fails", 2)
    assert "in fails" in letter.to_json()["traceback"]
    assert "in fails" in caplog.text


@pytest.mark.parametrize(
    ("body", "reason"),
    [({"number": 0}, "rejected"), ({"number": "x"}, "invalid-arguments"), ([], "invalid-argum")],
)
def test_rejected_message_becomes_a_dead_letter_at_once(
    new_listening_thread: NewListeningWorker, client: Client, body: Any, reason: str
) -> None:
    """The handler rejects it, or the arguments do not match."""
    new_listening_thread()

    send(client, "rough.sea", body)

    wait_until(lambda: dead_messages(client), what="the dead letter")
    assert dead_messages(client)[0].reason.startswith(reason)
    assert dead_messages(client)[0].deliveries == 1


def test_message_of_a_killed_process_is_delivered_to_another(
    new_listening_worker: NewListeningWorker, client: Client, notes: ReadNotes, tmp_path: Path
) -> None:
    """At-least-once delivery holds for crashes, too."""
    worker = new_listening_worker(processes=2)
    gate = tmp_path / "gate"
    send(client, "slow.one", {"path": str(gate)})
    wait_until(lambda: notes("gated"), what="the start")

    worker.signal(signal.SIGKILL, pid=int(notes("gated")[0][1]))
    wait_until(lambda: len(notes("gated")) == 2, what="the second start")
    gate.touch()

    assert notes("gated")[1][0] == "2", "its second delivery"
    wait_until(lambda: not unacknowledged(client, "ada.gated"), what="the acknowledgement")


@pytest.mark.long
def test_visibility_timeout_is_extended_while_the_handler_runs(
    new_listening_worker: NewListeningWorker, client: Client, notes: ReadNotes, tmp_path: Path
) -> None:
    """A slow handler must not cause a second delivery."""
    new_listening_worker(processes=2)
    gate = tmp_path / "gate"
    send(client, "slow.one", {"path": str(gate)})
    wait_until(lambda: notes("gated"), what="the start")
    first = redelivery_ms(client, "ada.gated")

    # It is extended before it ends, so a later end means that the first one has passed.
    wait_until(lambda: redelivery_ms(client, "ada.gated") > first + 4000, what="an extension")
    gate.touch()
    wait_until(lambda: not unacknowledged(client, "ada.gated"), what="the acknowledgement")
    assert len(notes("gated")) == 1


def test_concurrency_of_a_message_handler_is_respected(
    new_listening_thread: NewListeningWorker, client: Client, notes: ReadNotes, tmp_path: Path
) -> None:
    """The other messages wait in the process or in Redis."""
    new_listening_thread(concurrency=8)
    gate = tmp_path / "gate"
    send(client, "slow.one", *[{"path": str(gate)}] * 5)
    wait_until(lambda: len(notes("gated")) == 2, what="two starts")
    send(client, "orders.created", {"number": 1})
    wait_until(lambda: notes("hears"), what="a message of another handler")

    assert len(notes("gated")) == 2
    gate.touch()
    wait_until(lambda: len(notes("gated")) == 5, what="the rest")


@pytest.mark.long
def test_draining_worker_finishes_running_messages_and_leaves_the_others(
    new_listening_worker: NewListeningWorker, client: Client, notes: ReadNotes, tmp_path: Path
) -> None:
    """A deployment delays no message."""
    first = new_listening_worker(concurrency=8)
    gate = tmp_path / "gate"
    send(client, "slow.one", *[{"path": str(gate)}] * 5)
    wait_until(lambda: len(notes("gated")) == 2, what="two starts")

    first.signal(signal.SIGTERM)
    wait_until(lambda: "draining" in first.log(), what="the drain")
    assert unacknowledged(client, "ada.gated") == 2, "it holds only what it runs"
    gate.touch()
    assert first.wait() == 0
    assert len(notes("gated")) == 2, "no other message was started"

    new_listening_worker()
    wait_until(lambda: len(notes("gated")) == 5, what="the rest")


@pytest.mark.long
def test_fanout_message_reaches_every_process(
    new_listening_worker: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """An example is the command to empty a cache."""
    worker = new_listening_worker(processes=2)

    send(client, "news", "flush")

    wait_until(lambda: len(notes("told")) == 2, what="both")
    assert {int(line[1]) for line in notes("told")} == set(worker.children())


@pytest.mark.long
def test_ordered_messages_are_handled_one_by_one(
    new_listening_worker: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """Here two processes have eight slots each."""
    new_listening_worker(processes=2, concurrency=8)

    send(client, "steps", *({"number": number} for number in range(20)))

    wait_until(lambda: len(notes("steps")) == 40, what="all steps")
    expected = [[what, str(number)] for number in range(20) for what in ("begin", "end")]
    assert notes("steps") == expected


def test_notices_of_a_session_go_only_to_listeners_of_their_kind(client: Client) -> None:
    """The others are acknowledged, and do not become dead letters."""
    ada, bob = Agent("ada"), Agent("bob")
    heard: list[tuple[str, str]] = []

    @ada.on()
    async def hears(ctx: Context) -> None:
        heard.append(("ada", ctx.message.kind))

    @bob.on(kind="closed")
    async def ends(ctx: Context) -> None:
        heard.append(("bob", ctx.message.kind))

    with InProcessWorker(client, ada, bob):
        session = client.sessions.open(participants=["ada", "bob"])
        eve = client.sessions.get(session.id, agent="eve")
        eve.join()
        eve.say(1, to="ada")
        session.close()
        wait_until(lambda: client.bus.group("@ada").counters["handled"] == 3 and len(heard) >= 2)

    assert sorted(heard) == [("ada", "say"), ("bob", "closed")]
    assert client.bus.dead_letters.list() == []


def test_a_message_without_a_listener_becomes_a_dead_letter_that_says_so(client: Client) -> None:
    """A sender that waits for an answer is told."""
    agent = Agent("ada")

    @agent.on(kind="greeting")
    async def greets() -> None:
        """Takes only one kind."""

    with (
        InProcessWorker(client, agent),
        pytest.raises(AskFailed, match="unhandled: no listener for kind 'ask'"),
    ):
        client.bus.ask("ada", 1, timeout=60)

    assert [letter.group for letter in client.bus.dead_letters.list()] == ["@ada"]


def test_a_message_is_given_back_uncounted_when_its_worker_stops(client: Client) -> None:
    """Its sender gets no answer yet, and the next worker has all deliveries left."""
    agent = Agent("ada")
    started = threading.Event()

    @agent.on("t.*", group="g")
    async def waits() -> None:
        started.set()
        await asyncio.Event().wait()

    with InProcessWorker(client, agent, drain_timeout=0):
        client.bus.publish("t.x", 1, reply_to=reply_address(0, "me"))
        assert started.wait(60)

    assert [entry.attempt for entry in BusShard(client.engine).receive("g").entries] == [1]


@pytest.mark.long
def test_a_worker_creates_its_group_again_after_it_was_deleted(client: Client) -> None:
    """It notices at its next call, and goes on receiving."""
    agent = Agent("ada")
    heard: list[int] = []

    @agent.on("t.*", group="g")
    def hears(body: int) -> None:
        if body == 1:
            client.bus.delete_group("g")
        heard.append(body)

    with InProcessWorker(client, agent):
        client.bus.publish("t.x", 1)
        wait_until(lambda: heard)
        wait_until(lambda: client.bus.publish("t.x", 2).receivers)
        wait_until(lambda: heard == [1, 2])


def test_a_dead_letter_says_whether_a_listener_has_tried_to_read_it(client: Client) -> None:
    """Another version of the code has passed one of them on."""
    agent = Agent("ada")

    @agent.on("t.mine", group="g")
    async def hears() -> None:
        """Takes only one topic."""

    bus = BusShard(client.engine)
    bus.run(
        register_listeners(0, "other", subscription_version(ConsumerGroup("g", ("t.*",))), "join")
    )
    bus.publish("t.tried", 1)
    bus.settle(SETTLEMENT.DEFER, *bus.receive("g").entries, reason="gone older")
    bus.publish("t.new", 2)

    with InProcessWorker(client, agent):
        wait_until(lambda: len(client.bus.dead_letters.list()) == 2)

    assert {letter.reason for letter in client.bus.dead_letters.list()} == {
        "invalid-arguments: no listener for topic 't.tried' can read it",
        "unhandled: no listener for topic 't.new'",
    }


@pytest.mark.quick
def test_a_message_that_has_crashed_workers_runs_alone_and_is_acknowledged(client: Client) -> None:
    """It was innocent."""
    agent = Agent("ada")
    heard: list[int] = []

    @agent.on("t.*", group="g")
    async def hears(body: int) -> None:
        heard.append(body)

    bus = BusShard(client.engine)
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    for _ in range(2):
        bus.receive("g", listener_limits={"g": {"any": 1}}, is_first_call=True)
    bus.pass_time(600_000)

    with InProcessWorker(client, agent):
        wait_until(lambda: client.bus.group("g").lag == 0)

    assert (heard, client.bus.dead_letters.list()) == ([1], [])
