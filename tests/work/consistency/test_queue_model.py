"""The queue compared with a small model, for any order of operations.

Hypothesis generates sequences of operations on a real server, and finds the shortest one for which
the two disagree. After every step each record is compared with the model, and an audit recounts
counters, ready lists, leases, due times, dead letters and unique keys.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from coordq.errors import Conflict
from coordq.work.journal.resume.calls import resume_task
from coordq.work.tasks.calls.approvals_and_signals import resolve_approval
from coordq.work.tasks.calls.enqueue import EnqueueResult
from coordq.work.tasks.calls.finish import LETTERS, TaskOutcome
from coordq.work.tasks.calls.task_data import start_suspect
from coordq.work.tasks.model import TERMINAL, TaskState
from tests.forms import by_form
from tests.servers import Server
from tests.work.consistency.queue_model import QUEUES, ModelMachine, TaskModel
from tests.work.shard_client import claim_request, error_body, task_request

pytestmark = pytest.mark.integration

CRASHES_MAX = 3
AFTER = {
    "continue": TaskState.READY,
    "release": TaskState.READY,
    "set-limits": TaskState.READY,
    "suspend": TaskState.SUSPENDED,
}
REFUNDED = {"snooze", "park", "reroute", "rate-limited", "release", "set-limits", "suspend", "hold"}
BODIES = {
    "suspend": b'{"kind":"approval","key":"k"}',
    "rate-limited": b"remote",
    "set-limits": b"account:7",
}
"""Of runs that end by waiting, for an answer and for a limit; others end with an error."""
# No task of the model is declared late, which set-unique is for; see test_late_unique_keys.py.
OUTCOMES = tuple(kind for kind in LETTERS if kind != "set-unique")
any_of = st.integers(0, 10_000)
"""Which one, of however many there are."""


class QueueMachine(ModelMachine):
    """All operations on tasks, and their expected effects."""

    # -- producers -----------------------------------------------------------------------------

    @initialize(many=st.lists(st.sampled_from((0, 0, 600)), max_size=8), big=st.booleans())
    def begin(self, many: list[int], *, big: bool) -> None:
        """Start with some tasks."""
        for n, delay in enumerate(many):
            self.enqueue(
                "wait",
                3000 if big else 1,
                limits=n % 2 == 1,
                queue=QUEUES[n % 2],
                priority="normal",
                delay=delay,
                unique=None,
            )

    @rule(
        queue=st.sampled_from(QUEUES),
        priority=st.sampled_from(("critical", "normal", "low")),
        delay=st.sampled_from((0, 0, 600)),
        unique=st.sampled_from((None, None, "u", "v")),
        size=st.sampled_from((1, 1, 3000)),
        limits=st.booleans(),
        mode=st.sampled_from(("wait", "reject", "force")),
    )
    def enqueue_one(self, mode: str, size: int, *, limits: bool, **options: Any) -> None:
        """Enqueue one task."""
        self.enqueue(mode, size, limits=limits, **options)

    def enqueue(self, mode: str, size: int, *, limits: bool, **options: Any) -> None:
        """Enqueue one task, and compute its expected state."""
        times: dict[str, Any] = {"expires": 9000, "total_timeout": 90_000} if limits else {}
        made = task_request("job", {"text": "x" * size}, **options, **times)
        queue, unique = options["queue"], made.template.spec.unique
        full = mode != "force" and self.is_full(queue)
        if full and mode == "reject":
            mode = "wait"
        receipt = self.shard.enqueue_request(made, on_full=mode)
        if unique and unique in self.holders:
            holder = self.holders[unique]
            is_cancelled = "x" in self.tasks[holder].asked
            assert receipt == EnqueueResult(holder, created=False, holder_cancelled=is_cancelled)
        elif full:
            assert receipt.no_room
        else:
            assert receipt == EnqueueResult(made.id)
            state = TaskState.SCHEDULED if options["delay"] else TaskState.READY
            self.tasks[made.id] = TaskModel(made, state)
            if unique:
                self.holders[unique] = made.id

    @precondition(lambda self: self.tasks)
    @rule(number=any_of, together=st.booleans())
    def enqueue_again(self, number: int, *, together: bool) -> None:
        """Repeat an earlier call whose reply was lost, of one task or several."""
        known = list(self.tasks.values())
        if together:
            orders = [each.order for each in known[: number % 7 + 1]]
            assert self.shard.enqueue_requests(orders) == [
                EnqueueResult(each.id) for each in orders
            ]
        else:
            again = known[number % len(known)].order
            assert self.shard.enqueue_request(again) == EnqueueResult(again.id)

    # -- workers -------------------------------------------------------------------------------

    @rule(want=st.integers(1, 5), queues=st.sampled_from(("a", "b", "a b", "b a")))
    def claim(self, want: int, queues: str) -> None:
        """Claim several of the most urgent tasks."""
        open_to = {name for name in queues.split() if name not in self.paused}
        ready = [
            each
            for each in self.tasks.values()
            if each.state is TaskState.READY and each.queue in open_to
        ]
        claims = self.shard.claim(want, queues=queues).claims
        assert len(claims) == min(want, len(ready))
        assert {each.queue for each in claims} <= open_to
        self.started(claims)

    @rule(number=any_of, stale=st.booleans())
    def claim_one(self, number: int, *, stale: bool) -> None:
        """Claim a task by its id."""
        model = self.pick(number, *TaskState)
        if model is None:
            return
        version = model.version - 1 if stale else model.version
        if not stale and model.state is TaskState.READY:
            self.started((self.shard.claim_by_id(model.order.id, version),))
            return
        with pytest.raises(Conflict) as caught:
            self.shard.claim_by_id(model.order.id, version)
        assert (caught.value.state, caught.value.version) == (model.state.value, model.version)

    @precondition(lambda self: self.held)
    @rule(number=any_of, kind=st.sampled_from(OUTCOMES), want=st.integers(0, 2))
    def finish(self, number: int, kind: str, want: int) -> None:
        """Send an outcome for any claim: a held, a committed or a lost one."""
        claim = self.held[number % len(self.held)]
        model = self.tasks.get(claim.id)
        body = claim.args if kind == "continue" else BODIES.get(kind, error_body())
        outcome = TaskOutcome(kind, claim.id, claim.fence, body, 600_000)
        then = claim_request(want, queues="a b") if want else None
        done = self.shard.finish(outcome, then=then)
        (status,) = done.statuses
        if model is None:
            # For a while, Redis still recognizes the last claim of a deleted task.
            is_last_claim = self.deleted_fences.get(claim.id) == claim.fence
            assert status == "stale" or (is_last_claim and status == "duplicate")
        elif model.state is TaskState.RUNNING and model.fence == claim.fence:
            assert status == "ok"
            assert claim.key not in self.committed
            self.committed.add(claim.key)
            self.ended(model, kind)
        elif model.fence == claim.fence:
            assert status == "duplicate"
            assert claim.key in self.committed
        else:
            assert status == "stale"
        self.started(done.claimed.claims)

    def ended(self, model: TaskModel, kind: str) -> None:
        """Apply an outcome to the model."""
        if kind in REFUNDED:
            model.attempt -= 1
        if kind not in {"release", "set-limits"}:  # these say nothing about the code
            model.is_held = kind == "hold"
        if kind == "continue":
            model.attempt = 0
            model.crashes = model.doubtful_crashes = 0
        if kind == "succeeded":
            self.end(model, TaskState.SUCCEEDED)
        elif kind == "failed":
            self.end(model, TaskState.FAILED)
        elif kind == "cancelled":
            self.end(model, TaskState.FAILED if "k" in model.asked else TaskState.CANCELLED)
        else:
            self.run_again(model, AFTER.get(kind, TaskState.SCHEDULED))

    @rule(number=any_of, answered=st.booleans())
    def wake(self, number: int, *, answered: bool) -> None:
        """Let what a suspended task waits for happen, or let it time out."""
        model = self.pick(number, TaskState.SUSPENDED)
        if model is None:
            return
        if answered:
            self.shard.run(resolve_approval(model.order.id, approved=True, by="ann"))
        else:
            self.shard.make_due(f"z{model.order.id}")
            self.shard.promote()
        model.set_state(TaskState.READY)

    @precondition(lambda self: self.held)
    @rule()
    def beat(self) -> None:
        """Send a heartbeat, and check lost and cancelled claims."""
        reply = self.shard.heartbeat()
        running = {
            f"{each.order.id}|{each.fence}": each
            for each in self.tasks.values()
            if each.state is TaskState.RUNNING
        }
        assert (reply.held, self.shard.claims_of()) == (len(running), set(running))
        assert reply.cancelled == {key for key, each in running.items() if each.asked}

    @rule(number=any_of, crash=st.sampled_from(("reclaim", "crash", "lone-crash", "shutdown")))
    def lose(self, number: int, crash: str) -> None:
        """Let a claim end without an outcome."""
        model = self.pick(number, TaskState.RUNNING)
        if model is None:
            return
        claim = self.claim_of(model)
        if model.crashes >= CRASHES_MAX - 1:  # a crash counts against a suspect once it has started
            self.shard.engine.run(start_suspect(claim.key))
        if crash == "reclaim":
            self.shard.execute("ZREM", self.shard.key("workers"), "w1")
            self.shard.execute("DEL", self.shard.key("reclaim-grace"))
            self.shard.expire_leases(claim)
            assert self.shard.reclaim_expired().count == 1
        else:
            assert self.shard.release(claim, reason=crash) == 1
        model.attempt -= 1
        model.fence = 0
        is_doubtful = model.crashes >= CRASHES_MAX - 1 and crash in {"reclaim", "crash"}
        if is_doubtful and model.doubtful_crashes < 2:
            model.doubtful_crashes += 1
        elif crash != "shutdown":
            model.crashes += 1
        if model.crashes >= CRASHES_MAX and not model.asked:
            model.crashes += model.doubtful_crashes
            self.end(model, TaskState.FAILED)
        else:
            self.run_again(model, TaskState.READY)

    # -- other clients -------------------------------------------------------------------------

    @rule(number=any_of)
    def cancel(self, number: int) -> None:
        """Cancel a task in any state."""
        model = self.pick(number, *TaskState)
        if model is None:
            return
        done = self.shard.cancel(model.order.id)
        if model.state in {TaskState.READY, TaskState.SCHEDULED, TaskState.SUSPENDED}:
            self.end(model, TaskState.CANCELLED)
        elif model.state is TaskState.RUNNING and "x" not in model.asked:
            model.asked += "x"
        assert done.state is model.state

    @rule(number=any_of)
    def requeue(self, number: int) -> None:
        """Start an ended or scheduled task again."""
        model = self.pick(number, *TaskState)
        if model is None:
            return
        (answer,) = self.shard.requeue(model.order.id)
        if model.is_held:
            assert answer == "ok"
            self.end_delay(model)
            return
        if model.state not in {TaskState.FAILED, TaskState.CANCELLED, TaskState.SCHEDULED}:
            assert answer == model.state.value
            return
        if model.is_purged:
            assert answer == "arguments-deleted"
            return
        if model.state in TERMINAL and model.unique in self.holders:
            assert answer == "duplicate"
            return
        if model.state in TERMINAL and self.is_full(model.queue):
            assert answer == "no-room"
            return
        assert answer == "ok"
        model.set_state(TaskState.READY)
        model.attempt, model.crashes, model.fence, model.asked = 0, 0, 0, ""
        model.doubtful_crashes = 0
        if model.unique:
            self.holders[model.unique] = model.order.id

    @rule(number=any_of)
    def resume(self, number: int) -> None:
        """Let a held task go on, unless a worker is trying it."""
        model = self.pick(number, *TaskState)
        if model is None:
            return
        call = resume_task(self.shard.task(model.order.id), {}, by="ann", summary="")
        can_resume = model.is_held and model.state is not TaskState.RUNNING
        assert self.shard.run(call) == can_resume
        if can_resume:
            model.is_held = False
            self.end_delay(model)

    def end_delay(self, model: TaskModel) -> None:
        """A held task becomes ready, and keeps its attempts."""
        if model.state is TaskState.SCHEDULED:
            model.set_state(TaskState.READY)

    @rule(number=any_of)
    def forget(self, number: int) -> None:
        """Delete a task; only an ended one is deleted."""
        model = self.pick(number, *TaskState)
        if model is None:
            return
        gone = self.shard.delete(model.order.id)
        assert gone == (model.state in TERMINAL)
        if gone:
            del self.tasks[model.order.id]
            self.deleted_fences[model.order.id] = model.fence

    @rule(number=any_of)
    def promote(self, number: int) -> None:
        """Let a scheduled task be due."""
        model = self.pick(number, TaskState.SCHEDULED)
        if model is None:
            return
        self.shard.make_due(model.order.id)
        self.shard.promote()
        model.set_state(TaskState.READY)

    @rule(number=any_of, what=st.sampled_from(("x", "y", "xy", "yx")))
    def time_out(self, number: int, what: str) -> None:
        """Let a time limit of a task be over, if it still counts."""
        going = (TaskState.READY, TaskState.SCHEDULED, TaskState.SUSPENDED, TaskState.RUNNING)
        model = self.pick(number, *going)
        if model is None or not model.order.template.spec.total_timeout_ms:
            return
        members = [f"{letter}{model.order.id}" for letter in what]
        still = [
            each for each in members if self.shard.execute("ZSCORE", self.shard.key("due"), each)
        ]
        for age, member in enumerate(reversed(still), start=1):
            self.shard.make_due(member, ago_ms=age * 10)
        self.shard.promote()
        if not still:
            return
        if model.state is not TaskState.RUNNING:
            self.end(model, TaskState.FAILED)
        elif any(each.startswith("y") for each in still):
            model.asked += "k"

    @rule(queue=st.sampled_from(QUEUES))
    def purge(self, queue: str) -> None:
        """Cancel the waiting tasks of a queue."""
        doomed = [
            each
            for each in self.tasks.values()
            if each.queue == queue and each.state in {TaskState.READY, TaskState.SCHEDULED}
        ]
        if not any(each.queue == queue for each in self.tasks.values()):
            return  # The queue may not exist, which is an error.
        assert self.shard.purge(queue) == (len(doomed), False)
        for each in doomed:
            each.is_purged = True
            self.end(each, TaskState.CANCELLED)

    @rule(queue=st.sampled_from(QUEUES), paused=st.booleans())
    def pause(self, queue: str, *, paused: bool) -> None:
        """Pause or resume a queue."""
        self.shard.set_queue_options(queue, paused=paused)
        (self.paused.add if paused else self.paused.discard)(queue)

    @rule(queue=st.sampled_from(QUEUES), high=st.sampled_from((0, 3, 6)), strict=st.booleans())
    def limit(self, queue: str, high: int, *, strict: bool) -> None:
        """Change the limits and the ranking of a queue."""
        self.shard.set_queue_options(queue, max_backlog=high, strict_priority=strict)
        self.high[queue] = high


@pytest.fixture(scope="module")
def server_url(each_binary: Path) -> Iterator[str]:
    """Valkey 9, which embedded:// runs, and the server on PATH."""
    with Server(each_binary) as server:
        yield server.url


@pytest.mark.long
@pytest.mark.has_long_form
def test_the_queue_agrees_with_its_model(server_url: str) -> None:
    """No task is lost or started twice, each fence has one outcome, and all indexes are right."""
    machine = type("Judged", (QueueMachine,), {"url": server_url})
    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=by_form(short=20, long=60),
            stateful_step_count=40,
            deadline=None,
            derandomize=True,
            suppress_health_check=list(HealthCheck),
        ),
    )


def random_operations(queues: QueueMachine, dice: random.Random, steps: int) -> None:
    """Run `steps` random operations, and check everything after each."""
    enqueue: dict[str, Sequence[Any]] = {
        "mode": ("wait", "reject", "force"),
        "size": (1, 1, 3000),
        "limits": (True, False),
        "queue": QUEUES,
        "priority": ("critical", "normal", "low"),
        "delay": (0, 0, 600),
        "unique": (None, None, "u", "v"),
    }
    numbers = range(10_000)
    common: list[tuple[str, dict[str, Sequence[Any]]]] = [
        ("enqueue", enqueue),
        ("enqueue", enqueue),
        ("enqueue_again", {"number": numbers, "together": (True, False)}),
        ("claim", {"want": range(1, 6), "queues": ("a", "b", "a b", "b a")}),
        ("claim_one", {"number": numbers, "stale": (False, False, True)}),
        ("finish", {"number": numbers, "kind": OUTCOMES, "want": range(3)}),
        ("beat", {}),
        ("lose", {"number": numbers, "crash": ("reclaim", "crash", "shutdown")}),
        ("cancel", {"number": numbers}),
        ("requeue", {"number": numbers}),
        ("resume", {"number": numbers}),
        ("promote", {"number": numbers}),
        ("time_out", {"number": numbers, "what": ("x", "y", "xy", "yx")}),
    ]
    rare: list[tuple[str, dict[str, Sequence[Any]]]] = [
        ("forget", {"number": numbers}),
        ("purge", {"queue": QUEUES}),
        ("pause", {"queue": QUEUES, "paused": (True, False, False)}),
        ("limit", {"queue": QUEUES, "high": (0, 3, 6), "strict": (True, False)}),
    ]
    for _ in range(steps):
        name, choices = dice.choice(rare if dice.random() < 0.1 else common)
        if name in {"finish", "beat"} and not queues.held:
            continue
        if name == "enqueue_again" and not queues.tasks:
            continue
        getattr(queues, name)(**{key: dice.choice(some) for key, some in choices.items()})
        queues.records_agree_with_the_model()
        queues.unique_keys_agree_with_the_model()
        queues.indexes_are_right()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_random_operations_agree_with_the_model(redis_url: str, seed: int) -> None:
    """Hypothesis prefers short sequences; these are long, and found more errors."""
    queues = type("Walked", (QueueMachine,), {"url": redis_url})()
    try:
        random_operations(queues, random.Random(seed), steps=120)
    finally:
        queues.teardown()
