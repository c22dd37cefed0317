"""Looking at an agent's messages shows copies, and takes nothing from its mailbox."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.copies._sync.reader import CopyReader
from tests.fixtures.commands import Shell

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _mailboxes(client: Client) -> None:
    for name in ("ada", "bob"):
        client.bus.add_group(ConsumerGroup(f"@{name}"))


def test_sent_and_received_messages_are_listed_after_they_were_handled(client: Client) -> None:
    """A working agent's mailbox is nearly always empty."""
    client.bus.send("ada", "in")
    client.bus.send("bob", "out", sender="ada")
    client.bus.send("bob", "of others", sender="adam")
    client.bus.broadcast("all")
    with client.bus.subscribe("@ada") as mailbox:
        mailbox.ack_many(mailbox.receive_many(2, timeout=60))

    assert [copy.message.body for copy in client.bus.recent("ada")] == ["all", "out", "in"]
    assert [copy.message.body for copy in client.bus.recent("ada", limit=1)] == ["all"]


@pytest.mark.parametrize("compress", [False, True])
def test_a_long_body_is_truncated(client: Client, *, compress: bool) -> None:
    """Copies count against no capacity, so they must be small."""
    body = Random(1).randbytes(10_000).hex()
    client.bus.send("ada", body, compress=compress)

    (copy,) = client.bus.recent("ada")

    assert (copy.truncated, copy.message.body) == (True, json.dumps(body)[:2048])


def test_tail_leaves_the_mailbox_alone(shell: Shell, client: Client) -> None:
    """It prints each message once."""
    client.bus.publish_many([("@ada", number) for number in range(3)])

    lines = shell("bus", "tail", "@ada", "--for", "300ms").stdout.splitlines()

    assert [line.split()[-1] for line in lines] == ["0", "1", "2"]
    assert shell.json("bus", "tail", "@ada", "--count", "1")["body"] == 0
    group = client.bus.group("@ada")
    assert (group.lag, group.counters["taken"], group.consumers) == (3, 0, {})


@pytest.mark.parametrize("size", [1, 5000])
def test_tail_masks_secrets_in_copies(shell: Shell, client: Client, size: int) -> None:
    """The copy of a long body is only the start of its JSON text."""
    client.bus.send("ada", {"user": "ann", "password": "hunter2", "text": "x" * size})

    line = shell.line("bus", "tail", "@ada", "--count", "1")
    body = shell.json("bus", "tail", "@ada", "--count", "1")["body"]

    assert "ann" in line
    assert "hunter2" not in line
    assert (body["user"], body["password"]) == ("ann", "**********")


def test_a_reader_that_falls_behind_knows_it(client: Client) -> None:
    """`bus tail` then says that its output is incomplete."""
    reader = CopyReader(client.engine, "ada")
    for amount, has_gap in ((1, False), (250, False), (2500, True), (0, False)):
        client.bus.publish_many([("@ada", 0)] * amount)
        assert (len(reader.read(5000)) < amount, reader.has_gap) == (has_gap, has_gap)


def ask_ada(client: Client, channel: str, **options: Any) -> None:
    """Has Ada answer a question in two parts."""
    with client.bus.subscribe(channel) as inbox, ThreadPoolExecutor() as threads:
        answer = threads.submit(client.bus.ask, channel, "question", timeout=60, **options)
        question = inbox.receive(60)
        assert question
        question.reply("part", more=True, sender="ada")
        question.reply("answer", sender="ada")
        question.ack()
        answer.result()


def test_an_agents_answers_and_messages_to_topics_are_copied(client: Client) -> None:
    """What a service publishes is not, since no agent's page would show it."""
    client.bus.add_group(ConsumerGroup("readers", ("news.*",)))
    client.bus.publish("news.today", "from a service")
    assert not client.engine.execute(0, "EXISTS", bus_keys.copies(keys.root(client.namespace, 0)))

    client.bus.publish("news.today", "from ada", sender="ada")
    ask_ada(client, "prices.asked")

    answer, news = (copy.message for copy in client.bus.recent("ada"))
    assert (answer.kind, answer.body, answer.channel) == ("reply", "answer", "prices.asked")
    assert (news.body, news.channel) == ("from ada", "news.today")
    assert answer.sent_ms > 0
    assert client.bus.recent("bob") == []


def test_the_copy_of_an_answer_is_erased_with_its_tenant(client: Client) -> None:
    """Nothing else remains of a question on a topic."""
    ask_ada(client, "prices.asked", tenant="acme")
    ask_ada(client, "prices.asked", tenant="other")

    client.tenants.erase("acme")

    assert [copy.message.tenant for copy in client.bus.recent("ada")] == ["other"]
