"""Tests of replies from mailboxes, and of messages that are unreadable or not allowed."""

from __future__ import annotations

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq import Agent, Client, Context, connect
from coordq.engine import keys
from coordq.engine.codes import GROUP_FIELD
from coordq.fleet.bus import keys as bu_keys
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.publish import reply_address
from coordq.fleet.bus.subscriptions._sync.prefetch_buffer import UNREADABLE
from coordq.testing import InProcessWorker
from tests.fleet.bus.bus_shard import BusShard
from tests.fleet.bus.listeners.message_agents import (
    NewListeningWorker,
    ReadNotes,
    dead_messages,
    replies,
    send,
)
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def test_result_of_a_mailbox_handler_is_the_reply(
    new_listening_thread: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """Answering needs no second call."""
    new_listening_thread()

    send(client, "@ada", "hello", kind="ask", reply_to=reply_address(0, "me"), sender="bob")

    wait_until(lambda: replies(client, "me"), what="the reply")
    assert replies(client, "me") == [("last", "HELLO")]
    assert notes("reads") == [["hello", "bob"]]


def test_reply_may_have_several_parts(
    new_listening_thread: NewListeningWorker, client: Client
) -> None:
    """The result of the handler is ignored then."""
    new_listening_thread()

    send(client, "@ada", ["a", "b"], kind="parts", reply_to=reply_address(0, "me"))

    wait_until(lambda: len(replies(client, "me")) == 3, what="three parts")
    assert replies(client, "me") == [("part", "a"), ("part", "b"), ("last", "done")]


def test_sender_receives_the_error(
    new_listening_thread: NewListeningWorker, client: Client
) -> None:
    """It is sent at once if a retry would not help."""
    new_listening_thread()

    send(client, "@ada", {"no": "text"}, kind="ask", reply_to=reply_address(0, "me"))

    wait_until(lambda: replies(client, "me"), what="the reply")
    ((how, body),) = replies(client, "me")
    assert how == "error"
    assert "invalid-arguments" in body["message"]


def test_unreadable_message_becomes_a_dead_letter(
    new_listening_thread: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """The worker goes on with the next message."""
    new_listening_thread()
    send(client, "orders.created", {"number": 1})
    wait_until(lambda: notes("hears"), what="the first")
    root = keys.root(client.namespace, 0)
    client.engine.execute(
        0, "XADD", bu_keys.stream(root, "norders.created"), "*", "h", "{", "b", "?"
    )

    send(client, "orders.created", {"number": 2})

    wait_until(lambda: len(notes("hears")) == 2, what="the second")
    wait_until(lambda: dead_messages(client), what="the dead letter")
    assert dead_messages(client)[0].reason == UNREADABLE


def test_events_of_tasks_are_topics(
    new_listening_thread: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """Agents can react to what happens to tasks."""
    new_listening_thread()

    handle = client.tasks.enqueue("done")
    handle.result(timeout=60)

    def topics() -> list[str]:
        return [line[0] for line in notes("hears_of_tasks") if handle.id in " ".join(line)]

    wait_until(lambda: "task.succeeded" in topics(), what="the event")
    assert topics().count("task.succeeded") == 1


def test_message_that_the_new_topology_forbids_is_returned(
    new_listening_thread: NewListeningWorker, client: Client, notes: ReadNotes
) -> None:
    """It was allowed when it was sent."""
    client.bus.add_group(ConsumerGroup("@ada"))
    client.topology.set("mesh", ["ada", "bob", "eve"], in_flight="return")
    client.bus.send("ada", "from bob", sender="bob", reply_to=reply_address(0, "me"))
    client.bus.send("ada", "from eve", sender="eve")
    client.topology.set("graph", links=[("ada", "eve"), ("bob", "eve")], in_flight="return")

    new_listening_thread()

    wait_until(lambda: dead_messages(client), what="the dead letter")
    wait_until(lambda: notes("reads"), what="the other message")
    assert notes("reads") == [["from", "eve", "eve"]]
    assert dead_messages(client)[0].reason.startswith("topology-denied: bob may not send to ada")
    wait_until(lambda: replies(client, "me"), what="the reply")
    assert replies(client, "me")[0][0] == "error"


def test_worker_starts_while_redis_is_out_of_memory(
    new_server: Callable[..., Server],
    new_listening_worker: NewListeningWorker,
    namespace: str,
    notes: ReadNotes,
) -> None:
    """More workers are what a full Redis needs, so their groups are not refused."""
    server = new_server(maxmemory_policy="noeviction")
    with connect(server.url, namespace=namespace) as client:
        client.bus.add_group(ConsumerGroup("@ada"))
        send(client, "@ada", "hello", kind="ask", sender="bob")
    server.config(maxmemory="1")

    new_listening_worker(url=server.url)

    assert wait_until(lambda: notes("reads"), what="the message") == [["hello", "bob"]]


@pytest.mark.long
@pytest.mark.parametrize("worker_stops", [False, True])
def test_an_answer_in_a_session_waits_for_room(
    new_server: Callable[..., Server], *, worker_stops: bool
) -> None:
    """If its worker stops first, the question is not acknowledged, and comes again."""
    server = new_server()
    agent = Agent("ada")
    runs: list[str] = []

    @agent.on()
    def answers() -> int:
        if not runs:
            server.config(maxmemory="1")
        runs.append("run")
        return len(runs)

    def refusals() -> int:
        counts = re.findall(rb"OOM:count=(\d+)", server.ask("INFO", "errorstats"))
        return sum(map(int, counts))

    with connect(server.url) as client, ThreadPoolExecutor() as pool:
        with InProcessWorker(client, agent):
            session = client.sessions.open("a title", participants=["ada"], agent="bob")
            answer = pool.submit(session.ask, "ada", None, timeout=90)
            wait_until(lambda: refusals() > 2)
            if not worker_stops:
                server.config(maxmemory="0")
                assert answer.result() == 1
                return
        server.config(maxmemory="0")
        with InProcessWorker(client, agent):
            assert answer.result() == 2


def test_a_listener_is_told_of_missed_events_whatever_it_subscribes_to(client: Client) -> None:
    """The notice has a topic of its own."""
    agent = Agent("ada")
    topics: list[str] = []

    @agent.on("task.cancelled", group="g")
    async def hears(ctx: Context) -> None:
        topics.append(ctx.message.topic)

    bus = BusShard(client.engine)
    bus.new_group("g", "task.cancelled")
    client.tasks.cancel(client.tasks.enqueue("job").id)
    bus.execute("HSET", f"{bus.root}bus:g:g", GROUP_FIELD.LAST_EVENT, "1-0")

    with InProcessWorker(client, agent):
        wait_until(lambda: len(topics) >= 2)

    assert set(topics) == {"bus.gap", "task.cancelled"}


def test_a_full_redis_takes_an_answer(new_server: Callable[..., Server]) -> None:
    """Otherwise the listener would have to do its work again."""
    server = new_server()
    agent = Agent("ada")

    @agent.on()
    def answers(ctx: Context) -> int:
        server.ask("CONFIG", "SET", "maxmemory", "1")
        return ctx.attempt

    with connect(server.url) as client, InProcessWorker(client, agent):
        assert client.bus.ask("ada", None, timeout=60) == 1
