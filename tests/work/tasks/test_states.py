"""The table of transitions, NEXT, compared with what the scripts do."""

from __future__ import annotations

import inspect
from collections.abc import Callable

import pytest

from coordq.errors import Conflict, CoordqError
from coordq.work.tasks.calls import approvals_and_signals
from coordq.work.tasks.calls.claim import Claim, read_claim
from coordq.work.tasks.dead_letters.calls import requeue_tasks
from coordq.work.tasks.model import BY_LETTER, TERMINAL, TaskState
from tests.work.flows.flow_client import FlowClient, after, node
from tests.work.shard_client import ShardClient, task_request
from tests.work.tasks.transitions import NEXT

pytestmark = pytest.mark.integration

TRANSITIONS = [
    (state, event, after) for state, events in NEXT.items() for event, after in events.items()
]


KINDS = {
    "wait": "approval",
    "approve": "approval",
    "reject": "approval",
    "time-out": "approval",
    "signal": "signal",
}
"""The kind of node that an event needs, unless it is an ordinary task."""


def task_in(shard: ShardClient, state: TaskState, event: str = "") -> str:
    """A task in `state`, to which `event` can happen."""
    if state is TaskState.SCHEDULED and event != "elapse":
        return shard.enqueue(delay=60)
    if state is TaskState.WAITING or event in {*KINDS, "elapse"}:
        return flow_task_in(shard, state, event)
    task_id = shard.enqueue()
    if state is TaskState.SUSPENDED:
        shard.finish_one(shard.claim_only(), "suspend", b'{"kind":"time","key":"nap"}', 60_000)
    elif state is not TaskState.READY:
        claim = shard.claim_only()
        ends = {
            TaskState.SUCCEEDED: "succeeded",
            TaskState.FAILED: "failed",
            TaskState.CANCELLED: "cancelled",
        }
        if state in ends:
            shard.finish_one(claim, ends[state])
    return task_id


def flow_task_in(shard: ShardClient, state: TaskState, event: str) -> str:
    """A task of a flow that waits for another one, which runs unless `state` is a later one."""
    first = node("first", name="first")
    policy = "skip" if event == "skip" else "fail"
    child = node(
        "child",
        after(first, policy=policy),
        kind="timer" if event == "elapse" else KINDS.get(event, "task"),
        delay_ms=60_000 if event in {"delay", "elapse"} else 0,
        signal="go" if event == "signal" else "",
    )
    FlowClient(shard).start(first, child)
    if state is not TaskState.WAITING:
        assert shard.finish_one(shard.claim_only(served=("first",))) == "ok"
    return child.id


class EventMaker:
    """Makes each event of the table happen to a task."""

    def __init__(self, shard: ShardClient) -> None:
        self._shard = shard

    def do(self, event: str, task_id: str) -> None:
        """Let `event` happen."""
        action: Callable[[str], object] = getattr(self, event.replace("-", "_"))
        action(task_id)

    def _held(self, task_id: str) -> Claim:
        """The claim of a running task."""
        return read_claim(
            task_id.encode(), self._shard.execute("GET", self._shard.key(f"t:{task_id}"))
        )

    def promote(self, task_id: str) -> None:
        self._shard.make_due(task_id)
        self._shard.promote()

    def elapse(self, task_id: str) -> None:
        self.promote(task_id)

    def _end_parent(self, how: str) -> None:
        assert self._shard.finish_one(self._shard.claim_only(served=("first",)), how) == "ok"

    def unblock(self, _: str) -> None:
        self._end_parent("succeeded")

    def delay(self, _: str) -> None:
        self._end_parent("succeeded")

    def wait(self, _: str) -> None:
        self._end_parent("succeeded")

    def skip(self, _: str) -> None:
        self._end_parent("failed")

    def parent_failed(self, _: str) -> None:
        self._end_parent("failed")

    def suspend(self, task_id: str) -> None:
        body = b'{"kind":"time","key":"nap"}'
        assert self._shard.finish_one(self._held(task_id), "suspend", body, 60_000) == "ok"

    def resume(self, task_id: str) -> None:
        self._shard.make_due(f"z{task_id}")
        self._shard.promote()

    def time_out(self, task_id: str) -> None:
        self.resume(task_id)

    def approve(self, task_id: str) -> None:
        self._shard.run(
            approvals_and_signals.resolve_approval(task_id, approved=True, by="ada", nonce="n")
        )

    def reject(self, task_id: str) -> None:
        self._shard.run(
            approvals_and_signals.resolve_approval(task_id, approved=False, by="ada", nonce="n")
        )

    def signal(self, _: str) -> None:
        self._shard.run(approvals_and_signals.send_signal(self._shard.shard, "go", 1, nonce="n"))

    def requeue(self, task_id: str) -> None:
        self._shard.run(requeue_tasks([task_id], states=frozenset(TaskState)))

    def cancel(self, task_id: str) -> None:
        self._shard.cancel(task_id)

    def expire(self, task_id: str) -> None:
        self._shard.make_due(f"x{task_id}")
        self._shard.promote()

    def overrun(self, task_id: str) -> None:
        self._shard.make_due(f"y{task_id}")
        self._shard.promote()

    def claim(self, task_id: str) -> None:
        self._shard.claim_by_id(task_id)

    def shed(self, _: str) -> None:
        self._shard.set_queue_options(max_backlog=1)
        self._shard.enqueue_request(task_request(priority="critical", on_full="shed"))

    def succeed(self, task_id: str) -> None:
        assert self._shard.finish_one(self._held(task_id)) == "ok"

    def retry(self, task_id: str) -> None:
        assert self._shard.finish_one(self._held(task_id), "retry", delay_ms=60_000) == "ok"

    def hold(self, task_id: str) -> None:
        assert self._shard.finish_one(self._held(task_id), "hold") == "ok"

    def snooze(self, task_id: str) -> None:
        assert self._shard.finish_one(self._held(task_id), "snooze", delay_ms=60_000) == "ok"

    def release(self, task_id: str) -> None:
        assert self._shard.finish_one(self._held(task_id), "release") == "ok"

    def fail(self, task_id: str) -> None:
        assert self._shard.finish_one(self._held(task_id), "failed") == "ok"

    def cancelled(self, task_id: str) -> None:
        assert self._shard.finish_one(self._held(task_id), "cancelled") == "ok"

    def crash(self, task_id: str) -> None:
        assert self._shard.release(self._held(task_id), reason="crash") == 1

    def reclaim(self, task_id: str) -> None:
        self._shard.expire_leases(self._held(task_id))
        assert self._shard.reclaim_expired().count == 1

    def poison(self, task_id: str) -> None:
        for _ in range(2):
            self.crash(task_id)
            self.claim(task_id)
        self.crash(task_id)


@pytest.mark.parametrize(("before", "event", "after"), TRANSITIONS)
def test_each_transition_of_the_table_happens(
    shard: ShardClient, before: TaskState, event: str, after: TaskState
) -> None:
    """It raises the version, so readers know that the task has changed."""
    task_id = task_in(shard, before, event)
    version = shard.task(task_id).version
    assert shard.task(task_id).state is before

    EventMaker(shard).do(event, task_id)

    assert shard.task(task_id).state is after
    assert shard.task(task_id).version > version


IMPOSSIBLE = [
    (state, event)
    for state in NEXT
    for event in ("promote", "requeue", "cancel", "expire", "overrun", "claim")
    if event not in NEXT[state]
    and not (state is TaskState.RUNNING and event in {"cancel", "overrun"})
]


@pytest.mark.parametrize(("state", "event"), IMPOSSIBLE)
def test_other_transitions_do_not_happen(shard: ShardClient, state: TaskState, event: str) -> None:
    """State and version stay."""
    task_id = task_in(shard, state)
    version = shard.task(task_id).version

    try:
        EventMaker(shard).do(event, task_id)
    except Conflict:
        assert event == "claim"

    assert (shard.task(task_id).state, shard.task(task_id).version) == (state, version)
    for member in (task_id, f"x{task_id}", f"y{task_id}"):
        if state is not TaskState.SCHEDULED or member != task_id:
            shard.execute("ZREM", shard.key("due"), member)


@pytest.mark.parametrize("event", ["cancel", "overrun"])
def test_a_running_task_continues_until_its_worker_stops_it(shard: ShardClient, event: str) -> None:
    """A request to cancel is no transition."""
    task_id = task_in(shard, TaskState.RUNNING)
    version = shard.task(task_id).version

    EventMaker(shard).do(event, task_id)

    assert (shard.state(task_id), shard.task(task_id).version) == ("running", version)


def test_the_table_has_every_state() -> None:
    """None is missing."""
    assert set(NEXT) == set(TaskState)
    assert {after for events in NEXT.values() for after in events.values()} <= set(NEXT)


def test_the_table_has_every_event() -> None:
    """The class above has a method for each."""
    actions = {name for name, _ in inspect.getmembers(EventMaker, inspect.isfunction)} - {
        "__init__"
    }

    assert {event for events in NEXT.values() for event in events} == {
        name.replace("_", "-") for name in actions if not name.startswith("_")
    } - {"do"}


def test_every_state_leads_to_an_end() -> None:
    """No task can wait for ever."""
    for state in NEXT:
        reached, frontier = {state}, [state]
        while frontier:
            for state_after in NEXT[frontier.pop()].values():
                if state_after not in reached:
                    reached.add(state_after)
                    frontier.append(state_after)
        assert reached & TERMINAL


def test_each_state_has_a_letter() -> None:
    """Records use them."""
    assert {state.letter for state in TaskState} == set(BY_LETTER)
    assert all(BY_LETTER[state.letter] is state for state in TaskState)


def test_all_errors_are_coordq_errors() -> None:
    """They have one base class."""
    assert issubclass(Conflict, CoordqError)
