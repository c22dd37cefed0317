"""Statistics for each task name, from the counters that lua/history/lib/writer.lua describes."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Literal, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import read_int
from coordq.work.tasks.history.model import Deploy, read_cost

Period = Literal["hour", "day"]


class Resolution(NamedTuple):
    """The number and length of the intervals that make up a statistics period."""

    letter: str
    """The letter that identifies this resolution in Redis key names."""
    interval_ms: int
    intervals: int


RESOLUTIONS: Final[Mapping[str, Resolution]] = {
    "hour": Resolution("m", 60_000, 60),
    "day": Resolution("h", 3_600_000, 24),
}
BUCKETS_PER_DOUBLING: Final = 4
BUCKET_MAX: Final = 200
NO_RELEASE: Final = "-"
FEW_RUNS: Final = 30
SLOWER: Final = (2, 20)
SLOWER_IN_FEW_RUNS: Final = (5, 100)
"""The slowdown that counts as a regression if there are fewer than FEW_RUNS runs to compare.

(5, 100) means that the median duration must grow at least fivefold, and by at least 100 ms. With
more runs, SLOWER applies instead.
"""
ERROR_SHARE_RISE: Final = 0.05
ERRORS_MIN: Final = 2
SLOW_RUNS_MIN: Final = 3
"""With fewer runs, a single long one could be the median."""


@dataclass(frozen=True, slots=True)
class AttemptStats(JSONFields):
    """Outcome counts and durations for a set of attempts. Durations are accurate to about 10 %."""

    JSON_PROPERTIES: ClassVar = ("runs", "error_share")

    succeeded: int = 0
    failed: int = 0
    """The number of tasks that became dead letters."""
    retries: int = 0
    """The number of attempts that were retried after an error or a worker crash."""
    cancelled: int = 0
    median_ms: int | None = None
    p95_ms: int | None = None
    """The 95th percentile of attempt durations. Like `median_ms`, it is None if nothing ran."""
    cost: float = 0
    """The total cost that the runs reported with `ctx.spend`."""

    @property
    def runs(self) -> int:
        """How many attempts have succeeded or failed, with or without a retry."""
        return self.succeeded + self.errors

    @property
    def errors(self) -> int:
        """How many attempts have failed, with or without a retry."""
        return self.failed + self.retries

    @property
    def error_share(self) -> float:
        """The share of `errors` in `runs`, from 0 to 1."""
        return self.errors / self.runs if self.runs else 0


@dataclass(frozen=True, slots=True)
class TaskNameStats(JSONFields):
    """Statistics for one task name over the last hour or day."""

    name: str
    """The task name. If an interval has thousands of names, the excess is grouped as `(other)`."""
    total: AttemptStats
    intervals: Mapping[int, AttemptStats]
    """Statistics for each active minute or hour, keyed by its start time in milliseconds."""
    releases: Mapping[str, AttemptStats]
    """Statistics for each release that ran the task in the last day, newest first."""

    JSON_PROPERTIES: ClassVar = ("regression",)

    @property
    def regression(self) -> str:
        """A description of how the latest release is worse than the previous one, or "" if not.

        A release is worse if the median duration has at least doubled, or the share of errors has
        risen by five percentage points and at least doubled. With fewer than 30 runs, the median
        must have grown fivefold, and fewer than three runs are not compared.
        """
        with_runs = [(name, stats) for name, stats in self.releases.items() if stats.runs]
        if not with_runs[1:]:
            return ""
        (release, after), (_, before) = with_runs[:2]
        findings = [_slower(before, after), _more_errors(before, after)]
        text = " and ".join(filter(None, findings))
        return f"{text} since release {release}" if text else ""


def _slower(before: AttemptStats, after: AttemptStats) -> str:
    if before.median_ms is None or after.median_ms is None or after.runs < SLOW_RUNS_MIN:
        return ""
    factor = after.median_ms / max(1, before.median_ms)
    has_few_runs = min(before.runs, after.runs) < FEW_RUNS
    factor_min, rise_min_ms = SLOWER_IN_FEW_RUNS if has_few_runs else SLOWER
    if factor < factor_min or after.median_ms - before.median_ms < rise_min_ms:
        return ""
    return f"{factor:,.0f} times slower"


def _more_errors(before: AttemptStats, after: AttemptStats) -> str:
    usual_share = max(2 * before.error_share, before.error_share + ERROR_SHARE_RISE)
    if after.errors < ERRORS_MIN or after.error_share < min(1, usual_share):
        return ""
    # Require an actual increase. The threshold above is capped at 100 %, so a task that always
    # fails in both releases would otherwise be reported as a regression.
    if after.error_share <= before.error_share:
        return ""
    return f"more errors ({after.error_share:.0%} of runs instead of {before.error_share:.0%})"


class CounterRow(NamedTuple):
    """One field of the stored counters."""

    start_ms: int
    name: str
    release: str
    outcome: str
    """What the field counts: succeeded, failed, retried, cancelled or cost."""
    bucket: int | None
    amount: float


def read_counter(text: str, amount: str, start_ms: int) -> CounterRow:
    """Parses a counter's hash field and value. Raises ValueError if they are malformed."""
    name, release, outcome, *rest = text.split(" ")
    if outcome == "cost":
        return CounterRow(start_ms, name, release, outcome, None, read_cost(amount))
    (bucket,) = rest
    number = None if bucket == "-" else read_int(bucket, 0, BUCKET_MAX)
    return CounterRow(start_ms, name, release, outcome, number, read_int(amount, 0))


def _attempt_stats(rows: Iterable[CounterRow]) -> AttemptStats:
    amounts = defaultdict[str, float](float)
    buckets = Counter[int]()
    for row in rows:
        amounts[row.outcome] += row.amount
        # A cancelled run says nothing about how long the task takes.
        if row.bucket is not None and row.outcome != "cancelled":
            buckets[row.bucket] += int(row.amount)
    return AttemptStats(
        succeeded=int(amounts["succeeded"]),
        failed=int(amounts["failed"]),
        retries=int(amounts["retried"]),
        cancelled=int(amounts["cancelled"]),
        median_ms=_percentile_ms(buckets, 0.5),
        p95_ms=_percentile_ms(buckets, 0.95),
        cost=round(amounts["cost"], 9),
    )


def _percentile_ms(buckets: Counter[int], share: float) -> int | None:
    """Estimates a percentile as the midpoint of the histogram bucket that contains it."""
    left = math.ceil(share * buckets.total())
    for bucket, amount in sorted(buckets.items()):
        left -= amount
        if left <= 0:
            return round(math.pow(2, (bucket + 0.5) / BUCKETS_PER_DOUBLING) - 1)
    return None


def _group_by(attribute: str, rows: Iterable[CounterRow]) -> defaultdict[Any, list[CounterRow]]:
    groups = defaultdict(list)
    for row in rows:
        groups[getattr(row, attribute)].append(row)
    return groups


def summarize(
    period: Iterable[CounterRow], last_day: Iterable[CounterRow], deploys: Sequence[Deploy]
) -> list[TaskNameStats]:
    """Returns statistics for each task name in the rows of `period`, sorted by name."""
    period_rows = _group_by("name", period)
    release_rows = _group_by("name", (row for row in last_day if row.release != NO_RELEASE))
    # Order releases by the position of their latest deploy, because timestamps can be equal.
    position = {deploy.release: index for index, deploy in enumerate(deploys)}

    def of_name(name: str) -> TaskNameStats:
        by_start = _group_by("start_ms", period_rows[name])
        intervals = {start: _attempt_stats(by_start[start]) for start in sorted(by_start)}
        by_release = _group_by("release", release_rows[name])
        latest_first = sorted(by_release, key=lambda release: -position.get(release, -1))
        releases = {release: _attempt_stats(by_release[release]) for release in latest_first}
        return TaskNameStats(name, _attempt_stats(period_rows[name]), intervals, releases)

    return [of_name(name) for name in sorted(period_rows)]


SORT_KEYS: Final[Mapping[str, Callable[[AttemptStats], float]]] = {
    "runs": lambda total: total.runs,
    "errors": lambda total: total.errors,
    "duration": lambda total: total.median_ms or 0,
    "cost": lambda total: total.cost,
}


def largest_first(stats: Iterable[TaskNameStats], key: str) -> list[TaskNameStats]:
    """Sorts statistics by one of SORT_KEYS."""
    return sorted(stats, key=lambda one: -SORT_KEYS[key](one.total))
