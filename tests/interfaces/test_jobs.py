"""The job of a first task, on the command line and over HTTP."""

from __future__ import annotations

import pytest

from coordq import Agent, Client, Context
from coordq.interfaces.policy.job_stream import describe_item
from coordq.testing import InProcessWorker, run_burst
from tests.fixtures.commands import Shell
from tests.interfaces.http.api_setup import bearer, problem, served

lead, writer = Agent("lead"), Agent("writer")


@lead.task(name="chat", result_ttl=60)
async def start_team(ctx: Context) -> None:
    ctx.spend(21)
    await ctx.client.tasks.enqueue("draft")
    await ctx.client.tasks.enqueue("add", delay="1h")


@writer.task
async def draft(ctx: Context) -> None:
    await ctx.step("write", ctx.spend, 4300, model="large")
    await ctx.wait_approval("publish", proposal="a poem")


def start_job(client: Client, tenant: str | None = None) -> str:
    handle = client.tasks.enqueue("chat", tenant=tenant)
    run_burst(client, lead, writer)
    return handle.id


@pytest.mark.parametrize("has_expired", [False, True])
def test_show_has_the_cost_and_the_unfinished_tasks(
    client: Client, shell: Shell, *, has_expired: bool
) -> None:
    job_id = start_job(client)
    (member,) = client.tasks.list(name="draft")
    if has_expired:
        client.tasks.purge_results()

    shown = shell("show", job_id).stdout
    job = shell.json("show", job_id)["job"]

    assert "cost: 4,321 units\n    writer with large: 4,300 units\n    lead: 21 units" in shown
    assert "unfinished: 2 other tasks" in shown
    assert f"{member.id}  draft  suspended" in shown
    assert (job["bill"]["cost"], job["unfinished"]) == (4321, 2)
    assert shell.json("show", member.id)["job_id"] == job_id
    assert f"coordq approve {member.id}" in shell("task", "approvals", job_id).stdout
    assert f"coordq approve {member.id}" in " ".join(shell("why", job_id).stdout.split())


def test_the_stream_of_a_job_masks_secrets_in_messages(client: Client, shell: Shell) -> None:
    agent = Agent("guard")

    @agent.on("login")
    async def log_in(api_key: str) -> None:
        assert api_key == "sk-hidden"

    @agent.task
    async def pass_on(ctx: Context, api_key: str) -> None:
        await ctx.publish("login", {"api_key": api_key})

    with InProcessWorker(client, agent):
        job_id = pass_on.enqueue(client, "sk-hidden").id
        shown = [shell("result", "--job", job_id, *more).stdout for more in ([], ["--json"])]
    (item,) = [one for one in client.jobs.get(job_id).stream(timeout=20) if one.message]

    for text in (*shown, str(describe_item(item))):
        assert "api_key" in text
        assert "sk-hidden" not in text


def test_a_task_that_has_caused_nothing_shows_no_job(client: Client, shell: Shell) -> None:
    assert "job" not in shell.json("show", client.tasks.enqueue("add").id)


def test_cancel_points_to_the_job_and_cancels_it(client: Client, shell: Shell) -> None:
    job_id = start_job(client)

    assert f"`coordq cancel --job {job_id}`" in shell.line("cancel", job_id)
    assert shell.line("cancel", "--job", "--dry-run", job_id) == "would cancel 1 job"
    assert shell("cancel", "--job", "--force", job_id).exit_code == 2
    assert client.jobs.get(job_id).status().cancel_reason is None
    assert shell("cancel", "--job", "--reason", "too dear", job_id).exit_code == 0

    run_burst(client, lead, writer)
    assert client.jobs.get(job_id).status().unfinished == 0
    assert "cancelled: too dear" in shell("show", job_id).stdout


@pytest.mark.integration
async def test_a_token_sees_a_job_as_it_sees_its_tasks(client: Client, url: str) -> None:
    job_id, foreign_id = start_job(client, "acme"), start_job(client, "beta")
    client.tasks.purge_results()

    async with served(url) as (http, _):
        whole = (await http.get(f"/tasks/{job_id}/job")).json()
        own = (await http.get(f"/tasks/{job_id}/job", headers=bearer("acme"))).json()
        foreign = await http.post(f"/tasks/{foreign_id}/job/cancel", headers=bearer("acme"))
        cancelled = await http.post(f"/tasks/{job_id}/job/cancel", headers=bearer("acme"))

    assert {task["name"] for task in whole["tasks"]} == {"draft", "add"}
    assert [task["approvals"][0]["key"] for task in whole["tasks"] if "approvals" in task] == [
        "publish"
    ]
    assert [(one["agent"], one["model"]) for one in whole["costs"]] == [
        ("writer", "large"),
        ("lead", ""),
    ]
    assert (own["cost"], own["unfinished"]) == (4321, 2)
    assert [task["name"] for task in own["tasks"]] == ["add"]
    assert [one["task"] for one in own["costs"]] == ["chat"]
    assert problem(foreign) == (404, "task-not-found")
    assert cancelled.json()["cancelled"] is True
    assert client.jobs.get(foreign_id).status().cancel_reason is None
