"""What is recorded of messages: who sends which, what was delivered, and what is left."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from threading import Thread

import pytest

import coordq
from chaos.history.bus_history import TranscriptTurn
from chaos.history.final_state import read_bus_state
from chaos.history.history import read_history
from chaos.history.journal import Journal, lines
from chaos.workload.listeners import (
    BURST_CAPACITY,
    BURST_TOPIC,
    CATALOG,
    CATALOG_TOPICS,
    FANOUT,
    FANOUT_TOPIC,
    MAILBOXES,
    ORDERED,
    PARTICIPANTS,
    PRODUCER_MAILBOX,
    SLOW,
    UNORDERED,
    groups_for,
)
from chaos.workload.messages import (
    BURST,
    CHANNELS,
    SELF_MESSAGES_FIRST,
    TURNS,
    MessageProducer,
    planned_message,
)
from chaos.workload.self_mailbox import MESSAGES_PER_ROUND, SelfMailbox
from coordq import Client
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.receive import ack_and_receive, settle_all
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

MAILBOX = f"{PRODUCER_MAILBOX}0"


def test_a_producer_sends_the_same_messages_again() -> None:
    """A seed can be repeated; another producer sends other messages."""
    first, again, other = ([planned_message(3, who, n) for n in range(50)] for who in (0, 0, 1))

    assert first == again
    assert first != other


def test_a_producer_sends_every_kind_of_message() -> None:
    """Rare kinds too."""
    drawn = [planned_message(3, 0, number) for number in range(2000)]

    assert {one.channel for one in drawn} == set(CHANNELS)
    assert {one.priority for one in drawn} == {"critical", "normal", "low"}
    assert {one.body.get("failures", 0) for one in drawn} > {0, 1}


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of a namespace in which somebody receives each message."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        client.bus.add_group(ConsumerGroup(CATALOG, CATALOG_TOPICS))
        for name in (*MAILBOXES, f"@{CATALOG}"):
            client.bus.add_group(ConsumerGroup(name))
        for name in (UNORDERED, ORDERED):
            client.bus.add_group(ConsumerGroup(name, ("news.*",)))
        client.bus.add_group(ConsumerGroup(f"{FANOUT}:1", (FANOUT_TOPIC,), ephemeral=True))
        client.bus.add_group(ConsumerGroup(SLOW, (BURST_TOPIC,)))
        yield client


def test_a_restarted_producer_continues(client: Client, tmp_path: Path) -> None:
    """It sends new messages, and opens a new session."""
    for life, done in ((0, 60), (1, 100)):
        journal = Journal(tmp_path / f"producer-0-{life}.journal")
        records = [line[0] for path in tmp_path.glob("*.journal") for line in lines(path)]
        sent = records.count("published") + records.count("turn-said")
        MessageProducer(3, 0, journal, sent).keep_up(client, done, share=1.0)

    bus = read_history(tmp_path).bus
    assert len(bus.messages) + len(bus.turns) == 100
    assert set(bus.messages) == bus.attempted
    for one in bus.messages.values():
        channel = one.stream[1:]
        assert one.receivers == (1 if channel == FANOUT_TOPIC else len(groups_for(channel))), (
            channel
        )
    turns = [turn.receivers for turn in bus.turns.values()]
    assert turns.count(1) >= 2
    assert max(turns) <= TURNS


def test_a_finished_session_is_closed(client: Client, tmp_path: Path) -> None:
    """An agent has at most a thousand sessions, and a turn in a closed one would be a bug.

    A session that still waits for an answer stays open.
    """
    producer = MessageProducer(3, 0, Journal(tmp_path / "producer-0-0.journal"), 0)
    producer.keep_up(client, 60, share=1.0)
    first, *_ = {sent.stream[2:]: None for sent in read_history(tmp_path).bus.turns.values()}
    session = client.sessions.get(first, agent="ada")
    assert session.get().state == "open"

    for _ in range(TURNS):
        session.say({"re": "as it were"})
    producer.keep_up(client, 160, share=1.0)

    assert session.get().state == "closed"
    assert session.get().last_turn == 2 * TURNS + 1


def test_rejected_messages_are_published_later(client: Client, tmp_path: Path) -> None:
    """The first part is acknowledged at once, the rest when somebody has made room."""
    client.bus.set_channel_capacity(BURST_TOPIC, max_entries=BURST_CAPACITY, max_bytes=1_000_000)
    sent = next(n for n in range(9999) if planned_message(7, 0, n).channel == BURST_TOPIC)
    producer = MessageProducer(7, 0, Journal(tmp_path / "producer-0-0.journal"), sent)
    consumer_thread = Thread(target=_read_all, args=(client, BURST))
    consumer_thread.start()

    producer.keep_up(client, sent + 1, share=1.0)
    consumer_thread.join()

    bus = read_history(tmp_path).bus
    assert len(bus.messages) == BURST
    assert bus.rejected >= BURST - BURST_CAPACITY


def test_a_producer_receives_its_messages_when_all_are_sent(client: Client, tmp_path: Path) -> None:
    """So a critical message always waits behind others, and before some that came later."""
    producer = MessageProducer(3, 0, Journal(tmp_path / "producer-0-0.journal"), 300)
    producer.keep_up(client, 300 + SELF_MESSAGES_FIRST + MESSAGES_PER_ROUND, share=1.0)

    bus = read_history(tmp_path).bus
    sent = [(one.ms, message) for message, one in bus.messages.items() if one.stream[1:] == MAILBOX]
    critical = next(message for message, one in bus.messages.items() if one.stream == f"c{MAILBOX}")
    runs = [run for run in bus.runs if run.group == MAILBOX]
    assert len(sent) == len(runs) == MESSAGES_PER_ROUND
    assert runs[0].id == critical
    assert {run.outcome for run in runs} == {"done"}
    assert all(run.began_ms >= max(sent)[0] for run in runs)
    assert client.bus.group(MAILBOX).counters["handled"] == MESSAGES_PER_ROUND


def test_a_restarted_producer_receives_messages_that_it_held(
    client: Client, tmp_path: Path
) -> None:
    """Nobody else reads them, and nothing may be left."""
    journal = Journal(tmp_path / "producer-0-0.journal")
    SelfMailbox(0, journal).make(client)
    ids = [client.bus.publish(MAILBOX, {}).id for _ in range(3)]
    killed = client.bus.subscribe(MAILBOX, consumer=MAILBOX[1:])
    assert killed.receive_many(len(ids), 0)

    MessageProducer(3, 0, journal, 0).finish(client)

    runs = read_history(tmp_path).bus.runs
    assert [(run.id, run.attempt) for run in runs] == [(one, 2) for one in ids]


def _read_all(client: Client, amount: int) -> None:
    """Receives so many messages of a burst, beginning when the channel is full."""
    wait_until(lambda: _entries(client) == BURST_CAPACITY, what="a full channel")
    with client.bus.subscribe(BURST_TOPIC, group=SLOW) as messages:
        for _, delivery in zip(range(amount), messages, strict=False):
            delivery.ack()


def _entries(client: Client) -> int:
    return sum(view.entries for view in client.bus.channels() if view.name == BURST_TOPIC)


def test_the_final_state_of_messages_is_read(client: Client) -> None:
    """A check of the wrong keys would find nothing, and no violation."""
    shard = 0
    kept = client.bus.publish("news.north", {"n": 1}).id
    session = client.sessions.open(participants=PARTICIPANTS, id=coordq.new_id(shard))
    said = client.sessions.get(session.id, agent="ada").say({"n": 1})
    call = ack_and_receive(shard, "somebody", [UNORDERED, "@bob"], limit=9, nonce="1")
    given = client.engine.run(call).entries
    settlements = settle_all("d", [one for one in given if one.group == UNORDERED], reason="no use")
    client.engine.run(
        ack_and_receive(shard, "somebody", [UNORDERED], limit=0, nonce="2", settlements=settlements)
    )

    rest = read_bus_state(client.engine)

    assert rest.in_flight == {"@bob": [f"n~{session.id} 1-0"]}
    assert rest.ready_streams[ORDERED] == ["nnews.north"]
    assert rest.entries == {"nnews.north": 1}
    assert rest.dead_letters == {(UNORDERED, kept): "no use"}
    assert rest.transcripts == {session.id: [TranscriptTurn(1, "ada", said.id, {"n": 1})]}


def test_runs_of_one_message_are_distinguished(tmp_path: Path) -> None:
    """A released message has the same attempt again, even where its first run still goes on."""
    journal = Journal(tmp_path / "run-1.journal")
    message = (UNORDERED, "1k7unajoj0064rnikppl00")
    journal.write("delivery-began", "run-1", "a", *message, 1, 5)
    journal.write("delivery-began", "run-1", "b", *message, 1, 7)
    journal.write("delivery-began", "run-1", "c", *message, 2, 8)
    journal.write("delivery-ended", "run-1", "b", *message, 1, "done", 9)
    journal.write("delivery-ended", "run-1", "a", *message, 1, "stopped", 10)

    runs = read_history(tmp_path).bus.runs

    assert [(one.began_ms, one.outcome, one.ended_ms) for one in runs] == [
        (5, "stopped", 10),
        (7, "done", 9),
        (8, "", 0),
    ]
