"""`depends_on` orders tasks without a flow; it passes no results."""

from __future__ import annotations

import pytest

import coordq
from coordq import Client, Flow
from coordq.engine import keys
from coordq.errors import InvalidOption, TaskCancelled, TaskNotFound
from tests.work.manual_worker import claim_task, claim_tasks, fail, succeed

pytestmark = pytest.mark.integration


def test_a_task_waits_for_others(client: Client) -> None:
    """`depends_on` takes handles and ids."""
    first = client.tasks.enqueue("job")
    second = client.tasks.enqueue("job", depends_on=[first])
    third, fourth = client.tasks.enqueue_many([("job", None)] * 2, depends_on=[first.id, second])
    assert second.describe().state == "waiting"
    assert client.tasks.why(third.id) == (
        f"It waits for 2 of 2 tasks to end: job {first.id} (ready), job {second.id} (waiting)."
    )

    succeed(client, claim_task(client))
    held = claim_task(client)
    assert held.id == second.id
    succeed(client, held)

    assert {one.id for one in claim_tasks(client, want=5)} == {third.id, fourth.id}


def test_why_names_the_unfinished_dependencies(client: Client) -> None:
    """The count is right even when the record stores only the first 100 ids."""
    done = [client.tasks.enqueue("job") for _ in range(2)]
    for _ in done:
        succeed(client, claim_task(client))
    slow = client.tasks.enqueue("slow")
    claim_task(client, "slow")
    first = client.tasks.enqueue("after", depends_on=[*done, slow])
    many = client.tasks.enqueue_many([("job", None)] * 120)
    last = client.tasks.enqueue("last", depends_on=many)

    explanation = client.tasks.why(first.id)
    assert explanation == f"It waits for 1 of 3 tasks to end: slow {slow.id} (running)."
    explanation = client.tasks.why(last.id)
    assert explanation.startswith(
        f"It waits for 120 of 120 tasks to end: job {many[0].id} (ready), job"
    )
    assert explanation.endswith(" and 115 more.")
    assert last.describe().spec.depends_on == tuple(one.id for one in many[:100])


def test_why_tolerates_a_deleted_dependency(client: Client) -> None:
    """A record that expired, or that somebody deleted, is no reason to fail."""
    first = client.tasks.enqueue("job")
    second = client.tasks.enqueue("job", depends_on=first)
    root = keys.root(client.namespace, 0)
    client.engine.execute(0, "DEL", keys.task(root, first.id))

    assert client.tasks.why(second.id) == "It waits for another task to end."


def test_why_tolerates_a_deleted_flow(client: Client) -> None:
    """The task still exists, so `why` gives a shorter answer without the graph."""
    flow = Flow("gone")
    flow.chain("job", "job")
    view = client.flows.run(flow).describe()
    client.engine.execute(0, "DEL", keys.flow(keys.root(client.namespace, 0), view.id))

    assert client.tasks.why(view.nodes[1].id) == "It waits for another task to end."


def test_a_task_is_cancelled_when_its_dependency_fails(client: Client) -> None:
    """It would otherwise wait forever."""
    first = client.tasks.enqueue("job")
    second = client.tasks.enqueue("job", depends_on=first)

    fail(client, claim_task(client))

    with pytest.raises(TaskCancelled, match="failed or was cancelled"):
        second.result(timeout=60)


def test_a_task_with_a_succeeded_dependency_is_ready_at_once(client: Client) -> None:
    """Whether it ends before or after the other is enqueued makes no difference."""
    first = client.tasks.enqueue("job")
    succeed(client, claim_task(client))

    client.tasks.enqueue("job", depends_on=[first], delay=0)

    assert len(claim_tasks(client)) == 1


def test_a_task_joins_the_shard_of_its_first_dependency(sharded_url: str) -> None:
    """That saves messages between shards. A missing task is noticed on any shard."""
    with coordq.connect(sharded_url) as client:
        first = client.tasks.enqueue("job", id=coordq.new_id(2))

        assert client.tasks.enqueue("job", depends_on=[first]).id[9:11] == first.id[9:11]
        for shard in (1, 9):
            with pytest.raises(TaskNotFound):
                client.tasks.enqueue("job", depends_on=[first, coordq.new_id(shard)])


def test_invalid_dependencies_are_refused(client: Client) -> None:
    """Nothing is enqueued."""
    for bad in ("x", [7], 7, ["0" * 21]):
        with pytest.raises(InvalidOption):
            client.tasks.enqueue("job", depends_on=bad)  # type: ignore[arg-type]
    for option in ({"unique": "a"}, {"at": 2_000_000_000}):
        with pytest.raises(InvalidOption, match=next(iter(option))):
            client.tasks.enqueue("job", depends_on=["0" * 22], **option)
    with pytest.raises(TaskNotFound, match="no task"):
        client.tasks.enqueue("job", depends_on=[coordq.new_id()])
    with pytest.raises(InvalidOption, match="all tasks of an enqueue_many"):
        client.tasks.enqueue_many([("job", None, {"depends_on": ["0" * 22]})])
    assert client.tasks.list() == []


def test_a_dependent_is_added_while_others_are_being_released(client: Client) -> None:
    """The call that ends a task releases only some of its dependents."""
    first = client.tasks.enqueue("job")
    client.tasks.enqueue_many([("next", None)] * 60, depends_on=first)
    succeed(client, claim_task(client))
    assert client.queues.get("default").waiting > 0

    assert client.tasks.enqueue("last", depends_on=first).describe().state == "ready"


def test_a_task_that_was_retried_before_all_were_told_gets_new_dependents(client: Client) -> None:
    """They wait for its next end, like those that were not told."""
    first = client.tasks.enqueue("job")
    client.tasks.enqueue_many([("next", None)] * 60, depends_on=first)
    fail(client, claim_task(client))
    client.tasks.retry(first.id)
    last = client.tasks.enqueue("last", depends_on=first)

    succeed(client, claim_task(client))

    assert last.describe().state == "ready"
    assert client.queues.get("default").waiting == 0


def test_a_cancel_reaches_all_dependents_without_a_worker(client: Client) -> None:
    """They are more than one call cancels."""
    flow = Flow("long")
    flow.chain(*["job"] * 60)
    handle = client.flows.run(flow)

    client.tasks.cancel(handle.describe().nodes[0].id)

    assert client.queues.get("default").waiting == 0


def test_a_task_function_takes_depends_on(client: Client) -> None:
    """Its other options apply, and an iterator of parents lasts for more than one call."""
    agent = coordq.Agent("a")

    @agent.task(queue="mail")
    def send(to: str) -> None: ...

    first = client.tasks.enqueue("job")
    after_first = send.options(depends_on=iter([first])).options(priority="high")
    handles = [after_first.enqueue(client, to) for to in ("ada", "bob")]
    assert [handle.describe().state for handle in handles] == ["waiting"] * 2

    succeed(client, claim_task(client))

    assert [(handle.describe().state, handle.describe().queue) for handle in handles] == [
        ("ready", "mail")
    ] * 2
    with pytest.raises(InvalidOption, match="'after'"):
        Flow("f").task(after_first, {"to": "eve"})
    with pytest.raises(InvalidOption, match="depends_on"):
        client.schedules.add("mail", after_first, {"to": "eve"}, every=60)
