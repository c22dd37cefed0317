"""Tests that workers handle messages of topics, with retries, dead letters and redelivery."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from tests.fleet.bus.listeners.message_agents import (
    NewListeningWorker,
    ReadNotes,
    dead_messages,
    redelivery_ms,
    send,
    unacknowledged,
)
from tests.waiting import wait_until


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


@pytest.mark.integration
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


def test_fanout_message_reaches_every_process(
    new_listening_worker: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """An example is the command to empty a cache."""
    worker = new_listening_worker(processes=2)

    send(client, "news", "flush")

    wait_until(lambda: len(notes("told")) == 2, what="both")
    assert {int(line[1]) for line in notes("told")} == set(worker.children())


def test_ordered_messages_are_handled_one_by_one(
    new_listening_worker: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """Here two processes have eight slots each."""
    new_listening_worker(processes=2, concurrency=8)

    send(client, "steps", *({"number": number} for number in range(20)))

    wait_until(lambda: len(notes("steps")) == 40, what="all steps")
    expected = [[what, str(number)] for number in range(20) for what in ("begin", "end")]
    assert notes("steps") == expected
