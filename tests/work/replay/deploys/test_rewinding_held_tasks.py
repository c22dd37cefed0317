"""A held task can run again from one of its steps, although it has not ended."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq import Client, Context, Flow
from coordq.errors import Conflict
from coordq.testing import run_burst
from tests.fixtures.commands import Shell
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, finish_task
from tests.work.replay.deploys.refunds import (
    asking_three,
    held_refund,
    held_with_open_waits,
    hold_all,
    paying,
)
from tests.work.replay.deploys.releases import release, run
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


async def delegating(ctx: Context) -> None:
    """An old release with a child that no worker knows."""
    await ctx.step("check", str, "checked")
    await ctx.spawn("other")
    await ctx.wait_approval("refund")


@pytest.mark.usefixtures("impatient")
def test_its_open_waits_and_kept_answers_are_shown_and_withdrawn(client: Client) -> None:
    """All three approvals are asked anew, and an answer to an old request is refused."""
    handle = held_with_open_waits(client)
    client.tasks.reject(handle.id, key="money", by="ann")
    (old_request,) = client.tasks.approvals()

    preview = client.tasks.preview_retry(handle.id, from_step="check")
    task = client.tasks.retry(handle.id, from_step="check", expected_version=preview.version)

    assert preview.waits == ("approval legal (approved by bob)",)
    assert preview.withdrawn_waits == ("approval risk", "approval money (rejected by ann)")
    assert (task.state, task.held, task.error) == ("ready", False, None)
    assert client.tasks.approvals() == []
    ShardClient(client.engine).audit()
    assert run(client, handle, asking_three).state == "suspended"
    assert len(client.tasks.approvals()) == 3
    with pytest.raises(Conflict):
        client.tasks.approve(handle.id, request=old_request.id)


def test_all_held_tasks_of_a_name_are_rewound(client: Client, shell: Shell) -> None:
    """One of them is ready to be tried again. Each has a key, and they fill their queue."""
    handles = [client.tasks.enqueue("job", unique=f"refund-{number}") for number in range(4)]
    hold_all(client)
    client.queues.set("default", max_backlog=1)
    client.tasks.retry(handles[0].id)
    words = ("retry", "--state", "held", "--name", "job", "--from", "check")

    assert "  4 tasks: approval refund (rejected by ann)" in shell(*words, "--dry-run").stdout
    assert "Rewind 4 tasks?" in shell(*words).stderr
    assert [one["state"] for one in shell.json(*words, "--yes")] == ["ready"] * 4

    ShardClient(client.engine).audit()
    run_burst(client, release(paying))
    assert {handle.describe().result for handle in handles} == {"paid without asking"}
    assert shell("retry", "--name", "job").exit_code == 2


def test_a_client_that_waits_for_the_task_is_still_told(client: Client) -> None:
    """The task has had no end of which it could have heard."""
    handle = held_refund(client)
    shard = ShardClient(client.engine)
    key = shard.key(f"t:{handle.id}")

    def reply_to() -> bytes:
        return bytes(shard.execute("GET", key).split(b" ")[6])

    with ThreadPoolExecutor() as pool:
        result = pool.submit(handle.result, 60)
        wait_until(lambda: reply_to() != b"-")
        client.tasks.retry(handle.id, from_step="check")
        assert reply_to() != b"-"
        run(client, handle, paying)

    assert result.result() == "paid without asking"


def test_the_flow_of_a_held_node_goes_on_without_its_dropped_child(client: Client) -> None:
    """The flow is still running when the child is cancelled."""
    flow = Flow("refunds")
    flow.task("job")
    handle = client.flows.run(flow)
    run_burst(client, release(delegating))
    (node,) = client.tasks.list(name="job")
    client.tasks.approve(node.id)
    run_burst(client, release(paying))

    client.tasks.retry(node.id, from_step="check")
    run_burst(client, release(paying))

    assert handle.describe().state == "succeeded"


def test_a_try_while_its_children_stop_does_not_spoil_a_rewind(client: Client) -> None:
    """The children are cancelled by then, so a refusal would leave the task without them."""
    handle = client.tasks.enqueue("job")
    run(client, handle, delegating)
    client.tasks.approve(handle.id)
    run(client, handle, paying)
    child = claim_task(client, "other")

    with ThreadPoolExecutor() as pool:
        rewound = pool.submit(client.tasks.retry, handle.id, from_step="check")
        wait_until(lambda: client.tasks.get(child.id).cancel_requested)
        run(client, handle, paying)
        finish_task(client, child, "cancelled")

    assert not rewound.result().held
    assert run(client, handle, paying).result == "paid without asking"
