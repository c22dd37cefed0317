"""Several clients change one flow at the same time."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from coordq.engine.call import Call
from coordq.engine.sync_engine import open_engine
from coordq.errors import Conflict, Refused, is_error
from coordq.work.flows import calls
from coordq.work.flows.model import CompiledFlow
from coordq.work.tasks.calls.cancel import cancel_task
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from tests.work.flows.flow_client import FlowClient, after, node, plan
from tests.work.shard_client import ShardClient, claim_request

pytestmark = pytest.mark.integration

ROUNDS = 25

Part = Callable[[ShardClient], Any]


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def run_together(redis_url: str, shard: ShardClient, *parts: Part) -> list[Any]:
    """Run each part in its own thread, with its own connection; all start together."""
    gate = threading.Barrier(len(parts))
    results: list[Any] = [None] * len(parts)

    def play(number: int, part: Part) -> None:
        with open_engine(redis_url, namespace=shard.engine.namespace) as engine:
            mine = ShardClient(engine)
            mine.execute("PING")
            gate.wait(30)
            try:
                results[number] = part(mine)
            except Refused as refused:
                if not is_error(refused, Conflict, "flow-ended"):
                    raise
                results[number] = refused

    threads = [threading.Thread(target=play, args=pair) for pair in enumerate(parts)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    return results


def run(call: Call[Any]) -> Part:
    """One call."""
    return lambda shard: shard.run(call)


def end_and_claim(held: Claim) -> Part:
    """Finish a task and claim the next ones."""
    outcome = TaskOutcome("succeeded", held.id, held.fence, b"1")
    who = claim_request(claimant=f"w{held.fence}/1:a")
    return lambda shard: shard.run(finish(0, [outcome], who)).claimed.claims


def retry(submitted: CompiledFlow, nonce: str) -> Part:
    """Retry a flow, one task in each call."""

    def play(shard: ShardClient) -> None:
        while shard.run(calls.retry(submitted.id, retry_id=nonce, limit=1)).more:
            pass

    return play


def test_the_last_two_parents_release_a_join_once(flows: FlowClient, redis_url: str) -> None:
    """One of the workers claims it."""
    for _ in range(ROUNDS):
        one, two = node("one"), node("two")
        join = node("join", one, two)
        submitted = flows.start(one, two, join)
        held = flows.take()

        claimed = run_together(
            redis_url, flows.shard, end_and_claim(held["one"]), end_and_claim(held["two"])
        )

        assert [each.id for claims in claimed for each in claims] == [join.id]
        flows.finish(next(each for claims in claimed for each in claims))
        assert flows.outcome(submitted) == "succeeded"


def test_a_cancelled_flow_ends_while_a_task_finishes(flows: FlowClient, redis_url: str) -> None:
    """No task waits or runs afterwards."""
    view: Counter[str] = Counter()
    for _ in range(ROUNDS):
        first = node("first")
        second = node("second", first)
        submitted = flows.start(first, second, node("third", second))
        claim = flows.take()["first"]
        outcome = TaskOutcome("succeeded", claim.id, claim.fence, b"1")

        run_together(
            redis_url,
            flows.shard,
            run(finish(0, [outcome])),
            run(calls.cancel(submitted.id)),
        )

        assert flows.take() == {}
        assert flows.outcome(submitted) == "cancelled"
        assert flows.fields(submitted)["left"] == "0"
        view[flows.state(first)] += 1
    assert set(view) <= {"succeeded", "cancelled"}


def test_a_task_is_cancelled_or_released_and_never_both(flows: FlowClient, redis_url: str) -> None:
    """When its parent ends at the same time."""
    for _ in range(ROUNDS):
        first = node("first")
        second = node("second", first)
        submitted = flows.start(first, second)
        claim = flows.take()["first"]
        outcome = TaskOutcome("succeeded", claim.id, claim.fence, b"1")

        run_together(
            redis_url,
            flows.shard,
            run(finish(0, [outcome])),
            run(cancel_task(second.id)),
        )

        assert flows.state(second) == "cancelled"
        assert flows.take() == {}
        assert flows.fields(submitted)["left"] == "0"


def test_a_flow_starts_once(flows: FlowClient, redis_url: str) -> None:
    """Although four clients start it."""
    for _ in range(ROUNDS):
        submitted = plan(node("a"), node("b"))
        flows.stage(submitted)

        run_together(redis_url, flows.shard, *[run(calls.start(submitted))] * 4)

        flows.end("a", "b")
        assert flows.outcome(submitted) == "succeeded"


def test_tasks_are_added_completely_or_not_at_all(flows: FlowClient, redis_url: str) -> None:
    """When the flow ends at the same time."""
    grown: Counter[bool] = Counter()
    for _ in range(ROUNDS):
        root = node("root")
        submitted = flows.start(root)
        claim = flows.take()["root"]
        outcome = TaskOutcome("succeeded", claim.id, claim.fence, b"1")
        (call,) = calls.add_tasks(submitted.id, [node("new", root)])

        results = run_together(
            redis_url,
            flows.shard,
            run(finish(0, [outcome])),
            run(call),
        )

        refused = is_error(results[1], "flow-ended")
        grown[not refused] += 1
        if not refused:
            flows.end("new")
        assert flows.fields(submitted)["total"] == ("1" if refused else "2")
        assert flows.outcome(submitted) == "succeeded"


def test_an_edge_is_added_once(flows: FlowClient, redis_url: str) -> None:
    """By three clients."""
    for _ in range(ROUNDS):
        root, other = node("root"), node("other")
        child = node("child", root)
        submitted = flows.start(root, other, child)
        (call,) = calls.add_tasks(submitted.id, (), [(child.id, after(other))])

        run_together(redis_url, flows.shard, *[run(call)] * 3)

        flows.end("root", "other")
        flows.end("child")
        assert flows.outcome(submitted) == "succeeded"


def test_only_one_retry_succeeds(flows: FlowClient, redis_url: str) -> None:
    """The other client gets Conflict."""
    for _ in range(ROUNDS):
        first = node("first")
        submitted = flows.start(first, node("second", first))
        flows.end("first", how="failed")

        results = run_together(
            redis_url, flows.shard, retry(submitted, "one"), retry(submitted, "two")
        )

        assert [type(each) for each in results].count(Conflict) == 1
        flows.end("first")
        flows.end("second")
        assert flows.outcome(submitted) == "succeeded"
