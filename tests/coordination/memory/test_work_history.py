"""The memory answers for tasks, agents and plans, and helps agents that are blocked."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from click.testing import CliRunner

import coordq
from benchmarks.state import end_to_end
from coordq import Client
from coordq.base.ids import new_id
from coordq.coordination.memory.calls import BYTES_MAX
from coordq.coordination.memory.work_history._sync.task_summaries import read_summaries
from coordq.coordination.memory.work_history.recorder_settings import forget_summary, record
from coordq.coordination.plans.services import PlanSnapshotter
from coordq.engine import agent_keys, keys
from coordq.errors import Refused
from coordq.interfaces.cli.root import cli
from coordq.testing import InProcessWorker
from tests.coordination.memory.work_history_support import claim, record_all, root, run, run_round
from tests.coordination.memory.work_history_support import client_fixture as client_fixture  # noqa: PLC0414 - a fixture
from tests.servers import Server
from tests.waiting import wait_until


def test_it_knows_the_present_and_the_past_without_any_add(client: Client) -> None:
    """No supervisor runs, and nothing is copied into the memory."""
    for agent in ("ada", "bob"):
        client.agents.register(agent, ttl=600)
    _, failed = run(client, "bob", "deploy", "sf")
    client.tasks.enqueue("review")
    claim(client, "ada").progress(1, 4)
    memory = client.memory

    (running,) = memory.assignments()
    assert (running.task, running.agent) == ("review", "ada")
    assert running.to_json()["progress"]["fraction"] == 0.25
    assert memory.assignments("bob") == []
    assert [view.name for view in memory.free_agents()] == ["bob"]
    assert [(one.id, one.author) for one in memory.past_work("full cache")] == [(failed, "bob")]
    assert len(memory.past_work()) == 2
    assert memory.namespaces() == {}


def test_past_work_outlives_the_task_by_a_rule(client: Client) -> None:
    """While both exist, record and entry are one answer."""
    client.memory.set_rule("all", ["succeeded"], payloads=True)
    (task_id,) = run(client, "bob", "deploy", "s")
    record_all(client)
    (before,) = client.memory.past_work("shipped")
    client.engine.execute(0, "DEL", f"{root(client)}t:{task_id}")

    assert [one.id for one in client.memory.past_work("shipped")] == [before.id]


def test_a_rule_leaves_room_for_the_entries_of_agents(client: Client) -> None:
    client.memory.set_rule("all", ["succeeded"])
    client.memory.add("the first fact")
    run(client, "bob", "deploy", "s")
    client.engine.execute(0, "HSET", f"{root(client)}memory:totals", "bytes", BYTES_MAX * 95 // 100)

    with pytest.raises(Refused, match="delete a rule"):
        record_all(client)

    assert client.memory.add("the second fact").created


def test_past_work_outlives_the_task_without_a_rule(client: Client) -> None:
    """The last success and failure stay, without arguments, and no search finds them."""
    *_, succeeded, failed = ids = run(client, "bob", "deploy", "sfsf")
    record_all(client)
    assert len(client.memory.past_work()) == len(ids)
    client.engine.execute(0, "DEL", *(f"{root(client)}t:{one}" for one in ids))

    assert {one.id: (one.author, one.content) for one in client.memory.past_work("deploy")} == {
        succeeded: ("bob", "Task deploy succeeded"),
        failed: ("bob", "Task deploy failed: Exception: the cache is full"),
    }
    assert client.memory.search("deploy") == []


@pytest.mark.parametrize("source", ["record", "summary", "both", "rule"])
def test_past_work_can_be_forgotten(client: Client, source: str) -> None:
    """Neither the task's record nor a leader that was behind brings it back. Other work stays."""
    if source == "rule":
        client.memory.set_rule("failures")
    ids = succeeded, _ = run(client, "bob", "deploy", "sf")
    if source != "record":
        record_all(client)
    if source == "summary":
        client.engine.execute(0, "DEL", *(f"{root(client)}t:{one}" for one in ids))
    (found,) = client.memory.past_work("cache")

    assert client.memory.forget(found.id)
    record_all(client)

    assert [one.id for one in client.memory.past_work()] == [succeeded]
    assert not client.memory.forget(found.id)
    summaries = client.engine.execute(0, "HVALS", agent_keys.task_summaries(root(client)))
    assert b"cache" not in b"".join(summaries)


def test_a_forgotten_task_that_ends_again_is_past_work_again(client: Client) -> None:
    """An outcome is forgotten, and not the task."""
    (task_id,) = run(client, "bob", "deploy", "f")
    assert client.memory.forget(task_id)
    client.tasks.retry(task_id)
    claim(client, "bob").fail("the disk is full", retry=False)
    record_all(client)

    assert ["disk is full" in one.content for one in client.memory.past_work()] == [True]


def test_forget_tells_the_id_of_an_entry_from_the_uuid_of_a_task(client: Client) -> None:
    """The hash of one text in 262,144 has the form of such a UUID without its dashes."""
    entry = client.memory.add("fact 973422")
    assert coordq.uuid_to_id(entry.id)
    (task_id,) = run(client, "bob", "deploy", "f")

    assert client.memory.forget(entry.id)
    assert client.memory.forget(coordq.id_to_uuid(task_id))


@pytest.mark.integration
def test_a_full_redis_forgets_past_work(new_server: Callable[..., Server]) -> None:
    """The tombstone is a write that Redis would refuse if it came first."""
    server = new_server()
    with coordq.connect(server.url) as client:
        (task_id,) = run(client, "bob", "deploy", "f")
        record_all(client)
        server.config(maxmemory="1")
        assert client.memory.forget(task_id)
        server.config(maxmemory="0")

        assert client.memory.past_work() == []


def test_forget_of_an_unknown_task_finds_nothing(client: Client) -> None:
    """Also if its id names a shard that the fleet does not have."""
    assert not client.memory.forget(new_id())
    assert not client.memory.forget(new_id(1000))


def test_snapshots_outlive_their_plan(client: Client) -> None:
    """The leader takes one, and the next leader no second one within ten minutes."""
    with client.plans.open("release", me="ada") as plan:
        plan.add("docs", title="Write the guide")
        plan.sync()
        run_round(client, PlanSnapshotter())
        plan["docs"].update(status="done")
        plan.sync()
    run_round(client, PlanSnapshotter())
    assert client.memory.snapshot_plan("release").created
    client.plans.delete("release")

    found = client.memory.plan_snapshots("release")
    assert [one.data["items"]["docs"]["status"] for one in found] == ["done", "todo"]
    assert client.memory.search("release") == []


@pytest.mark.integration
def test_only_the_latest_snapshots_of_a_plan_are_kept(client: Client) -> None:
    """The leader's snapshots count too, and a busy plan does not displace a quiet one."""
    client.plans.open("quiet", me="ada").close()
    with client.plans.open("busy", me="ada") as plan:
        item = plan.add("docs")
        plan.sync()
        run_round(client, PlanSnapshotter())
        for progress in range(1, 27):
            item.update(progress=progress)
            plan.sync()
            client.memory.snapshot_plan("busy")

    found = client.memory.plan_snapshots("busy", limit=100)
    assert [one.data["items"]["docs"]["progress"] for one in found] == list(range(26, 2, -1))
    assert len(client.memory.plan_snapshots("quiet")) == 1


@pytest.mark.integration
def test_snapshots_that_are_taken_at_once_stay_within_the_limit(client: Client) -> None:
    """Each gets a place of its own in the order, and the list names exactly those that exist."""
    with client.plans.open("busy", me="ada") as plan:

        def take(_: int) -> None:
            plan.counter("rounds").add()
            plan.sync()
            client.memory.snapshot_plan("busy")

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(take, range(120)))

    key = f"{keys.root(client.namespace, 0)}memory:plan-snapshots"
    flat = client.engine.execute(0, "ZRANGE", key, 0, -1, "WITHSCORES")
    found = {one.id for one in client.memory.plan_snapshots("busy", limit=100)}
    assert {row.split()[0].decode() for row in flat[::2]} == found
    assert len(set(flat[1::2])) == len(found) == 24


@pytest.mark.long
def test_snapshots_of_many_plans_leave_room_for_other_entries(
    new_server: Callable[..., Server],
) -> None:
    """Together they would need more than the memory's share of this Redis."""
    with coordq.connect(new_server(maxmemory="8mb").url) as client:
        for name in map("plan-{}".format, range(5)):
            with client.plans.open(name, me="ada") as plan:
                for number in range(100):
                    plan.add(f"item-{number}", title="é" * 200)
                for _ in range(10):
                    plan.counter("rounds").add()
                    plan.sync()
                    client.memory.snapshot_plan(name)

        assert client.memory.add("a lesson", data={"log": "x" * 200_000}).created
        assert client.memory.plan_snapshots("plan-4")


def test_a_blocked_claim_gets_solutions_and_not_failures(client: Client) -> None:
    """Sixty failures fit the blocker as well, and so does another agent's own note."""
    solution = client.memory.add_solution("no space in the build cache", "Run prune first")
    client.memory.add("the cache is full", scope="agent:bob")
    client.memory.trace("t", ["the cache is full"], "red", success=False, duration_ms=1)
    for number in range(60):
        client.memory.add(f"the cache is full {number}", tags=["task-event"])
    client.tasks.enqueue("deploy")
    task = claim(client, "ada")

    assert task.progress(1, 2) == []
    assert [one.id for one in task.blocked("the cache is full", "")] == [solution.id]
    progress = client.memory.assignments()[0].progress
    assert progress
    assert (progress.done, progress.blockers[0]) == (1, "the cache is full")


def test_handlers_have_their_own_scope_and_get_solutions(client: Client) -> None:
    """A sync handler finds what an async one of its agent has noted; others do not."""
    agent = coordq.Agent("deployer")

    @agent.task
    async def learn(ctx: coordq.Context) -> int:
        await ctx.memory.add_solution("cache is full", "Prune it", scope="agent")
        return len(await ctx.blocked("full cache"))

    @agent.task
    def deploy(ctx: coordq.Context[Client]) -> list[Any]:
        ctx.progress(3, 4)
        (hint,) = ctx.blocked("full cache")
        (own,) = wait_until(
            lambda: [
                one
                for one in ctx.memory.assignments("deployer")
                if one.progress and one.progress.blockers
            ]
        )
        return [hint.content, hint.author, own.progress.done]

    with InProcessWorker(client, agent):
        assert client.tasks.enqueue("learn").result(60) == 1
        assert client.tasks.enqueue("deploy").result(60) == ["Prune it", "deployer", 3]
    assert client.memory.solutions("full cache") == []


def test_an_agent_in_a_shell_is_shown_solutions(client: Client, redis_url: str) -> None:
    """It cannot call `memory.solutions`, so reporting a blocker prints them."""
    client.memory.add_solution("quota", "wait")
    client.tasks.enqueue("review")
    words = ["task", "beat", claim(client, "ada").token, "--blocker", "quota"]

    for form in ([], ["--json"]):
        done = CliRunner().invoke(
            cli, ["--url", f"{redis_url}?ns={client.namespace}", *words, *form]
        )

        assert (done.exit_code, "wait" in done.output) == (0, True), done.output


@pytest.mark.long
def test_the_end_to_end_benchmark_runs(redis_url: str, namespace: str) -> None:
    """It checks by itself that a second client sees every step."""
    figures = end_to_end.measure(f"{redis_url}?ns={namespace}", tasks=3, entries=2)

    assert figures[f"{end_to_end.TITLE}, p95, ms"] > 0


def test_a_summary_has_no_error_of_a_later_run_and_outlives_a_late_forget(client: Client) -> None:
    """A task that was retried by hand is no outcome that could be forgotten in advance."""
    (task_id,) = run(client, "ada", "deploy", "f")
    client.tasks.retry(task_id)
    assert not client.memory.forget(task_id)
    claim(client, "bob").fail("another error", retry=False)
    record_all(client)

    first, second = sorted(read_summaries(client.engine), key=lambda one: one.data["version"])
    assert (first.content, "another error" in second.content) == ("Task deploy failed", True)

    client.engine.run(forget_summary(task_id, first.data["version"]))
    assert read_summaries(client.engine) == [second]


def test_a_summary_of_an_unknown_agent_has_no_author(client: Client) -> None:
    """The stored form has a dash in its place."""
    line = f'- deploy failed 1 ["{new_id()}", "default", "Task deploy failed", 3]'
    client.engine.run(record(1, 0, (b"", b"1-0"), (), (), summaries=[line]))

    assert [one.author for one in read_summaries(client.engine)] == [None]


def test_a_snapshot_of_a_large_plan_counts_what_it_leaves_out(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An entry has a limited size."""
    monkeypatch.setattr("coordq.coordination.plans._sync.memory_entry.ITEMS_BYTES_MAX", 1)
    with client.plans.open("release", me="ada") as plan:
        plan.update({"a": {}, "b": {}, "c": {}})

    data = client.memory.snapshot_plan("release").entry.data

    assert (list(data["items"]), data["left_out"]) == (["a"], 2)


@pytest.mark.parametrize(
    ("last_round_ms", "snapshots"),
    [(0, 1), (2, 0), (2**45, 1)],
    ids=["changed", "unchanged", "ahead"],
)
def test_the_leader_takes_snapshots_of_the_plans_that_changed_since_its_last_round(
    client: Client, caplog: pytest.LogCaptureFixture, last_round_ms: int, snapshots: int
) -> None:
    """After the clock went back it takes all. A damaged plan is logged, and harms no other."""
    damaged = f"damaged-{client.namespace}"  # each name is logged once in a process
    for name in (damaged, "release"):
        client.plans.open(name, me="ada").close()
        client.engine.execute(0, "HSET", f"{root(client)}plan:{name}", "updated", 1)
    client.engine.execute(0, "HSET", f"{root(client)}plan:{damaged}", "snapshot", "gone", "size", 9)
    client.memory.add("any entry")
    client.engine.execute(0, "HSET", f"{root(client)}recorder:cursors", "plans", last_round_ms)

    run_round(client, PlanSnapshotter())

    assert len(client.memory.plan_snapshots("release")) == snapshots
    assert (damaged in caplog.text) == bool(snapshots)
