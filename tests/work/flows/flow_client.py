"""Helpers that build flow plans, and run their steps by direct calls without a worker."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from coordq.base.ids import new_id
from coordq.engine.call import Call
from coordq.work.flows import calls
from coordq.work.flows.condition_parser import parse
from coordq.work.flows.model import Edge, FlowPlan, PlannedStep
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.model import read_task
from coordq.work.tasks.options import DEFAULTS, make_template
from tests.work.shard_client import ShardClient, error_body

STEP_TASK_NAMES = ("job", "coordq.approval", "coordq.signal", "coordq.timer")


def after(
    parent: PlannedStep, on: str = "success", policy: str = "fail", when: str | None = None
) -> Edge:
    """An edge from `parent`."""
    return Edge(parent.id, on, policy, parse(when) if when else None)


def step(key: str, *parents: PlannedStep | Edge, name: str = "job", **options: Any) -> PlannedStep:
    """A step with this key. A parent is an edge, or a step that must succeed."""
    fields = {name: options.pop(name) for name in tuple(options) if name in PlannedStep.__slots__}
    planned = PlannedStep(
        id=new_id(),
        key=key,
        template=make_template(name, DEFAULTS.merge(**options)),
        args=b'{"key":"%s"}' % key.encode(),
        parents=tuple(each if isinstance(each, Edge) else after(each) for each in parents),
    )
    return replace(planned, **fields)


def plan(*steps: PlannedStep, name: str = "test", ttl_s: int = 60, **about: Any) -> FlowPlan:
    """The plan of a flow with these steps, parents first."""
    return FlowPlan(new_id(), name, steps, about, ttl_s)


class FlowClient:
    """Runs flow operations on the shard of a ShardClient."""

    def __init__(self, shard: ShardClient) -> None:
        self.shard = shard

    def stage(self, flow: FlowPlan) -> None:
        """Stage a flow without starting it."""
        for call in calls.stage_pages(flow):
            self.shard.run(call)

    def start(self, *steps: PlannedStep, mailbox: str = "", **options: Any) -> FlowPlan:
        """Stage a flow and start it."""
        flow = plan(*steps, **options)
        self.stage(flow)
        self.shard.run(calls.start(flow, mailbox=mailbox))
        return flow

    def run(self, call: Call[Any]) -> Any:
        """Run any call."""
        return self.shard.run(call)

    def states(self, *steps: PlannedStep) -> list[str]:
        """The state of each step; see `state`."""
        return [self.state(each) for each in steps]

    def state(self, planned: PlannedStep) -> str:
        """The state of a step, or `skipped` or `unmet` if its parents kept it from running."""
        record = self.shard.execute("GET", self.shard.key(f"t:{planned.id}"))
        task = read_task(planned.id, record)
        return {"skipped": "skipped", "parent-failed": "unmet"}.get(
            task.reason or "", task.state.value
        )

    def settle(self) -> None:
        """Do what earlier calls have left for later, as workers and the supervisor do."""
        while self.shard.run(promote_due(self.shard.shard)).due_in_ms == 0:
            pass

    def take(self) -> dict[str, Claim]:
        """Claim all ready steps, and return the claims by key."""
        self.settle()
        claimed = self.shard.claim(1000, served=STEP_TASK_NAMES).claims
        return {json.loads(each.args)["key"]: each for each in claimed}

    def end(self, *keys: str, how: str = "succeeded", result: Any = None) -> None:
        """Claim and finish the ready steps, which must be exactly `keys`."""
        claims = self.take()
        assert sorted(claims) == sorted(keys)
        for key in keys:
            self.finish(claims[key], how, result)

    def finish(self, claim: Claim, how: str = "succeeded", result: Any = None) -> None:
        """Commit the outcome of one claim."""
        body = json.dumps(result).encode() if how == "succeeded" else error_body()
        assert self.shard.finish_one(claim, how, body) == "ok"

    def fields(self, flow: FlowPlan) -> dict[str, str]:
        """The fields of the flow's hash."""
        flat = self.shard.execute("HGETALL", self.shard.key(f"flow:{flow.id}"))
        return {flat[at].decode(): flat[at + 1].decode() for at in range(0, len(flat), 2)}

    def outcome(self, flow: FlowPlan) -> str:
        """The state of the flow."""
        return self.fields(flow)["state"]

    def add_tasks(
        self,
        flow: FlowPlan,
        *steps: PlannedStep,
        links: Sequence[tuple[PlannedStep, Edge]] = (),
        **options: Any,
    ) -> None:
        """Add steps and edges to a running flow."""
        for call in calls.add_tasks(
            flow.id, steps, [(child.id, edge) for child, edge in links], **options
        ):
            self.shard.run(call)

    def cancel(self, flow: FlowPlan, limit: int = 500) -> calls.PageResult:
        """Cancel a whole flow."""
        page: calls.PageResult = self.shard.run(calls.cancel(flow.id, limit=limit))
        while page.more:
            page = self.shard.run(calls.cancel(flow.id, offset=page.offset, limit=limit))
        return page

    def retry(self, flow: FlowPlan, limit: int = 500) -> calls.PageResult:
        """Retry the steps that did not succeed."""
        call = calls.retry(flow.id, retry_id=new_id(), limit=limit)
        page: calls.PageResult = self.shard.run(call)
        while page.more:
            page = self.shard.run(call)
        return page

    def delete(self, flow: FlowPlan, limit: int = 500) -> None:
        """Delete a flow."""
        while self.shard.run(calls.delete(flow.id, limit=limit)).more:
            pass
