"""Waiting never holds what the awaited one needs; endless exchanges end."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from typing import Any

import pytest

from coordq import Client, connect, new_id
from coordq.errors import AnswerRestarted, AskFailed, is_error
from coordq.fleet.bus.calls.publish import reply
from tests.raising import raises_code
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration


AGENTS = """
    from coordq import Agent, Context, Retry
    from coordq.errors import AskFailed

    def make(name, *patterns, **options):
        agent = Agent(name)

        @agent.on(*patterns, **options)
        async def relay(ctx: Context, body):
            if not body:
                return name
            return await ctx.ask(body[0], body[1:], timeout=600, max_hops=5)

        @agent.on(kind="cross")
        def cross(ctx: Context, body):
            try:
                ctx.session.say(ctx.session.ask(body[name], [], timeout=600), to=["me"])
            except AskFailed as error:
                if error.code != "question-cycle":
                    raise
                ctx.session.say(str(error), to=["me"])

        @agent.on(kind="ping")
        async def ping(ctx: Context, body):
            await ctx.send(ctx.message.sender, body + 1, kind="ping")

        return agent

    ada, bob, eve = make("ada"), make("bob"), make("eve")
    single, orderly = make("single", concurrency=1), make("orderly", "in.order", ordered=True)

    @ada.on(kind="spell")
    async def spell(ctx: Context, body):
        for letter in body[ctx.attempt - 1]:
            await ctx.reply(letter, last=False)
            await ctx.publish("letters.said", letter)
        if ctx.attempt == 1:
            raise Retry(after=0)
        return "."

    @ada.on(kind="approve")
    async def approve(ctx: Context, body):
        await ctx.wait_approval("send")

    @ada.on("tree.node")
    async def branch(ctx: Context, body):
        for _ in range(3 if body else 0):
            await ctx.publish("tree.node", body - 1, timeout=600)

    @ada.on("line.first")
    def first(ctx: Context, body):
        for number in range(5):
            ctx.publish("line.second", number, timeout=600)

    @ada.on("line.second")
    def second(body): ...

    @ada.on(["ring.a", "ring.b"])
    async def ring(ctx: Context, body):
        if body:
            await ctx.publish(body, None, timeout=600)

    @ada.on("echo.loop")
    def echo(ctx: Context, body):
        ctx.client.bus.publish_many([("echo.loop", None)], max_hops=7)

    @ada.on(kind="prove")
    def prove(ctx: Context, body):
        sent = ctx.publish("work.begun", None)
        return ctx.client.bus.delivery(sent.id, wait=600).acknowledged

    @ada.on(kind="subscribe")
    async def subscribe(ctx: Context, body):
        async with ctx.client.bus.subscribe("work.done") as messages:
            await ctx.publish("work.begun", None)
            return (await messages.receive(600)).body

    @ada.on("work.begun")
    def work(ctx: Context, body):
        ctx.publish("work.done", ["ada.work"])

    @ada.on(kind="via-async", concurrency=1)
    async def via_async(ctx: Context, body):
        return body and await ctx.client.tasks.run("asks_back", {"kind": ctx.message.kind})

    @ada.on(kind="via-sync", concurrency=1)
    def via_sync(ctx: Context, body):
        return body and ctx.client.tasks.run("asks_back", {"kind": ctx.message.kind})

    @ada.task
    async def asks_back(ctx: Context, kind: str) -> str:
        try:
            return await ctx.ask("ada", None, kind=kind, timeout=600)
        except AskFailed as error:
            if error.code != "question-cycle":
                raise
            return str(error)

    @ada.on(kind="insist")
    async def insist(ctx: Context, body):
        try:
            answer = await ctx.session.ask("person", "why?", timeout=600)
        except AskFailed:
            raise Retry(after=0)
        await ctx.session.say(answer, to=["person"])

    @ada.on(kind="delegate")
    async def delegate(ctx: Context, body):
        return await ctx.client.tasks.run("leaf", queue="small")

    @ada.task(queue="small")
    def leaf() -> str:
        return "leaf"

    @ada.task
    async def asks(ctx: Context) -> str:
        return await ctx.ask("ada", None, kind="delegate", timeout=600)

    @ada.task
    async def fills(ctx: Context) -> None:
        for _ in range(3):
            await ctx.client.tasks.enqueue("leaf", queue="small", on_full_timeout=600)

    @ada.task
    def spawns(ctx: Context) -> None:
        for _ in range(3):
            ctx.spawn("leaf", queue="small", on_full_timeout=600)

    @ada.task(isolation="process")
    def isolated(ctx: Context) -> None:
        for _ in range(3):
            ctx.client.tasks.enqueue("leaf", queue="small", on_full_timeout=600)

    @ada.task(queue="small")
    async def splits(ctx: Context, depth: int = 2) -> None:
        for _ in range(3 if depth else 0):
            args = {"depth": depth - 1}
            await ctx.client.tasks.enqueue("splits", args, queue="small", on_full_timeout=600)
"""


@pytest.fixture(scope="module")
def client(redis_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A client of a worker with one slot and one thread."""
    folder, namespace = tmp_path_factory.mktemp("waiting"), f"t-{new_id()}"
    file = folder / "waiting_agents.py"
    file.write_text(textwrap.dedent(AGENTS))
    with (
        WorkerProcess(folder, redis_url, namespace, targets=(str(file),), concurrency=1),
        connect(redis_url, namespace=namespace) as client,
    ):
        client.queues.set("small", max_backlog=1)
        yield client


@pytest.mark.quick
@pytest.mark.parametrize(
    "name", ["fills", "spawns", pytest.param("isolated", marks=pytest.mark.integration), "asks"]
)
def test_a_waiting_task_frees_its_slot(client: Client, name: str) -> None:
    """The slot goes to the awaited task, not to the next producer in the preferred queue."""
    for task in [client.tasks.enqueue(name) for _ in range(2)]:
        task.result(timeout=120)


def test_a_task_can_wait_for_room_in_its_own_queue(client: Client) -> None:
    """Only more tasks of the same name make that room."""
    client.tasks.enqueue("splits", queue="small").result(timeout=120)


@pytest.mark.parametrize(
    ("start", "full", "capacity", "group", "handled"),
    [
        ("line.first", "line.second", 1, "ada.second", 5),
        ("tree.node", "tree.node", 7, "ada.branch", 13),
    ],
)
def test_a_listener_does_not_block_those_who_make_room(
    client: Client, *, start: str, full: str, capacity: int, group: str, handled: int
) -> None:
    """Neither with its slot, nor with the room that its own message takes."""
    client.bus.set_channel_capacity(full, max_entries=capacity, max_bytes=100_000)

    client.bus.publish(start, 2)

    wait_until(lambda: client.bus.group(group).counters["handled"] == handled, what="all messages")


def test_agents_can_ask_each_other_with_one_slot(client: Client) -> None:
    """A question back is no deadlock while another run can answer it."""
    assert client.bus.ask("ada", ["bob", "ada", "bob"], timeout=120) == "bob"


@pytest.mark.quick
@pytest.mark.parametrize(("name", "to"), [("single", "single"), ("orderly", "in.order")])
def test_a_circle_of_questions_is_refused_with_the_way_round(
    client: Client, name: str, to: str
) -> None:
    """The first asker learns it, too."""
    with raises_code("question-cycle", match=f"bob -> {name} -> ada -> bob"):
        client.bus.ask(to, ["ada", "bob", to], timeout=120)


def test_of_participants_that_ask_each_other_at_once_one_is_refused(client: Client) -> None:
    """No question has caused another one here. The others get their answers."""
    asks = {"ada": "bob", "bob": "eve", "eve": "ada"}
    session = client.sessions.open(participants=list(asks), agent="me")

    def said() -> list[Any]:
        return [turn.body for turn in session.transcript() if turn.kind == "say"]

    session.say(asks, kind="cross")

    wait_until(lambda: len(said()) == 3, what="all three to go on")
    assert [text.count(" -> ") for text in said()] == [3, 0, 0]


def test_endless_ping_pong_ends_as_a_dead_letter(client: Client) -> None:
    """It names the agents."""
    client.bus.send("ada", 0, kind="ping", sender="eve")

    (letter,) = wait_until(
        lambda: [one for one in client.bus.dead_letters.list() if "100 hops" in one.reason],
        what="the dead letter",
    )

    assert "@eve -> @ada -> @eve" in letter.reason


def test_the_first_asker_learns_of_the_hop_limit(client: Client) -> None:
    """Retries at each level would multiply the questions."""
    with raises_code("hop-limit-exceeded", match="5 hops"):
        client.bus.ask("ada", ["bob", "ada"] * 3, timeout=120)


def test_a_second_attempt_continues_an_answer_or_replaces_it(client: Client) -> None:
    """What it publishes is heard from the first difference on."""

    def spell(*attempts: str) -> str:
        parts = client.bus.ask_stream("ada", attempts, kind="spell", timeout=120)
        return "".join(part.body for part in parts)

    assert spell("se", "sea") == "sea."
    assert client.bus.ask("ada", ["long", ""], kind="spell", timeout=120) == "."
    with client.bus.subscribe("letters.said") as letters:
        with pytest.raises(AnswerRestarted) as raised:
            spell("sun", "son")
        heard = [letters.receive(120) for _ in range(5)]

    assert raised.value.parts == [*"son."]
    assert [one and one.body for one in heard] == [*"sunon"]


def test_full_channels_that_feed_each_other_go_on(client: Client) -> None:
    """Both were filled from outside, so no message has come through the other one."""
    client.bus.set_channel_capacity("ring.*", max_entries=3, max_bytes=100_000)

    client.bus.publish_many([("ring.a", "ring.b"), ("ring.b", "ring.a")] * 3)

    wait_until(lambda: client.bus.group("ada.ring").counters["handled"] == 12, what="all messages")


@pytest.mark.parametrize("kind", ["prove", "subscribe"])
def test_waiting_for_a_proof_or_a_message_holds_no_slot(client: Client, kind: str) -> None:
    """The awaited listener needs the only slot and the only thread."""
    assert client.bus.ask("ada", None, kind=kind, timeout=120) == ["ada.work"]


@pytest.mark.parametrize("kind", ["via-async", "via-sync"])
def test_a_cycle_through_a_task_is_refused(client: Client, kind: str) -> None:
    """The listener waits for a task that asks it. Either wait may be the newer one."""
    try:
        said = client.bus.ask("ada", 1, kind=kind, timeout=120)
    except AskFailed as error:
        if not is_error(error, "question-cycle"):
            raise
        said = str(error)

    assert "task asks_back -> ada" in said


def test_the_client_of_a_listener_counts_hops(client: Client) -> None:
    """Batches and causal order are only to be had through it."""
    client.bus.publish("echo.loop", None)

    (letter,) = wait_until(lambda: client.bus.dead_letters.list(group="ada.echo"), what="the end")

    assert "7 hops" in letter.reason


def test_a_second_attempt_repeats_a_question_that_has_failed(client: Client) -> None:
    """Otherwise every attempt gets the first error, or waits for nothing."""
    with client.bus.subscribe("@person") as mailbox:
        session = client.sessions.open(participants=["ada"], agent="person")
        turns = iter(mailbox)
        session.say(None, kind="insist")
        first = next(turns)
        client.engine.run(reply(first.message, "busy", kind="error", sender="person", nonce="n"))
        first.ack()
        wait_until(
            lambda: [turn.kind for turn in session.transcript()].count("ask") == 2, what="a repeat"
        )
        second = next(turns)
        second.reply("because")
        second.ack()

        assert next(turns).body == "because"


def test_a_listener_is_told_to_leave_durable_waits_to_a_task(client: Client) -> None:
    """The error must not claim that the listener runs outside a worker."""
    with pytest.raises(AskFailed, match="is not durable; declare it with durable=True"):
        client.bus.ask("ada", None, kind="approve", timeout=120)
