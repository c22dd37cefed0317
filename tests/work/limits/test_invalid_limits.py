"""Invalid limits are refused before anything is sent, with a message that helps."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from coordq.errors import InvalidInput
from coordq.work.limits.model import Limit, check_units, encode_limit_name, make_limit, read_limit
from coordq.work.tasks.control_exceptions import RateLimited
from tests.raising import raises_code
from tests.work.shard_client import task_request

BAD: list[tuple[str, dict[str, Any], str]] = [
    ("x", {}, "limits nothing"),
    ("x", {"rate": "fast"}, "amount and a period"),
    ("x", {"rate": ""}, "amount and a period"),
    ("x", {"rate": "5"}, "amount and a period"),
    ("x", {"rate": "5/"}, "amount and a period"),
    ("x", {"rate": "/s"}, "is not a number"),
    ("x", {"rate": "many/s"}, "'many' is not a number"),
    ("x", {"rate": "0/s"}, "above 0"),
    ("x", {"rate": "-5/s"}, "above 0"),
    ("x", {"rate": "nan/s"}, "is not a number"),
    ("x", {"rate": "1e12/s"}, "at most 1,000,000,000"),
    ("x", {"rate": "0.5/s"}, "whole number of tasks"),
    ("x", {"rate": "5/fortnight"}, "not a unit of time"),
    ("x", {"rate": "5/0s"}, "between a millisecond and a year"),
    ("x", {"rate": "5/1000week"}, "between a millisecond and a year"),
    ("x", {"rate": 5}, "use a string"),
    ("x", {"rate": (5,)}, "use a string"),
    ("x", {"rate": ("5", 1)}, "is not a number"),
    ("x", {"rate": (5, "often")}, "a timedelta or a string"),
    ("x", {"rate": (True, 1)}, "is not a number"),
    ("x", {"rate": (5, float("inf"))}, "between a millisecond and a year"),
    ("x", {"quota": "0/day"}, "above 0"),
    ("x", {"quota": "lots"}, "amount and a period"),
    ("x", {"concurrency": -1}, "whole number"),
    ("x", {"concurrency": 1.5}, "whole number"),
    ("x", {"concurrency": True}, "whole number"),
    ("x", {"concurrency": "4"}, "whole number"),
    ("x", {"rate": "5/s", "burst": -1}, "whole number"),
    ("x", {"concurrency": 1, "burst": 2}, "needs rate"),
    ("x", {"rate": "5/s", "burst": 2, "window": "sliding"}, "needs rate"),
    ("x", {"rate": "5/s", "window": "square"}, "use one of bucket, sliding"),
    ("x", {"rate": "20000/s", "window": "sliding"}, "at most 10,000"),
    ("x", {"concurrency": 1, "window": "sliding"}, "needs a rate"),
    ("x", {"concurrency": 1, "on_conflict": "fight"}, "use one of queue"),
    ("x", {"rate": "5/s", "on_conflict": "skip"}, "needs concurrency"),
    ("x", {"concurrency": 101, "on_conflict": "cancel-oldest"}, "at most 100"),
    ("x", {"rates": "5/s"}, "no setting 'rates'"),
    ("once", {"concurrency": 2}, "built-in limit"),
    ("x:", {"concurrency": 2}, "use 1 to 200"),
    ("x:" + "k" * 201, {"concurrency": 2}, "use 1 to 200"),
    ("x:\ud800", {"concurrency": 2}, "not Unicode"),
]


@pytest.mark.parametrize(("name", "given", "words"), BAD)
def test_an_invalid_limit_is_refused(name: str, given: dict[str, Any], words: str) -> None:
    """With a stable code."""
    with raises_code("invalid-limit", match=words) as caught:
        make_limit(name, **given)

    assert caught.value.code == "invalid-limit"


@pytest.mark.parametrize("name", ["", " x", "x y", ":x", "-x", "x" * 101])
def test_a_limit_needs_a_valid_name(name: str) -> None:
    """It becomes a part of keys and command lines."""
    with raises_code("invalid-name"):
        make_limit(name, concurrency=1)


@pytest.mark.parametrize(
    "options",
    [
        {"limits": "openai"},
        {"limits": ["openai", "openai"]},
        {"limits": [f"l{n}" for n in range(9)]},
        {"limits": ["queue:default"]},
        {"limits": ["once"]},
        {"limits": [5]},
        {"limits": ["bad name"]},
        {"cost": -1},
        {"cost": "much"},
        {"cost": float("nan")},
        {"cost": True},
    ],
)
def test_an_invalid_limit_of_a_task_is_refused(options: dict[str, Any]) -> None:
    """When it is enqueued, or when its handler is defined."""
    with pytest.raises(InvalidInput):
        task_request(**options)


@pytest.mark.parametrize("units", [-1, float("inf"), float("nan"), "5", None, True])
def test_an_invalid_amount_cannot_be_spent(units: Any) -> None:
    """A quota that was NaN once would stay so."""
    with raises_code("invalid-limit"):
        check_units("spend", units)


def test_an_invalid_limit_name_is_refused_in_the_handler() -> None:
    """Not later, when the outcome is sent."""
    with raises_code("invalid-name"):
        RateLimited(5, key="not a name")


@pytest.mark.parametrize(
    ("said", "rate"),
    [
        ("100/min", (100, 60)),
        ("5/s", (5, 1)),
        (" 1000 / hour ", (1000, 3600)),
        ("30/10s", (30, 10)),
        ("2/days", (2, 86_400)),
        ("7/0.5s", (7, 0.5)),
        ("10/ 2 minutes", (10, 120)),
        ((3, timedelta(hours=1)), (3, 3600)),
    ],
)
def test_rates_can_be_text_or_amount_and_period(said: Any, rate: tuple[float, float]) -> None:
    """Both forms are common."""
    assert make_limit("x", rate=said).rate == rate


def test_a_limit_can_be_written_and_read() -> None:
    """Text that coordq did not write gives none."""
    made = make_limit("x", rate="5/s", burst=3, concurrency=2, on_conflict="skip", quota="2.5/day")

    assert read_limit("x", made.to_redis()) == made
    assert made.to_redis().endswith('"budget":[2.5,86400.0]}')  # the stored name of the quota
    assert read_limit("x", "nonsense") is None
    assert read_limit("x", '0 0 0 b 0 q 0 0 {"rate": 7}') is None


def test_limits_are_not_divided_among_shards() -> None:
    """Each shard knows the whole limit, and that it shares it."""
    shared, whole = (
        make_limit("queue:q", rate="10/s", concurrency=3),
        make_limit("api", concurrency=3),
    )

    assert shared.to_redis(4).startswith("10 1000000 0 B 3 q 0 0 ")
    assert whole.to_redis(4).startswith("0 0 0 B 3 q 0 0 ")
    assert isinstance(shared, Limit)


def test_a_key_may_be_any_text() -> None:
    """Spaces and commas are separators where it is stored."""
    assert encode_limit_name("repo:my repo, the 2nd") == "repo:my%20repo%2C%20the%202nd"


def test_milliseconds_are_not_the_plural_of_minutes() -> None:
    """The limit would be 60,000 times too strict."""
    assert make_limit("api", rate="1/100ms") == make_limit("api", rate="1/0.1s")
