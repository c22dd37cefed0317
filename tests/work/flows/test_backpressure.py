"""A full queue holds back new flows, and new tasks with `depends_on`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Client, Flow
from coordq.base.ids import new_id
from coordq.errors import InvalidOption, QueueFull
from coordq.testing import InProcessWorker, run_burst
from coordq.work.values.blob_reference import INLINE_MAX
from tests.work.manual_worker import claim_task, succeed

pytestmark = pytest.mark.integration

Submit = Callable[..., Any]


def two_stages() -> Flow:
    """Returns a flow whose second task is in the queue `slow`."""
    flow = Flow("stages")
    flow.task("job", key="second", after=flow.task("parent"), queue="slow")
    return flow


def fill(client: Client) -> None:
    """Makes the queue `slow` full."""
    client.queues.set("slow", max_backlog=1)
    client.tasks.enqueue("job", queue="slow")


@pytest.fixture(params=["flow", "depends_on"])
def submit(request: pytest.FixtureRequest, client: Client) -> Submit:
    """Submits the same work for the queue `slow` at each call."""
    if request.param == "flow":
        compiled = two_stages().compile()
        return lambda **options: client.flows.run(compiled, **options)
    task: Any = {"queue": "slow", "id": new_id(), "depends_on": client.tasks.enqueue("parent")}
    return lambda **options: client.tasks.enqueue("job", **task, **options)


@pytest.mark.parametrize("options", [{"on_full": "reject"}, {"on_full_timeout": 0.01}])
def test_a_full_queue_refuses_the_work(
    client: Client, submit: Submit, options: dict[str, Any]
) -> None:
    """Nothing of it is stored."""
    fill(client)

    with pytest.raises(QueueFull, match="'slow' is full"):
        submit(**options)

    assert not client.tasks.list(state="waiting")


def test_the_producer_goes_on_when_there_is_room(client: Client, submit: Submit) -> None:
    """A handler frees its slot meanwhile, which its worker needs here to make that room."""
    agent = Agent("producer")

    @agent.task(queue="slow")
    def job() -> None:
        pass

    @agent.task(max_attempts=1)
    def produce() -> int:
        fill(client)
        submit(on_full_timeout=60)
        return len(client.tasks.list(queue="slow", state="ready"))

    with InProcessWorker(client, agent, concurrency=1):
        assert produce.enqueue(client).result(90) == 0


def test_a_repeated_call_is_not_refused(client: Client, submit: Submit) -> None:
    """The caller would take work for refused that is going to run."""
    first = submit(on_full="reject")
    fill(client)

    assert submit(on_full="reject").id == first.id


def test_force_ignores_the_limit(client: Client, submit: Submit) -> None:
    """As for any other task."""
    fill(client)

    assert submit(on_full="force").id


@pytest.mark.parametrize("by_name", [False, True])
def test_a_task_that_declares_force_does_not_hold_back_its_flow(
    client: Client, *, by_name: bool
) -> None:
    """What a task declares holds however it is enqueued, also in a map over a result."""
    agent = Agent("alerts")

    @agent.task(queue="slow", on_full="force")
    def alert(item: int = 0) -> None:
        pass

    run_burst(client, agent)
    fill(client)
    flow = Flow("alerts")
    task = "alert" if by_name else alert
    flow.task(task, key="one")
    flow.map(task, flow.task("parent"), into="item")

    assert client.flows.run(flow, on_full="reject").id


def test_an_accepted_flow_is_not_stopped_by_a_full_queue(client: Client) -> None:
    """Its next task becomes ready, even if that exceeds the limit."""
    handle = client.flows.run(two_stages())
    fill(client)

    succeed(client, claim_task(client, "parent"))

    assert handle.describe().node("second").state == "ready"


def test_nothing_is_shed_for_a_flow(client: Client) -> None:
    """Its tasks have different queues and priorities."""
    with pytest.raises(InvalidOption, match="on_full"):
        client.flows.run(two_stages(), on_full="shed")  # type: ignore[arg-type]


def test_a_dependent_task_cannot_pass_the_limit_by_shedding(client: Client) -> None:
    """The error has the ids with which `enqueue_many` can be repeated."""
    fill(client)
    parent = client.tasks.enqueue("parent")

    with pytest.raises(QueueFull) as raised:
        client.tasks.enqueue_many(
            [("job", {})] * 2, queue="slow", depends_on=parent, on_full="shed"
        )

    assert len(raised.value.facts["ids"]) == 2


def test_a_dependent_task_that_can_never_fit_is_refused(client: Client) -> None:
    """It does not wait for its timeout."""
    client.queues.set("slow", max_bytes=1000)
    options: Any = {"queue": "slow", "depends_on": client.tasks.enqueue("parent")}

    with pytest.raises(QueueFull, match="does not fit into the empty queue"):
        client.tasks.enqueue("job", {"text": "x" * 2000}, on_full_timeout="1d", **options)


def test_arguments_in_the_blob_store_do_not_count(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As for a task without `depends_on`, only the reference to them is in the queue."""
    monkeypatch.setenv("COORDQ_BLOB_URL", tmp_path.as_uri())
    client.queues.set("slow", max_bytes=1000)
    options: Any = {"queue": "slow", "depends_on": client.tasks.enqueue("parent")}

    handle = client.tasks.enqueue("job", {"text": "x" * INLINE_MAX}, on_full="reject", **options)

    assert handle.describe().state == "waiting"


def test_a_flow_needs_room_for_the_bytes_of_its_first_tasks(client: Client) -> None:
    """The number of tasks is not the only bound of a queue."""

    def with_text(length: int) -> Flow:
        flow = Flow("f")
        flow.task("job", {"text": "x" * length})
        return flow

    client.queues.set("default", max_bytes=1000)
    client.flows.run(with_text(500), on_full="reject")

    with pytest.raises(QueueFull):
        client.flows.run(with_text(500), on_full="reject")
    client.flows.run(with_text(100), on_full="reject")
