"""Recommendations of agents: their order and the reasons."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.base.confidence_interval import wilson_interval
from coordq.fleet.agents.directory import AgentView
from coordq.fleet.agents.recommend import Recommendation, recommend
from coordq.fleet.agents.track_record import TrackRecord, experience_by_agent

ROUNDING = 1e-12


def agent(name: str, **given: Any) -> AgentView:
    """An idle agent on one worker, without any runs."""
    facts: dict[str, Any] = {
        "name": name,
        "state": "hosted",
        "role": "",
        "capabilities": frozenset(given.pop("can", ())),
        "tasks": frozenset(),
        "persona": {},
        "interests": "",
        "zones": (),
        "max_concurrency": 0,
        "weight": 1.0,
        "stand_ins": (),
        "stand_in": None,
        "workers": ("w1",),
        "running": 0,
        "slots": 8,
        "load": 0.0,
        "succeeded": 0,
        "failed": 0,
        "worked_ms": 0,
        "version": 1,
        "created_ms": 0,
        "changed_ms": 0,
        "offline_since_ms": 0,
    }
    return AgentView(**facts | given)


def names(found: list[Recommendation]) -> list[str]:
    """The names, in order."""
    return [one.agent.name for one in found]


def test_idle_agents_come_first() -> None:
    """Ties are sorted by name."""
    views = [agent("busy", load=0.9), agent("b"), agent("a"), agent("half", load=0.5)]

    assert names(recommend(views, 4)) == ["a", "b", "half", "busy"]
    assert names(recommend(views, 2)) == ["a", "b"]


def test_a_proven_success_rate_counts_for_more() -> None:
    """One success proves less than 196 of 200."""
    views = [
        agent("new"),
        agent("lucky", succeeded=1, worked_ms=1000),
        agent("proven", succeeded=196, failed=4, worked_ms=200_000),
        agent("poor", succeeded=50, failed=50, worked_ms=100_000),
    ]

    assert names(recommend(views, 4)) == ["proven", "poor", "lucky", "new"]


def test_preferred_capabilities_count_by_share() -> None:
    """Agents that lack them are not left out."""
    views = [agent("none"), agent("one", can={"pdf"}), agent("both", can={"pdf", "ocr"})]

    found = recommend(views, 3, preferred=frozenset({"pdf", "ocr"}))

    assert names(found) == ["both", "one", "none"]
    assert [one.reasons[0] for one in found] == [
        "has ocr, pdf",
        "has pdf and lacks ocr",
        "lacks ocr, pdf",
    ]


def test_an_open_breaker_excludes_and_a_half_open_one_halves_the_score() -> None:
    """However good the agent was before."""
    good = {"succeeded": 100, "worked_ms": 1000}
    views = [agent("open", **good), agent("trial", **good), agent("plain", load=0.2)]

    found = recommend(views, 3, breakers={"open": "open", "trial": "half-open"})

    assert names(found) == ["plain", "trial"]
    assert found[1].score == pytest.approx(
        0.5
        * sum(
            weight * part
            for weight, part in zip((0.3, 0.3, 0.25, 0.15), found[1].parts, strict=True)
        )
    )
    assert "half-open" in found[1].reasons[-1]


def test_reasons_have_the_numbers_behind_the_score() -> None:
    """In sentences."""
    slow = agent(
        "slow", running=3, load=0.375, succeeded=98, failed=2, worked_ms=120_000, workers=("a", "b")
    )
    fast = agent("fast", succeeded=10, worked_ms=5_000)
    out = agent("out", state="external", workers=(), slots=0, load=0.25)

    found = {one.agent.name: one for one in recommend([slow, fast, out], 3)}

    assert found["slow"].reasons == (
        "38% busy: it runs 3 tasks, its 2 workers can run 8",
        "98 of 100 runs succeeded: a rate of at least 93%",
        "takes 1.2s on average, the fastest 500ms",
    )
    assert found["fast"].reasons[-1] == "takes 500ms on average, the fastest"
    assert found["out"].reasons == (
        "25% busy, as it reports",
        "its overall success rate is not known yet",
    )
    assert found["slow"].to_json()["parts"]["speed"] == pytest.approx(0.417)


def test_reasons_do_not_deny_the_runs_that_they_count() -> None:
    """The runs of outside agents count, and a track record may be ahead of a worker's totals."""
    out = agent("out", state="external", workers=(), slots=0, succeeded=1)
    experience = experience_by_agent([TrackRecord("new", "deploy", "s", 1)], "deploy")

    found = recommend([out, agent("new")], 2, experience=experience)

    assert {one.agent.name: one.reasons[1:] for one in found} == {
        "out": ("1 of 1 run succeeded: a rate of at least 21%",),
        "new": (
            "its overall success rate is not known yet",
            "at similar tasks (deploy) it succeeded in 1 of its last 1",
        ),
    }


def test_without_candidates_the_answer_is_empty() -> None:
    """The caller decides what that means."""
    assert recommend([], 3) == []
    assert recommend([agent("a")], 3, breakers={"a": "open"}) == []


@given(st.integers(0, 500), st.integers(0, 500))
def test_the_success_rate_has_a_lower_bound(succeeded: int, failed: int) -> None:
    """Between 0 and the measured rate; it grows with each success."""
    runs = succeeded + failed
    bound, _ = wilson_interval(succeeded, runs)

    assert 0 <= bound <= (succeeded / runs if runs else 0) + ROUNDING
    assert wilson_interval(succeeded + 1, runs + 1)[0] > bound
    assert wilson_interval(succeeded, runs + 1)[0] <= bound + ROUNDING


def test_the_lower_bound_is_that_of_wilson() -> None:
    """Against values calculated by hand."""
    assert wilson_interval(3, 3)[0] == pytest.approx(0.4385, abs=1e-4)
    assert wilson_interval(98, 100)[0] == pytest.approx(0.9300, abs=1e-4)
    assert wilson_interval(0, 10)[0] == 0


def test_experience_names_the_three_most_similar_tasks() -> None:
    """A task counts if a quarter of all words are shared."""
    words = ["deploy", "api", "big", "cold", "dry"]
    records = [TrackRecord("ann", "_".join(words[:size]), "s", 0) for size in range(1, 6)]

    reason = experience_by_agent(records, "deploy")["ann"].describe()

    assert "(deploy, deploy_api, deploy_api_big, ...) it succeeded in 4 of its last 4" in reason
