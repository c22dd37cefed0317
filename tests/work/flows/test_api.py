"""client.flows: status, results, cancel, retry and delete. The tests finish the tasks directly."""

from __future__ import annotations

import threading
from typing import Any

import pytest

import coordq
from coordq import Client, Flow
from coordq.engine import keys
from coordq.errors import (
    Conflict,
    FlowFailed,
    FlowNotFound,
    InvalidFlow,
    ReadOnly,
    TaskNotFound,
    WaitTimeout,
)
from coordq.work.flows import calls
from coordq.work.flows.model import CALLBACKS_MAX
from coordq.work.flows.status.calls import get_graph_page, is_abandoned
from tests.raising import raises_code
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, claim_tasks, fail, finish_task, succeed

pytestmark = pytest.mark.integration


def chain(*names: str) -> Flow:
    """Returns a flow of sequential nodes with these keys."""
    flow = Flow("chain")
    flow.chain(*(("job", None, {"key": name}) for name in names))
    return flow


def states(client: Client, flow_id: str) -> dict[str, str]:
    """Returns the state of each node, by key."""
    return {node.key: node.state for node in client.flows.get(flow_id).nodes}


def test_a_handle_shows_a_flow_from_start_to_end(client: Client) -> None:
    """One handle gives the summary, the nodes and the results."""
    handle = client.flows.run(chain("a", "b"))
    assert states(client, handle.id) == {"a": "ready", "b": "waiting"}

    succeed(client, claim_task(client), "first")
    half = handle.summary()
    assert (half.left, half.succeeded, half.fraction, half.nodes) == (1, 1, 0.5, ())
    succeed(client, claim_task(client), "second")

    assert handle.result(timeout=60) == {"b": "second"}
    done = handle.describe()
    assert (done.state, done.left, done.total) == ("succeeded", 0, 2)
    assert done.to_json()["nodes"][1]["key"] == "b"


def test_a_plan_that_is_run_twice_is_one_flow(client: Client) -> None:
    """A producer that got no reply can submit again safely."""
    plan = chain("a").compile()

    first, second = client.flows.run(plan), client.flows.run(plan)

    assert first.id == second.id
    assert len(claim_tasks(client, want=5)) == 1


def test_a_flow_larger_than_a_page_is_submitted_and_read(client: Client) -> None:
    """One call writes or reads at most 100 nodes."""
    flow = Flow("large")
    flow.map("job", ({"n": n} for n in range(203)), key="part").reduce("job", into="parts")

    view = client.flows.run(flow).describe()

    assert [node.key for node in view.nodes[:2]] == ["part.0", "part.1"]
    assert (len(view.nodes), len(view.edges), view.total) == (204, 203, 204)
    assert client.engine.run(get_graph_page(view.id, 0)).pages == 3


def test_waiting_is_woken_by_the_end_of_the_flow(client: Client, url: str) -> None:
    """A waiting thread is notified and does not have to poll."""
    handle = client.flows.run(chain("a"))
    found: list[Any] = []
    thread = threading.Thread(target=lambda: found.append(handle.result(timeout=60)))
    thread.start()
    key = keys.flow(keys.root(client.namespace, 0), handle.id)
    wait_until(lambda: client.engine.execute(0, "HGET", key, "reply_to"))

    with coordq.connect(url) as other:
        succeed(other, claim_task(other), 1)
    thread.join(60)

    assert found == [{"a": 1}]


@pytest.mark.parametrize("timeout", [0, 0.01])
def test_a_wait_times_out(client: Client, timeout: float) -> None:
    """The error names the command that shows the flow."""
    handle = client.flows.run(chain("a"))

    with pytest.raises(WaitTimeout, match=f"coordq flow show {handle.id}"):
        client.flows.result(handle.id, timeout=timeout)


def test_a_failed_flow_reports_its_failed_nodes(client: Client) -> None:
    """The error lists the failed nodes by key, but not the nodes that never ran."""
    handle = client.flows.run(chain("a", "b"))
    fail(client, claim_task(client), "no such host")

    with pytest.raises(FlowFailed, match="a: ValueError: no such host") as caught:
        handle.result(timeout=60)

    assert list(caught.value.failed) == ["a"]
    assert (caught.value.state, caught.value.id) == ("failed", handle.id)
    assert states(client, handle.id) == {"a": "failed", "b": "cancelled"}


def test_a_failed_node_has_the_result_of_its_fallback(client: Client) -> None:
    """The result is under the key of the original node."""
    flow = Flow("robust")
    flow.task("job", key="a", fallback="other")
    handle = client.flows.run(flow)
    fail(client, claim_task(client))
    succeed(client, claim_task(client, "other"), "second best")

    assert handle.result(timeout=60) == {"a": "second best"}
    assert handle.describe().failures() == ()


def test_a_flow_returns_the_result_of_a_node(client: Client) -> None:
    """With `returns`, the result is that node's alone, even when other nodes follow it."""
    flow = Flow("sum")
    part = flow.task("job", key="part")
    flow.returns(flow.task("job", {"part": part}, key="total", fallback="other"))
    flow.task("job", after=flow["total"], key="notify")
    handle = client.flows.run(flow)
    succeed(client, claim_task(client), 1)
    fail(client, claim_task(client))
    succeed(client, claim_task(client, "other"), [1, 2])
    assert (handle.describe().returns, handle.describe().result) == ("total", None)
    succeed(client, claim_task(client), "notified")

    assert handle.result(timeout=60) == [1, 2]
    view = handle.describe()
    assert (view.result, view.to_json()["result"]) == ([1, 2], [1, 2])
    assert handle.summary().result is None


def test_a_flow_returns_none_when_its_node_was_skipped(client: Client) -> None:
    """The flow still succeeds."""
    flow = Flow("maybe")
    first = flow.task("job", key="first")
    flow.returns(flow.task("job", after=first, when="result > 1", key="second"))
    handle = client.flows.run(flow)
    succeed(client, claim_task(client), 1)

    assert handle.result(timeout=60) is None
    assert (handle.describe().state, handle.describe().result) == ("succeeded", None)


def test_a_failed_flow_has_no_result(client: Client) -> None:
    """It has none even when the node that it returns has succeeded."""
    flow = Flow("half")
    flow.returns(flow.task("job", key="a"))
    flow.task("other", key="b")
    handle = client.flows.run(flow)
    succeed(client, claim_task(client), 1)
    fail(client, claim_task(client, "other"))

    with pytest.raises(FlowFailed, match="b: ValueError"):
        handle.result(timeout=60)
    assert handle.describe().result is None


def test_flows_are_listed_newest_first(client: Client) -> None:
    """The list can be filtered by state and by name."""
    first, second = client.flows.run(chain("a")), client.flows.run(chain("b"))
    first.cancel()

    assert [flow.id for flow in client.flows.list()] == [second.id, first.id]
    assert [flow.id for flow in client.flows.list(state="cancelled")] == [first.id]
    assert client.flows.list(name="other") == []
    assert len(client.flows.list(limit=1)) == 1


def test_a_cancelled_flow_starts_nothing_new(client: Client) -> None:
    """Its tasks are cancelled, those that run are asked to stop, and it ends when they have."""
    handle = client.flows.run(chain("a", "b"))
    held = claim_task(client)

    handle.cancel("not needed")
    assert states(client, handle.id) == {"a": "running", "b": "cancelled"}
    assert client.tasks.get(held.id).cancel_requested
    finish_task(
        client, held, "cancelled", {"reason": "cancelled", "type": "x", "message": "stopped"}
    )

    with pytest.raises(FlowFailed, match="was cancelled"):
        handle.result(timeout=60)
    with raises_code("flow-ended"):
        handle.cancel()


def test_retry_runs_the_failed_nodes_again(client: Client) -> None:
    """Succeeded nodes keep their results, and a succeeded flow cannot be retried."""
    handle = client.flows.run(chain("a", "b", "c"))
    succeed(client, claim_task(client), 1)
    fail(client, claim_task(client))

    handle.retry()
    assert states(client, handle.id) == {"a": "succeeded", "b": "ready", "c": "waiting"}
    succeed(client, claim_task(client), 2)
    succeed(client, claim_task(client), 3)

    assert handle.result(timeout=60) == {"c": 3}
    with pytest.raises(Conflict):
        handle.retry()


def test_a_notification_from_before_a_retry_is_ignored(client: Client) -> None:
    """The reply list may still hold the notification of the earlier failure."""
    handle = client.flows.run(chain("a"))
    with pytest.raises(WaitTimeout):
        handle.result(timeout=0.01)
    fail(client, claim_task(client))
    handle.retry()

    with pytest.raises(WaitTimeout):
        handle.result(timeout=0.05)
    succeed(client, claim_task(client), 1)
    assert handle.result(timeout=60) == {"a": 1}


def test_a_client_adds_nodes_to_a_running_flow(client: Client) -> None:
    """New nodes depend on existing nodes by key, and keys are unique."""
    handle = client.flows.run(chain("a"))
    more = chain("b", "c")

    ids = client.flows.add_tasks(handle.id, more, after="a")

    assert list(ids) == ["b", "c"]
    assert states(client, handle.id) == {"a": "ready", "b": "waiting", "c": "waiting"}
    with pytest.raises(InvalidFlow, match="'b' already"):
        client.flows.add_tasks(handle.id, chain("b"))
    with pytest.raises(InvalidFlow, match="no task 'x'"):
        client.flows.add_tasks(handle.id, chain("d"), after=["x"])
    for result in (1, 2, 3):
        succeed(client, claim_task(client), result)
    assert handle.result(timeout=60) == {"c": 3}
    with raises_code("flow-ended"):
        client.flows.add_tasks(handle.id, chain("d"))


def test_a_finished_flow_can_be_deleted(client: Client) -> None:
    """Its tasks are deleted too; a running flow must be cancelled first."""
    handle = client.flows.run(chain("a"))
    with pytest.raises(Conflict):
        client.flows.delete(handle.id)
    held = claim_task(client)
    succeed(client, held)

    client.flows.delete(handle.id)

    for call in (handle.describe, lambda: client.flows.delete(handle.id)):
        with pytest.raises(FlowNotFound):
            call()
    with pytest.raises(TaskNotFound):
        client.tasks.get(held.id)


def test_the_error_of_a_flow_has_the_errors_of_its_nodes(client: Client) -> None:
    """They are given by key."""
    flow = Flow("failing")
    flow.task("print")
    handle = client.flows.run(flow)
    fail(client, claim_task(client, "print"), "no paper")

    with pytest.raises(FlowFailed, match=r"print: .*no paper") as caught:
        handle.result(timeout=60)

    assert caught.value.facts["failed"]["print"]["message"] == "no paper"


def test_a_flow_is_drawn_before_it_runs(client: Client) -> None:
    """The client takes a Flow in place of an id."""
    flow = Flow("picture")
    flow.task("say", when="score > 0.8", after=flow.task("judge"))

    assert client.flows.graph(flow).splitlines()[1] == "└─ say  [score > 0.8]"
    assert client.flows.graph(flow, format="mermaid").startswith("flowchart")


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_node_that_always_runs_does_not_hide_a_failure(
    client: Client, *, is_cancelled: bool
) -> None:
    """It cleans up as a `finally` block does, and the flow names the node that has failed."""
    flow = Flow("deploy")
    work = flow.task("job", key="work", max_attempts=1)
    flow.task("job", key="clean-up", after=work, on="always")
    handle = client.flows.run(flow)

    if is_cancelled:
        client.tasks.cancel(handle.describe().node("work").id)
    else:
        fail(client, claim_task(client))
    succeed(client, claim_task(client))

    with pytest.raises(FlowFailed, match="has failed: work"):
        handle.result(timeout=60)
    handle.retry()
    succeed(client, claim_task(client))
    assert handle.describe().state == "succeeded"


@pytest.mark.parametrize("way", ["error", "continue", "need", "link"])
def test_a_node_that_always_runs_can_handle_a_failure(client: Client, way: str) -> None:
    """It has to take the error, or say that it does without the parent."""
    flow = Flow("report")
    work = flow.task("job", key="work", max_attempts=1)
    options: Any = {"continue": {"if_failed": "continue"}, "need": {"need": 1}}.get(way, {})
    args = {"outcome": work.settled} if way == "error" else {}
    parent = work.link(if_failed="continue") if way == "link" else work
    flow.task("job", args, key="report", after=parent, on="always", **options)
    handle = client.flows.run(flow)

    fail(client, claim_task(client))
    succeed(client, claim_task(client))

    assert handle.describe().state == "succeeded"


def test_a_result_has_only_the_nodes_that_no_other_follows_on_success(client: Client) -> None:
    """Neither a callback nor a node for failures takes the place of the node before it."""
    flow = Flow("f")
    last = flow.task("job", key="last")
    flow.task("job", key="rescue", after=last, on="failure")
    flow.on_success("job", {"x": last}, key="cheer")
    handle = client.flows.run(flow)
    for result in ("done", "told"):
        succeed(client, claim_task(client), result)

    assert handle.result(60) == {"last": "done"}


def test_added_nodes_cannot_follow_a_callback(client: Client) -> None:
    """The callback would wait for them, and they for it."""
    flow = chain("a")
    flow.on_success("job", key="cheer")
    handle = client.flows.run(flow)

    with pytest.raises(InvalidFlow, match="Nothing can come after the callback 'cheer'"):
        client.flows.add_tasks(handle.id, chain("b"), after="cheer")


def test_added_callbacks_count_towards_those_of_the_flow(client: Client) -> None:
    """One script starts them all."""

    def with_callbacks(key: str, amount: int) -> Flow:
        flow = chain(key)
        for number in range(amount):
            flow.on_success("job", key=f"{key}{number}")
        return flow

    handle = client.flows.run(with_callbacks("a", CALLBACKS_MAX - 1))
    client.flows.add_tasks(handle.id, with_callbacks("b", 1))

    with pytest.raises(InvalidFlow, match="may have at most 100 callbacks"):
        client.flows.add_tasks(handle.id, with_callbacks("c", 1))
    assert states(client, handle.id)["b0"] == "waiting"


def test_an_added_fallback_does_not_start_with_the_parent_of_the_addition(client: Client) -> None:
    """It runs only if its task fails."""
    handle = client.flows.run(chain("a"))
    added = Flow("added")
    added.task("job", key="b", fallback="job")

    client.flows.add_tasks(handle.id, added, after="a")
    succeed(client, claim_task(client))

    assert states(client, handle.id) == {"a": "succeeded", "b": "ready", "b.fallback": "waiting"}


def test_a_deleted_flow_is_not_listed_although_its_index_entry_is_left(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """One flow that an operator has removed by hand must not break the list."""
    kept, removed = (client.flows.run(chain("a")) for _ in range(2))
    client.engine.execute(0, "DEL", f"{keys.root(client.namespace, 0)}flow:{removed.id}")

    assert [view.id for view in client.flows.list()] == [kept.id]
    assert caplog.text == ""


def test_a_flow_does_not_start_in_a_fleet_that_has_just_become_read_only(client: Client) -> None:
    """Its pages were stored a moment before."""
    compiled = chain("a").compile()
    client.engine.run_many(calls.stage_pages(compiled))
    client.engine.execute(0, "SET", f"{keys.root(client.namespace, 0)}read-only", "operator x")

    with pytest.raises(ReadOnly):
        client.engine.run(calls.start(compiled))
    assert states(client, compiled.id) == {"a": "waiting"}


def test_a_flow_that_is_still_being_submitted_is_waited_for(client: Client) -> None:
    """Another process may know its id before the last page is stored."""
    compiled = chain("a").compile()
    client.engine.run_many(calls.stage_pages(compiled))

    assert not is_abandoned(client.flows.get(compiled.id))


def test_a_number_is_no_id_of_a_flow(client: Client) -> None:
    """It may come from a request."""
    with pytest.raises(FlowNotFound, match="7 is not a flow's id"):
        client.flows.get(7)  # type: ignore[arg-type]


def test_a_flow_whose_key_has_another_type_is_reported(client: Client) -> None:
    """It is neither missing nor an error of a script."""
    flow_id = coordq.new_id()
    client.engine.execute(0, "SET", f"{keys.root(client.namespace, 0)}flow:{flow_id}", "junk")

    with raises_code("unrecognized-data"):
        client.flows.get(flow_id)
