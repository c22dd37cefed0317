"""Rates, percentiles and overhead, from the counters of queues and workers."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.fleet.supervisor.metrics import COUNTERS, RateMeter, percentile_ms
from coordq.work.tasks.queues.worker_info import WorkerInfo, read_worker_info

pytestmark = pytest.mark.integration


def counters(**amounts: int) -> dict[str, int]:
    """The counters of a queue."""
    return {**dict.fromkeys(COUNTERS, 0), **amounts}


def info(**facts: Any) -> WorkerInfo:
    """The info of a worker with four slots."""
    return read_worker_info(json.dumps({"started_ms": 1, "slots": 4, **facts}).encode())


def test_rates_are_right_from_the_second_reading_on() -> None:
    """The fleet of a new leader must not look idle."""
    meter = RateMeter()
    meter.update(0, {"mail": counters(enqueued=900, succeeded=500)}, {})

    facts = meter.update(5, {"mail": counters(enqueued=950, succeeded=520, failed=5)}, {})

    assert (facts["enqueued_s"], facts["ended_s"]) == (10, 5)
    assert facts["queues"]["mail"]["failed_s"] == 1


def test_a_minute_old_events_count_a_third() -> None:
    """Bursts are neither visible for ever nor forgotten at once."""
    meter = RateMeter()
    meter.update(0, {"mail": counters()}, {})
    at_once = meter.update(5, {"mail": counters(enqueued=600)}, {})["enqueued_s"]

    later = meter.update(65, {"mail": counters(enqueued=600)}, {})["enqueued_s"]

    assert at_once == 120
    assert later == pytest.approx(600 * 0.368 / (60 + 5 * 0.368), abs=0.02)


def test_the_first_reading_is_no_growth() -> None:
    """What was counted before did not happen just now."""
    facts = RateMeter().update(0, {"mail": counters(enqueued=10**9)}, {"w": info(succeeded=10**9)})

    assert facts["enqueued_s"] == 0
    assert facts["workers"]["w"]["ended_s"] == 0


def test_shrinking_counters_give_no_negative_rate() -> None:
    """An audit corrects them, and a failover rolls them back."""
    meter = RateMeter()
    meter.update(0, {"mail": counters(enqueued=100)}, {"w": info(held_ms=50, runs=[5, 9])})

    facts = meter.update(5, {"mail": counters(enqueued=7)}, {"w": info(held_ms=2, runs=[1])})

    assert facts["enqueued_s"] == 0
    assert facts["overhead_percent"] is None


def test_a_restarted_worker_began_at_zero() -> None:
    """Also under the same name, as in a container."""
    meter = RateMeter()
    meter.update(0, {}, {"w": info(succeeded=100)})

    facts = meter.update(5, {}, {"w": info(started_ms=2, succeeded=20)})

    assert facts["workers"]["w"]["ended_s"] == 4


def test_a_new_queue_began_at_zero() -> None:
    """Its first burst is often its only one."""
    meter = RateMeter()
    meter.update(0, {}, {})

    facts = meter.update(5, {"mail": counters(enqueued=50)}, {})

    assert facts["enqueued_s"] == facts["queues"]["mail"]["enqueued_s"] == 10


def test_slots_of_dead_workers_count_for_their_time() -> None:
    """When half of the fleet dies, the other half was not twice as busy before."""
    meter = RateMeter()
    meter.update(0, {}, {"a": info(), "b": info()})
    half = {"held_ms": 10_000, "worked_ms": 10_000}
    meter.update(5, {}, {"a": info(**half), "b": info(**half)})

    facts = meter.update(5.001, {}, {"a": info(**half)})

    assert facts["worked_percent"] == 50


def test_overhead_is_the_time_of_slots_without_a_handler() -> None:
    """In 9 of 10 s a handler ran."""
    meter = RateMeter()
    meter.update(0, {}, {"a": info(), "b": info()})

    facts = meter.update(
        5,
        {},
        {
            "a": info(running=1, held_ms=6000, worked_ms=5900),
            "b": info(running=2, held_ms=4000, worked_ms=3100),
        },
    )

    assert facts["overhead_percent"] == 10
    assert facts["workers"]["b"]["overhead_percent"] == 22.5
    assert (facts["busy"], facts["slots"], facts["busy_percent"]) == (3, 8, 37.5)
    assert facts["worked_percent"] == 22.5  # 9 s of 5 s times 8 slots


def test_gone_workers_are_removed_but_their_work_counts() -> None:
    """The report must not grow for ever."""
    meter = RateMeter()
    meter.update(0, {}, {"a": info()})
    meter.update(5, {}, {"a": info(held_ms=1000, worked_ms=500)})

    facts = meter.update(6, {}, {})

    assert facts["workers"] == {}
    assert facts["overhead_percent"] == 50


def test_percentiles_are_those_of_new_runs() -> None:
    """Yesterday's slow start does not count."""
    meter = RateMeter()
    meter.update(0, {}, {"a": info(runs=[0] * 20 + [50])})

    facts = meter.update(5, {}, {"a": info(runs=[0] * 10 + [98, 0, 0, 2] + [0] * 6 + [50])})

    assert facts["run_ms"]["p50"] == pytest.approx(0.77, abs=0.01)
    assert facts["run_ms"]["p99"] == pytest.approx(6.144, abs=0.01)
    assert facts["wait_ms"] == {"p50": None, "p95": None, "p99": None}


@given(st.lists(st.integers(0, 10**9), min_size=1), st.sampled_from([50, 95, 99]))
def test_a_percentile_is_right_within_a_factor_of_two(took_us: list[int], percent: int) -> None:
    """Since buckets double in size."""
    counts = [0.0] * 40
    for one in took_us:
        counts[one.bit_length()] += 1
    ordered = sorted(took_us)
    exact_ms = ordered[max(0, -(-len(ordered) * percent // 100) - 1)] / 1000

    found_ms = percentile_ms(counts, percent)

    assert found_ms is not None
    assert exact_ms / 2 - 0.001 <= found_ms <= exact_ms * 2 + 0.001


@pytest.mark.long
@given(
    st.recursive(
        st.none() | st.booleans() | st.floats() | st.integers() | st.text(),
        lambda one: st.lists(one) | st.dictionaries(st.text(), one),
        max_leaves=5,
    )
)
def test_invalid_infos_do_no_harm(value: Any) -> None:
    """Another version may have written them."""
    meter = RateMeter()
    odd = dict.fromkeys(("slots", "running", "held_ms", "runs", "waits", "started_ms"), value)
    meter.update(0, {}, {"w": info()})

    facts = meter.update(5, {}, {"w": info(**odd), "v": info(**odd)})

    assert set(facts["workers"]) == {"w", "v"}


def test_two_readings_at_the_same_moment_do_not_divide_by_zero() -> None:
    """Clocks have a limited resolution."""
    meter = RateMeter()
    meter.update(5, {"q": counters()}, {"w": info()})

    assert meter.update(5, {"q": counters(enqueued=1)}, {"w": info(held_ms=1)})["enqueued_s"] == 0
