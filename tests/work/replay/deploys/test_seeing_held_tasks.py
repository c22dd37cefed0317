"""Whoever looks at a held task, or at something that waits for it, learns why and how to go on."""

from __future__ import annotations

import pytest

import coordq
from coordq import Client, Context, Flow
from coordq.base.ids import shard_of
from coordq.errors import WaitTimeout
from coordq.interfaces.checks.inspection import Inspection
from coordq.interfaces.checks.task_checks import check_tasks
from coordq.interfaces.cli.views.tasks import summary_line
from coordq.interfaces.policy.reporting import public_task_error
from coordq.testing import run_burst
from tests.fixtures.commands import Shell
from tests.work.replay.deploys.refunds import PROBLEM, held_refund, hold_all
from tests.work.replay.deploys.releases import problem_of, run
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def test_each_view_says_what_did_not_fit(client: Client, shell: Shell) -> None:
    """None of them shows an ordinary task that is due in a year."""
    handle = held_refund(client, total_timeout="2h")
    task = handle.describe()
    assert task.error is not None
    code = f"release {task.error['release']}"

    why = client.tasks.why(handle.id)
    assert why.startswith(f"It is held, because the code of {code} does not match its journal.")
    for words in (PROBLEM, f"coordq resume {handle.id}", "--from STEP", "total timeout passes in"):
        assert words in why

    shown = shell("show", handle.id).stdout
    assert "state\theld" in shown
    assert PROBLEM in shown
    assert "due in" not in shown
    assert task.due_in_ms is None

    _, row = shell("list").stdout.splitlines()
    assert (row.split("\t")[1], row.split("\t")[-1]) == ("held", PROBLEM)

    (warning,) = check_tasks(Inspection(client))
    assert warning.grade == "warn"
    assert f"job has 1 held task, such as {handle.id} ({code}): {PROBLEM}." in warning.message
    assert "1 scheduled (1 held)" in summary_line(client.stats())

    with pytest.raises(WaitTimeout, match=f"It is held.*`coordq why {handle.id}`"):
        handle.result(0)


def test_a_caller_over_the_network_does_not_learn_the_problem(client: Client) -> None:
    """It names steps and people."""
    error = public_task_error(held_refund(client).describe())

    assert error is not None
    assert error.message.startswith("The task is held (journal-mismatch). The server's log has")


def test_whatever_waits_for_a_held_task_names_it(client: Client) -> None:
    """A grandparent, a dependent task and a flow would otherwise seem to wait for ordinary work."""
    family = coordq.Agent("family")

    @family.task
    async def ancestor(ctx: Context, depth: int) -> None:
        child = ctx.spawn("ancestor", {"depth": depth - 1}) if depth else ctx.spawn("job")
        await ctx.wait_for(await child)

    top = client.tasks.enqueue("ancestor", {"depth": 1})
    run_burst(client, family)
    (job,) = client.tasks.list(name="job")
    dependent = client.tasks.enqueue("other", depends_on=[top])
    flow = Flow("refunds")
    flow.task("unknown")
    flow.task("job")
    flow_id = client.flows.run(flow).id
    hold_all(client)

    for waiter in (top, dependent):
        why = client.tasks.why(waiter.id)
        assert f"for the held task {job.id} (job). About that task: It is held" in why
    assert "waits for its node job: It is held" in client.tasks.why(flow_id)


@pytest.mark.parametrize("shards", [1, 2])
def test_held_tasks_are_listed_and_cancelled_without_reading_others(
    redis_url: str, namespace: str, shell: Shell, shards: int
) -> None:
    """A task that a worker is trying is among them, and the filters of times ignore the try."""
    with coordq.connect(f"{redis_url}?shards={shards}", namespace=namespace) as client:
        tasks = client.tasks
        tasks.enqueue_many([("job", {})] * 50, delay=60)
        ids = [tasks.enqueue(name).id for name in ("job", "job", "job", "other")]
        shard_clients = [ShardClient(client.engine, number) for number in range(shards)]
        for task_id in ids:
            claim = tasks.claim(task_id, me="hand")
            shard_clients[shard_of(task_id)].finish_one(claim, "hold")
        until = shard_clients[0].now_ms() / 1000 + 0.002
        tried = shard_clients[shard_of(ids[0])]
        tried.make_due(ids[0])
        tried.promote()

        first = tasks.list(state="held", limit=3)
        rest = tasks.list(state="held", cursor=first.cursor)
        assert sorted(task.id for task in first + rest) == sorted(ids)
        assert tasks.list(state="held").scanned == client.stats().held == 4
        assert tasks.count(state="held", name="job", until=until).count == 3

        words = ("cancel", "--state", "held", "--name", "job")
        assert "Cancel " in shell(*words).stderr
        assert shell.json(*words, "--dry-run", "--yes")["count"] == 3
        assert shell.json(*words, "--yes") == {"cancelled": 3}
        assert [task.id for task in tasks.list(state="held")] == ids[3:]
        assert tasks.count(state="scheduled", name="job").count == 50


def test_the_problem_has_no_secret_of_the_task(client: Client) -> None:
    """It names the call that the handler has made, and `why` prints it."""

    async def asking(ctx: Context, api_key: str) -> None:
        await ctx.wait_approval("refund", proposal=len(api_key))

    async def failing(ctx: Context, api_key: str) -> None:
        try:
            int(api_key)
        except ValueError:
            await ctx.step(f"report {api_key}", str, "failed")

    handle = client.tasks.enqueue("job", {"api_key": "sk-0123456789"})
    run(client, handle, asking)
    client.tasks.approve(handle.id)

    problem = problem_of(run(client, handle, failing))

    assert "while it handled ValueError" in problem
    assert "sk-0123456789" not in problem
