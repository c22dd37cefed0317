"""Chapter 35. Message listeners.

`@agent.on(...)` declares a listener: a handler that a worker calls for each message of a topic, or
of the agent's mailbox.
"""

from __future__ import annotations

import json

import pytest

from coordq import Client
from coordq.errors import AskFailed
from tests.raising import raises_code
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AGENTS = """
import asyncio
from pathlib import Path
from typing import Any

from coordq import Agent, Context, Middleware, Reject, Retry

NOTES = Path(__file__).parent


def note(what: str, *words: object) -> None:
    with (NOTES / what).open("a") as file:
        print(*words, file=file)


class RecordRuns(Middleware):
    async def before_run(self, ctx: Context, args: dict[str, Any]) -> None:
        note("runs", ctx.name, ctx.queue)


store = Agent("store", middleware=[RecordRuns()])
billing = Agent("billing")


@store.on("orders.*")
async def restock(id: int, amount: int = 1) -> None:
    note("orders", id, amount)


@billing.on(kind="undecided")
async def passes_on(ctx: Context, body: Any) -> Any:
    return await ctx.ask("billing", body, kind="undecided", timeout=60, max_hops=3)


@billing.on("orders.*")
async def bill(ctx: Context, id: int) -> None:
    note("bills", id, ctx.message.sender, ctx.message.topic)


@billing.on("mixed.**")
async def file(body: Any) -> None:
    note("filed", body)


@billing.on()
async def read(body: str) -> str:
    return body.upper()


@billing.on(kind="sum")
def add(body: list[int]) -> int:
    return sum(body)


@billing.on(kind="spell")
async def spell(ctx: Context, body: str) -> None:
    for letter in body:
        await ctx.reply(letter, last=False)
    await ctx.reply(len(body))


@billing.on(kind="refuse")
async def refuse(body: Any) -> None:
    raise Reject("we are closed")


@store.on("prices", fanout=True)
async def forget_prices() -> None:
    note("fanout", "forgot")


@store.on("shelf.*", ordered=True)
async def move(step: int) -> None:
    note("moves", "begin", step)
    await asyncio.sleep(0.01)
    note("moves", "end", step)


@store.on("fragile.*", max_deliveries=3)
async def carry(ctx: Context, what: str) -> None:
    if what == "egg":
        raise Reject("already broken")
    if ctx.attempt < 3 or what == "glass":
        raise Retry(0.01, "slipped")
    note("carried", what, ctx.attempt)


@store.on("big.*")
async def enqueue_count(ctx: Context, pages: int) -> None:
    await ctx.client.tasks.enqueue("count", {"pages": pages}, unique=ctx.message.id)


@store.task
async def count(pages: int) -> None:
    note("counted", pages)


@store.on("stock.low")
async def reorder(ctx: Context, what: str) -> None:
    price = await ctx.ask("billing", what, timeout=20)
    await ctx.publish("purchases.wanted", {"what": what, "price": price})


@store.task
def complain(ctx: Context, about: str) -> str:
    return ctx.publish("letters.complaint", about).id


@store.on("unlucky")
async def publish_and_fail_once(ctx: Context) -> None:
    await ctx.publish("letters.once", ctx.attempt, key="greeting")
    if ctx.attempt == 1:
        raise Retry(0.01, "first attempt failed")
    await ctx.publish("letters.then", ctx.attempt)


@billing.on("task.succeeded")
async def on_success(id: str, name: str = "") -> None:
    note("succeeded", id)
"""


@pytest.fixture(scope="module", autouse=True)
def listening(worker: object, client: Client) -> None:  # noqa: ARG001 - it must run
    """Waits until the listeners' consumer groups exist, so that messages are kept for them."""
    wanted = {"store.restock", "store.move", "billing.bill", "billing.on_success", "@billing"}
    wait_until(lambda: wanted <= {one.name for one in client.bus.groups()})


def noted(shell: Shell, what: str, amount: int = 1) -> list[str]:
    """Waits until the listeners have written `amount` lines to a file, and returns its lines."""
    file = shell.folder / what

    def lines() -> list[str]:
        return file.read_text().splitlines() if file.exists() else []

    wait_until(lambda: len(lines()) >= amount, what=what)
    return lines()


def test_fields_of_the_message_are_the_parameters(client: Client, shell: Shell) -> None:
    """Fields are validated like task arguments. Defaults apply, and extra fields are ignored."""
    client.bus.publish("orders.created", {"id": 17, "colour": "red"}, sender="shop")

    assert noted(shell, "orders") == ["17 1"]


def test_each_listener_receives_a_message_once(client: Client, shell: Shell) -> None:
    """A listener is one consumer group across all workers.

    `ctx.message` has the sender and topic.
    """
    client.bus.publish("orders.paid", {"id": 18}, sender="bank")

    assert "18 1" in noted(shell, "orders", 2)
    assert "18 bank orders.paid" in noted(shell, "bills", 2)


def test_a_body_may_be_anything(client: Client, shell: Shell) -> None:
    """A parameter named `body` receives the whole body, which can be any JSON value."""
    for body in ("text", [1, 2], None):
        client.bus.publish("mixed.bag", body)

    assert noted(shell, "filed", 3) == ["text", "[1, 2]", "None"]


def test_an_agent_answers_from_its_mailbox(client: Client) -> None:
    """`@agent.on()` without a topic handles the mailbox. Its return value is the reply."""
    assert client.bus.ask("billing", "hello", timeout=60) == "HELLO"


def test_mailbox_messages_are_dispatched_by_kind(client: Client) -> None:
    """The listener without `kind` handles all other kinds. Sync listeners run in threads."""
    assert client.bus.ask("billing", [1, 2, 3], kind="sum", timeout=60) == 6
    assert client.bus.ask("billing", "other kinds", kind="whatever", timeout=60) == "OTHER KINDS"


def test_a_listener_can_stream_its_reply(client: Client) -> None:
    """`ctx.reply(part, last=False)` sends one part. The return value is then ignored."""
    parts = client.bus.ask_stream("billing", "sea", kind="spell", timeout=60)

    assert [part.body for part in parts] == ["s", "e", "a", 3]


def test_ask_raises_when_the_listener_fails(client: Client) -> None:
    """The caller gets `AskFailed` as soon as the failure is final."""
    with pytest.raises(AskFailed, match="we are closed"):
        client.bus.ask("billing", None, kind="refuse", timeout=60)


def test_a_fanout_listener_runs_in_every_process(client: Client, shell: Shell) -> None:
    """Use `fanout=True` to invalidate local caches, for example. This worker has one process."""
    client.bus.publish("prices", {})

    assert noted(shell, "fanout") == ["forgot"]


def test_an_ordered_listener_handles_one_message_at_a_time(client: Client, shell: Shell) -> None:
    """With `ordered=True`, the messages of a topic are handled in sequence, across all workers."""
    client.bus.publish_many([("shelf.a", {"step": step}) for step in range(3)])

    assert noted(shell, "moves", 6) == [
        f"{what} {step}" for step in range(3) for what in ("begin", "end")
    ]


def test_a_failed_listener_is_retried(client: Client, shell: Shell) -> None:
    """`Retry`, `Snooze` and `Reject` work as in tasks. `ctx.attempt` counts deliveries."""
    client.bus.publish("fragile.load", {"what": "cup"})

    assert noted(shell, "carried") == ["cup 3"]


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ({"what": "glass"}, "slipped"),  # after three deliveries
        ({"what": "egg"}, "already broken"),  # at once
        ({"weight": 7}, "what"),  # at once: a field is missing
    ],
)
def test_a_message_that_fails_for_good_is_a_dead_letter(
    client: Client, body: dict[str, object], reason: str
) -> None:
    """It is kept with the reason, under the listener's group, `<agent>.<function>`."""
    client.bus.publish("fragile.load", body)

    wait_until(lambda: client.bus.dead_letters.list(group="store.carry"), what="the dead letter")
    letters = client.bus.dead_letters.list(group="store.carry")
    client.bus.dead_letters.purge(*[letter.id for letter in letters])
    assert [reason in letter.reason for letter in letters] == [True]


def test_a_listener_runs_like_a_task(client: Client, shell: Shell) -> None:
    """Middleware, dependencies, timeouts and draining apply to listeners, too."""
    client.bus.publish("prices", {})

    assert "@store.forget_prices prices" in noted(shell, "runs")


def test_a_listener_can_enqueue_a_task(client: Client, shell: Shell) -> None:
    """Use a task for work that you want to track.

    The message id as `unique` key deduplicates it.
    """
    client.bus.publish("big.book", {"pages": 300})

    assert noted(shell, "counted") == ["300"]


def test_a_listener_sends_messages_as_its_agent(client: Client) -> None:
    """`ctx.ask`, `ctx.publish` and `ctx.send` set `sender`, `causation_id` and `correlation_id`."""
    with client.bus.subscribe("purchases.*") as purchases:
        low = client.bus.publish("stock.low", {"what": "tea"}, correlation_id="spring")

        wanted = purchases.receive(60)

    assert wanted is not None
    assert wanted.body == {"what": "tea", "price": "TEA"}
    assert (wanted.message.sender, wanted.message.causation_id) == ("store", low.id)
    assert wanted.message.correlation_id == "spring"


def test_a_task_sends_messages_as_its_agent(client: Client) -> None:
    """A task's context has the same methods. A sync handler calls them without `await`."""
    with client.bus.subscribe("letters.complaint") as letters:
        task = client.tasks.enqueue("complain", {"about": "the weather"})

        letter = letters.receive(60)

    assert letter is not None
    assert letter.message.id == task.result(timeout=60)
    assert (letter.message.sender, letter.message.causation_id) == ("store", task.id)


def test_a_handler_that_is_run_again_publishes_nothing_twice(client: Client) -> None:
    """A retry skips what says the same again, or has the same `key`."""
    with client.bus.subscribe("letters.once", "letters.then") as letters:
        client.bus.publish("unlucky", {})

        received = [letters.receive(60) for _ in range(2)]

    assert [(one.message.topic, one.body) for one in received if one] == [
        ("letters.once", 1),
        ("letters.then", 2),
    ]


def test_a_hop_limit_ends_an_endless_exchange(client: Client) -> None:
    """At most 100 messages in a row may cause each other, or `max_hops`."""
    with raises_code("hop-limit-exceeded", match="3 hops"):
        client.bus.ask("billing", "who decides?", kind="undecided", timeout=60)


def test_a_listener_can_subscribe_to_task_events(client: Client, shell: Shell) -> None:
    """`task.succeeded` is delivered to each subscribed group, like any other topic."""
    task = client.tasks.enqueue("count", {"pages": 7})

    task.result(timeout=60)

    wait_until(lambda: task.id in noted(shell, "succeeded"), what="the task.succeeded event")


def test_consumer_groups_on_the_command_line(shell: Shell) -> None:
    """`coordq bus groups` shows each group's patterns, backlog and handled messages."""
    groups = {one["name"]: one for one in json.loads(shell("bus", "groups", "--json"))}

    assert {"store.restock", "billing.bill", "@billing"} <= groups.keys()
    assert groups["billing.bill"]["patterns"] == ["orders.*"]
