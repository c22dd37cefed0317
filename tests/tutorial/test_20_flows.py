"""Chapter 20. Flows.

A flow is a graph of tasks, called steps, that depend on each other. Flows take the place of
Celery's chains, groups and chords. The steps that a step waits for are its parents.
"""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Client, Flow
from coordq.errors import FlowFailed, InvalidFlow
from tests.waiting import wait_until

AGENTS = """
from coordq import Agent, Reject

agent = Agent("calculator")


@agent.task
async def number(value: int) -> int:
    return value


@agent.task
async def double(value: int) -> int:
    return 2 * value


@agent.task
async def add(parts: list[int | None]) -> int:
    return sum(part or 0 for part in parts)


@agent.task
async def judge(score: float) -> dict:
    return {"score": score, "remarks": ["short", "clear"]}


@agent.task
async def say(text: str = "done") -> str:
    return text


@agent.task(max_attempts=1)
async def refuse(why: str = "not today") -> None:
    raise Reject(why)


@agent.task
async def explain(error: dict) -> str:
    return f"instead, because: {error['message']}"


service = {"up": False}


@agent.task(max_attempts=1)
async def call_service() -> str:
    if not service["up"]:
        raise Reject("the service is down")
    return "fine"


@agent.task
async def repair_service() -> None:
    service["up"] = True
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_a_step_used_as_an_argument_passes_its_result(client: Client) -> None:
    """`double` starts when `number` has succeeded. Nothing is sent to Redis before `run`."""
    flow = Flow("chain")
    first = flow.task("number", {"value": 20})
    flow.task("double", {"value": first})

    assert client.flows.run(flow).result(timeout=60) == {"double": 40}


def test_chain_orders_steps_without_passing_results(client: Client) -> None:
    """Unlike Celery's chain, `chain` only sets the order. `after=` does the same for one step."""
    flow = Flow("morning")
    flow.chain("say", ("number", {"value": 1}), ("say", {"text": "later"}, {"key": "last"}))

    assert client.flows.run(flow).result(timeout=60) == {"last": "later"}


def test_fan_out_and_fan_in(client: Client) -> None:
    """`map` creates a task for each item. `reduce` gets all results in order, like a chord."""
    flow = Flow("sum")
    doubled = flow.map("double", [1, 2, 3, 4], into="value")
    doubled.reduce("add", into="parts")

    assert client.flows.run(flow).result(timeout=60) == {"add": 20}


def test_returns_selects_the_result_of_a_flow(client: Client) -> None:
    """Without `returns`, the result is a dict with the results of all final steps, by key."""
    flow = Flow("sum")
    total = flow.map("double", [1, 2, 3], into="value").reduce("add", into="parts")
    flow.task("say", {"text": "done"}, after=total)
    flow.returns(total)

    handle = client.flows.run(flow)

    assert handle.result(timeout=60) == 12
    assert handle.get().result == 12


def test_a_map_over_a_result(client: Client) -> None:
    """With `over=`, the tasks are created at run time, when the parent has returned its list."""
    flow = Flow("remarks")
    judged = flow.task("judge", {"score": 0.5})
    said = flow.map("say", over=judged["remarks"], into="text")
    flow.join("say", said, {"text": "all said"}, key="end")

    handle = client.flows.run(flow)

    assert handle.result(timeout=60) == {"end": "all said"}
    assert handle.get().total == 5


def test_a_condition_chooses_a_branch(client: Client) -> None:
    """Redis evaluates the condition on the parent's result. The other branch is skipped."""
    flow = Flow("quality")
    judged = flow.task("judge", {"score": 0.9})
    flow.branch(
        judged,
        ("score > 0.8", ("say", {"text": "fast path"}, {"key": "fast"})),
        otherwise=("say", {"text": "comprehensive audit"}, {"key": "deep"}),
    )

    handle = client.flows.run(flow)

    assert handle.result(timeout=60) == {"fast": "fast path"}
    assert handle.get().step("deep").state == "skipped"


def test_a_fallback_replaces_a_failed_step(client: Client) -> None:
    """`Flow.ERROR` passes the error to the fallback. Later steps get the fallback's result."""
    flow = Flow("robust")
    step = flow.task(
        "refuse", {"why": "no paper"}, fallback=[("explain", {"error": Flow.ERROR})], key="print"
    )
    flow.task("say", {"text": step}, key="tell")

    assert client.flows.run(flow).result(timeout=60) == {"tell": "instead, because: no paper"}


@pytest.mark.parametrize(
    ("policy", "state"), [("fail", "cancelled"), ("skip", "skipped"), ("continue", "succeeded")]
)
def test_if_failed_sets_what_happens_when_a_parent_fails(
    client: Client, policy: str, state: str
) -> None:
    """The child is cancelled, is skipped, or runs anyway. It never waits forever."""
    flow = Flow("policies")
    broken = flow.task("refuse")
    flow.task("say", after=broken, if_failed=policy)

    handle = client.flows.run(flow)

    wait_until(lambda: handle.summary().ended)
    assert handle.get().step("say").state == state


def test_a_step_can_handle_a_failure(client: Client) -> None:
    """`on="failure"` runs a step only if its parent fails, and `on="always"` in any case.

    The failure then counts as handled, so the flow succeeds.
    """
    flow = Flow("tidy")
    broken = flow.task("refuse", {"why": "disk full"})
    flow.task("explain", {"error": broken.error}, on="failure")
    flow.task("say", {"text": "cleaned up"}, after=broken, on="always")

    results = client.flows.run(flow).result(timeout=60)

    assert results == {"explain": "instead, because: disk full", "say": "cleaned up"}


def test_a_join_can_need_only_some_parents(client: Client) -> None:
    """With `need=2`, two of the three parents must succeed. A failure of the third is ignored."""
    flow = Flow("quorum")
    three = [flow.task("number", {"value": 1}), flow.task("number", {"value": 2})]
    flow.join("add", [*three, flow.task("refuse")], into="parts", need=2)

    assert client.flows.run(flow).result(timeout=60) == {"add": 3}


def test_a_failed_flow_names_the_failed_steps(client: Client) -> None:
    """`result` raises FlowFailed, which has the errors of all tasks that failed, by key."""
    flow = Flow("failing")
    flow.task("say", after=flow.task("refuse", {"why": "no paper"}, key="print"))

    with pytest.raises(FlowFailed, match=r"print: .*no paper") as caught:
        client.flows.run(flow).result(timeout=60)

    assert caught.value.facts["failed"]["print"]["message"] == "no paper"


def test_a_step_can_wait_for_an_approval(client: Client) -> None:
    """An approval step can wait for days without occupying a worker.

    Approve it by its task id, or by the flow's id and the step's key. The `value` of the approval
    becomes the step's result.
    """
    flow = Flow("release")
    ship = flow.approval("ship", "Ship version 2?", after=flow.task("say"))
    flow.task("double", {"value": ship["amount"]})
    handle = client.flows.run(flow)
    wait_until(lambda: handle.get().step("ship").state == "suspended")

    client.tasks.approve(handle.id, "ship", by="ada", note="looks good", value={"amount": 21})

    assert handle.result(timeout=60) == {"double": 42}


def test_a_step_can_wait_for_a_signal_or_a_timer(client: Client) -> None:
    """A signal is a named notification. Its sender need not know which steps wait for it."""
    flow = Flow("mail")
    letter = flow.signal("letter-came", after=flow.timer(0.1))
    flow.task("say", {"text": letter["text"]})
    handle = client.flows.run(flow)
    wait_until(lambda: handle.get().step("letter-came").state == "suspended")

    assert client.tasks.signal("letter-came", {"text": "Dear Ada"}) == 1
    assert handle.result(timeout=60) == {"say": "Dear Ada"}


def test_a_failed_flow_is_retried_from_the_failed_step(client: Client) -> None:
    """Steps that succeeded do not run again. Failed steps and their dependents do."""
    flow = Flow("again")
    flow.task("say", {"text": flow.task("call_service", after=flow.task("number", {"value": 1}))})
    handle = client.flows.run(flow)
    with pytest.raises(FlowFailed):
        handle.result(timeout=60)
    client.tasks.run("repair_service", wait_timeout=60)

    handle.retry()

    assert handle.result(timeout=60) == {"say": "fine"}
    assert handle.get().step("number").attempt == 1


def test_a_flow_is_cancelled_as_a_whole(client: Client) -> None:
    """All unfinished steps are cancelled, and no new step starts."""
    flow = Flow("never")
    flow.task("say", after=flow.approval("wait"))
    handle = client.flows.run(flow)

    handle.cancel("not needed")

    with pytest.raises(FlowFailed, match="was cancelled"):
        handle.result(timeout=60)


def test_a_flow_with_a_cycle_is_refused(client: Client) -> None:
    """The error comes before anything is sent to Redis, and it shows the cycle."""
    flow = Flow("circle")
    first = flow.task("say", key="first")
    second = flow.task("say", after=first, key="second")
    flow.edge(second, first)

    with pytest.raises(InvalidFlow, match="first -> second -> first"):
        client.flows.run(flow)


def test_a_single_task_may_wait_for_others(client: Client) -> None:
    """`depends_on` orders tasks without a flow, and passes no results.

    If a parent fails, the task does not run. `why` lists the unfinished parents with their states.
    """
    client.queues.pause("default")
    first = client.tasks.enqueue("number", {"value": 1})
    second = client.tasks.enqueue("say", depends_on=[first])
    assert f"number {first.id} (ready)" in client.tasks.why(second.id)
    client.queues.resume("default")

    assert second.result(timeout=60) == "done"
    assert first.get().state == "succeeded"


def test_callbacks_tell_how_a_flow_ended(client: Client) -> None:
    """One of them runs at each end, also after a retry. `cause` says why a flow failed."""
    flow = Flow("release")
    flow.approval("ship")
    flow.on_success("say", key="cheer")
    flow.on_failure("say", key="page")
    handle = client.flows.run(flow)

    client.tasks.reject(handle.id, "ship", by="ann")

    with pytest.raises(FlowFailed):
        handle.result(timeout=60)
    ended = handle.get()
    assert (ended.step("page").state, ended.step("cheer").state) == ("succeeded", "skipped")
    assert ended.cause == "ship: ApprovalRejected: ann rejected it"


def test_a_flow_can_be_drawn(client: Client) -> None:
    """`graph` draws a flow as text, Mermaid or SVG, even before it runs."""
    flow = Flow("picture")
    judged = flow.task("judge", {"score": 0.5})
    flow.task("say", when="score > 0.8", after=judged)

    assert client.flows.graph(flow).splitlines()[1] == "└─ say  [score > 0.8]"
    assert client.flows.graph(flow, format="mermaid").startswith("flowchart")
    assert client.flows.graph(flow, format="svg").startswith("<svg")


async def test_the_async_client_runs_flows(url: str) -> None:
    """The methods are the same, with `await`."""
    flow = Flow("async")
    flow.task("double", {"value": flow.task("number", {"value": 4})})

    async with coordq.connect_async(url) as client:
        handle = await client.flows.run(flow)
        results: dict[str, Any] = await handle.result(timeout=60)

    assert results == {"double": 8}
