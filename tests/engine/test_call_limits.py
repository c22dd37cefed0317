"""How much time and how many items a call gets. No test here needs a server."""

from __future__ import annotations

import math

import pytest

from coordq.engine import schema
from coordq.engine.call import Call, blocking, chunks, next_page
from coordq.engine.deadline import Deadline
from coordq.engine.engine_base import EngineBase
from coordq.engine.redis_url import parse
from coordq.engine.wire import limit_timeouts

DAY_S = 86_400


def test_an_attempt_leaves_half_of_the_time_for_another() -> None:
    """Otherwise one silent server would use up the whole call."""
    deadline = Deadline(DAY_S)
    deadline.postpone(DAY_S)
    assert deadline.limit_attempt(math.inf) == pytest.approx(DAY_S, rel=0.05)
    assert deadline.limit(math.inf) == pytest.approx(2 * DAY_S, rel=0.05)
    assert deadline.limit_attempt(3) == deadline.limit(3) == 3


def test_a_wait_after_the_deadline_is_short_but_not_zero() -> None:
    """A socket refuses a negative timeout, and does not wait at all with zero."""
    assert Deadline(-1).limit(3) == Deadline(-1).limit_attempt(3) == 0.1


@pytest.mark.parametrize(("setting", "timeout_s"), [(0, 1), (5, 5), (None, math.inf)])
def test_a_call_gets_at_least_a_second(setting: float | None, timeout_s: float) -> None:
    """A timeout of zero turns off retries. It neither fails all calls nor removes the limit."""
    engine = EngineBase(parse("redis://host"), redis_timeout_s=setting, name="test")
    assert engine.call_timeout_s == timeout_s
    engine.limit_only_retries(2)
    assert engine.call_timeout_s == math.inf


def test_a_deadline_only_shortens_the_timeouts_of_a_url() -> None:
    """A user's short timeout has to stay."""
    options = {"socket_timeout": 1, "socket_connect_timeout": 3}
    assert limit_timeouts(options, 2) == {"socket_timeout": 1, "socket_connect_timeout": 2}


def test_times_cross_the_wire_in_the_units_of_redis() -> None:
    """Blocking commands take seconds, and TIME has microseconds."""
    assert [blocking(0), blocking(1.5)] == ["0.002", "1.500"]
    assert schema.read_time([b"2", b"345678"]) == 2345


def test_a_chunk_ends_at_its_count_or_its_size() -> None:
    """Both limits keep a call from blocking Redis."""
    sizes = [4, 6, 1, 1, 1, 9]
    assert list(chunks(sizes, 3, int, bytes_max=10)) == [[4, 6], [1, 1, 1], [9]]


def test_pages_are_joined_and_keep_their_first_values() -> None:
    """A zero on the first page is a value, and only nil is none."""
    call = next_page(Call("any", 0, ("a", ""), list), [b"7", [1], 0, None])
    assert call.args == ("a", b"7")
    assert call.read([b"", [2], 5, 6]) == [b"", [1, 2], 0, 6]
