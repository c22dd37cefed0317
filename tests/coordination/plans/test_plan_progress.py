"""The forecast of a plan, and why its milestones are at risk."""

from __future__ import annotations

import pytest

from coordq.coordination.plans.progress import ItemForecast, compute_plan_progress

NOW_MS = 1_000_000
CYCLE = "waits for items that wait for each other"


@pytest.mark.parametrize(
    ("first", "status", "reasons"),
    [
        (ItemForecast("done"), "on-time", ()),
        (ItemForecast("running", left_ms=20_000), "on-time", ()),
        (ItemForecast("todo", left_ms=50_000), "late", ("b is expected 20s after the date",)),
        (ItemForecast("todo"), "open", ("a has no estimate",)),
        (ItemForecast("failed", left_ms=1), "open", ("a has failed",)),
        (ItemForecast("blocked", waits_for=("a key",)), "open", ("a is blocked: a key",)),
        (ItemForecast("todo", left_ms=1, after=("x",)), "open", ("x is not in the plan",)),
        (ItemForecast("todo", after=("b",)), "open", (f"b {CYCLE}", f"a {CYCLE}")),
    ],
)
def test_a_milestone_says_why(first: ItemForecast, status: str, reasons: tuple[str, ...]) -> None:
    """Also when the cause is an item that it needs only indirectly. Not knowing is no risk."""
    items = {"a": first, "b": ItemForecast("todo", left_ms=30_000, after=("a",))}
    declared = {"beta": {"needs": ["b"], "by": NOW_MS + 60_000}}

    (found,) = compute_plan_progress(items, declared, now_ms=NOW_MS).milestones

    assert (found.status, found.reasons) == (status, reasons)
    assert found.at_risk == (reasons not in ((), ("a has no estimate",)))


def test_only_an_unfinished_milestone_is_missed_and_damaged_ones_are_skipped() -> None:
    """Any replica can write anything into the map."""
    declared: dict[str, object] = {key: {"needs": [key], "by": NOW_MS - 20_000} for key in "ab"}
    declared |= {"c": 3, "d": {"needs": [1], "by": 0}, "e": {"needs": [], "by": "x"}}
    items = {"a": ItemForecast("done"), "b": ItemForecast("todo")}

    reached, missed = compute_plan_progress(items, declared, now_ms=NOW_MS).milestones

    assert (reached.status, reached.at_risk) == ("reached", False)
    assert (missed.status, missed.reasons[0]) == ("missed", "its date passed 20s ago")


def test_progress_is_weighted_by_estimates() -> None:
    """Cancelled items do not count, and an empty plan has made no progress."""
    items = {
        "a": ItemForecast("done", estimate_ms=1000),
        "b": ItemForecast("running", 0.5, estimate_ms=3000, left_ms=1500),
        "c": ItemForecast("cancelled", estimate_ms=9000),
    }
    found = compute_plan_progress(items, {}, now_ms=NOW_MS)

    assert (found.done, found.total, found.fraction) == (1, 2, 0.625)
    assert found.expected_ms == NOW_MS + 1500
    assert compute_plan_progress({}, {}, now_ms=NOW_MS).fraction == 0
