"""An operator lets held tasks go on with the new code, after seeing what that passes over."""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from coordq import Agent, Client, Context
from coordq.errors import Conflict
from coordq.testing import InProcessWorker, run_burst
from coordq.work.journal.resume._sync import api as resume_api
from tests.fixtures.commands import Shell
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, finish_task
from tests.work.replay.deploys.refunds import (
    PROBLEM,
    asking,
    asking_three,
    held_refund,
    held_with_open_waits,
    hold_all,
    paying,
)
from tests.work.replay.deploys.releases import begin, release, run
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

REJECTION = "the approval 'refund' (rejected by ann)"


@pytest.mark.quick
def test_a_resume_shows_what_it_passes_over_and_is_recorded(client: Client, shell: Shell) -> None:
    """Without a terminal it needs --yes, since it can pay a refund that was rejected."""
    handle = held_refund(client)
    shown = [f"Held because: {PROBLEM}.", f"REJECTIONS that may be passed over: {REJECTION}."]

    assert shell("resume", handle.id, "--dry-run").stdout.splitlines() == shown
    assert "add --yes" in shell("resume", handle.id).stderr
    assert handle.describe().held
    done = shell("resume", handle.id, "--yes", "--by", "eve")

    assert done.stdout.splitlines() == [*shown, f"{handle.id}\tready"]
    assert (client.stats().held, handle.describe().error) == (0, None)
    assert run(client, handle, paying).result == "paid without asking"
    (record,) = client.tasks.resumes(handle.id)
    assert (record.by, record.summary.splitlines()) == ("eve", shown)
    assert "resumed by eve at " in shell("show", handle.id).stdout
    events = ShardClient(client.engine).events()
    assert [event.detail for event in events if event.kind == "passed-over"] == ["eve"]
    assert shell("resume", handle.id, "--yes").exit_code == 5


@pytest.mark.quick
def test_show_lists_the_answers_among_all_kinds_of_waits(client: Client, shell: Shell) -> None:
    """An operator can see who has agreed, also after the task has ended."""

    async def handler(ctx: Context) -> None:
        await ctx.wait_approval("refund")
        await ctx.sleep(0)
        await ctx.wait_signal("paid")
        await ctx.wait_for(await ctx.spawn("helper"))

    def helper() -> list[int]:
        return [1]

    agent = Agent("clerk")
    agent.task(helper)
    handle = agent.task(handler).enqueue(client)
    with InProcessWorker(client, agent):
        wait_until(lambda: client.tasks.approvals(handle.id))
        client.tasks.approve(handle.id, by="ann")
        client.tasks.signal("paid", {"by": "card"}, ttl=60)
        handle.result(20)

    answers = ["the approval 'refund' (approved by ann)", "the signal 'paid' (received)"]
    assert json.loads(shell("show", handle.id, "--json").stdout)["answers"] == answers
    assert answers[0] in shell("show", handle.id).stdout


def test_code_that_asks_still_gets_the_rejection(client: Client) -> None:
    """A worker of the old release may be the one that takes the resumed task."""
    handle = held_refund(client)

    client.tasks.resume(handle.id)

    assert run(client, handle, asking).reason == "approval-rejected"


@pytest.mark.quick
def test_all_held_tasks_of_a_name_are_counted_and_resumed(client: Client, shell: Shell) -> None:
    """The one rejection among them stands out, with its id."""
    ids = sorted(client.tasks.enqueue("job").id for _ in range(5))
    hold_all(client, approved=4)

    lines = shell("resume", "--name", "job", "--dry-run").stdout.splitlines()
    assert lines[3:] == [
        "REJECTIONS that may be passed over:",
        f"  1 task: {REJECTION} ({ids[4]})",
        "Answers that may be passed over:",
        "  4 tasks: the approval 'refund' (approved by bob)",
    ]
    resumed = shell.json("resume", "--name", "job", "--yes")

    assert sorted((one["id"], one["state"]) for one in resumed) == [(one, "ready") for one in ids]
    assert shell("resume", "--name", "job").exit_code == 3
    assert shell("resume").exit_code == 2


@pytest.mark.usefixtures("impatient")
def test_an_answer_after_the_preview_is_not_passed_over_unseen(client: Client) -> None:
    """Redis keeps it beside the journal, and the version of the task stays the same."""
    handle = held_with_open_waits(client)
    before = client.tasks.preview_resume(handle.id)
    assert before.open_waits == ("the approval 'money'", "the approval 'risk'")

    client.tasks.reject(handle.id, key="money", by="ann")

    with pytest.raises(Conflict, match="changed since its preview"):
        client.tasks.resume(handle.id, expected_digest=before.digest)
    after = client.tasks.preview_resume(handle.id)
    assert after.rejections == ("the approval 'money' (rejected by ann)",)
    assert after.answers == ("the approval 'legal' (approved by bob)",)
    client.tasks.resume(handle.id, expected_digest=after.digest)
    assert run(client, handle, paying).state == "succeeded"
    assert client.tasks.approvals() == []


@pytest.mark.usefixtures("impatient")
def test_an_answer_after_the_resume_holds_the_task_again(client: Client) -> None:
    """Its waits have stayed open, so the old code could still finish it."""
    handle = held_with_open_waits(client)
    client.tasks.resume(handle.id)

    client.tasks.approve(handle.id, key="money")

    assert run(client, handle, paying).held
    client.tasks.approve(handle.id, key="risk")
    assert run(client, handle, asking_three).result == "paid"


def typed_and_spawning(done: list[str], result: Any, text: str) -> Callable[..., Any]:
    """Returns a handler whose step has the type of `result`, and whose child has this text."""

    def rate() -> Any:
        done.append("rate")
        return result

    rate.__annotations__ = {"return": type(result)}

    async def handler(ctx: Context) -> Any:
        rating = await ctx.step("rate", rate)
        await ctx.spawn("other", {"text": text}, key="child")
        await ctx.wait_approval("ok")
        return rating

    return handler


def test_a_step_that_no_longer_fits_runs_again_and_a_child_is_kept(client: Client) -> None:
    """What comes after the step is still used, since the code asks for it."""
    done: list[str] = []
    handle = begin(client, typed_and_spawning(done, "good", "old"))
    client.tasks.approve(handle.id)
    children = client.tasks.children(handle.id)
    new = typed_and_spawning(done, 5, "new")

    run(client, handle, new)
    preview = client.tasks.preview_resume(handle.id)
    assert preview.repeated_steps == ("the step 'rate'",)
    assert (preview.outcomes, preview.kept_children) == (("the child 'child'",), ())
    client.tasks.resume(handle.id)

    assert run(client, handle, new).result == 5
    assert (done, client.tasks.children(handle.id)) == (["rate", "rate"], children)


def test_a_changed_child_is_kept_as_it_was_spawned(client: Client) -> None:
    """Nothing else is passed over for it."""
    handle = begin(client, typed_and_spawning([], 5, "old"))
    client.tasks.approve(handle.id)
    new = typed_and_spawning([], 5, "new")
    run(client, handle, new)

    preview = client.tasks.preview_resume(handle.id)
    client.tasks.resume(handle.id)

    assert (preview.kept_children, preview.answers) == (("the child 'child'",), ())
    assert run(client, handle, new).result == 5
    assert [child.args for child in client.tasks.list(name="other")] == [{"text": "old"}]


def test_a_held_clean_up_can_be_resumed(client: Client) -> None:
    """It still ends as cancelled. A retry only tries it again, and a rewind is refused."""
    done: list[str] = []

    async def new(ctx: Context) -> None:
        try:
            await ctx.wait_approval("ok")
        finally:
            await ctx.step("delete", done.append, "delete")

    async def old(ctx: Context) -> None:
        await ctx.step("create", str, "sandbox")
        await new(ctx)

    handle = begin(client, old)
    handle.cancel()
    assert run(client, handle, new).held
    assert "ends it without them. It is held" in client.tasks.why(handle.id)
    with pytest.raises(Conflict, match="has to stop"):
        client.tasks.retry(handle.id, from_step="create")
    assert client.tasks.retry(handle.id).cancel_requested

    client.tasks.resume(handle.id)

    assert (run(client, handle, new).state, done) == ("cancelled", ["delete"])


def test_a_resume_waits_for_a_worker_that_is_trying_the_task(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only that run may write to the journal. Its try does not spoil the preview."""
    handle = held_refund(client)
    digest = client.tasks.preview_resume(handle.id).digest
    error = client.tasks.retry(handle.id).error
    claim = claim_task(client)

    monkeypatch.setattr(resume_api, "TRY_S", 0)
    with pytest.raises(Conflict, match="a worker is trying it"):
        client.tasks.resume(handle.id)
    monkeypatch.setattr(resume_api, "TRY_S", 600)
    with ThreadPoolExecutor() as pool:
        resumed = pool.submit(client.tasks.resume, handle.id, expected_digest=digest)
        finish_task(client, claim, "hold", error)

    assert (resumed.result().state, resumed.result().held) == ("ready", False)


def test_resumes_that_race_with_each_other_and_with_workers_count_once(client: Client) -> None:
    """Each task gets one entry, and the indexes and counters stay right."""
    handles = [client.tasks.enqueue("job") for _ in range(8)]
    hold_all(client)

    def resume_all() -> int:
        resumed = 0
        for handle in handles:
            with suppress(Conflict):
                client.tasks.resume(handle.id)
                resumed += 1
        return resumed

    with ThreadPoolExecutor() as pool:
        operators = [pool.submit(resume_all) for _ in range(3)]
        run_burst(client, release(paying))
    late = resume_all()  # after a freeze, all operators may have given up on a worker's try
    run_burst(client, release(paying))

    assert sum(operator.result() for operator in operators) + late == len(handles)
    assert {len(client.tasks.resumes(handle.id)) for handle in handles} == {1}
    assert {handle.describe().state for handle in handles} == {"succeeded"}
    ShardClient(client.engine).audit()
