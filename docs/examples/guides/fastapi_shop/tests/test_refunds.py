"""The application's unit tests: `python -m pytest`. They need no server and no worker process."""

import asyncio

import pytest
from fastapi.testclient import TestClient

from coordq.testing import FakeContext, InlineRunner
from shop.orders import PRICES, Bank, Order
from shop.web import app
from workers.refunds import add_up, pay, refund_flow

ORDER = Order(number=7, items=["tea", "cup"])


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


def test_nothing_is_paid_before_the_approval(coordq_runner: InlineRunner) -> None:
    """The runner runs what is ready as soon as it is enqueued."""
    refund = coordq_runner.client.flows.run(refund_flow(ORDER))
    assert refund.describe().node("pay").state == "waiting"

    coordq_runner.client.tasks.approve(refund.id, "review")
    assert refund.result() == {"pay": "paid 1300 cents"}


def test_a_new_price_counts(coordq_runner: InlineRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    """A task that an endpoint enqueues sees what the test has patched."""
    monkeypatch.setitem(PRICES, "tea", 100)

    answer = TestClient(app).post("/quotes", json={"number": 7, "items": ["tea", "cup"]})

    assert coordq_runner.client.tasks.result(answer.json()["id"]) == 1000
