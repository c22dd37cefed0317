"""The application's unit tests: `python -m pytest`. They need no server and no worker process."""

import asyncio
from collections.abc import Iterator

import pytest

import coordq
from coordq.testing import FakeContext, InProcessWorker, run_burst
from shop.orders import PRICES, Bank, Order
from workers.refunds import add_up, agent, pay, refund_flow

ORDER = Order(number=7, items=["tea", "cup"])


@pytest.fixture
def client() -> Iterator[coordq.Client]:
    with coordq.connect(f"fake://{coordq.new_id()}") as client:  # a new name is an empty Redis
        yield client


def test_prices_are_added() -> None:
    """A handler is a function, and FakeContext is its `ctx`."""
    assert add_up(FakeContext(), ORDER) == 1300


def test_each_item_is_reported() -> None:
    """The context records what the handler does with it."""
    add_up(ctx := FakeContext(), ORDER)

    assert [report.fraction for report in ctx.reports] == [0.5, 1.0]


def test_the_bank_pays() -> None:
    """In a direct call a dependency is an argument."""
    assert asyncio.run(pay(FakeContext(), 400, Bank())) == "paid 400 cents"


def test_nothing_is_paid_before_the_approval(client: coordq.Client) -> None:
    """`run_burst` returns when no task is ready any more."""
    refund = client.flows.run(refund_flow(ORDER))
    run_burst(client, agent)
    assert refund.get().node("pay").state == "waiting"

    client.tasks.approve(refund.id, "review")
    run_burst(client, agent)
    assert refund.result() == {"pay": "paid 1300 cents"}


def test_a_new_price_counts(client: coordq.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker in the test's process sees what the test has patched."""
    monkeypatch.setitem(PRICES, "tea", 100)

    with InProcessWorker(client, agent):
        assert add_up.run(client, ORDER) == 1000
