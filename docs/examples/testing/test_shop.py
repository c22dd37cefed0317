from unittest import mock

import pytest

from coordq.testing import FakeContext, InlineRunner
from shop import ask_for_review, confirm, place_order


@pytest.mark.usefixtures("coordq_runner")
def test_an_order_is_confirmed() -> None:
    with mock.patch("shop.send_mail") as send_mail:
        place_order(7)

    send_mail.assert_called_once_with("order 7 is confirmed")


def test_what_is_enqueued(coordq_runner: InlineRunner) -> None:
    coordq_runner.eager = False

    place_order(7)

    assert [(task.name, task.args, task.state) for task in coordq_runner.enqueued] == [
        ("confirm", {"order": 7}, "ready"),
        ("ask_for_review", {"order": 7}, "scheduled"),
    ]


def test_a_week_later(coordq_runner: InlineRunner) -> None:
    with mock.patch("shop.send_mail"):
        place_order(7)

    coordq_runner.run(skip_delays=True)

    assert coordq_runner.enqueued[-1].result == "how was order 7?"


@pytest.mark.usefixtures("coordq_runner")
def test_errors_are_raised() -> None:
    with pytest.raises(ConnectionError):
        confirm.delay(7)


def test_only_the_function() -> None:
    assert ask_for_review(FakeContext(), 7) == "how was order 7?"
