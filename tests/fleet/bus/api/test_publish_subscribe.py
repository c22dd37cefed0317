"""`client.bus` publishes, receives, asks and replies, in the sync and the async client."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any
from zlib import crc32

import pytest

from coordq import AsyncClient, Client, connect, connect_async
from coordq.base.ids import new_id
from coordq.engine import keys
from coordq.errors import AskFailed, CoordqError, WaitTimeout
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.channel import shard_of_channel
from coordq.fleet.bus.keys import dead_letters, replies
from coordq.fleet.bus.request_reply import check_received
from tests.fleet.bus.api.causal_helpers import now_ms
from tests.fleet.bus.bus_shard import BusShard
from tests.raising import raises_code
from tests.waiting import wait_until


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of its own namespace."""
    with connect(redis_url, namespace=namespace) as client:
        yield client


@pytest.fixture
def another(redis_url: str, namespace: str) -> Iterator[Client]:
    """A second client of the same namespace."""
    with connect(redis_url, namespace=namespace) as client:
        yield client


# -- sync ----------------------------------------------------------------------------------------


def test_publish_and_receive(client: Client, another: Client) -> None:
    """The message arrives with all fields of its envelope."""
    trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
    with client.bus.subscribe("orders.*") as messages:
        envelope: dict[str, Any] = {
            "sender": "ada",
            "kind": "news",
            "correlation_id": "c",
            "causation_id": "t",
            "tenant": "acme",
            "schema": 2,
        }
        published = another.bus.publish("orders.created", {"n": 1}, trace=trace, **envelope)
        delivery = messages.receive(60)
        assert delivery is not None
        delivery.ack()

        message = delivery.message
        assert published.receivers == 1
        assert (message.id, message.topic, message.body) == (
            published.id,
            "orders.created",
            {"n": 1},
        )
        assert {name: getattr(message, name) for name in envelope} == envelope
        assert (message.trace, message.priority, message.attempt) == (trace, "normal", 1)
        assert messages.receive(0) is None


def test_consumers_without_a_group_each_get_every_message(client: Client) -> None:
    """Their temporary groups are deleted when they close."""
    with client.bus.subscribe("t.*") as one, client.bus.subscribe("t.*") as two:
        assert client.bus.publish("t.x", 1).receivers == 2
        assert [each.receive(60).body for each in (one, two)] == [1, 1]  # type: ignore[union-attr]

    assert client.bus.groups() == []
    assert client.bus.publish("t.x", 2).receivers == 0


def test_prefetched_messages_are_released_on_close(client: Client) -> None:
    """The next consumer gets them at once, and no delivery is counted."""
    with client.bus.subscribe("t.*", group="g") as first:
        client.bus.publish_many([("t.x", n) for n in range(5)])
        delivery = first.receive(60)
        assert delivery is not None
        delivery.ack()

    with client.bus.subscribe(group="g") as second:
        found = second.receive_many(10, 60)
        assert [(each.body, each.message.attempt) for each in found] == [
            (n, 1) for n in range(1, 5)
        ]


def test_large_bodies_can_be_compressed(client: Client) -> None:
    """The consumer gets the original body."""
    body = {"words": ["again"] * 5_000}
    with client.bus.subscribe("t.*") as messages:
        client.bus.publish("t.x", body, compress=True)
        assert client.bus.channel("t.x").bytes < 2_000
        assert messages.receive(60).body == body  # type: ignore[union-attr]


def test_a_reply_can_come_in_parts(client: Client, another: Client) -> None:
    """An agent that reads its mailbox sends them."""
    mailbox = another.bus.subscribe("@ada")

    def answer() -> None:
        with mailbox:
            delivery = mailbox.receive(60)
            assert delivery is not None
            for word in delivery.body.split():
                delivery.reply(word, more=True)
            delivery.reply("done")

    agent = threading.Thread(target=answer)
    agent.start()
    parts = list(client.bus.ask_stream("ada", "to be or", timeout=60))
    agent.join()

    assert [(part.body, part.kind) for part in parts] == [
        ("to", "part"),
        ("be", "part"),
        ("or", "part"),
        ("done", "last"),
    ]
    assert client.bus.group("@ada").counters["handled"] == 1


def test_an_unanswered_request_times_out_and_expires(client: Client) -> None:
    """The caller does not wait for ever, and the request is not handled afterwards."""
    with client.bus.subscribe("@ada") as mailbox:
        with pytest.raises(WaitTimeout):
            client.bus.ask("ada", "?", timeout=0.05)
        ended = now_ms(client)
        wait_until(lambda: now_ms(client) > ended + 1)

        assert mailbox.receive(0) is None

    assert [letter.reason for letter in client.bus.dead_letters.list()] == ["expired"]


def test_task_events_are_topics(client: Client) -> None:
    """There is a message for each task, and each is acknowledged separately."""
    with client.bus.subscribe("task.ready") as messages:
        handles = client.tasks.enqueue_many([("job", {"n": n}) for n in range(3)])
        client.tasks.cancel(handles[0].id)
        found = [messages.receive(60) for _ in range(3)]
        for each in found:
            assert each is not None
            assert (each.topic, each.message.kind) == ("task.ready", "event")
            # The three share one stream entry, which only the last ack may release.
            assert client.bus.group(messages.group.name).in_flight == 1
            each.ack()

        assert {each.body["id"] for each in found if each} == {one.id for one in handles}
        assert messages.receive(0) is None
        assert client.bus.group(messages.group.name).in_flight == 0


def test_trimmed_events_are_reported_as_a_gap(client: Client) -> None:
    """The event stream has a maximum length, so a slow consumer can miss events."""
    with client.bus.subscribe("task.ready") as messages:
        client.tasks.enqueue("job")
        assert messages.receive(60).topic == "task.ready"  # type: ignore[union-attr]
        client.tasks.enqueue_many([("job", {"n": n}) for n in range(10)])
        root = f"cq:{{{client.namespace}.0}}:"
        client.engine.execute(0, "XADD", f"{root}events", "MAXLEN", 1, "*", "e", "ready q j \nx")

        gap = messages.receive(60)

        assert gap is not None
        assert (gap.topic, gap.message.kind) == ("bus.gap", "gap")
        assert set(gap.body) == {"after", "until"}
        gap.ack()


def test_receiving_from_a_deleted_group_raises(client: Client, another: Client) -> None:
    """Otherwise the consumer would wait for ever."""
    with client.bus.subscribe("t.*", group="g") as messages:
        another.bus.delete_group("g")

        with raises_code("group-not-found"):
            messages.receive(60)


def test_dead_letters_are_listed_requeued_and_purged(client: Client) -> None:
    """A requeued message starts again with attempt 1."""
    with client.bus.subscribe("t.*", group="g") as messages:
        client.bus.publish_many([("t.x", n) for n in range(2)])
        for delivery in messages.receive_many(2, 60):
            delivery.reject("no\nuse")
        letters = client.bus.dead_letters.list(group="g", channel="t.x")
        assert {letter.reason for letter in letters} == {"no use"}
        assert client.bus.dead_letters.list(group="other") == []

        assert client.bus.dead_letters.purge(letters[0].id) == 1
        assert client.bus.dead_letters.requeue(letters[1].id) == 1
        assert client.bus.dead_letters.list() == []
        again = messages.receive(60)
        assert again is not None
        assert (again.topic, again.message.attempt) == ("t.x", 1)
        again.ack()


# -- async ---------------------------------------------------------------------------------------


@asynccontextmanager
async def opened(url: str, namespace: str) -> AsyncIterator[AsyncClient]:
    """An async client."""
    async with connect_async(url, namespace=namespace) as client:
        yield client


@pytest.mark.integration
def test_concurrent_publishes_and_acks_are_batched(redis_url: str, namespace: str) -> None:
    """Five hundred publishes and five hundred acks need far fewer calls."""

    async def main() -> tuple[list[int], int]:
        async with opened(redis_url, namespace) as client:
            async with client.bus.subscribe("t.*", group="g", prefetch=500) as messages:
                before = await scripts_run(client)
                await asyncio.gather(*(client.bus.publish("t.x", n) for n in range(500)))
                found: list[int] = []
                while len(found) < 500:
                    some = await messages.receive_many(500, 60)
                    await asyncio.gather(*(each.ack() for each in some))
                    found += [each.body for each in some]
                calls = await scripts_run(client) - before
            assert (await client.bus.group("g")).counters["handled"] == 500
            return found, calls

    found, calls = asyncio.run(main())

    assert found == list(range(500))
    assert calls < 200


async def scripts_run(client: AsyncClient) -> int:
    """How many scripts the server has run, for all clients."""
    text = (await client.engine.execute(0, "INFO", "commandstats")).decode()
    for line in text.splitlines():
        if line.startswith("cmdstat_evalsha:"):
            return int(line.partition("calls=")[2].partition(",")[0])
    return 0


def test_concurrent_requests_get_their_own_replies(redis_url: str, namespace: str) -> None:
    """They share one connection, and an error is raised only in its own request."""

    async def main() -> None:
        async with (
            opened(redis_url, namespace) as client,
            client.bus.subscribe("sums.*", group="g") as messages,
        ):
            server = asyncio.create_task(serve(messages))
            asks = (client.bus.ask("sums.add", [n, 1], timeout=60) for n in range(50))
            assert await asyncio.gather(*asks) == [n + 1 for n in range(50)]
            with pytest.raises(AskFailed, match="no numbers") as failed:
                await client.bus.ask("sums.add", "x", timeout=60)
            assert failed.value.facts["by"] == "g"
            parts = [part.body async for part in client.bus.ask_stream("sums.add", [])]
            assert parts == ["nothing", 0]
            server.cancel()

    async def serve(messages: object) -> None:
        async for delivery in messages:  # type: ignore[attr-defined]
            if delivery.body == "x":
                await delivery.reply_error("bad", "no numbers")
                continue
            if not delivery.body:
                await delivery.reply("nothing", more=True)
            await delivery.reply(sum(delivery.body))

    asyncio.run(main())


def test_an_async_consumer_extends_nacks_and_rejects(redis_url: str, namespace: str) -> None:
    """It behaves like the sync consumer."""

    async def main() -> None:
        async with opened(redis_url, namespace) as client:
            async with client.bus.subscribe("t.*", group="g") as messages:
                await client.bus.publish("t.x", 1)
                first = await messages.receive(60)
                assert first is not None
                assert await first.extend_visibility()
                await first.nack(0, reason="again")
                again = await messages.receive(60)
                assert again is not None
                assert again.message.attempt == 2
                await again.reject("never")
                assert await messages.receive(0.01) is None
            assert [each.reason for each in await client.bus.dead_letters.list()] == ["never"]
            assert (await client.bus.channel("t.x")).entries == 0

    asyncio.run(main())


def test_events_are_read_again_after_their_stream_was_deleted(client: Client) -> None:
    """An operator may delete the key by mistake."""
    with client.bus.subscribe("task.ready") as messages:
        assert messages.receive(0) is None
        client.engine.execute(0, "DEL", f"cq:{{{client.namespace}.0}}:events")
        assert messages.receive(0) is None
        client.tasks.enqueue("job")

        found = messages.receive(60)

        assert found is not None
        assert found.topic == "task.ready"
        found.ack()


def test_a_batch_with_an_id_gives_it_to_the_message_of_each_topic(client: Client) -> None:
    """It is a field of the shared envelope like any other."""
    chosen = new_id()

    results = client.bus.publish_many([("t.x", 1), ("t.y", 2)], id=chosen)

    assert [result.id for result in results] == [chosen, chosen]


def test_a_batch_names_only_the_messages_to_unknown_agents(client: Client) -> None:
    """The others were published, and must not be sent again."""
    client.bus.add_group(ConsumerGroup("@ada"))
    lost = new_id()

    with raises_code("agent-not-found") as refused:
        client.bus.publish_many([("@ada", 1), ("@nobody", 2, {"id": lost})])

    assert refused.value.facts["ids"] == [lost]


def test_dead_letters_are_listed_by_channel_beyond_one_page(client: Client) -> None:
    """An old one is found behind a page of others."""
    with client.bus.subscribe("t.*", group="g") as messages:
        client.bus.publish("t.old", 1)
        next(iter(messages)).reject("old")
    key = dead_letters(keys.root(client.namespace, 0))
    ((_, fields),) = client.engine.execute(0, "XRANGE", key, "-", "+")
    newer = [word.replace(b"t.old", b"t.new") for word in fields]
    add = "for _ = 1, 500 do redis.call('XADD', KEYS[1], '*', unpack(ARGV)) end"
    client.engine.execute(0, "EVAL", add, 1, key, *newer)

    assert [letter.channel for letter in client.bus.dead_letters.list(channel="t.old")] == ["t.old"]
    assert [letter.channel for letter in client.bus.dead_letters.list(limit=1)] == ["t.new"]


def test_a_message_is_settled_only_once(client: Client) -> None:
    """A `finally` block that rejects must not undo or repeat what came before it."""
    with client.bus.subscribe("t.*", group="g") as messages:
        client.bus.publish_many([("t.x", 1), ("t.x", 2)])
        first, second = messages.receive_many(2, 60)

        first.nack(600)
        first.reject("too late")
        messages.ack_many([first])
        assert messages.receive_many(1, 0, ack=[first, second]) == []

    assert client.bus.dead_letters.list() == []
    assert (client.bus.group("g").lag, client.bus.group("g").counters["handled"]) == (1, 1)


def test_a_message_that_another_consumer_has_got_cannot_be_extended(client: Client) -> None:
    """The handler learns that it should stop."""
    with client.bus.subscribe("t.*", group="g") as slow, client.bus.subscribe(group="g") as other:
        client.bus.publish("t.x", 1)
        late = next(iter(slow))
        BusShard(client.engine).pass_time(31_000)
        again = next(iter(other))

        assert (late.extend_visibility(), again.extend_visibility()) == (False, True)


async def test_an_async_consumer_acknowledges_with_its_next_receive(url: str) -> None:
    """Iteration ends when the subscription is closed."""
    async with connect_async(url) as client, client.bus.subscribe("t.*", group="g") as messages:
        await client.bus.publish_many([("t.x", 1), ("t.x", 2)])
        first = await messages.receive_many(1, 60)

        (second,) = await messages.receive_many(1, 60, ack=first)

        assert (second.body, (await client.bus.group("g")).lag) == (2, 1)
        await messages.close()
        assert [delivery async for delivery in messages] == []


def test_a_question_to_a_topic_without_groups_hints_at_mailboxes(client: Client) -> None:
    """A topic without a dot may be the name of an agent."""
    with raises_code("group-not-found", match="An agent is '@ada'"):
        client.bus.ask("topic:ada", 1)
    with raises_code("group-not-found", match=r"nobody to answer\.$"):
        client.bus.ask("a.b", 1)
    with raises_code("group-not-found", match=r"nobody to answer\.$"):
        check_received("@ada", 0)  # a full mailbox has shed the question


def test_the_channel_of_a_session_is_on_the_shard_that_its_id_names() -> None:
    """Any other channel has the shard of its hash, also if it looks like a session."""
    session_id = "0" * 22
    sessions = [f"~{new_id(shard)}" for shard in range(4) for _ in range(4)]

    assert [shard_of_channel(name, 4) for name in sessions] == sorted([0, 1, 2, 3] * 4)
    for name in (f"@{session_id}", f"x{session_id}", "~plan", "~talk"):
        assert shard_of_channel(name, 4) == crc32(name.encode()) % 4


async def test_a_question_ends_with_an_error_when_its_client_is_closed(url: str) -> None:
    """Before that, a reply that coordq did not write is skipped."""
    async with connect_async(url) as other, other.bus.subscribe("@ada") as mailbox:
        client = await connect_async(url)
        answer = asyncio.ensure_future(client.bus.ask("ada", 1, timeout=600))
        question = await anext(aiter(mailbox))
        key = replies(keys.root(other.namespace, 0), question.message.reply_to.split(":")[1])
        await other.engine.execute(0, "XADD", key, "*", "not", "a reply")
        await question.reply(2)
        assert await answer == 2
        unanswered = asyncio.ensure_future(client.bus.ask("ada", 3, timeout=600))
        await anext(aiter(mailbox))

        await client.close()

        with pytest.raises(CoordqError, match="closed"):
            await unanswered


def test_the_asker_skips_a_reply_that_coordq_did_not_write(client: Client) -> None:
    """The real one follows."""
    with client.bus.subscribe("@ada") as mailbox, ThreadPoolExecutor(1) as pool:
        answer = pool.submit(client.bus.ask, "ada", 1, timeout=60)
        question = next(iter(mailbox))
        key = replies(keys.root(client.namespace, 0), question.message.reply_to.split(":")[1])
        client.engine.execute(0, "XADD", key, "*", "not", "a reply")

        question.reply(2)

        assert answer.result(60) == 2


def test_an_address_for_replies_must_name_a_shard(client: Client) -> None:
    """A publisher in another language may have made it up."""
    with client.bus.subscribe("t.*") as messages:
        client.bus.publish("t.x", 1, reply_to="some:where")

        with raises_code("invalid-message", match="is not a request"):
            next(iter(messages)).reply(2)


def test_acknowledgements_go_out_with_the_next_receive(client: Client) -> None:
    """Also when that needs no fetch, because it has prefetched messages."""
    with client.bus.subscribe("t.*", group="g") as messages:
        client.bus.publish_many([("t.x", number) for number in range(12)])
        held: list[Any] = []
        for _ in range(12):
            held = messages.receive_many(1, 60, ack=held)

        assert client.bus.group("g").counters["handled"] == 11
