"""Past success at similar tasks counts in recommendations and in claims."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.coordination.memory.services import WorkRecorder
from coordq.coordination.memory.work_history.claim_preference import preferences, set_preference
from coordq.coordination.plans.services import PlanSnapshotter
from coordq.engine import agent_keys, keys
from coordq.fleet.agents._sync.selection import update_directory
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.track_record import (
    RETRY_AFTER_MS,
    TrackRecord,
    better_agents,
    experience_by_agent,
)
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls import claim as claims
from tests.coordination.memory.work_history_support import (
    claim,
    prefer,
    record_all,
    root,
    run,
    run_round,
)
from tests.coordination.memory.work_history_support import client_fixture as client_fixture  # noqa: PLC0414 - a fixture
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def build_records(client: Client) -> None:
    """Ada and Bob are equally good in all, but at different tasks."""
    for agent, good, bad in (("ada", "deploy_api", "review"), ("bob", "review", "deploy_api")):
        run(client, agent, good, "ssss")
        run(client, agent, bad, "ffff")


def ask_in_vain(client: Client, agent: str, **options: Any) -> None:
    """The agent finds no task, and counts as idle until it gets one."""
    assert client.tasks.claim(me=agent, **options) is None
    client.engine.execute(0, "PERSIST", agent_keys.claim_idle(root(client), agent))


@pytest.mark.parametrize("source", ["events", "leader"])
def test_recommendations_count_similar_tasks_and_say_so(client: Client, source: str) -> None:
    """Nobody has run these two tasks yet. Eight runs outweigh any difference in speed."""
    build_records(client)
    build_records(client)
    for agent in ("ada", "bob", "new"):
        client.agents.register(agent, tasks=["deploy_web"], ttl=600)
    if source == "leader":
        client.memory.add("any entry")
        record_all(client)
        client.engine.execute(0, "DEL", keys.events(root(client)))

    best = client.agents.recommend("deploy_web")[0]
    assert best.agent.name == "ada"
    assert "at similar tasks (deploy_api) it succeeded in 8 of its last 8" in best.reasons
    assert client.agents.recommend(similar_to="review_docs")[0].agent.name == "bob"


@pytest.mark.parametrize("options", [{}, {"priority": "high"}, {"priority": "low", "tenant": "a"}])
def test_the_better_agent_gets_the_task(client: Client, options: dict[str, Any]) -> None:
    """The worse one asks first. It gets other tasks, and this kind once the better one is busy."""
    build_records(client)
    prefer(client, 10)
    ask_in_vain(client, "ada")
    for name in ("deploy_api", "deploy_api", "review"):
        client.tasks.enqueue(name, **options)

    assert claim(client, "bob").name == "review"
    assert client.tasks.claim(me="bob") is None
    assert claim(client, "ada").name == claim(client, "bob").name == "deploy_api"


@pytest.mark.quick
def test_no_task_and_no_newcomer_starves(client: Client) -> None:
    """The better agent seems idle, but never claims again."""
    build_records(client)
    prefer(client, 10)
    ask_in_vain(client, "ada")
    run(client, "new", "deploy_api", "f")
    prefer(client, 0.2)
    run(client, "new", "deploy_api", "f")
    client.tasks.enqueue("deploy_api")

    assert client.tasks.claim(me="bob", wait=60) is not None


@pytest.mark.parametrize("other", [{"queues": ["other"]}, {"names": ["other"]}])
def test_nobody_waits_for_one_that_would_not_take_it(client: Client, other: dict[str, Any]) -> None:
    """The better agent is idle, but asks for other tasks."""
    build_records(client)
    prefer(client, 10)
    ask_in_vain(client, "ada", **other)

    assert run(client, "bob", "deploy_api", "s")


def test_a_worker_that_leaves_a_task_wakes_others_once(client: Client) -> None:
    """It is told when to claim again, and does not keep waking itself."""
    build_records(client)
    prefer(client, 10)
    ask_in_vain(client, "ada")
    client.tasks.enqueue("deploy_api")
    marker, woken = keys.marker(root(client), "default", "deploy_api"), []
    client.engine.execute(0, "DEL", marker)
    for nonce in "12":
        request = claims.ClaimRequest("bob/0.0:a", nonce, 5, "default", " deploy_api ")
        result = client.engine.run(claims.claim(0, request))
        woken.append(client.engine.execute(0, "DEL", marker))

    assert (result.claims, result.more, woken) == ((), False, [1, 0])
    assert result.next_due_ms


def test_workers_leave_tasks_to_the_better_agent(client: Client) -> None:
    """Two workers host different agents for one task; without the preference they take turns."""
    good, bad = coordq.Agent("good", role="ops"), coordq.Agent("bad", role="ops")

    @good.task(name="deploy")
    async def succeed() -> str:
        return "good"

    @bad.task(name="deploy", max_attempts=1)
    async def fail() -> str:
        raise RuntimeError

    def deploy() -> bool:
        task = client.tasks.enqueue("deploy")
        wait_until(lambda: task.describe().state.ended)
        return bool(task.describe().result == "good")

    def both_have_run() -> bool:
        deploy()
        return [len(one.outcomes) >= 3 for one in client.memory.track_records()] == [True, True]

    with InProcessWorker(client, good), InProcessWorker(client, bad):
        wait_until(both_have_run)
        prefer(client, 10)
        wait_until(deploy)

        assert all(deploy() for _ in range(10))


@pytest.mark.parametrize(
    ("outcomes", "age_ms", "waits"),
    [("fff", 0, True), ("ff", 0, False), ("fff", RETRY_AFTER_MS, False), ("sssssssssf", 0, False)],
)
def test_only_a_clear_and_recent_difference_counts(
    outcomes: str, age_ms: int, *, waits: bool
) -> None:
    """Chance does not decide, and a worse agent gets a new try."""
    records = [TrackRecord("ada", "x", "s" * 10, 0), TrackRecord("bob", "x", outcomes, 0)]

    better = better_agents(experience_by_agent(records, "x"), now_ms=age_ms, limit=8)
    assert better == ({"bob": ["ada"]} if waits else {})


def test_a_fleet_without_memory_stores_nothing_for_it(client: Client) -> None:
    """Claims, recommendations and the leader write no key of this part."""
    build_records(client)
    client.agents.recommend("review")
    run_round(client, WorkRecorder())
    run_round(client, PlanSnapshotter())

    for prefix in ("claim-", "recorder", "track-", "memory"):
        assert not client.engine.execute(0, "KEYS", f"{root(client)}{prefix}*")


def test_a_registered_agent_outside_workers_leaves_tasks_under_its_own_name(client: Client) -> None:
    """Without a worse agent, no preference is left in Redis."""
    for agent in ("ada", "bob"):
        client.agents.register(agent, ttl=600)
    records = [TrackRecord("ada", "deploy", "s" * 8, 1), TrackRecord("bob", "deploy", "f" * 8, 1)]
    update_directory(client.engine, directory := Directory())

    fields = preferences(records, directory, now_ms=1)

    assert fields == {"ada": "", "bob": " deploy=ada"}
    for stored in (fields, {}):
        client.engine.run(set_preference(1, 0, 500, stored))
    assert not client.engine.execute(0, "KEYS", f"{root(client)}claim-preference")
