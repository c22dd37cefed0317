"""Circuit breakers in Redis: when they open and close, probes, operators, and invalid input."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coordq.engine import scripts
from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import InvalidInput, UnrecognizedData
from coordq.fleet.breakers import calls
from coordq.fleet.breakers.calls import CallReport
from coordq.fleet.breakers.model import Thresholds, make_thresholds, read_thresholds
from tests.fleet.breakers.breaker_helpers import (
    pass_time,
    read_breaker,
    report_calls,
    report_probe,
    request_call,
    still_window,
)
from tests.raising import raises_code
from tests.servers import Server
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def events(shard: ShardClient) -> list[tuple[str, str, str]]:
    """The events: kind, subject, detail."""
    return [(event.kind, event.subject, event.detail) for event in shard.events()]


def test_five_failures_open_it_and_three_probes_close_it(shard: ShardClient) -> None:
    """With an event for each change."""
    assert report_calls(shard, bad=4).state == "closed"
    answer = report_calls(shard, bad=1)
    assert (answer.state, answer.wait_ms) == ("open", 30_000)
    assert not request_call(shard).allowed

    pass_time(shard, 30_000)
    tokens = [request_call(shard).token for _ in range(3)]
    assert all(tokens)
    assert not request_call(shard).allowed
    for token in tokens:
        assert report_probe(shard, token, "good")

    assert read_breaker(shard).state == "closed"
    assert events(shard) == [
        ("breaker-opened", "api", "5 of 5 calls failed in 60 s"),
        ("breaker-half-open", "api", "trial calls allowed"),
        ("breaker-closed", "api", "3 trial calls succeeded"),
    ]


def test_a_failed_probe_opens_it_again(shard: ShardClient) -> None:
    """For as long as before; other probes do not count any more."""
    report_calls(shard, bad=5)
    pass_time(shard, 30_000)
    first, second = request_call(shard).token, request_call(shard).token

    answer = report_probe(shard, first, "bad")

    assert (answer.state, answer.wait_ms) == ("open", 30_000)
    report_probe(shard, second, "good")
    assert (
        read_breaker(shard).state,
        read_breaker(shard).opened,
        read_breaker(shard).probes_succeeded,
    ) == ("open", 2, 0)


def test_a_cancelled_probe_is_replaced(shard: ShardClient) -> None:
    """It says nothing about the subject."""
    shard.run(calls.set_thresholds("api", Thresholds(probes=1)))
    report_calls(shard, bad=5)
    pass_time(shard, 30_000)
    token = request_call(shard).token

    assert not request_call(shard).allowed
    report_probe(shard, token, "none")

    assert request_call(shard).token


def test_a_lost_probe_is_given_up(shard: ShardClient) -> None:
    """After a minute, since its caller may have crashed."""
    shard.run(calls.set_thresholds("api", Thresholds(probes=1)))
    report_calls(shard, bad=5)
    pass_time(shard, 30_000)
    assert request_call(shard).token

    pass_time(shard, calls.PROBE_TIMEOUT_MS)

    assert request_call(shard).token
    assert read_breaker(shard).probes_running == 1


@pytest.mark.parametrize(
    ("thresholds", "ended", "state"),
    [
        ({}, (0, 5), "open"),
        ({}, (6, 5), "closed"),
        ({}, (5, 5), "open"),
        ({"failure_rate": 0}, (600, 5), "open"),
        ({"failure_rate": 0}, (600, 4), "closed"),
        ({"min_calls": 20}, (0, 19), "closed"),
        ({"min_calls": 20}, (10, 10), "open"),
        ({"failures": 1, "min_calls": 1}, (0, 1), "open"),
        ({"failures": 1, "min_calls": 1}, (1, 0), "closed"),
    ],
)
def test_thresholds_decide(
    shard: ShardClient, thresholds: dict[str, Any], ended: tuple[int, int], state: str
) -> None:
    """Five of ten thousand are no reason to open, and two of two neither."""
    good, bad = ended
    shard.run(calls.set_thresholds("api", make_thresholds(**thresholds)))

    assert report_calls(shard, good, bad).state == state


def test_old_calls_do_not_count(shard: ShardClient) -> None:
    """The window slides by tenths."""
    window = still_window(shard)
    tenth_ms = round(window * 100)
    shard.run(calls.set_thresholds("api", Thresholds(window=window)))
    report_calls(shard, bad=3)
    pass_time(shard, 9 * tenth_ms)
    assert (report_calls(shard, bad=1).state, read_breaker(shard).failures) == ("closed", 4)

    pass_time(shard, tenth_ms)

    assert (report_calls(shard, bad=1).state, read_breaker(shard).failures) == ("closed", 2)
    assert read_breaker(shard).total_failures == 5


def test_late_calls_do_not_count_after_it_has_closed(shard: ShardClient) -> None:
    """They started before it opened."""
    report_calls(shard, bad=5)
    pass_time(shard, 30_000)
    tokens = [request_call(shard).token for _ in range(3)]
    report_calls(shard, bad=7)
    for token in tokens:
        report_probe(shard, token, "good")

    assert (read_breaker(shard).state, read_breaker(shard).calls) == ("closed", 0)


def test_three_of_many_callers_get_a_probe(shard: ShardClient) -> None:
    """A service that has just recovered is not overloaded."""
    report_calls(shard, bad=5)
    pass_time(shard, 30_000)

    def attempt(_: int) -> bool:
        with open_engine(shard.engine.address.url, namespace=shard.engine.namespace) as engine:
            return bool(engine.run(calls.record_calls("api", ask=True)).token)

    with ThreadPoolExecutor(8) as pool:
        granted = list(pool.map(attempt, range(16)))

    assert Counter(granted) == {True: 3, False: 13}
    assert [kind for kind, _, _ in events(shard)].count("breaker-half-open") == 1


def test_concurrent_reports_open_it_once(shard: ShardClient) -> None:
    """No failure is lost."""

    def fail(_: int) -> str:
        with open_engine(shard.engine.address.url, namespace=shard.engine.namespace) as engine:
            return engine.run(calls.record_calls("api", CallReport(calls=1, failures=1))).state

    with ThreadPoolExecutor(8) as pool:
        states = list(pool.map(fail, range(16)))

    assert states.count("closed") == 4
    assert (read_breaker(shard).opened, read_breaker(shard).total_failures) == (1, 16)


# -- operators -------------------------------------------------------------------------------------


def test_an_operator_overrides_calls(shard: ShardClient) -> None:
    """Until it is reset."""
    assert shard.run(calls.override("api", "closed", by="ada", reason="it only looks broken"))
    assert report_calls(shard, bad=50).closed
    assert shard.run(calls.override("api", "open", by="ada"))
    pass_time(shard, 3_600_000)
    assert not request_call(shard).allowed

    assert shard.run(calls.override("api", "reset", by="bob", reason="done"))

    assert request_call(shard).closed
    assert (read_breaker(shard).calls, read_breaker(shard).forced) == (0, "")
    assert events(shard) == [
        ("breaker-closed", "api", "forced by ada: it only looks broken"),
        ("breaker-opened", "api", "forced by ada"),
        ("breaker-closed", "api", "reset by bob: done"),
    ]


def test_setting_the_same_state_twice_is_one_event(shard: ShardClient) -> None:
    """A reset without need has none."""
    shard.run(calls.override("api", "open", by="ada"))

    assert not shard.run(calls.override("api", "open", by="bob"))
    assert not shard.run(calls.override("db", "reset", by="ada"))

    assert len(events(shard)) == 1
    assert not read_breaker(shard, "db").known


def test_thresholds_are_stored_and_reset(shard: ShardClient) -> None:
    """Calls from before do not count."""
    report_calls(shard, bad=4)
    assert shard.run(calls.set_thresholds("api", Thresholds(failures=2, window=120, recovery=0.25)))

    assert (
        read_breaker(shard).thresholds.recovery,
        read_breaker(shard).has_own_thresholds,
        read_breaker(shard).calls,
    ) == (
        0.25,
        True,
        0,
    )
    assert shard.run(calls.set_thresholds("api", None))
    assert (read_breaker(shard).thresholds, read_breaker(shard).has_own_thresholds) == (
        Thresholds(),
        False,
    )
    assert not shard.run(calls.set_thresholds("api", None))


# -- what is stored --------------------------------------------------------------------------------


def test_defaults_are_the_same_in_lua_and_python() -> None:
    """Both define them."""
    source = scripts.load("breakers/record_calls").source

    assert f"THRESHOLDS = '{Thresholds().to_text()}'" in source


def test_thresholds_are_read_as_they_were_written() -> None:
    """Invalid text gives the defaults."""
    options = {"failures": 7, "failure_rate": 0.1, "min_calls": 3}
    made = make_thresholds(**options, window=2.5, recovery=0.1, probes=2)

    assert read_thresholds(made.to_text().encode()) == made
    for junk in (b"", b"a b", b"1 2 3", b"0 0 0 0 0 0", b"nan 1 1 1 1 1", b"\xff"):
        assert read_thresholds(junk) == Thresholds()


def test_unused_breakers_expire_unless_they_were_configured(shard: ShardClient) -> None:
    """Subjects may contain addresses."""
    report_calls(shard, good=1, subject="a")
    report_calls(shard, good=1, subject="b")
    shard.run(calls.set_thresholds("b", Thresholds(failures=2)))
    shard.run(calls.override("c", "open", by="ada"))

    lives = {one: shard.execute("PTTL", shard.key(f"breaker:{one}")) for one in "abc"}

    assert 86_300_000 < lives["a"] <= 86_400_000
    assert (lives["b"], lives["c"]) == (-1, -1)
    shard.execute("PEXPIRE", shard.key("breaker:a"), 0)
    assert [view.subject for view in shard.run(calls.get_breakers())] == ["c", "b"]
    assert shard.execute("ZCARD", shard.key("breakers")) == 2


def test_reading_does_not_extend_the_life_of_a_breaker(shard: ShardClient) -> None:
    """A dashboard reads every second."""
    report_calls(shard, good=1)
    shard.execute("PEXPIRE", shard.key("breaker:api"), 5000)

    read_breaker(shard)

    assert shard.execute("PTTL", shard.key("breaker:api")) <= 5000


def test_an_unknown_breaker_is_closed(shard: ShardClient) -> None:
    """None has to be created."""
    assert (read_breaker(shard).known, read_breaker(shard).state) == (False, "closed")
    assert shard.run(calls.get_breakers()) == ()


def test_a_key_of_another_type_is_an_error(shard: ShardClient) -> None:
    """It is not changed."""
    shard.execute("SET", shard.key("breaker:api"), "junk")

    with pytest.raises(UnrecognizedData):
        request_call(shard)


def test_invalid_fields_do_not_stop_calls(shard: ShardClient) -> None:
    """Another version may have written them."""
    shard.execute("HSET", shard.key("breaker:api"), "state", "melted", "b3", "x", "@t", "soon",
               "good", "many", "until", "later", "set", "a b c d e f g h")  # fmt: skip

    assert request_call(shard).allowed


def test_breakers_work_when_redis_is_full(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """Operators can set them, too."""
    server = new_server(maxmemory_policy="noeviction")
    with open_engine(server.url, namespace=namespace) as engine:
        shard = ShardClient(engine)
        server.config(maxmemory="1")

        assert report_calls(shard, bad=5).state == "open"
        assert shard.run(calls.set_thresholds("api", Thresholds(failures=2)))
        assert shard.run(calls.override("api", "closed", by="ada"))


def test_many_breakers_are_read_in_one_call(engine: Engine) -> None:
    """As for a list of agents."""
    shard = ShardClient(engine)
    for number in range(3):
        report_calls(shard, bad=5 * (number % 2), good=1, subject=f"agent:{number}")

    views = shard.run(calls.get_breakers(*(f"agent:{number}" for number in range(4))))

    assert [view.state for view in views] == ["closed", "open", "closed", "closed"]


# -- invalid input ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "given",
    [
        {"failures": 0},
        {"failures": 2.5},
        {"failures": True},
        {"failure_rate": -0.1},
        {"failure_rate": 1.1},
        {"failure_rate": "half"},
        {"failure_rate": float("nan")},
        {"min_calls": 0},
        {"window": 0.5},
        {"window": None},
        {"recovery": 0},
        {"recovery": float("inf")},
        {"probes": 0},
        {"probes": 101},
        {"size": 5},
    ],
)
def test_invalid_thresholds_are_refused(given: dict[str, Any]) -> None:
    """The error names the field."""
    with raises_code("invalid-breaker") as caught:
        make_thresholds(**given)

    assert caught.value.code == "invalid-breaker"
    assert caught.value.field in given


@pytest.mark.parametrize("subject", ["", "a b", "x" * 101, ":x", None, 5])
def test_invalid_subjects_are_refused(subject: Any) -> None:
    """They are used in keys and on command lines."""
    for call in (calls.record_calls, calls.get_breakers):
        with raises_code("invalid-name"):
            call(subject)


@pytest.mark.parametrize(
    "make_call",
    [
        lambda: calls.record_calls("api", CallReport(calls=-1)),
        lambda: calls.record_calls("api", CallReport(calls=1.5)),  # type: ignore[arg-type]
        lambda: calls.record_calls("api", CallReport(failures=10**9)),
        lambda: calls.override("api", "ajar", by="ada"),
        lambda: calls.override("api", "open", by=5),  # type: ignore[arg-type]
    ],
)
def test_other_invalid_input_is_refused(make_call: Callable[[], object]) -> None:
    """With an error code."""
    with pytest.raises(InvalidInput):
        make_call()


def test_a_reset_clears_the_calls_of_a_closed_breaker(shard: ShardClient) -> None:
    """Earlier failures no longer count towards opening it."""
    report_calls(shard, bad=4)

    shard.run(calls.override("api", "reset", by="ada", reason=""))

    assert report_calls(shard, bad=1).state == "closed"


def test_a_breaker_is_listed_once_it_has_refused_calls(shard: ShardClient) -> None:
    """Removing thresholds that it never had does not create it."""
    shard.run(calls.set_thresholds("unused", None))

    shard.run(calls.record_calls("api", CallReport(rejected=1)))

    assert [view.subject for view in shard.run(calls.get_breakers())] == ["api"]


@pytest.mark.parametrize("windows_ago", [1, -1], ids=["past", "future"])
def test_failures_outside_the_window_do_not_count(shard: ShardClient, windows_ago: int) -> None:
    """They are in the future if the clock of Redis was set back."""
    shard.run(calls.set_thresholds("api", make_thresholds(window=3600)))
    report_calls(shard, bad=4)

    pass_time(shard, windows_ago * 5_400_000)

    assert report_calls(shard, bad=1).state == "closed"


def test_a_late_probe_does_not_close_a_breaker_that_an_operator_has_opened(
    shard: ShardClient,
) -> None:
    """It began while the breaker was half open."""
    shard.run(calls.set_thresholds("api", make_thresholds(probes=1)))
    report_calls(shard, bad=5)
    pass_time(shard, 30_000)
    token = request_call(shard).token
    shard.run(calls.override("api", "open", by="ada", reason=""))

    assert report_probe(shard, token, "good").state == "open"


def test_thresholds_without_a_rate_are_described_without_one() -> None:
    """Only the number of failures counts then."""
    assert make_thresholds(failure_rate=0).describe().startswith("5 failures of at least 5 calls")
