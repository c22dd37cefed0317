"""`client.flows`: run graphs of tasks that depend on each other."""

from __future__ import annotations

import builtins
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from coordq.client import arguments
from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.async_api.completion_waiter import AsyncCompletionWaiter
from coordq.client.async_api.concurrency import per_loop
from coordq.client.async_api.progress_poller import AsyncProgressPoller
from coordq.client.operations import flow_lookup, flows, follow
from coordq.clock import monotonic
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import WaitTimeout
from coordq.work.flow.status.view import FlowView

if TYPE_CHECKING:
    from coordq.work.flow.flow import Flow
    from coordq.work.flow.plan import FlowPlan
    from coordq.work.flow.status.progress import FlowProgress


class AsyncFlowHandle:
    """A flow that was started."""

    __slots__ = ("_flows", "created", "id")

    def __init__(self, flows: AsyncFlowsAPI, flow_id: str, *, created: bool = True) -> None:
        self._flows = flows
        self.id = flow_id
        self.created = created
        """False when `plan.start` found that its item had this flow already."""

    async def result(self, timeout: float | None = None) -> Any:
        """Waits for the end, up to `timeout` seconds (None: without limit). Returns results by key.

        These are the results of the last tasks, those that no other task comes after; a failed
        task is replaced by its alternative, a skipped one is left out. A flow that `returns` a
        step gives the result of that step alone.

        Raises FlowFailed, which names the failed tasks, WaitTimeout, FlowNotFound, and in a task
        CoordqError (blocking-wait).
        """
        return await self._flows.result(self.id, timeout=timeout)

    def follow(self, timeout: float | None = None) -> AsyncIterator[FlowProgress]:
        """Yields the progress after each change until the end, as `client.flows.follow` does."""
        return self._flows.follow(self.id, timeout=timeout)

    async def get(self) -> FlowView:
        """Returns the flow as it is now, with its tasks. Raises FlowNotFound."""
        return await self._flows.get(self.id)

    async def summary(self) -> FlowView:
        """Returns the flow without its tasks, which costs the same for flows of any size."""
        return await self._flows.get(self.id, steps=False)

    async def cancel(self, reason: str = "cancelled by request") -> FlowView:
        """Cancels all tasks that have not ended."""
        return await self._flows.cancel(self.id, reason=reason)

    async def retry(self) -> FlowView:
        """Runs again what failed, was cancelled or never ran. What succeeded stays."""
        return await self._flows.retry(self.id)

    def __repr__(self) -> str:
        return f"AsyncFlowHandle({self.id!r})"


class AsyncFlowsAPI(AsyncAPIBase):
    """The flows of a namespace."""

    def __init__(self, engine: AsyncEngine) -> None:
        super().__init__(engine)
        self._completions = per_loop(lambda: AsyncCompletionWaiter(engine, flows.FLOWS))
        self._poller = AsyncProgressPoller(engine, follow.FLOWS, flows.FLOWS)

    async def run(
        self, flow: Flow | FlowPlan, *, force: bool = False, durability: str = "primary"
    ) -> AsyncFlowHandle:
        """Submits a flow, completely or not at all, and starts it.

        flow: a coordq.Flow, which can be run several times; or the plan of one, which has one
            effect however often it is run.
        force: also while the fleet is read-only.
        durability: as in coordq.TaskOptions.

        Raises InvalidFlow and other InvalidInput, ReadOnly, RedisFull, NotReplicated,
        RedisUnreachable.
        """
        plan = flows.to_plan(flow, self._shards)
        await self._run(flows.run_flow(plan, force=force, durability=durability))
        return AsyncFlowHandle(self, plan.id)

    async def result(self, flow_id: str, *, timeout: float | None = None) -> Any:
        """Waits for the results of a flow, as the `result` of its handle does."""
        flow_lookup.check_id(flow_id)
        limit = arguments.timeout("timeout", timeout)
        deadline = None if limit is None else monotonic() + limit
        while True:
            left_s = None if deadline is None else deadline - monotonic()
            try:
                await self._completions.get().wait(flow_id, left_s)
            except WaitTimeout:  # it names what was left of the timeout
                raise flows.FLOWS.too_late(flow_id, limit or 0) from None
            found = await self._run(flows.results(flow_id))
            if found is not None:  # else the flow was retried meanwhile
                return found[0]

    async def get(self, flow_id: str, *, steps: bool = True) -> FlowView:
        """Returns a flow as it is now, with its steps or without. Raises FlowNotFound."""
        return await self._run(flow_lookup.get(flow_id, steps=steps))

    async def list(
        self, *, state: str = "", name: str = "", limit: int = 100
    ) -> builtins.list[FlowView]:
        """Returns flows without their steps, newest first, optionally of one state or name.

        state: building, running, retrying, succeeded, failed or cancelled.
        """
        return await self._run(flows.list_flows(self._shards, state=state, name=name, limit=limit))

    async def progress(self, flow_id: str) -> FlowProgress:
        """Returns running tasks and how far they are, milestones, and the expected end.

        Raises FlowNotFound.
        """
        from coordq.client.operations.flow_progress import read_flow_progress

        view = flow_lookup.get(flow_id, steps=True)
        return await self._run(read_flow_progress(self._namespace, view))

    def follow(self, flow_id: str, *, timeout: float | None = None) -> AsyncIterator[FlowProgress]:
        """Yields the `progress` of a flow now, and whenever a step's state or progress has changed.

        In the last one the flow has ended. All flows that a client follows are read on one
        connection per shard, each once for all its followers, up to five times a second; less often
        when they are many or large. What happens between two reads is skipped.

        timeout: seconds for the whole stream, checked after each read. None: without limit.

        Raises FlowNotFound, WaitTimeout, UnrecognizedData, RedisUnreachable; in a task
        CoordqError (blocking-wait).
        """
        flow_lookup.check_id(flow_id)
        return self._poller.follow(flow_id, arguments.timeout("timeout", timeout))

    async def graph(self, flow: str | Flow | FlowPlan, *, format: str = "text") -> str:  # noqa: A002
        """Draws a flow: one that runs, by its id, or one that is not run yet.

        format: text (for terminals), mermaid or svg. Raises FlowNotFound, InvalidOption.
        """
        return await self._run(flows.graph(flow, form=format))

    async def add_tasks(self, flow_id: str, flow: Flow, *, after: Any = ()) -> dict[str, str]:
        """Adds the tasks of another flow to a running one. Returns their ids by key.

        after: keys or ids of existing tasks that must succeed before the first new ones start.

        Raises Refused (flow-ended), FlowNotFound, and InvalidFlow for a key that exists already.
        """
        return await self._run(flows.add_tasks(flow_id, flow, after=after))

    async def cancel(self, flow_id: str, *, reason: str = "cancelled by request") -> FlowView:
        """Cancels all tasks of a flow that have not ended. Workers are asked to stop running ones.

        Raises FlowNotFound, Refused (flow-ended).
        """
        return await self._run(flows.cancel(flow_id, reason=arguments.reason(reason)))

    async def retry(self, flow_id: str) -> FlowView:
        """Runs again what failed, was cancelled or never ran. What succeeded stays.

        Raises FlowNotFound, and Conflict while the flow runs.
        """
        return await self._run(flows.retry(flow_id))

    async def delete(self, flow_id: str) -> None:
        """Deletes a flow that has ended, with its tasks. Raises FlowNotFound, Conflict."""
        await self._run(flows.delete_flow(flow_id))

    async def close(self) -> None:
        """Stops waiting for results."""
        await self._completions.close()
