"""When schedules are due: intervals, cron, changing clocks, and missed occurrences."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from itertools import islice, pairwise, takewhile
from zoneinfo import ZoneInfo

import pytest

from coordq.work.schedules import occurrences
from coordq.work.schedules.model import Schedule, make_schedule
from coordq.work.schedules.occurrences import MISSED_MAX, MissedOccurrences, check_cron
from tests.raising import raises_code

HOUR_MS = 3_600_000
CHANGES = [
    ("Europe/Berlin", date(2026, 3, 29)),
    ("Europe/Berlin", date(2026, 10, 25)),
    ("America/New_York", date(2026, 3, 8)),
    ("America/New_York", date(2026, 11, 1)),
    ("Australia/Lord_Howe", date(2026, 4, 5)),  # half an hour
    ("Australia/Lord_Howe", date(2026, 10, 4)),
    ("Africa/Cairo", date(2026, 4, 24)),  # at midnight
    ("Africa/Cairo", date(2026, 10, 30)),
    ("Pacific/Apia", date(2011, 12, 30)),  # a day that never was
    ("Asia/Kathmandu", date(2026, 5, 5)),  # no change, but 45 minutes off
]


def ms(text: str) -> int:
    """A time with an offset, or in UTC, in milliseconds."""
    moment = datetime.fromisoformat(text)
    return round((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp() * 1000)


def following(made: Schedule, after: str, amount: int) -> list[str]:
    """The occurrences after a time, as clocks in their zone show them."""
    found = occurrences.occurrences_after(made, anchor_ms=0, after_ms=ms(after))
    return [made.format_occurrence(occurrence) for occurrence in islice(found, amount)]


# -- changing clocks ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("tz", "after", "expected"),
    [
        ("Europe/Berlin", "2026-03-28T12:00", "2026-03-29T03:00:00+02:00"),
        ("America/New_York", "2026-03-07T12:00", "2026-03-08T03:00:00-04:00"),
    ],
)
def test_a_skipped_time_occurs_at_the_end_of_the_gap(tz: str, after: str, expected: str) -> None:
    """A nightly backup at 02:30 must not be left out once a year."""
    first, second, _ = following(make_schedule("s", "job", cron="30 2 * * *", tz=tz), after, 3)

    assert first == expected
    assert second[11:19] == "02:30:00", "and the next day as usual"


@pytest.mark.parametrize(
    ("tz", "after", "expected"),
    [
        ("Europe/Berlin", "2026-10-24T12:00", "2026-10-25T02:30:00+02:00"),
        ("America/New_York", "2026-10-31T12:00", "2026-11-01T01:30:00-04:00"),
    ],
)
def test_a_repeated_time_occurs_the_first_time_only(tz: str, after: str, expected: str) -> None:
    """Salaries are not paid twice."""
    hour = expected[12]
    first, second = following(make_schedule("s", "job", cron=f"30 {hour} * * *", tz=tz), after, 2)

    assert first == expected
    assert second[:10] > first[:10]


def test_repeating_expressions_keep_their_interval() -> None:
    """Every half hour stays every half hour when the clocks change."""
    made = make_schedule("s", "job", cron="*/30 * * * *", tz="Europe/Berlin")

    for after in ("2026-03-28T20:00", "2026-10-24T20:00"):
        found = list(
            islice(occurrences.occurrences_after(made, anchor_ms=0, after_ms=ms(after)), 20)
        )
        assert {b - a for a, b in pairwise(found)} == {HOUR_MS // 2}


def test_an_expression_with_an_hour_follows_the_clock() -> None:
    """Every ten minutes between two and three: never in spring, for two hours in autumn."""
    made = make_schedule("s", "job", cron="*/10 2 * * *", tz="Europe/Berlin")

    assert following(made, "2026-03-28T12:00", 1) == ["2026-03-30T02:00:00+02:00"]
    assert [occurrence[11:] for occurrence in following(made, "2026-10-24T12:00", 12)] == [
        f"02:{minute}0:00+0{offset}:00" for offset in (2, 1) for minute in range(6)
    ]


@pytest.mark.long
@pytest.mark.parametrize(("tz", "day"), CHANGES, ids=str)
@pytest.mark.parametrize("hours", [(0,), (2,), (1, 2, 3), tuple(range(24))])
@pytest.mark.parametrize("minutes", [(30,), (0, 20, 40)])
def test_fixed_times_agree_with_a_search_of_every_minute(
    tz: str, day: date, hours: tuple[int, ...], minutes: tuple[int, ...]
) -> None:
    """Each minute occurs once: the first time that a clock shows it, or at the end of its gap."""
    line = f"{','.join(map(str, minutes))} {','.join(map(str, hours))} * * *"
    shown = list(clock(tz, day))
    expected: set[int | None] = set()
    for offset in range(-3, 4):
        for hour in hours:
            for minute in minutes:
                wall = datetime(day.year, day.month, day.day, hour, minute) + timedelta(offset)  # noqa: DTZ001
                expected.add(next((at for at, seen in shown if seen >= wall), None))

    assert set(found_between(line, tz, shown)) == expected & {at for at, _ in shown[1:]}


@pytest.mark.long
@pytest.mark.parametrize(("tz", "day"), CHANGES, ids=str)
@pytest.mark.parametrize("line", ["*/15 * * * *", "*/15 2 * * *", "*/10 0,1,3 * * *", "7 * * * *"])
def test_repeating_times_agree_with_a_search_of_every_minute(tz: str, day: date, line: str) -> None:
    """Whenever a clock in the zone shows them."""
    minute, hour, *_ = line.split()
    step = int(minute[2:]) if "/" in minute else 0
    hours = set(range(24)) if hour == "*" else {int(one) for one in hour.split(",")}
    shown = list(clock(tz, day))
    expected = [
        at
        for at, wall in shown[1:]
        if wall.hour in hours and (wall.minute % step == 0 if step else wall.minute == int(minute))
    ]

    assert found_between(line, tz, shown) == expected


def clock(tz: str, day: date) -> Iterator[tuple[int, datetime]]:
    """Every minute around a day: the time in seconds, and what clocks in the zone show."""
    where = ZoneInfo(tz)
    start = datetime(day.year, day.month, day.day, tzinfo=UTC) - timedelta(hours=40)
    first = round(start.timestamp())
    for at in range(first, first + 88 * 3600, 60):
        yield at, datetime.fromtimestamp(at, where).replace(tzinfo=None)


def found_between(line: str, tz: str, shown: list[tuple[int, datetime]]) -> list[int]:
    """The computed occurrences in the same time, in seconds."""
    made = make_schedule("s", "job", cron=line, tz=tz)
    found = occurrences.occurrences_after(made, anchor_ms=0, after_ms=shown[0][0] * 1000)
    return [at // 1000 for at in takewhile(lambda at: at <= shown[-1][0] * 1000, found)]


@pytest.mark.parametrize("line", ["30 2 * * *", "*/20 * * * *", "0 0 1 * *"])
def test_the_next_occurrence_is_always_later(line: str) -> None:
    """A schedule can never stand still."""
    made = make_schedule("s", "job", cron=line, tz="America/New_York")

    for after in range(ms("2026-10-31T20:00"), ms("2026-11-01T12:00"), 7 * 60_000 + 123):
        found = occurrences.next_occurrence(made, anchor_ms=0, after_ms=after)
        assert found is not None
        assert found > after


# -- intervals ---------------------------------------------------------------------------------


def test_an_interval_is_counted_from_its_anchor() -> None:
    """A restart, or a late leader, does not shift it."""
    made = make_schedule("s", "job", every=90)

    for late in (0, 1, 5_000, 89_999):
        after = 1_000_000 + late
        assert occurrences.next_occurrence(made, anchor_ms=1_000_000, after_ms=after) == 1_090_000
    assert occurrences.next_occurrence(made, anchor_ms=1_000_000, after_ms=1_090_000) == 1_180_000


def test_an_interval_with_a_start_begins_there() -> None:
    """Not one interval later."""
    start = datetime(2026, 1, 1, 8, tzinfo=UTC)
    made = make_schedule("s", "job", every=3600, start=start, end=start + timedelta(hours=2))
    anchor = made.start_ms or 0

    found = list(occurrences.occurrences_after(made, anchor_ms=anchor, after_ms=0))

    assert [made.format_occurrence(occurrence)[11:16] for occurrence in found] == [
        "08:00",
        "09:00",
    ], "end is not an occurrence"


def test_a_zoneinfo_stands_for_its_name() -> None:
    """Django's `get_current_timezone()` returns one."""
    made = make_schedule("s", "job", cron="0 9 * * *", tz=ZoneInfo("Europe/Berlin"))

    assert made.tz == "Europe/Berlin"


def test_a_start_without_a_zone_is_in_that_of_the_schedule() -> None:
    """9 o'clock with Europe/Berlin is 9 o'clock in Berlin."""
    start = datetime(2026, 7, 1, 9)  # noqa: DTZ001 - tested on purpose
    made = make_schedule("s", "job", every=60, start=start, tz="Europe/Berlin")

    assert made.start_ms == ms("2026-07-01T09:00+02:00")


def test_cron_respects_start_and_end() -> None:
    """Both in the same zone."""
    start, end = datetime(2026, 7, 1, 12), datetime(2026, 7, 4, 9)  # noqa: DTZ001
    made = make_schedule("s", "job", cron="0 9 * * *", tz="Europe/Berlin", start=start, end=end)

    found = list(occurrences.occurrences_after(made, anchor_ms=0, after_ms=0))

    assert [made.format_occurrence(occurrence)[8:10] for occurrence in found] == ["02", "03"]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("0 9 * * mon-fri", "2026-01-01T09:00:00+00:00"),
        ("@weekly", "2026-01-04T00:00:00+00:00"),
        ("@DAILY", "2026-01-02T00:00:00+00:00"),
        ("  0   12 L * * ", "2026-01-31T12:00:00+00:00"),
        ("0 0 29 2 *", "2028-02-29T00:00:00+00:00"),
        ("0 0 * * fri#2", "2026-01-09T00:00:00+00:00"),
        ("0 0 13 * fri", "2026-01-02T00:00:00+00:00"),
    ],
)
def test_cron_expressions_have_their_usual_meaning(line: str, expected: str) -> None:
    """If a day of the month and a day of the week are given, one of them has to match."""
    assert following(make_schedule("s", "job", cron=line), "2026-01-01T00:00", 1) == [expected]


# -- missed occurrences ----------------------------------------------------------------------------


def due(missed: str, *, late_s: float, every: float = 60) -> MissedOccurrences:
    """The occurrences that run when the leader comes so much later than the one at 0."""
    made = make_schedule("s", "job", every=every, missed=missed)
    return occurrences.choose_missed(made, anchor_ms=0, due_ms=0, now_ms=round(late_s * 1000))


@pytest.mark.parametrize("missed", ["skip", "one", "all"])
def test_an_occurrence_in_time_runs_under_any_policy(missed: str) -> None:
    """A leader is always a little late; that is no missed run."""
    assert due(missed, late_s=0.4) == MissedOccurrences((0,), 0, 60_000)


@pytest.mark.parametrize("missed", ["skip", "one", "all"])
def test_a_change_of_leaders_misses_no_daily_run(missed: str) -> None:
    """A failover takes seconds, and an occurrence may be a minute late."""
    assert due(missed, late_s=5, every=86_400).occurrences == (0,)


def test_skip_runs_no_missed_occurrence() -> None:
    """Except the latest if it is at most a minute late."""
    assert due("skip", late_s=3 * 3600, every=86_400) == MissedOccurrences((), 1, 86_400_000)
    assert due("skip", late_s=3600 + 1) == MissedOccurrences((3_600_000,), 60, 3_660_000)


def test_one_runs_the_latest_missed_occurrence() -> None:
    """However late it is."""
    assert due("one", late_s=3 * 3600 + 120, every=3600) == MissedOccurrences(
        (3 * HOUR_MS,), 3, 4 * HOUR_MS
    )


def test_all_runs_each_missed_occurrence() -> None:
    """Oldest first."""
    assert due("all", late_s=185) == MissedOccurrences((0, 60_000, 120_000, 180_000), 0, 240_000)


@pytest.mark.integration
@pytest.mark.parametrize(("missed", "fired"), [("all", MISSED_MAX), ("one", 1), ("skip", 1)])
def test_a_long_outage_is_limited(missed: str, fired: int) -> None:
    """For a schedule of every minute and half a year, the latest thousand are considered."""
    now = ms("2026-09-01T00:00:30")
    made = make_schedule("s", "job", cron="* * * * *", tz="Europe/Berlin", missed=missed)

    found = occurrences.choose_missed(made, anchor_ms=0, due_ms=ms("2026-03-01T00:00"), now_ms=now)

    assert len(found.occurrences) == fired
    assert found.occurrences[-1] == now - 30_000
    assert len(found.occurrences) + found.skipped == MISSED_MAX
    assert found.next_ms == now + 30_000


def test_a_rare_schedule_is_caught_up_over_years() -> None:
    """The search goes back to the first missed occurrence."""
    made = make_schedule("s", "job", cron="0 0 1 1 *", missed="all")
    first, now = ms("2020-01-01T00:00"), ms("2026-06-01T00:00")

    found = occurrences.choose_missed(made, anchor_ms=0, due_ms=first, now_ms=now)

    assert [made.format_occurrence(occurrence)[:4] for occurrence in found.occurrences] == [
        str(y) for y in range(2020, 2027)
    ]


def test_after_the_end_nothing_occurs() -> None:
    """What was due before is still run."""
    end = datetime.fromtimestamp(150, UTC)
    made = make_schedule("s", "job", every=60, start=0.0, end=end, missed="all")

    assert occurrences.choose_missed(
        made, anchor_ms=0, due_ms=60_000, now_ms=10_000_000
    ) == MissedOccurrences((60_000, 120_000), 0, None)


@pytest.mark.parametrize(("field", "longest"), list(enumerate([60, 24, 30, 12, 7])))
def test_a_step_is_refused_if_it_is_longer_than_its_field(field: int, longest: int) -> None:
    """`*/90` would run every hour."""

    def with_term(term: str) -> str:
        return " ".join(term if at == field else "*" for at in range(5))

    for step in range(1, longest + 1):
        check_cron(with_term(f"*/{step}"))
    for term in ("2-4/5", "1,*/90", "3/90", *(f"*/{n}" for n in range(longest + 1, 99))):
        with raises_code("invalid-schedule", match="use `every`"):
            check_cron(with_term(term))


def test_a_fixed_time_is_not_due_again_when_the_clock_shows_it_a_second_time() -> None:
    """A leader that asks during the repeated hour gets the next day."""
    made = make_schedule("s", "job", cron="30 2 * * *", tz="Europe/Berlin")

    found = occurrences.next_occurrence(made, anchor_ms=0, after_ms=ms("2026-10-25T02:10+01:00"))

    assert found == ms("2026-10-26T02:30+01:00")


def test_an_hourly_expression_occurs_in_both_of_the_repeated_hours() -> None:
    """Its minute is fixed, but its hour is not."""
    made = make_schedule("s", "job", cron="30 * * * *", tz="Europe/Berlin")

    found = occurrences.next_occurrence(made, anchor_ms=0, after_ms=ms("2026-10-25T02:40+02:00"))

    assert found == ms("2026-10-25T02:30+01:00")
