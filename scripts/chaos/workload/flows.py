"""The flows of one producer, one after the other; each is repeated until Redis has taken it.

The plan of the current flow is kept in a file. A producer that was killed cannot know how far it
came. The next one continues with the same plan, and submitting a plan twice has one effect.
"""

from __future__ import annotations

import json
import pickle
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from chaos.checks.callbacks import CALLBACKS
from chaos.checks.flows import TASKS_PER_FLOW
from chaos.history.journal import Journal, monotonic_ms
from chaos.workload.retry import retry_until_accepted
from chaos.workload.tasks import PERSISTENT
from coordq.work.flows.flow import Flow
from coordq.work.flows.model import CompiledFlow

if TYPE_CHECKING:
    from coordq import Client


def sample_flow() -> Flow:
    """Returns a flow of the shape that `chaos.checks.flows` describes."""
    flow = Flow("sample")
    root = flow.task("part", {"value": 1}, key="root")
    parts = [flow.task("part", {"value": 10 + n}, key=f"part.{n}", after=[root]) for n in range(2)]
    fallback_task = flow.task("part", {"value": 9}, key="stand-in")
    first = flow.task(
        "failing", key="first", after=[root], fallback=[fallback_task], max_attempts=1
    )
    spawner = flow.task("spawner", key="spawner", after=[root], **PERSISTENT)
    join = flow.task("join", {"results": [*parts, first]}, key="join", after=[spawner])
    high = flow.task("quick", key="high", after=[join], when="value > 2")
    low = flow.task("quick", key="low", after=[join], when="value <= 2")
    flow.task("quick", key="last", after=[high, low], on="always")
    return flow


def flow_with_callbacks() -> Flow:
    """Returns a flow that often fails through a spawned task, and whose last node is skipped."""
    flow = Flow("callbacks")
    review = flow.task("review", key="review", **PERSISTENT)
    flow.task("quick", key="skipped", after=[review], when="value > 0")
    flow.on_success("quick", key=CALLBACKS["succeeded"])
    flow.on_failure("quick", key=CALLBACKS["failed"])
    return flow


class FlowProducer:
    """Starts the flows of one producer."""

    def __init__(self, plan_file: Path, journal: Journal, known: set[str]) -> None:
        """`known` has the ids of flows that the journals call acknowledged."""
        self._plan_file = plan_file
        self._journal = journal
        self._pending = _read(plan_file)
        if self._pending is not None and self._pending.id in known:
            self._pending = None
        self._flows = len(known)

    def keep_up(self, client: Client, done: int, *, share: float) -> None:
        """Starts flows until they have their share; `done` tasks came without a flow."""
        while self._pending or self._flows * TASKS_PER_FLOW < share / (1 - share) * done:
            make_flow = flow_with_callbacks if self._flows % 3 == 1 else sample_flow
            plan = self._pending or make_flow().compile(self._flows % client.engine.shards)
            self._start(client, plan)
            self._pending = None

    def _start(self, client: Client, plan: CompiledFlow) -> None:
        _write(self._plan_file, plan)
        ids = json.dumps({node.key: node.id for node in plan.nodes})
        requested_ms = monotonic_ms()
        self._journal.write("flow-submitting", plan.id, ids, requested_ms)
        retry_until_accepted(partial(client.flows.run, plan))
        self._journal.write("flow-submitted", plan.id, requested_ms, monotonic_ms())
        self._flows += 1


def _read(path: Path) -> CompiledFlow | None:
    """Reads the plan that an earlier process of this producer has written."""
    if not path.exists():
        return None
    plan: CompiledFlow = pickle.loads(path.read_bytes())  # noqa: S301 - our own file
    return plan


def _write(path: Path, plan: CompiledFlow) -> None:
    """Writes all of the plan or nothing, whenever the process is killed."""
    draft = path.with_suffix(".draft")
    draft.write_bytes(pickle.dumps(plan))
    draft.replace(path)
