"""Statistics of agents, from workers of any version."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.fleet.supervisor.metrics import RateMeter
from coordq.work.tasks.queues.worker_info import WorkerInfo, read_worker_info
from coordq.work.worker.agent_stats import AgentStats, summarize


def counts(succeeded: int = 0, failed: int = 0, worked_ms: int = 0, running: int = 0) -> Any:
    """The counts of one agent, as a worker sends them."""
    return {"succeeded": succeeded, "failed": failed, "worked_ms": worked_ms, "running": running}


def worker_info(*agents: tuple[str, str], **facts: Any) -> WorkerInfo:
    """The info of a worker with these agents, each with its role."""
    stored = {"started_ms": 1, "agents": [{"name": n, "role": r} for n, r in agents], **facts}
    return read_worker_info(json.dumps(stored).encode())


def by_name(*infos: WorkerInfo, rates: Any = None) -> dict[str, AgentStats]:
    """The statistics by agent."""
    return {one.name: one for one in summarize(infos, rates)}


def test_counts_of_all_workers_are_summed() -> None:
    """The mean is that of runs, not of workers."""
    seen = by_name(
        worker_info(("ada", "critic"), by_agent={"ada": counts(3, 1, 400, 2)}),
        worker_info(
            ("ada", "critic"), ("bob", ""), by_agent={"ada": counts(96, 0, 9600), "bob": counts(1)}
        ),
    )

    ada = seen["ada"]
    assert (ada.roles, ada.workers, ada.running) == (("critic",), 2, 2)
    assert (ada.succeeded, ada.failed, ada.success_percent, ada.mean_ms) == (99, 1, 99.0, 100.0)
    assert (seen["bob"].workers, seen["bob"].roles, seen["bob"].mean_ms) == (1, (), 0.0)


def test_an_agent_without_runs_has_no_rate() -> None:
    """Neither 100 % nor 0 %."""
    idle = by_name(worker_info(("ada", "critic"), by_agent={}))["ada"]

    assert (idle.workers, idle.succeeded) == (1, 0)
    assert (idle.success_percent, idle.mean_ms) == (None, None)


def test_different_roles_are_all_listed() -> None:
    """An agent may have two during a rolling update."""
    seen = by_name(
        worker_info(("ada", "writer"), by_agent={}), worker_info(("ada", "critic"), by_agent={})
    )

    assert seen["ada"].roles == ("critic", "writer")


JUNK = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["ada", "name", "role", "succeeded"]), inner, max_size=3)
    ),
    max_leaves=8,
)


@pytest.mark.integration
@given(
    st.lists(st.fixed_dictionaries({}, optional={"agents": JUNK, "by_agent": JUNK}), max_size=3),
    st.fixed_dictionaries({}, optional={"agents": JUNK}),
)
def test_invalid_infos_do_no_harm(stored: list[dict[str, Any]], rates: dict[str, Any]) -> None:
    """Anybody may write to Redis."""
    infos = [worker_info(**facts) for facts in stored]
    meter = RateMeter()
    for at in (0.0, 5.0):
        meter.update(at, {}, dict(zip("abc", infos, strict=False)))

    for one in summarize(infos, rates):
        assert one.workers >= 1
        assert min(one.succeeded, one.failed, one.running, one.worked_ms) >= 0


def test_the_last_minute_is_measured_by_agent() -> None:
    """Over all workers; runs from before the first look do not count."""
    meter = RateMeter()
    before = {
        "w1": worker_info(("ada", ""), by_agent={"ada": counts(1000, 0, 10**6)}),
        "w2": worker_info(("ada", ""), ("bob", ""), by_agent={}),
    }
    meter.update(0, {}, before)

    facts = meter.update(
        5,
        {},
        {
            "w1": worker_info(("ada", ""), by_agent={"ada": counts(1020, 5, 10**6 + 500)}),
            "w2": worker_info(("ada", ""), ("bob", ""), by_agent={"ada": counts(25, 0, 500)}),
            "w3": worker_info(("ada", ""), by_agent={"ada": counts(7000)}),
        },
    )

    assert facts["agents"]["ada"] == {"ended_s": 10.0, "success_percent": 90.0, "mean_ms": 20.0}
    assert facts["agents"]["bob"] == {"ended_s": 0.0, "success_percent": None, "mean_ms": None}
    recent = by_name(*before.values(), rates=facts)["ada"].recent
    assert recent is not None
    assert (recent.ended_s, recent.success_percent, recent.mean_ms) == (10.0, 90.0, 20.0)


@pytest.mark.parametrize("now", [counts(3, 0, 30), counts()])
def test_a_restarted_worker_counts_from_zero(now: Any) -> None:
    """Also under the same name; and no rate is negative."""
    meter = RateMeter()
    meter.update(0, {}, {"w": worker_info(by_agent={"ada": counts(100, 5, 900)})})

    anew = meter.update(5, {}, {"w": worker_info(by_agent={"ada": now}, started_ms=2)})
    fallen = meter.update(10, {}, {"w": worker_info(by_agent={"ada": counts()}, started_ms=2)})

    assert anew["agents"]["ada"]["ended_s"] == now["succeeded"] / 5
    assert fallen["agents"]["ada"]["ended_s"] >= 0
