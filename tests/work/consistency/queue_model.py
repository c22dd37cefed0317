"""A model of tasks, with which tests/work/consistency/test_queue_model.py compares the queue."""

from __future__ import annotations

import secrets
from dataclasses import dataclass

from hypothesis.stateful import RuleBasedStateMachine, invariant

from coordq.engine.sync_engine import open_engine
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.enqueue import TaskRequest
from coordq.work.tasks.model import TaskState
from tests.work.shard_client import ShardClient

QUEUES = ("a", "b")


@dataclass(slots=True)
class TaskModel:
    """The expected state of a task."""

    order: TaskRequest
    state: TaskState
    attempt: int = 0
    crashes: int = 0
    doubtful_crashes: int = 0
    fence: int = 0
    is_purged: bool = False
    asked: str = ""
    """x: it is to be cancelled, k: over its total timeout."""
    version: int = 1
    is_held: bool = False

    @property
    def queue(self) -> str:
        return self.order.template.spec.queue

    @property
    def unique(self) -> str:
        return self.order.template.spec.unique

    def set_state(self, state: TaskState) -> None:
        """Change the state."""
        self.state = state
        self.version += 1


class ModelMachine(RuleBasedStateMachine):
    """A shard, the expected tasks in it, and checks after every step."""

    url = ""

    def __init__(self) -> None:
        super().__init__()
        self.engine = open_engine(self.url, namespace=f"m-{secrets.token_hex(6)}")
        self.shard = ShardClient(self.engine)
        self.shard.execute("SADD", self.shard.key("lifted-limits"), "*")  # The model has no limits.
        self.tasks: dict[str, TaskModel] = {}
        self.holders: dict[str, str] = {}
        self.held: list[Claim] = []
        self.deleted_fences: dict[str, int] = {}
        self.committed: set[str] = set()
        self.last_fence = 0
        self.paused: set[str] = set()
        self.high = dict.fromkeys(QUEUES, 0)

    def teardown(self) -> None:
        names = list(self.shard.keys_of_shard())
        if names:
            self.shard.execute("UNLINK", *names)
        self.engine.close()

    # -- helpers -------------------------------------------------------------------------------

    def pick(self, number: int, *states: TaskState) -> TaskModel | None:
        """One of the tasks in these states."""
        found = [each for each in self.tasks.values() if each.state in states]
        return found[number % len(found)] if found else None

    def claim_of(self, model: TaskModel) -> Claim:
        """The claim of a running task."""
        return next(
            each for each in self.held if (each.id, each.fence) == (model.order.id, model.fence)
        )

    def end(self, model: TaskModel, state: TaskState) -> None:
        """A task ends, and its unique key is free."""
        model.set_state(state)
        model.is_held = False
        if self.holders.get(model.unique) == model.order.id:
            del self.holders[model.unique]

    def run_again(self, model: TaskModel, state: TaskState) -> None:
        """A task runs again, unless it was cancelled or is over its time."""
        if "x" in model.asked:
            self.end(model, TaskState.CANCELLED)
        elif "k" in model.asked:
            self.end(model, TaskState.FAILED)
        else:
            model.set_state(state)

    def started(self, claims: tuple[Claim, ...]) -> None:
        """Check and record claims."""
        for each in claims:
            model = self.tasks[each.id]
            assert model.state is TaskState.READY
            assert each.fence > self.last_fence
            self.last_fence = each.fence
            model.set_state(TaskState.RUNNING)
            model.attempt += 1
            model.fence = each.fence
            assert (each.attempt, each.crashes) == (model.attempt, model.crashes)
            assert (each.version, each.args) == (model.version, model.order.args)
            self.held.append(each)

    def backlog(self, queue: str) -> int:
        """How many tasks of a queue wait."""
        waiting = {TaskState.READY, TaskState.SCHEDULED}
        return sum(each.queue == queue and each.state in waiting for each in self.tasks.values())

    def is_full(self, queue: str) -> bool:
        """Whether a queue has a `max_backlog`, and has reached it."""
        return 0 < self.high[queue] <= self.backlog(queue)

    # -- what must hold ------------------------------------------------------------------------

    @invariant()
    def records_agree_with_the_model(self) -> None:
        """State, version, attempts, crashes and fence."""
        for task_id, model in self.tasks.items():
            task = self.shard.task(task_id)
            assert (task.state, task.version) == (model.state, model.version)
            assert (task.attempt, task.crashes) == (model.attempt, model.crashes)
            assert (task.fence, task.held) == (model.fence, model.is_held)

    @invariant()
    def unique_keys_agree_with_the_model(self) -> None:
        """They are freed exactly when they should be."""
        for digest in {each.unique for each in self.tasks.values() if each.unique}:
            holder = self.shard.execute("GET", self.shard.key(f"unique:{digest}"))
            assert (holder.decode() if holder else None) == self.holders.get(digest)

    @invariant()
    def indexes_are_right(self) -> None:
        """All indexes and counters are right."""
        self.shard.audit()
