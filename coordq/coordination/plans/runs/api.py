"""Starts the items of an open plan, and reports its progress and milestones."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

from coordq.base import clock
from coordq.base.names import check_name
from coordq.coordination.plans.items import PlanItem, item_id
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.progress import (
    MILESTONES_MAP,
    ItemForecast,
    PlanMilestone,
    PlanProgress,
    compute_plan_progress,
)
from coordq.coordination.plans.replication.open_plans import OpenPlans
from coordq.coordination.plans.replication.replicator import Replicator
from coordq.coordination.plans.runs.forecast import forecast_item, with_flow, with_task
from coordq.coordination.plans.runs.item_tasks import flow_of, options_of
from coordq.coordination.plans.runs.model import ENDED_STATUSES, ItemRun
from coordq.coordination.plans.runs.runner import ItemRuns
from coordq.engine import keys
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_concurrency import result_of
from coordq.errors import (
    Conflict,
    FlowNotFound,
    InvalidInput,
    InvalidOption,
    NotFound,
    ReadOnly,
    RedisFull,
    UnrecognizedData,
    invalid_time,
)
from coordq.work.flows.api import AsyncFlowHandle
from coordq.work.flows.lookup import get_flow_view, read_flow_progress
from coordq.work.flows.status.critical_path import read_durations
from coordq.work.tasks.api import AsyncTaskHandle
from coordq.work.tasks.calls.enqueue import EnqueueResult, check_replicated
from coordq.work.tasks.options import DEFAULTS, to_unix_ms

if TYPE_CHECKING:
    from coordq.work.flows.flow import Flow

R = TypeVar("R")


class AsyncPlanTasks(PlanView, AsyncAPIBase):
    """The methods of a plan that involve tasks and flows."""

    _client: Any
    _plans: OpenPlans
    _replicator: Replicator

    @property
    def _runs(self) -> ItemRuns:
        """The runs of the items, on the engine of the caller and not that of the plan's thread."""
        return ItemRuns(self._engine, self._replicator.name, self._replicator.steps.cursor.shard)

    async def _call(self, work: Callable[[], Coroutine[Any, Any, R]]) -> R:
        self._replicator.check_open()
        return await result_of(self._plans.thread.submit(work))

    async def start(
        self,
        item: str | PlanItem,
        /,
        *,
        flow: Flow | None = None,
        again: bool = False,
        **options: Any,
    ) -> AsyncTaskHandle[Any] | AsyncFlowHandle:
        """Syncs, and starts the task or flow of an item: once, whoever asks and however often.

        The task gets the item's args, options, role, capabilities, priority and estimate; for the
        steps of its flow, all but args and estimate are defaults. The item then follows its run,
        see `refresh`. If it has a run already, that is returned, with `created` False.

        flow: runs in place of what the item carries, with its own options.
        again: replaces a run that has ended.
        options: of coordq.TaskOptions, except id, unique and on_full="shed".

        Raises NotFound (plan-item-not-found), Conflict while an item in `after` is not done, and
        the errors of `sync`, `client.tasks.enqueue` and `client.flows.run`. After an error it is
        safe to repeat.
        """
        if type(again) is not bool:
            raise InvalidOption(f"again={again!r} must be True or False.", option="again")
        await self._call(self._replicator.sync)
        fields = self[item].to_dict()
        name = fields["id"]
        run = (await self._follow([name, *fields["after"]])).get(name)
        if run and not (again and run.status in ENDED_STATUSES):
            return self._handle(run, EnqueueResult(run.id, created=False))
        self._check_done(name, fields["after"])
        result = await self._start_item(fields, flow, options, run.id if run else "")
        if (run := (await self._follow([name])).get(name)) is None:
            raise UnrecognizedData(
                f"The run of item {name!r} is damaged, or was just detached. Forget it with "
                f"`plan.detach({name!r})`.",
                id=result.id,
            )
        check_replicated([result])
        return self._handle(run, result)

    async def _start_item(
        self, item: Mapping[str, Any], flow: object, given: Mapping[str, Any], replaces: str
    ) -> EnqueueResult:
        """Starts an item, given as `to_dict()`. Raises InvalidInput."""
        name = item["id"]
        if flow is None and (item["task"] is None) == (item["flow"] is None):
            has = "neither a task nor a flow" if item["task"] is None else "both a task and a flow"
            raise InvalidInput(
                f"Item {name!r} has {has}: give it one of them.",
                code="invalid-plan-edit",
                item=name,
            )
        if flow is None and item["flow"] is None:
            options = {"estimate": item["estimate"] or 0, **options_of(item), **given}
            request = self._runs.task_request(item["task"], item["args"], DEFAULTS.merge(**options))
            return await self._runs.start_task(name, request, replaces)
        checked = DEFAULTS.merge(**{**options_of(item), **given})
        return await self._runs.start_flow(
            name, flow_of(item, flow, given).plan(self._runs.shard), replaces, checked
        )

    def _check_done(self, name: str, after: list[str]) -> None:
        if waiting := [one for one in after if one not in self or self[one].status != "done"]:
            listed = ", ".join(
                f"{one} ({self[one].status if one in self else 'not in the plan'})"
                for one in waiting
            )
            raise Conflict(
                f"Item {name!r} comes after {listed:.200}: start it when that is done, "
                "or change its `after`.",
                item=name,
                after=waiting,
            )

    def _handle(
        self, run: ItemRun, result: EnqueueResult
    ) -> AsyncTaskHandle[Any] | AsyncFlowHandle:
        if run.is_flow:
            return AsyncFlowHandle(self._client.flows, result.id, created=result.created)
        return AsyncTaskHandle(self._client.tasks, result)

    async def _follow(self, items: list[str] | None = None) -> dict[str, ItemRun]:
        await self._call(self._replicator.catch_up)
        runs = await self._call(lambda: self._replicator.follower.follow(items))
        if self._replicator.replica.unsent:
            with suppress(ReadOnly, RedisFull):  # any replica can make these edits later
                await self._call(self._replicator.sync)
        return runs

    async def refresh(self) -> None:
        """Catches up, and gives each started item the status, progress and assignee of its run.

        This also happens when a plan is opened, and every second while any replica is open. The
        status is queued, running, blocked, done, failed or cancelled; progress moves in steps of 5.
        The run overwrites manual edits of what it sets, until `detach`. Raises RedisUnreachable.
        """
        await self._follow()

    async def detach(self, item: str | PlanItem) -> bool:
        """Lets an item no longer follow its run, which goes on. Returns whether it had one.

        Unless it has ended, its status is todo again.
        Raises InvalidInput (invalid-name), ReadOnly, RedisUnreachable.
        """
        name = check_name("item", item_id(item))
        await self._follow([name])
        had_run = await self._runs.detach(name)
        await self._follow([name])
        return had_run

    def set_milestone(
        self, name: str, /, *, needs: Iterable[str | PlanItem], by: datetime | float | None = None
    ) -> None:
        """Adds or replaces a milestone, as a local edit. It is reached when `needs` are done.

        by: its target date, an aware datetime or seconds since 1970.
        Raises InvalidInput (invalid-plan-edit), InvalidOption (invalid-time), NotFound
        (plan-item-not-found).
        """
        if not isinstance(name, str) or not name.strip():
            raise InvalidInput(f"Milestone {name!r:.60}: give it a name.", code="invalid-plan-edit")
        listed = needs if isinstance(needs, Iterable) and not isinstance(needs, str) else ()
        ids = {self[one].id for one in listed}
        if not ids:
            raise InvalidInput(
                f"Milestone {name!r}, needs={needs!r:.60}: give a list of items.",
                code="invalid-plan-edit",
            )
        try:
            by_ms = 0 if by is None else to_unix_ms(by)
        except InvalidOption as error:
            raise invalid_time("by", error.message.replace("at=", "by=", 1)) from None
        self.map(MILESTONES_MAP)[name] = {"needs": sorted(ids), "by": by_ms}

    def remove_milestone(self, name: str) -> None:
        """Removes a milestone, as a local edit. Raises NotFound."""
        if self.map(MILESTONES_MAP).pop(name, None) is None:
            raise NotFound(
                f"There is no milestone {name!r:.60}: `milestones` lists them.", name=name
            )

    async def milestones(self) -> tuple[PlanMilestone, ...]:
        """Returns the milestones of `progress`: done, expected, at risk and why."""
        return (await self.progress()).milestones

    async def progress(self) -> PlanProgress:
        """Refreshes, and returns how far the plan is, its expected end, and its milestones.

        An item takes as long as its task reports, else as tasks of that name took, else as its
        estimate says. Items run in parallel, except along `after`. Raises RedisUnreachable; after
        `go_offline` it answers from the items alone.
        """
        if self._replicator.is_online:
            runs, shard = await self._follow(), self._replicator.steps.cursor.shard
            items = await self._read_forecasts(shard, self.to_dict(), runs, clock.redis_now_ms())
        else:
            items = {key: forecast_item(item, {}) for key, item in self.to_dict().items()}
        declared = self.map(MILESTONES_MAP).to_dict()
        return compute_plan_progress(items, declared, now_ms=clock.redis_now_ms())

    async def _read_forecasts(
        self,
        shard: int,
        items: Mapping[str, Mapping[str, Any]],
        runs: Mapping[str, ItemRun],
        now_ms: int,
    ) -> dict[str, ItemForecast]:
        """Returns what is expected of each item, by its run, by history, or by its estimate."""
        flat = await self._engine.execute(
            shard, "HGETALL", keys.task_durations(keys.root(self._namespace, shard))
        )
        durations_ms = read_durations(dict(zip(flat[::2], flat[1::2], strict=True)))
        found = {}
        for key, item in items.items():
            run = runs.get(key)
            found[key] = expected = forecast_item(item, durations_ms)
            if run is None or run.status in ENDED_STATUSES:
                continue
            if not run.is_flow:
                found[key] = with_task(expected, run, durations_ms, now_ms)
                continue
            with suppress(FlowNotFound, UnrecognizedData):
                view = await get_flow_view(self._engine, run.id, steps=True)
                flow = await read_flow_progress(self._engine, view)
                found[key] = with_flow(expected, flow.forecast)
        return found
