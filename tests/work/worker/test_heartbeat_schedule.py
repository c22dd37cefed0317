"""Tests which heartbeats are short: never one that could miss something urgent."""

from __future__ import annotations

import pytest

from coordq.work.worker.heartbeat import BeatKind, HeartbeatSchedule

BEAT_S = 2.0
SENT_S = 1000.0
RECEIVED_S = 1000.01
NOW_MS = 1_700_000_000_000


def after_a_full_beat(
    *, lease_s: float = 10.0, received_s: float = RECEIVED_S, expiry_s: float | None = None
) -> HeartbeatSchedule:
    """Return the schedule of a worker whose full heartbeat has just been answered."""
    schedule = HeartbeatSchedule(beat_s=BEAT_S, lease_s=lease_s)
    schedule.record_full(sent_s=SENT_S, received_s=received_s, now_ms=NOW_MS)
    if expiry_s is not None:
        schedule.expiry_s = expiry_s
    return schedule


def kinds(schedule: HeartbeatSchedule, beats: int, *, first_s: float, pause_s: float) -> str:
    """Return the kinds of the next heartbeats: k keep-alive, c check, F full."""
    letters = ""
    for number in range(beats):
        now_s = first_s + number * pause_s
        kind = schedule.next(now_s)
        if kind is BeatKind.FULL:
            schedule.record_full(sent_s=now_s, received_s=now_s + 0.01, now_ms=NOW_MS)
        elif kind is BeatKind.CHECK:
            schedule.record_check(sent_s=now_s, received_s=now_s + 0.01, now_ms=NOW_MS)
        else:
            schedule.record_keep_alive(sent_s=now_s)
        letters += {BeatKind.FULL: "F", BeatKind.CHECK: "c", BeatKind.KEEP_ALIVE: "k"}[kind]
    return letters


@pytest.mark.parametrize("jitter", [0.98, 1.0, 1.02])
def test_every_third_heartbeat_is_a_check_and_none_is_full(jitter: float) -> None:
    """Such heartbeats make a thousand workers cheap; heartbeats are never exactly on time."""
    schedule = HeartbeatSchedule(beat_s=BEAT_S, lease_s=10.0)

    assert kinds(schedule, 10, first_s=5.0, pause_s=BEAT_S * jitter) == "Fkkckkckkc"


def test_first_heartbeat_is_full() -> None:
    """Redis does not know the worker yet, and the worker does not know Redis's time."""
    assert HeartbeatSchedule(beat_s=BEAT_S, lease_s=10.0).next(0.0) is BeatKind.FULL


@pytest.mark.parametrize("lease_s", [6.0, 9.99])
def test_short_leases_need_full_heartbeats(lease_s: float) -> None:
    """A worker with a short lease must learn of every expired lease and lost claim at once."""
    schedule = after_a_full_beat(lease_s=lease_s)

    assert kinds(schedule, 4, first_s=SENT_S + BEAT_S, pause_s=BEAT_S) == "FFFF"


def test_heartbeat_after_an_interruption_is_full() -> None:
    """The last one was not answered, or there is news that others wait for."""
    schedule = after_a_full_beat()

    schedule.interrupt()

    assert schedule.next(SENT_S + BEAT_S) is BeatKind.FULL


@pytest.mark.parametrize(
    ("left_s", "kind"),
    [
        (5.0, BeatKind.KEEP_ALIVE),
        (2.5, BeatKind.KEEP_ALIVE),
        (1.9, BeatKind.CHECK),
        (0.1, BeatKind.CHECK),
        (-1, BeatKind.FULL),
    ],
)
def test_lease_that_expires_before_the_next_heartbeat_is_checked(
    left_s: float, kind: BeatKind
) -> None:
    """It may have been extended meanwhile. Without a leader, workers reclaim it at once."""
    now_s = SENT_S + BEAT_S
    schedule = after_a_full_beat(expiry_s=now_s + left_s)

    assert schedule.next(now_s) is kind


def test_claims_of_a_calm_fleet_need_short_heartbeats_only() -> None:
    """A check finds the oldest lease four heartbeats from its end: enough for two more."""
    schedule = after_a_full_beat(expiry_s=SENT_S + 3.97 * BEAT_S)

    assert kinds(schedule, 3, first_s=SENT_S + 1.02 * BEAT_S, pause_s=1.02 * BEAT_S) == "kkc"


def test_late_heartbeat_is_full() -> None:
    """The machine was busy or suspended: what the worker knows may be outdated."""
    schedule = after_a_full_beat()

    assert schedule.next(SENT_S + 1.2 * BEAT_S) is BeatKind.KEEP_ALIVE
    assert schedule.next(SENT_S + 1.3 * BEAT_S) is BeatKind.FULL


def test_small_delays_do_not_add_up() -> None:
    """Each heartbeat a tenth late means a slow machine, and needs no full heartbeat."""
    schedule = after_a_full_beat()

    assert kinds(schedule, 6, first_s=SENT_S + 1.1 * BEAT_S, pause_s=1.1 * BEAT_S) == "kkckkc"


def test_slow_answer_leads_to_a_full_heartbeat() -> None:
    """Redis's time is known to within a second only, which would look like a second of silence."""
    schedule = after_a_full_beat(received_s=SENT_S + 1.0)

    assert schedule.lag_s == 1.0
    assert schedule.next(SENT_S + BEAT_S) is BeatKind.FULL


def test_redis_time_counts_from_when_the_answer_arrived() -> None:
    """Redis read its clock earlier than that, so the estimate is never ahead."""
    schedule = after_a_full_beat(received_s=SENT_S + 0.4)

    assert schedule.redis_ms(SENT_S + 0.4) == NOW_MS
    assert schedule.redis_ms(SENT_S + 2.4) == NOW_MS + 2000


def test_check_corrects_the_time() -> None:
    """Clocks drift: the estimate is based on an answer that is a few heartbeats old at most."""
    schedule = after_a_full_beat()

    schedule.record_check(sent_s=SENT_S + 6.0, received_s=SENT_S + 6.1, now_ms=NOW_MS + 5000)

    assert schedule.redis_ms(SENT_S + 7.1) == NOW_MS + 6000
