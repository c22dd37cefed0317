"""The delay before the next attempt."""

from __future__ import annotations

import random
from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.errors import InvalidOption
from coordq.work.tasks.control_exceptions import Reject, Retry, Snooze
from coordq.work.tasks.options.backoff import (
    DELAY_MAX_S,
    FACTOR_MAX,
    Backoff,
    decode_backoff,
    encode_backoff,
)
from tests.raising import raises_code

pytestmark = pytest.mark.integration

delays = st.floats(0, DELAY_MAX_S)
jitters = st.sampled_from(["full", "equal", "none"])
policies = st.one_of(
    st.builds(
        Backoff.exponential, delays, factor=st.floats(1, FACTOR_MAX), max=delays, jitter=jitters
    ),
    st.builds(Backoff.fixed, delays, jitter=jitters),
    st.builds(Backoff.sequence, st.lists(delays, min_size=1, max_size=50), jitter=jitters),
)


def test_exponential_doubles_up_to_its_maximum() -> None:
    """The default is short at first, longer later, and limited."""
    backoff = Backoff.exponential(1, max=10, jitter="none")

    assert [backoff.delay(attempt) for attempt in range(1, 7)] == [1, 2, 4, 8, 10, 10]


def test_fixed_is_the_same_every_time() -> None:
    """Polling needs it."""
    assert [Backoff.fixed(5).delay(attempt) for attempt in (1, 2, 99)] == [5, 5, 5]


def test_listed_delays_are_used_in_order_and_the_last_repeats() -> None:
    """They are chosen by hand."""
    backoff = Backoff.sequence([1, timedelta(minutes=1), 3600])

    assert [backoff.delay(attempt) for attempt in range(1, 6)] == [1, 60, 3600, 3600, 3600]


def test_full_jitter_spreads_over_the_whole_delay() -> None:
    """A thousand tasks that failed together do not run again together."""
    chance = random.Random(1).random
    waits = [Backoff.fixed(100, jitter="full").delay(1, chance) for _ in range(1000)]

    assert min(waits) < 5
    assert max(waits) > 95


def test_equal_jitter_keeps_half_of_the_delay() -> None:
    """Some services need a minimum delay."""
    chance = random.Random(1).random
    waits = [Backoff.fixed(100, jitter="equal").delay(1, chance) for _ in range(1000)]

    assert 50 <= min(waits) < 55
    assert max(waits) > 95


@given(policies, st.integers(1, 10_000), st.floats(0, 1, exclude_max=True))
def test_every_delay_is_between_zero_and_a_year(
    backoff: Backoff, attempt: int, chance: float
) -> None:
    """No policy and no attempt number overflows."""
    assert 0 <= backoff.delay(attempt, lambda: chance) <= DELAY_MAX_S


@given(policies, st.integers(1, 5_000))
def test_growing_delays_never_shrink(backoff: Backoff, attempt: int) -> None:
    """A later failure has no lower ceiling, except with listed delays."""
    if backoff.kind != "sequence":
        assert backoff._ceiling(attempt) <= backoff._ceiling(attempt + 1)


@given(policies)
def test_a_policy_can_be_encoded_and_decoded(backoff: Backoff) -> None:
    """A worker without the code of the task uses the policy that the producer chose."""
    assert decode_backoff(encode_backoff(backoff)) == backoff


@given(policies)
def test_an_encoded_policy_fits_into_the_record(backoff: Backoff) -> None:
    """The record is split at spaces and at the first '='."""
    assert not set(encode_backoff(backoff)) & set(" =\n|")


def test_unused_fields_do_not_matter() -> None:
    """Policies that behave alike are equal."""
    assert Backoff(base=5, factor=7, max=9, kind="fixed") == Backoff.fixed(5, jitter="equal")


@pytest.mark.parametrize(
    "wrong",
    [
        {"base": -1},
        {"base": float("nan")},
        {"base": float("inf")},
        {"base": "soon"},
        {"base": True},
        {"base": DELAY_MAX_S + 1},
        {"max": -0.1},
        {"factor": 0.5},
        {"factor": float("nan")},
        {"factor": 1e9},
        {"factor": "2"},
        {"jitter": "some"},
        {"kind": "cubic"},
        {"kind": "sequence"},
        {"kind": "sequence", "delays": (1,) * 51},
        {"delays": (1, 2)},
    ],
    ids=repr,
)
def test_an_invalid_policy_is_refused(wrong: dict[str, Any]) -> None:
    """The error appears where it is written, not when the first task fails."""
    with pytest.raises(InvalidOption):
        Backoff(**wrong)


@pytest.mark.parametrize(
    "text",
    [
        "e",
        "e:1:2:3",
        "e:1000:2:600000:x",
        "e:-1:2:3:f",
        "e:1:nan:3:f",
        "e:1:2:3:f:",
        "q:1:n",
        "s::n",
        "s:1,,2:n",
        "c:1.5:n",
        "c:99999999999999:n",
        "e:1_000:2:3:f",
        "l:1:2:n",
        "c:१:n",
        "",
    ],
)
def test_an_invalid_encoded_policy_is_refused(text: str) -> None:
    """A record that another program wrote must not cause a surprising delay."""
    with pytest.raises(InvalidOption):
        decode_backoff(text)


@pytest.mark.parametrize("wrong", [-1, float("nan"), float("inf"), "soon", True, 1e12, None])
def test_a_control_exception_with_an_invalid_delay_is_refused(wrong: Any) -> None:
    """The handler fails with a clear message instead of sleeping for ever."""
    with raises_code("invalid-time"):
        Snooze(wrong)
    if wrong is not None:
        with raises_code("invalid-time"):
            Retry(wrong)


def test_control_exceptions_take_timedeltas() -> None:
    """A type with a unit is safer than a number."""
    assert Snooze(timedelta(minutes=2)).seconds == 120
    assert Retry(timedelta(seconds=3)).after == 3
    assert Retry().after is None


def test_a_reason_is_text() -> None:
    """People read it in lists."""
    with pytest.raises(InvalidOption):
        Reject(404)  # type: ignore[arg-type]
