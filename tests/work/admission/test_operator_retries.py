"""What an operator's retry is told when a task may not run again, and how it gets new options."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context, Flow, Reject
from coordq.errors import Conflict, DuplicateTask, InvalidInput, InvalidOption, NotFound, QueueFull
from coordq.testing import run_burst
from coordq.work.replay.spawn_calls import keep_tasks
from coordq.work.tasks._sync.budgets import set_budget
from coordq.work.tasks.dead_letters.calls import describe_kept
from tests.fixtures.commands import Shell
from tests.work.manual_worker import claim_task, claim_tasks, fail, finish_task, succeed
from tests.work.shard_client import ShardClient, error_body
from tests.work.tasks.retention.spawn_helpers import running_child

pytestmark = pytest.mark.usefixtures("shard")  # it audits the indexes afterwards


def dead_letter(client: Client, **options: Any) -> str:
    """Returns the id of a task that has failed."""
    task_id = client.tasks.enqueue("job", **options).id
    fail(client, claim_task(client))
    return task_id


def fill(client: Client) -> None:
    """Makes the queue `default` full."""
    client.queues.set("default", max_backlog=1)
    client.tasks.enqueue("other", on_full="force")


def test_a_retry_names_the_holder_of_its_key(client: Client) -> None:
    """It is accepted once that task has ended, and then holds the key itself."""
    dead = dead_letter(client, unique="k")
    holder = client.tasks.enqueue("job", unique="k").id

    with pytest.raises(DuplicateTask, match=f"task {holder} holds its unique key"):
        client.tasks.retry(dead)

    succeed(client, claim_task(client))
    client.tasks.retry(dead)
    assert client.tasks.enqueue("job", unique="k").id == dead


def test_a_retry_does_not_begin_a_new_period_of_its_key(client: Client, shard: ShardClient) -> None:
    """Retrying yesterday's report must not keep out that of today."""
    dead = dead_letter(client, unique="report", unique_for="1d")
    shard.execute("DEL", shard.key(f"unique:{client.tasks.get(dead).spec.unique}"))  # it expires

    client.tasks.retry(dead)
    assert client.tasks.enqueue("job", unique="report", unique_for="1d").id == dead
    succeed(client, claim_task(client))

    assert client.tasks.enqueue("job", unique="report", unique_for="1d").created


def test_a_requeue_says_what_it_has_kept(client: Client, shell: Shell) -> None:
    """Many tasks with one reason take one line."""
    first, second, third = (dead_letter(client) for _ in range(3))
    client.queues.set("default", max_backlog=1)

    output = shell("dead-letter", "requeue", first, second, third).stdout

    assert "requeued 1 dead letter\n" in output
    assert f"kept {second} and 1 more: its queue 'default' is full" in output


def test_a_requeue_keeps_the_order_in_which_tasks_were_enqueued(client: Client) -> None:
    """The later task of the key is shed, and so becomes a dead letter before the earlier one."""
    client.limits.set("account", ordered=True)
    first = client.tasks.enqueue("job", limits=["account:a"]).id
    client.queues.set("default", max_backlog=1)
    second = client.tasks.enqueue("job", limits=["account:a"], on_full="shed").id
    fail(client, claim_task(client))
    client.queues.set("default", max_backlog=0)

    assert client.dead_letters.requeue(second, first) == 2

    assert [claim.id for claim in claim_tasks(client, want=2)] == [first]


@pytest.mark.integration
def test_a_task_with_very_many_parents_is_retried_if_they_had_let_it_go(client: Client) -> None:
    """Its record lists only the first hundred, so the others cannot be checked."""
    parents = client.tasks.enqueue_many([("parent", {})] * 101)
    early, late = (client.tasks.enqueue("job", depends_on=parents) for _ in range(2))
    early.cancel()
    while claims := claim_tasks(client, "parent", want=200):
        for claim in claims:
            succeed(client, claim)
    late.cancel()

    assert client.tasks.retry(late.id).state == "ready"
    with pytest.raises(Conflict, match="too many to check"):
        client.tasks.retry(early.id)


def test_a_poisoned_task_is_retried_although_its_parent_is_gone(
    client: Client, shard: ShardClient
) -> None:
    """An agent outside workers has started it, so the parent had succeeded."""
    shard.audit_at_end = False
    parent = shard.enqueue()
    dependent = client.tasks.enqueue("job", depends_on=parent).id
    shard.finish_one(shard.claim_only())
    for _ in range(3):
        shard.release(shard.claim_only(claimant="outside"), reason="crash")
    shard.execute("DEL", shard.key(f"t:{parent}"))

    assert client.tasks.retry(dependent).state == "ready"


def test_work_that_was_accepted_needs_no_room(client: Client, shard: ShardClient) -> None:
    """That is an automatic retry, a wait that ends, and a retry by hand that skips a delay."""
    retried, waiting, skipping = (client.tasks.enqueue("job").id for _ in range(3))
    claims = shard.claim(3).claims
    fill(client)
    for claim, outcome in zip(claims, ["retry", "suspend", "retry"], strict=True):
        shard.finish_one(claim, outcome, delay_ms=3_600_000)

    shard.make_due(retried, f"z{waiting}")
    client.tasks.retry(skipping)

    assert {claim.id for claim in shard.claim(5).claims} == {retried, waiting, skipping}


@pytest.mark.parametrize("shards", [1, 4])
def test_a_task_can_be_retried_once_all_its_parents_have_succeeded(url: str, shards: int) -> None:
    """The script cannot see the parent on another shard."""
    with coordq.connect(f"{url}-own&shards={shards}") as client:
        last = shards - 1
        near = client.tasks.enqueue("near", id=coordq.new_id(0))
        far = client.tasks.enqueue("far", id=coordq.new_id(last))
        child = client.tasks.enqueue("job", depends_on=[near, far])
        child.cancel()

        for parent, name, shard in [(near, "near", 0), (far, "far", last)]:
            with pytest.raises(Conflict, match=f"depends on task {parent.id}"):
                client.tasks.retry(child.id)
            succeed(client, claim_task(client, name, shard=shard))

        assert client.tasks.retry(child.id).state == "ready"


def test_a_refused_rewind_cancels_no_child_and_changes_no_budget(client: Client) -> None:
    """Nothing is left half done."""
    agent = Agent("writer")

    @agent.task(budget=5)
    async def write(ctx: Context) -> None:
        await ctx.step("draft", str, "text")
        await ctx.spawn("review", queue="reviews")
        raise Reject("not good")

    task_id = write.enqueue(client).id
    run_burst(client, agent)
    fill(client)

    for how in ({"from_step": "draft"}, {}):
        with pytest.raises(QueueFull, match=f"Task {task_id} cannot be retried"):
            client.tasks.retry(task_id, budget=50, **how)  # type: ignore[arg-type]

    assert [task.state for task in client.tasks.list(queue="reviews")] == ["ready"]
    assert [budget.cap for budget in client.tasks.budgets(task_id)] == [5]


# -- the options that a task declares now --------------------------------------------------------


def release(**options: Any) -> Agent:
    """Returns one version of an application, whose task fails after a step."""
    agent = Agent("reports")

    async def job(ctx: Context) -> None:
        await ctx.step("query", str, "rows")
        raise Reject("too slow")

    agent.task(**options)(job)
    return agent


@pytest.mark.integration
@pytest.mark.parametrize(
    "command",
    [["retry"], ["retry", "--from", "query", "--yes"], ["dead-letter", "requeue"]],
    ids=" ".join,
)
def test_a_dead_letter_can_get_the_options_that_it_declares_now(
    client: Client, shell: Shell, command: list[str]
) -> None:
    """A timeout that the new release has dropped goes too. Other options stay."""
    task_id = client.tasks.enqueue("job", headers={"user": "ada"}).id
    run_burst(client, release(timeout=5, total_timeout="1h", max_attempts=1, priority="low"))
    run_burst(client, release(timeout=60, expires="2h", backoff=Backoff.fixed(7)))

    assert shell(*command, task_id, "--current-options").exit_code == 0

    spec = client.tasks.get(task_id).spec
    assert (spec.timeout_ms, spec.expires_ms, spec.total_timeout_ms) == (60_000, 7_200_000, 0)
    assert (spec.max_attempts, spec.backoff) == (0, Backoff.fixed(7))
    assert (spec.priority, spec.headers) == ("low", {"user": "ada"})


def test_a_plain_retry_keeps_the_options_of_the_enqueue(client: Client) -> None:
    """Its caller may have chosen them."""
    task_id = client.tasks.enqueue("job", timeout=5).id
    run_burst(client, release(timeout=60))

    assert client.tasks.retry(task_id).spec.timeout_ms == 5000


def test_a_scheduled_retry_can_get_the_current_options_too(client: Client) -> None:
    """It is in the counters of its queue, and its old total timeout must not end it."""
    run_burst(client, release(timeout=60))
    task_id = client.tasks.enqueue("job", total_timeout="1h").id
    finish_task(client, claim_task(client), "retry", {"type": "Boom"}, delay_ms=60_000)

    assert client.tasks.retry(task_id, current_options=True).spec.total_timeout_ms == 0
    succeed(client, claim_task(client))


def test_current_options_need_a_declaration(client: Client) -> None:
    """Otherwise the task would silently lose its timeouts."""
    dead = dead_letter(client, timeout=5)

    with pytest.raises(NotFound, match="No worker has declared task 'job'"):
        client.dead_letters.requeue(dead, current_options=True)

    assert client.tasks.get(dead).state == "failed"


# -- flows ---------------------------------------------------------------------------------------


def wide_flow(first_nodes: int) -> Flow:
    """Returns a flow in which so many nodes start at once."""
    flow = Flow("wide")
    flow.map("job", range(first_nodes), into="n")
    return flow


def test_a_flow_needs_room_for_all_its_first_nodes(client: Client) -> None:
    """One that could never fit needs as much as a producer that has waited."""
    client.queues.set("default", max_backlog=5, resume_at=2)
    first = client.flows.run(wide_flow(3), on_full="reject")

    for first_nodes in (3, 9):
        with pytest.raises(QueueFull, match=r"need 3 places .* 3 of 5 tasks are waiting"):
            client.flows.run(wide_flow(first_nodes), on_full="reject")

    client.tasks.cancel(first.describe().nodes[0].id)
    assert client.flows.run(wide_flow(9), on_full="reject").id


def test_nodes_that_become_ready_in_later_pages_have_their_room(
    client: Client, shard: ShardClient
) -> None:
    """Without a worker, only the first page of a large flow is ready."""
    client.queues.set("default", max_backlog=121)
    client.flows.run(wide_flow(120))
    assert shard.queue().ready < 120
    client.tasks.enqueue("other", on_full="reject")

    with pytest.raises(QueueFull, match="121 of 121"):
        client.tasks.enqueue("other", on_full="reject")

    assert len(shard.claim_all(120)) >= 100
    assert client.tasks.enqueue("other", on_full="reject").created


@pytest.mark.parametrize(
    ("how", "words"),
    [("cancelled", "stays cancelled until you run"), ("succeeded", "has succeeded without it")],
)
def test_a_retried_node_says_what_becomes_of_its_ended_flow(
    client: Client, caplog: pytest.LogCaptureFixture, how: str, words: str
) -> None:
    """The operator may expect the flow to go on."""
    flow = Flow("f")
    first = flow.task("job")
    flow.edge(first, flow.task("rescue"), on="failure")
    handle = client.flows.run(flow)
    held = claim_task(client)
    fail(client, held)
    if how == "cancelled":
        handle.cancel()
    else:
        succeed(client, claim_task(client, "rescue"))

    client.tasks.retry(held.id)

    assert words in caplog.text


def test_a_task_with_two_ordered_keys_is_not_retried(client: Client) -> None:
    """Its limits have become ordered since it failed, and the error says so."""
    for name in "ab":
        client.limits.set(name, unlimited=True)
    task_id = dead_letter(client, limits=["a", "b"])
    for name in "ab":
        client.limits.set(name, ordered=True)

    with pytest.raises(InvalidInput, match=r"cannot be retried: .*ordered"):
        client.tasks.retry(task_id)


def test_a_purge_names_one_of_those_for_whom_it_keeps_dead_letters() -> None:
    """And how many others there are."""
    assert "(task a)" in describe_kept({"x": "task a", "y": "task a"})
    assert "(task a and 1 more)" in describe_kept({"x": "task a", "y": "task b"})


def test_a_task_without_a_budget_gets_none_by_a_retry(client: Client) -> None:
    """Its spending was not counted."""
    with pytest.raises(InvalidOption, match="no budget to change: leave it out"):
        client.tasks.retry(dead_letter(client), budget=5)


def test_a_higher_budget_requeues_only_what_it_has_stopped(
    client: Client, shard: ShardClient, caplog: pytest.LogCaptureFixture
) -> None:
    """Not a parent with an error of its own, a stranger, or what a rewind drops."""
    owner = shard.claim_by_id(shard.enqueue(budget=1))
    tasks = {key: running_child(shard, owner, key) for key in ("broken", "dropped", "cancelled")}
    tasks["stopped"] = running_child(shard, tasks["broken"], "stopped")
    tasks["below dropped"] = running_child(shard, tasks["dropped"], "below")
    tasks["refused"] = running_child(shard, owner, "refused", unique="k")
    tasks["stranger"] = shard.claim_by_id(shard.enqueue())
    shard.run(keep_tasks(tasks["stranger"].key, [owner.id]))
    for key, held in tasks.items():
        reason = "exception" if key == "broken" else "budget-exceeded"
        shard.finish_one(held, key if key == "cancelled" else "failed", error_body(reason))
    shard.enqueue("child", unique="k")

    set_budget(client.engine, shard.task(owner.id), 5, leave=[tasks["dropped"].id])

    assert [key for key, held in tasks.items() if shard.state(held.id) == "ready"] == ["stopped"]
    assert f"{tasks['refused'].id} stays a dead letter" in caplog.text


def test_children_are_requeued_in_the_order_of_their_failures(
    client: Client, shard: ShardClient
) -> None:
    """Their ids have the time of their parent, and so tell no order."""
    parent = shard.claim_by_id(shard.enqueue())
    children = sorted((running_child(shard, parent, key) for key in "ab"), key=lambda one: one.id)
    for failed_ms, child in zip((2, 1), children, strict=True):
        shard.finish_one(child, "failed")
        key = shard.key(f"t:{child.id}")
        words = shard.execute("GET", key).split(b" ", 5)
        shard.execute("SET", key, b" ".join([*words[:4], b"%d" % failed_ms, words[5]]))
    shard.claim(served=["child"])  # removes their first entries

    client.dead_letters.requeue(*(child.id for child in children))

    assert [one.id for one in shard.claim(2, served=["child"]).claims] == [
        one.id for one in children[::-1]
    ]
