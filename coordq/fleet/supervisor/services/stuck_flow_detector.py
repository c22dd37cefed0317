"""Finds flows that make no progress, and reports what blocks them.

A flow is examined when none of its tasks has ended for a while. The flow is stuck if no task is
running or due to resume at a known time, or if a task keeps restarting. Each blocker is reported
once in a `flow-stuck` event, and also appears in views of the flow.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Final

from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.call import chunks
from coordq.errors import NotFound, UnrecognizedData
from coordq.fleet.supervisor.leader_service import LeadershipTerm, ShardService
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.explain import api
from coordq.work.explain.sentences import Obstacle
from coordq.work.flows import lookup
from coordq.work.flows.status import causes
from coordq.work.flows.status.causes import Blocker
from coordq.work.flows.status.view import FlowView, NodeView
from coordq.work.tasks.calls.task_data import get_checkpoints
from coordq.work.tasks.model import TaskState

PAGE: Final = 200
CHECKS: Final = 5
"""The number of checks per `stuck_after_s` period."""
EVERY_MAX_S: Final = 60.0
SKIPS_MAX: Final = 8
"""The maximum number of checks that are skipped between two examinations of an idle flow."""
RESTARTS_MAX: Final = 5
"""A flow is stuck if one task restarts this many times while no task in the flow finishes."""


@dataclass(slots=True)
class IdleFlow:
    """A flow in which no task has ended since `moved_ms`."""

    moved_ms: int
    checks: int = 0
    skipped: int = 0
    since: dict[str, int] = field(default_factory=dict)
    """When each task entered its state, as of the last check."""
    restarts: dict[str, int] = field(default_factory=dict)
    """How many times each task was seen to change state while the flow made no progress."""

    def due(self) -> bool:
        """Returns whether to examine the flow in this check.

        After each examination, more checks are skipped: 1, then 3, then 7, up to SKIPS_MAX.
        """
        if self.skipped < min(SKIPS_MAX, 2**self.checks - 1):
            self.skipped += 1
            return False
        self.skipped = 0
        self.checks += 1
        return True

    def restarting(self, view: FlowView) -> NodeView | None:
        """Updates the restart counts, and returns a task that has restarted too often, if any."""
        running = [node for node in view.nodes if not node.ended]
        for node in running:
            if self.since.get(node.id, node.since_ms) != node.since_ms:
                self.restarts[node.id] = self.restarts.get(node.id, 0) + 1
        self.since = {node.id: node.since_ms for node in running}
        return next(
            (node for node in running if self.restarts.get(node.id, 0) >= RESTARTS_MAX), None
        )


class StuckFlowDetector(ShardService):
    """Examines flows in which no task has ended for `stuck_after_s`."""

    name: ClassVar[str] = "stuck-flow-detector"

    def __init__(self, settings: SupervisorSettings) -> None:
        super().__init__()
        self._after_ms = round(settings.stuck_after_s * 1000)
        self._every_s = min(EVERY_MAX_S, settings.stuck_after_s / CHECKS)
        self._idle: dict[int, dict[str, IdleFlow]] = {}

    def reset(self, term: LeadershipTerm) -> None:
        """Forgets which flows were idle, and how often their tasks restarted.

        This causes no duplicate `flow-stuck` events, because Redis records what was already
        reported.
        """
        self._idle.clear()

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Examines the idle flows of a shard."""
        before = self._idle.get(shard, {})
        still_idle: dict[str, IdleFlow] = {}
        for flow_id, moved_ms in await self._find_idle(term, shard):
            idle = before.get(flow_id)
            if idle is None or idle.moved_ms != moved_ms:
                idle = IdleFlow(moved_ms)
            still_idle[flow_id] = idle
            if idle.due():
                await self._examine(term, flow_id, idle)
        self._idle[shard] = still_idle
        return self._every_s

    async def _find_idle(self, term: LeadershipTerm, shard: int) -> list[tuple[str, int]]:
        """Returns (flow ID, time of last progress) for the flows idle for `stuck_after_s`."""
        key = keys.flows_open(keys.root(term.engine.namespace, shard))
        latest_ms = await term.engine.now_ms(shard) - self._after_ms
        flows: list[tuple[str, int]] = []
        while True:
            words = (key, "-inf", latest_ms, "WITHSCORES", "LIMIT", len(flows), PAGE)
            flat = await term.engine.execute_text(shard, "ZRANGEBYSCORE", *words)
            flows += [(flow_id, int(float(score))) for flow_id, score in chunks(flat, 2)]
            if len(flat) < 2 * PAGE:
                return flows

    async def _examine(self, term: LeadershipTerm, flow_id: str, idle: IdleFlow) -> None:
        """Examines one flow, and reports what blocks it."""
        try:
            view = await lookup.get_flow_view(term.engine, flow_id, nodes=True)
            blocker = await self._find_blocker(term, view, idle)
        except NotFound, UnrecognizedData:
            # Skip the flow, because it was just deleted or its data is corrupt. The `Auditor`
            # service deals with corrupt data.
            return
        self.counts["looks"] += 1
        if blocker is None:
            return
        if await term.run(causes.mark_stuck(flow_id, idle.moved_ms, blocker, epoch=term.epoch)):
            self.counts["stuck"] += 1

    async def _find_blocker(
        self, term: LeadershipTerm, view: FlowView, idle: IdleFlow
    ) -> Blocker | None:
        """Returns what blocks a flow, or None if any of its tasks can continue without help."""
        if view.state == "building" or view.progressed_ms != idle.moved_ms:
            return None
        restarting = idle.restarting(view)
        if restarting is not None:
            return causes.restart_loop(view, restarting, idle.restarts[restarting.id])
        if causes.has_active_node(view):
            return None
        waiting = await self._suspended(term, view)
        for node in causes.oldest_nodes(view, TaskState.READY):
            if await api.find_obstacle(term.engine, node.id) is Obstacle.OTHER_TASKS:
                return None
            why = await api.explain_task(term.engine, node.id)
            waiting.append((node, f"is ready, but: {why}"))
        blocked = [(node, reason) for node, reason in waiting if reason is not None]
        return causes.find_blockers(view, blocked) if len(blocked) == len(waiting) else None

    async def _suspended(
        self, term: LeadershipTerm, view: FlowView
    ) -> list[tuple[NodeView, str | None]]:
        """Returns the flow's oldest suspended tasks as (task, reason for waiting) pairs.

        The reason is None if the wait will end without outside help.
        """
        nodes = causes.oldest_nodes(view, TaskState.SUSPENDED)
        if not nodes:
            return []
        states = await term.run(get_checkpoints(shard_of(view.id), [node.id for node in nodes]))
        return [
            (node, causes.describe_wait(view, node, fields))
            for node, fields in zip(nodes, states, strict=True)
        ]
