"""Bodies may be models and dataclasses, and one function may have several `on` decorators."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr

import coordq
from coordq import Client
from coordq.testing import FakeContext, InProcessWorker
from tests.raising import raises_code
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


class Order(BaseModel):
    """Has a field that JSON lacks, and one with the name of a listener's parameter."""

    number: int
    event: str = "created"
    due: date = date(2030, 1, 2)


@dataclass
class Parcel:
    """Holds a model."""

    order: Order


class Login(BaseModel):
    """Would be shown to every reader of the topic."""

    password: SecretStr


@dataclass
class Loose:
    """No hint restores its value."""

    value: Any


def test_models_arrive_by_each_way_of_sending(client: Client) -> None:
    """The id of a handler's message is a hash of its body, so each must count as a new one."""
    agent = coordq.Agent("shop")
    received: list[Order] = []

    @agent.on("orders.*")
    @agent.on()
    async def record(event: Order) -> Parcel:
        received.append(event)
        return Parcel(event)

    @agent.on(kind="parcel")
    async def unpack(ctx: coordq.Context, order: Order) -> None:
        await ctx.reply(order)

    @agent.task
    async def announce(ctx: coordq.Context) -> None:
        await ctx.publish("orders.new", Order(number=0))
        await ctx.publish("orders.new", Order(number=1))
        await ctx.send("shop", Order(number=2))

    orders = [Order(number=number) for number in range(8)]
    with InProcessWorker(client, agent):
        client.tasks.enqueue("announce")
        client.bus.publish("orders.new", orders[3])
        client.bus.publish_many([("orders.new", {"event": orders[4]})])
        client.bus.send("shop", orders[5])
        client.bus.broadcast(orders[6])
        assert client.bus.ask("shop", orders[7], timeout=60)["order"]["due"] == "2030-01-02"
        assert client.bus.ask("shop", Parcel(orders[7]), kind="parcel", timeout=60)["number"] == 7
        wait_until(lambda: len(received) == len(orders))

    assert sorted(received, key=lambda order: order.number) == orders


def test_a_listener_says_several_models_in_a_session(client: Client) -> None:
    """Its turns are recognised by a hash too."""
    agent = coordq.Agent("shop")

    @agent.on()
    async def confirm(ctx: coordq.Context, body: list[Order]) -> None:
        for order in body:
            await ctx.session.say(order)

    with InProcessWorker(client, agent):
        session = client.sessions.open(Order(number=0), participants=["shop"], agent="ada")
        session.say([Order(number=1), Order(number=2)])
        wait_until(lambda: len(session.transcript()) == 3)

        assert [turn.body["number"] for turn in session.transcript()[1:]] == [1, 2]


def test_a_fake_context_records_each_model() -> None:
    """It drops repeats as a worker does."""
    agent = coordq.Agent("shop")

    @agent.task
    def announce(ctx: coordq.SyncContext) -> None:
        for number in (1, 2):
            ctx.publish("orders.new", Order(number=number))

    ctx = FakeContext()
    announce(ctx)

    assert [body for _, body in ctx.published] == [Order(number=1), Order(number=2)]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (Login(password=SecretStr("hunter2")), "Login holds a secret"),
        (Loose(date(2030, 1, 2)), "Loose.value"),
        (Loose(float("nan")), "nan is not JSON"),
        ([Order(number=1), date(2030, 1, 2)], "is date"),
    ],
    ids=["secret", "changed", "nan", "beside a model"],
)
def test_a_body_that_would_not_arrive_unchanged_is_refused(
    client: Client, body: Any, reason: str
) -> None:
    """The rules are those for the arguments of a task."""
    with raises_code("invalid-message", match=reason):
        client.bus.publish("orders.new", body)


def test_stacked_decorators_handle_each_message_once(client: Client) -> None:
    """Patterns may overlap, and a mailbox may have several kinds."""
    agent = coordq.Agent("shop")
    received: list[str] = []

    @agent.on("orders.*")
    @agent.on("*.paid", ordered=True)
    @agent.on(kind="a")
    @agent.on(kind="b")
    def record(body: str) -> None:
        received.append(body)

    topics = ["orders.paid", "orders.new", "bills.paid"]
    with InProcessWorker(client, agent):
        for topic in topics:
            client.bus.publish(topic, topic)
        for kind in ("a", "b"):
            client.bus.send("shop", kind, kind=kind)
        wait_until(lambda: len(set(received)) == 5)

    assert sorted(received) == sorted([*topics, "a", "b"])


def test_a_parameter_that_matches_no_field_gets_a_hint(client: Client) -> None:
    """Without a model as its hint, `event` stands for a field."""
    agent = coordq.Agent("shop")

    @agent.on()
    async def record(event: dict[str, int]) -> None: ...

    hint = "name the parameter 'body'"
    with InProcessWorker(client, agent), pytest.raises(coordq.CoordqError, match=hint):
        client.bus.ask("shop", {"number": 1}, timeout=60)


def test_a_field_of_the_model_may_have_the_name_of_the_parameter(client: coordq.Client) -> None:
    """A number in that field cannot be the model, so the whole body is."""
    agent = coordq.Agent("clerk")

    @agent.on()
    async def read(number: Order) -> int:
        return number.number

    with InProcessWorker(client, agent):
        assert client.bus.ask("clerk", Order(number=3), timeout=60) == 3
