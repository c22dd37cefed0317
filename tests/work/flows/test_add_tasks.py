"""Adding tasks and edges to a running flow."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordq.base.ids import new_id
from coordq.errors import Conflict, FlowNotFound, ReadOnly, StaleClaim, TaskNotFound
from coordq.work.flows import calls
from coordq.work.flows.model import Edge
from coordq.work.flows.status.calls import get_graph_page
from tests.raising import raises_code
from tests.work.flows.flow_client import FlowClient, after, node, plan
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def test_existing_tasks_wait_for_added_ones(flows: FlowClient) -> None:
    """As the children of a dynamic map do."""
    root = node("root")
    join = node("join", root)
    submitted = flows.start(root, join)
    claimed = flows.take()["root"]
    new = [node(f"n{n}") for n in range(3)]

    for _ in range(2):
        flows.add_tasks(
            submitted, *new, links=[(join, after(each)) for each in new], added_by=claimed.key
        )
    flows.finish(claimed)
    assert flows.state(join) == "waiting"
    flows.end("n0", "n1", "n2")
    flows.end("join")

    assert flows.outcome(submitted) == "succeeded"
    assert flows.fields(submitted)["total"] == "5"


def test_added_tasks_have_old_and_new_parents(flows: FlowClient) -> None:
    """A parent that has ended counts at once."""
    over, open_ = node("over"), node("open")
    submitted = flows.start(over, open_)
    claimed = flows.take()
    flows.finish(claimed["over"])
    first = node("first", over)
    second = node("second", first, open_)

    flows.add_tasks(submitted, first, second)

    assert flows.states(first, second) == ["ready", "waiting"]
    flows.end("first")
    assert flows.state(second) == "waiting"
    flows.finish(claimed["open"])
    flows.end("second")
    assert flows.outcome(submitted) == "succeeded"


def test_a_repeated_edge_counts_once(flows: FlowClient) -> None:
    """After a lost reply, or a second run."""
    one, two = node("one"), node("two")
    child = node("child", one)
    submitted = flows.start(one, two, child)
    for _ in range(3):
        flows.add_tasks(submitted, links=[(child, after(two))])
    claimed = flows.take()
    flows.finish(claimed["one"])
    flows.finish(claimed["two"])

    assert flows.state(child) == "ready"


@pytest.mark.quick
def test_invalid_additions_are_refused(flows: FlowClient) -> None:
    """They change nothing."""
    root = node("root")
    submitted = flows.start(root)
    claimed = flows.take()["root"]
    before = flows.shard.dump()

    with pytest.raises(TaskNotFound):
        flows.add_tasks(submitted, node("new", Edge(new_id())))
    with pytest.raises(TaskNotFound):
        flows.add_tasks(submitted, links=[(node("nobody"), after(root))])
    with pytest.raises(Conflict):
        flows.add_tasks(submitted, node("new"), links=[(root, after(root))])
    with pytest.raises(StaleClaim):
        flows.add_tasks(submitted, node("new"), added_by=f"{root.id}|1")
    with pytest.raises(FlowNotFound):
        flows.add_tasks(plan(root), node("new"))
    assert flows.shard.dump() == before

    flows.finish(claimed)
    with raises_code("flow-ended"):
        flows.add_tasks(submitted, node("new"))


def test_a_task_without_a_flow_waits_for_others(shard: ShardClient) -> None:
    """It leaves no keys behind."""
    over, one, two = shard.enqueue(), shard.enqueue(), shard.enqueue()
    shard.finish_one(shard.claim_only())
    waits = task_request(args={"n": 1}, reply_to="m")

    for _ in range(2):
        shard.run(calls.add_dependent_task(waits, [Edge(over), Edge(one), Edge(two)]))
    assert shard.state(waits.id) == "waiting"
    for claimed in shard.claim(5).claims:
        assert shard.finish_one(claimed) == "ok"

    assert shard.state(waits.id) == "ready"
    assert shard.finish_one(shard.claim_only()) == "ok"
    assert shard.execute("LLEN", shard.key("reply-list:m")) == 1
    assert [
        name
        for name in shard.keys_of_shard()
        if name.split(":")[-2:-1] in (["children"], ["pending-parents"])
    ] == []
    assert shard.execute("EXISTS", shard.key("waiting")) == 0


@pytest.mark.quick
def test_a_task_whose_parent_failed_does_not_run(shard: ShardClient) -> None:
    """Its error names the parent."""
    parent = shard.enqueue()
    shard.finish_one(shard.claim_only(), "failed")
    waits = task_request()

    shard.run(calls.add_dependent_task(waits, [Edge(parent)]))

    task = shard.task(waits.id)
    assert (task.state.value, task.reason) == ("cancelled", "parent-failed")
    assert task.error is not None
    assert task.error["parent"] == parent


def test_a_missing_parent_is_refused(shard: ShardClient) -> None:
    """The task would wait for ever."""
    waits = task_request()

    with pytest.raises(TaskNotFound):
        shard.run(calls.add_dependent_task(waits, [Edge(new_id())]))

    assert shard.execute("EXISTS", shard.key(f"t:{waits.id}")) == 0


def test_added_tasks_are_in_the_graph(flows: FlowClient) -> None:
    """With their edges."""
    root = node("root")
    submitted = flows.start(root)
    flows.add_tasks(submitted, node("new", after(root, when="ok")))

    pages = [flows.run(get_graph_page(submitted.id, page)) for page in range(2)]

    assert [each.key for page in pages for each in page.nodes] == ["root", "new"]
    assert pages[1].edges[0].condition == "ok"


def test_an_added_fallback_waits_for_the_failure(flows: FlowClient) -> None:
    """It does not start as a task without parents."""
    holds = node("holds")
    submitted = flows.start(holds)
    spare = node("spare", is_fallback=True)
    first = replace(node("first"), fallback=spare.id)

    flows.add_tasks(submitted, first, spare)

    assert flows.states(first, spare) == ["ready", "waiting"]
    flows.finish(flows.take()["first"], "failed")
    flows.end("spare")
    assert flows.states(first, spare) == ["failed", "succeeded"]


def test_an_edge_that_is_added_while_a_fallback_releases_counts_once(flows: FlowClient) -> None:
    """Otherwise a node would start before its other parent has ended."""
    spare, slow = node("spare", is_fallback=True), node("slow")
    first = replace(node("first"), fallback=spare.id)
    submitted = flows.start(first, spare, slow, *(node(f"c{n}", first) for n in range(60)))
    flows.finish(flows.take()["first"], "failed")
    flows.end("spare")
    join = node("join", first, slow)

    flows.add_tasks(submitted, join)
    flows.settle()

    assert flows.state(join) == "waiting"


@pytest.mark.parametrize("amount", [1, 60])
@pytest.mark.parametrize("how", ["succeeded", "failed"])
def test_nodes_added_after_a_requeued_node_wait_for_its_next_end(
    flows: FlowClient, how: str, amount: int
) -> None:
    """Those that were told of its first end are not told again."""
    parent, slow = node("parent"), node("slow")
    old = node("old", after(parent, policy="continue"), slow)
    submitted = flows.start(parent, slow, old)
    held = flows.take()
    flows.finish(held["parent"], "failed")
    flows.shard.requeue(parent.id)
    added = [node(f"n{n}", parent) for n in range(amount + 1)]

    flows.add_tasks(submitted, *added[1:])
    flows.add_tasks(submitted, added[0])
    flows.end("parent", how=how)
    flows.settle()

    assert set(flows.states(*added)) == {"ready" if how == "succeeded" else "unmet"}
    assert flows.state(old) == "waiting"
    flows.end(*(each.key for each in added if how == "succeeded"))
    flows.finish(held["slow"])
    flows.end("old")
    flows.settle()
    assert flows.outcome(submitted) == how


def test_an_added_edge_counts_although_its_parent_has_other_children(flows: FlowClient) -> None:
    """Only the same edge is taken for a repeat."""
    one, two = node("one"), node("two")
    children = [node("a", one), node("b", one)]
    submitted = flows.start(one, two, *children)
    for child in children:
        flows.add_tasks(submitted, links=[(child, after(two))])

    flows.finish(flows.take()["one"])

    assert flows.states(*children) == ["waiting", "waiting"]


def test_a_fallback_cannot_be_given_a_parent(flows: FlowClient) -> None:
    """That would start it although its task has not failed."""
    spare, other = node("spare", is_fallback=True), node("other")
    submitted = flows.start(node("first", fallback=spare.id), spare, other)

    with pytest.raises(Conflict):
        flows.add_tasks(submitted, links=[(spare, after(other))])


def test_an_existing_task_cannot_be_given_a_parent_of_another_shard(flows: FlowClient) -> None:
    """Nobody could tell whether that closes a cycle."""
    root = node("root")
    child = node("child", root)
    submitted = flows.start(root, child)

    with pytest.raises(TaskNotFound):
        flows.add_tasks(submitted, links=[(child, Edge(new_id(1)))])


def test_a_repeated_addition_does_not_forget_a_parent_that_has_ended(flows: FlowClient) -> None:
    """The join would wait for it a second time."""
    one, two = node("one"), node("two")
    submitted = flows.start(one, two)
    added = [node("first"), node("second", one, two)]
    held = flows.take()
    flows.add_tasks(submitted, added[1])
    flows.finish(held["one"])

    flows.add_tasks(submitted, *added)
    flows.finish(held["two"])

    assert flows.states(*added) == ["ready", "ready"]


def test_what_a_callback_adds_has_no_part_in_the_outcome(flows: FlowClient) -> None:
    """Nor is it run again by a retry: the callback adds it anew."""
    submitted = flows.start(node("first"), node("page", callback_on="failure"))
    flows.end("first", how="failed")
    callback, added = flows.take()["page"], node("added")
    flows.add_tasks(submitted, added, added_by=callback.key)
    flows.finish(callback)
    flows.end("added", how="failed")

    flows.retry(submitted)
    flows.end("first")

    assert (flows.state(added), flows.outcome(submitted)) == ("failed", "succeeded")


@pytest.mark.parametrize("args_bytes", [1, 100_000], ids=["at once", "staged"])
def test_only_a_running_task_adds_to_a_read_only_fleet(flows: FlowClient, args_bytes: int) -> None:
    """Large arguments make it take several calls, each of which has to pass."""
    submitted = flows.start(node("root"))
    added = [node(f"n{n}", args=b'{"a":"%s"}' % (b"x" * args_bytes)) for n in range(3)]
    held = flows.take()["root"]
    flows.shard.execute("SET", flows.shard.key("read-only"), "operator x")

    with pytest.raises(ReadOnly):
        flows.add_tasks(submitted, *added)
    flows.add_tasks(submitted, *added, added_by=held.key)

    assert flows.states(*added) == ["ready"] * 3


def test_an_edge_that_is_added_after_the_end_of_a_fallback_waits_for_nothing(
    flows: FlowClient,
) -> None:
    """While the fallback runs, the new child waits for it."""
    spare = node("spare", is_fallback=True)
    first = node("first", fallback=spare.id)
    submitted = flows.start(first, spare, node("holds"))
    flows.finish(flows.take()["first"], "failed")
    early, late = node("early", first), node("late", first)

    flows.add_tasks(submitted, early)
    assert flows.state(early) == "waiting"
    flows.end("spare")
    flows.add_tasks(submitted, late)

    assert flows.states(early, late) == ["ready", "ready"]


def test_a_fallback_that_was_not_needed_does_not_stand_for_its_task(flows: FlowClient) -> None:
    """The task was cancelled, so a new child is cancelled too, and not skipped."""
    root, spare = node("root"), node("spare", is_fallback=True)
    first = node("first", root, fallback=spare.id)
    submitted = flows.start(root, first, spare, node("holds"))
    flows.finish(flows.take()["root"], "failed")
    child = node("child", first)

    flows.add_tasks(submitted, child)

    assert flows.states(spare, child) == ["skipped", "unmet"]
