"""Tests of messages that handlers send: sender, causation and correlation, and none twice."""

from __future__ import annotations

import signal
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from coordq.base import clock
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.model import Message
from coordq.fleet.bus.subscriptions.sync_subscription import Subscription
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewThreadWorker, NewWorker
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration

TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
AGENTS = """
    import asyncio
    import os
    from pathlib import Path
    from typing import Any
    from coordq import Agent, Batch, Context, CoordqError, Retry

    HERE = Path(__file__).parent
    ada, bob = Agent("ada"), Agent("bob")

    def note(kind: str, *words: object) -> None:
        with (HERE / kind).open("a") as file:
            file.write(" ".join(map(str, words)) + "\\n")

    @ada.on("orders.*")
    async def passes_on(ctx: Context, body: Any) -> None:
        await ctx.publish("said.loop", body)

    @ada.on("orders.*")
    def passes_on_from_a_thread(ctx: Context, body: Any) -> None:
        ctx.publish("said.thread", body, priority="critical", kind="word")

    @ada.task
    async def speaks(ctx: Context) -> str:
        return (await ctx.publish("said.task", None)).id

    @ada.task
    def speaks_from_a_thread(ctx: Context) -> str:
        return ctx.send("bob", "from ada").id

    @ada.task
    async def asks(ctx: Context, whom: str) -> Any:
        return await ctx.ask(whom, 20, timeout=60)

    @ada.task
    def asks_from_a_thread(ctx: Context) -> Any:
        return ctx.ask("bob", 20, timeout=60)

    @bob.on(kind="ask")
    async def adds_one(ctx: Context, body: int) -> list[Any]:
        return [ctx.message.sender, ctx.message.causation_id, body + 1]

    @bob.on()
    async def reads(ctx: Context, body: Any) -> None:
        note("bob", ctx.message.sender, body)

    @ada.task
    async def speaks_and_fails(ctx: Context) -> None:
        await ctx.publish("said.twice", 1)
        await ctx.publish("said.twice", 2, key="two")
        if ctx.attempt == 1:
            raise Retry(0.01, "after that")
        await ctx.publish("said.other", 3)

    @ada.on("fragile")
    async def dies(ctx: Context, body: str) -> None:
        await ctx.publish("said.before", 1)
        note("fragile", os.getpid())
        while not Path(body).exists():
            await asyncio.sleep(0.02)
        await ctx.publish("said.after", ctx.attempt)

    @ada.task(batch=Batch(size=4, delay=0.01))
    async def many(ctx: Context, numbers: list[int]) -> None:
        for task, number in zip(ctx.tasks, numbers, strict=True):
            await task.publish("said.each", number)
        await ctx.publish("said.all", len(numbers))

    @ada.on("odd")
    async def tries(ctx: Context, body: dict[str, Any]) -> None:
        at, verb = body.pop("at"), body.pop("verb")
        try:
            await getattr(ctx, verb)(*body.pop("to"), 1, **body)
            note("refused", at, "nothing")
        except CoordqError as error:
            note("refused", at, error.code)

    @ada.task
    def reports(ctx: Context) -> None:
        ctx.client.bus.publish("reports", "a secret")

    @bob.on("reports")
    async def remembers(ctx: Context, body: str) -> None:
        await ctx.memory.using(embedder="none").add(body)
        task = await ctx.client.tasks.enqueue("speaks", delay="1h")
        await ctx.publish("said.remembered", task.id)

    @ada.on("task.failed")
    async def alarms(ctx: Context) -> None:
        await ctx.publish("said.alarm", None)
"""


@pytest.fixture
def targets(tmp_path: Path) -> tuple[str]:
    """The file with both agents."""
    file = tmp_path / "speaking.py"
    file.write_text(textwrap.dedent(AGENTS))
    return (str(file),)


@pytest.fixture
def worker(new_worker: NewWorker, targets: tuple[str]) -> WorkerProcess:
    """A worker with both agents, whose child can be killed."""
    return new_worker(targets=targets, concurrency=4)


@pytest.fixture
def thread_worker(new_thread_worker: NewThreadWorker, targets: tuple[str]) -> InProcessWorker:
    """A worker with both agents, in this process."""
    return new_thread_worker(targets=targets, concurrency=4)


@pytest.fixture
def subscription(client: Client) -> Iterator[Subscription]:
    """A subscription to everything that handlers publish."""
    with client.bus.subscribe("said.*") as subscription:
        yield subscription


Receive = Callable[[], Message]


@pytest.fixture
def receive(subscription: Subscription) -> Receive:
    """Returns the next message that a handler has published."""

    def next_one() -> Message:
        delivery = subscription.receive(60)
        assert delivery is not None, "a message arrives"
        delivery.ack()
        return delivery.message

    return next_one


def lines(folder: Path, name: str) -> list[str]:
    """Return the lines that a handler has written to a file."""
    file = folder / name
    return file.read_text().splitlines() if file.exists() else []


@pytest.mark.usefixtures("thread_worker")
def test_message_names_the_message_that_caused_it(client: Client, receive: Receive) -> None:
    """Correlation id and trace are copied, also from a thread."""
    sent = client.bus.publish("orders.new", 7, correlation_id="deal", trace=TRACE, sender="shop")

    received = {one.topic: one for one in (receive(), receive())}

    assert received.keys() == {"said.loop", "said.thread"}
    for one in received.values():
        assert (one.sender, one.causation_id, one.correlation_id) == ("ada", sent.id, "deal")
        assert (one.trace, one.body) == (TRACE, 7)
    assert (received["said.thread"].priority, received["said.thread"].kind) == ("critical", "word")


@pytest.mark.usefixtures("thread_worker")
def test_correlation_id_defaults_to_the_first_message(client: Client, receive: Receive) -> None:
    """So all messages that follow from it can be found."""
    sent = client.bus.publish("orders.new", 7)

    assert {receive().correlation_id, receive().correlation_id} == {sent.id}


@pytest.mark.usefixtures("thread_worker")
def test_message_names_the_task_that_caused_it(client: Client, receive: Receive) -> None:
    """The trace comes from the headers of the task; an invalid one is ignored."""
    traced = client.tasks.enqueue("speaks", headers={"traceparent": TRACE})
    assert traced.result(timeout=60) == (first := receive()).id
    invalid = client.tasks.enqueue("speaks", headers={"traceparent": "mine"})
    assert invalid.result(timeout=60) == (second := receive()).id

    assert (first.sender, first.causation_id, first.correlation_id) == ("ada", traced.id, traced.id)
    assert (first.trace, second.trace) == (TRACE, "")


@pytest.mark.usefixtures("thread_worker")
def test_task_sends_a_message_and_asks_an_agent(client: Client, tmp_path: Path) -> None:
    """Handlers need no client of their own."""
    client.tasks.enqueue("speaks_from_a_thread").result(timeout=60)
    ask = client.tasks.enqueue("asks", {"whom": "bob"})
    threaded = client.tasks.enqueue("asks_from_a_thread")

    assert ask.result(timeout=60) == ["ada", ask.id, 21]
    assert threaded.result(timeout=60) == ["ada", threaded.id, 21]
    wait_until(lambda: lines(tmp_path, "bob") == ["ada from ada"], what="bob")


@pytest.mark.usefixtures("thread_worker")
def test_repeated_run_publishes_nothing_twice(
    client: Client, receive: Receive, subscription: Subscription
) -> None:
    """Only messages that the first run did not reach are new."""
    client.tasks.enqueue("speaks_and_fails").result(timeout=60)

    by_topic = sorted((receive() for _ in range(3)), key=lambda one: one.topic, reverse=True)
    assert [(one.topic, one.body) for one in by_topic] == [
        ("said.twice", 1),
        ("said.twice", 2),
        ("said.other", 3),
    ]
    assert subscription.receive(0) is None


def test_killed_handler_publishes_nothing_twice(
    worker: WorkerProcess,
    client: Client,
    receive: Receive,
    tmp_path: Path,
    subscription: Subscription,
) -> None:
    """It is killed between two messages; its second run publishes only the second one."""
    gate = tmp_path / "gate"
    client.bus.publish("fragile", str(gate))
    wait_until(lambda: lines(tmp_path, "fragile"), what="the first message")

    worker.signal(signal.SIGKILL, pid=int(lines(tmp_path, "fragile")[0]))
    wait_until(lambda: len(lines(tmp_path, "fragile")) == 2, what="the second run")
    gate.touch()

    assert [(one.topic, one.body) for one in (receive(), receive())] == [
        ("said.before", 1),
        ("said.after", 2),
    ]
    assert subscription.receive(0) is None


@pytest.mark.usefixtures("thread_worker")
def test_messages_of_a_batch_name_their_task(client: Client, receive: Receive) -> None:
    """Those of the context of the whole batch name no task."""
    tasks = [client.tasks.enqueue("many", {"numbers": number}).id for number in range(2)]

    received = [receive(), receive(), receive()]
    # Each task is told of twice, on two topics, which have no common order.
    while sum(one.body if one.topic == "said.all" else 1 for one in received) < 2 * len(tasks):
        received.append(receive())

    each = {one.causation_id: one.body for one in received if one.topic == "said.each"}
    assert each == {tasks[0]: 0, tasks[1]: 1}
    assert {(one.sender, one.causation_id) for one in received if one.topic == "said.all"} == {
        ("ada", "")
    }


@pytest.mark.usefixtures("thread_worker")
def test_message_names_the_event_that_caused_it(client: Client, receive: Receive) -> None:
    """An event is no ordinary message, but it has an id."""
    client.tasks.enqueue("asks", {"whom": "nobody"}, max_attempts=1)

    alarm = receive()

    assert (alarm.topic, alarm.sender) == ("said.alarm", "ada")
    assert alarm.causation_id == alarm.correlation_id != ""


REFUSED: list[tuple[dict[str, Any], str]] = [
    ({"verb": "send", "to": ["eve"]}, "topology-denied"),
    ({"verb": "ask", "to": ["eve"]}, "topology-denied"),
    ({"verb": "send", "to": ["nobody at all"]}, "invalid-name"),
    ({"verb": "send", "to": [7]}, "invalid-name"),
    ({"verb": "publish", "to": ["said..x"]}, "invalid-topic"),
    ({"verb": "publish", "to": [["said"]]}, "invalid-topic"),
    ({"verb": "publish", "to": ["task.failed"]}, "invalid-topic"),
    ({"verb": "publish", "to": ["~0"]}, "invalid-topic"),
    ({"verb": "publish", "to": ["said.x"], "sender": "bob"}, "invalid-option"),
    ({"verb": "publish", "to": ["said.x"], "causation_id": "c"}, "invalid-option"),
    ({"verb": "publish", "to": ["said.x"], "id": "0" * 22}, "invalid-option"),
    ({"verb": "publish", "to": ["said.x"], "once": False}, "invalid-option"),
    ({"verb": "ask", "to": ["bob"], "sender": "bob"}, "invalid-option"),
    ({"verb": "publish", "to": ["said.x"], "key": 7}, "invalid-input"),
    ({"verb": "publish", "to": ["said.x"], "key": "k" * 201}, "invalid-input"),
    ({"verb": "publish", "to": ["said.x"], "colour": "red"}, "invalid-message"),
    ({"verb": "publish", "to": ["said.x"], "trace": "mine"}, "invalid-message"),
    ({"verb": "publish", "to": ["said.x"], "on_full": "cry"}, "invalid-option"),
    ({"verb": "ask", "to": ["bob"], "timeout": -1}, "invalid-time"),
    ({"verb": "ask", "to": ["topic:said"], "timeout": 1}, "group-not-found"),
]


@pytest.mark.usefixtures("thread_worker")
def test_invalid_messages_raise_errors_with_codes(client: Client, tmp_path: Path) -> None:
    """So do messages to agents that the topology forbids. The worker goes on."""
    client.bus.add_group(ConsumerGroup("@eve"))
    client.topology.set("star", ["ada", "bob", "eve"], hub="bob")

    client.bus.publish_many([("odd", call | {"at": at}) for at, (call, _) in enumerate(REFUSED)])

    wait_until(lambda: len(lines(tmp_path, "refused")) == len(REFUSED), what="all errors")
    codes = dict(line.split() for line in lines(tmp_path, "refused"))
    assert [codes[str(at)] for at in range(len(REFUSED))] == [code for _, code in REFUSED]


@pytest.mark.usefixtures("thread_worker")
def test_a_listener_has_the_tenant_of_the_sender(
    client: Client, receive: Receive, redis_url: str, namespace: str
) -> None:
    """Other tenants would otherwise find what it remembers."""
    client.tasks.enqueue("reports", tenant="acme")

    message = receive()

    assert message.tenant == client.tasks.get(message.body).spec.tenant == "acme"
    shell = Shell(redis_url, namespace)
    search = ("memory", "search", "secret", "--embedder", "none", "--tenant")
    assert [entry["scope"] for entry in shell.json(*search, "acme")] == ["tenant:acme"]
    assert shell.json(*search, "globex") == []


def test_each_message_of_a_batch_has_its_tenant_and_the_time_of_publishing(
    client: Client, receive: Receive, new_thread_worker: NewThreadWorker, targets: tuple[str]
) -> None:
    """Its id has the time of its task, which may have waited for days."""
    tenants = ["acme", "globex"]
    for number, tenant in enumerate(tenants):
        client.tasks.enqueue("many", {"numbers": number}, tenant=tenant)
    enqueued_ms = clock.redis_now_ms()
    wait_until(lambda: clock.redis_now_ms() > enqueued_ms)
    new_thread_worker(targets=targets, concurrency=4)

    received = (one for one in iter(receive, None) if one.topic == "said.each")
    each = [next(received) for _ in tenants]

    assert {one.body: one.tenant for one in each} == dict(enumerate(tenants))
    assert all(one.sent_ms > enqueued_ms for one in each)
