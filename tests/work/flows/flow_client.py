"""Helpers that build flow plans, and run their nodes by direct calls without a worker."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from coordq.base.ids import new_id
from coordq.engine.call import Call
from coordq.work.flows import calls
from coordq.work.flows.condition_parser import parse
from coordq.work.flows.model import CompiledFlow, CompiledNode, Edge
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.model import read_task
from coordq.work.tasks.options.model import DEFAULTS, make_template
from tests.work.shard_client import ShardClient, error_body

NODE_TASK_NAMES = ("job", "coordq.approval", "coordq.signal", "coordq.timer")


def after(
    parent: CompiledNode, on: str = "success", policy: str = "fail", when: str | None = None
) -> Edge:
    """An edge from `parent`."""
    return Edge(parent.id, on, policy, parse(when) if when else None)


def node(
    key: str, *parents: CompiledNode | Edge, name: str = "job", **options: Any
) -> CompiledNode:
    """A node with this key. A parent is an edge, or a node that must succeed."""
    fields = {name: options.pop(name) for name in tuple(options) if name in CompiledNode.__slots__}
    planned = CompiledNode(
        id=new_id(),
        key=key,
        template=make_template(name, DEFAULTS.merge(**options)),
        args=b'{"key":"%s"}' % key.encode(),
        parents=tuple(each if isinstance(each, Edge) else after(each) for each in parents),
    )
    return replace(planned, **fields)


def plan(*nodes: CompiledNode, name: str = "test", ttl_s: int = 60, **about: Any) -> CompiledFlow:
    """The plan of a flow with these nodes, parents first."""
    return CompiledFlow(new_id(), name, nodes, about, ttl_s)


class FlowClient:
    """Runs flow operations on the shard of a ShardClient."""

    def __init__(self, shard: ShardClient) -> None:
        self.shard = shard

    def stage(self, flow: CompiledFlow) -> None:
        """Stage a flow without starting it."""
        for call in calls.stage_pages(flow):
            self.shard.run(call)

    def start(self, *nodes: CompiledNode, **options: Any) -> CompiledFlow:
        """Stage a flow and start it."""
        flow = plan(*nodes, **options)
        self.stage(flow)
        self.shard.run(calls.start(flow))
        return flow

    def run(self, call: Call[Any]) -> Any:
        """Run any call."""
        return self.shard.run(call)

    def states(self, *nodes: CompiledNode) -> list[str]:
        """The state of each node; see `state`."""
        return [self.state(each) for each in nodes]

    def state(self, planned: CompiledNode) -> str:
        """The state of a node, or `skipped` or `unmet` if its parents kept it from running."""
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
        """Claim all ready nodes, and return the claims by key."""
        self.settle()
        claimed = self.shard.claim(1000, served=NODE_TASK_NAMES).claims
        return {json.loads(each.args)["key"]: each for each in claimed}

    def end(self, *keys: str, how: str = "succeeded", result: Any = None) -> None:
        """Claim and finish the ready nodes, which must be exactly `keys`."""
        claims = self.take()
        assert sorted(claims) == sorted(keys)
        for key in keys:
            self.finish(claims[key], how, result)

    def finish(self, claim: Claim, how: str = "succeeded", result: Any = None) -> None:
        """Commit the outcome of one claim."""
        body = json.dumps(result).encode() if how == "succeeded" else error_body()
        assert self.shard.finish_one(claim, how, body) == "ok"

    def fields(self, flow: CompiledFlow) -> dict[str, str]:
        """The fields of the flow's hash."""
        flat = self.shard.execute("HGETALL", self.shard.key(f"flow:{flow.id}"))
        return {flat[at].decode(): flat[at + 1].decode() for at in range(0, len(flat), 2)}

    def outcome(self, flow: CompiledFlow) -> str:
        """The state of the flow."""
        return self.fields(flow)["state"]

    def add_tasks(
        self,
        flow: CompiledFlow,
        *nodes: CompiledNode,
        links: Sequence[tuple[CompiledNode, Edge]] = (),
        **options: Any,
    ) -> None:
        """Add nodes and edges to a running flow."""
        for call in calls.add_tasks(
            flow.id, nodes, [(child.id, edge) for child, edge in links], **options
        ):
            self.shard.run(call)

    def cancel(self, flow: CompiledFlow, limit: int = 500) -> calls.PageResult:
        """Cancel a whole flow."""
        page: calls.PageResult = self.shard.run(calls.cancel(flow.id, limit=limit))
        while page.more:
            page = self.shard.run(calls.cancel(flow.id, offset=page.offset, limit=limit))
        return page

    def retry(self, flow: CompiledFlow, limit: int = 500) -> calls.PageResult:
        """Retry the nodes that did not succeed."""
        call = calls.retry(flow.id, retry_id=new_id(), limit=limit)
        page: calls.PageResult = self.shard.run(call)
        while page.more:
            page = self.shard.run(call)
        return page

    def delete(self, flow: CompiledFlow, limit: int = 500) -> None:
        """Delete a flow."""
        while self.shard.run(calls.delete(flow.id, limit=limit)).more:
            pass
