# Generated from ../plan.py by scripts/generate: do not edit.
"""An open plan: a local replica that syncs with all other replicas through Redis.

`PlanView` provides the local reads and edits. This module adds the operations that need Redis.
`_call` runs work on the background thread that syncs the client's plans. `_follow` copies the
states of tasks into their items; see `tasks/model.py` for how items and tasks relate.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from textwrap import shorten
from types import EllipsisType
from typing import Any, Self

from coordq.base import clock
from coordq.base.durations import Duration
from coordq.base.names import check_name
from coordq.coordination.plans._sync.plan_copy import read_progress
from coordq.coordination.plans.crdt.cycles import dependency_cycles
from coordq.coordination.plans.items import PlanItem, item_id
from coordq.coordination.plans.milestones import PlanMilestone
from coordq.coordination.plans.model import PlanChange, PlanConflict
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.progress import MILESTONES_MAP, PlanProgress, compute_plan_progress
from coordq.coordination.plans.replication._sync import storage
from coordq.coordination.plans.replication.open_plans import OpenPlans
from coordq.coordination.plans.replication.replicator import ChangeBuffer, Replicator
from coordq.coordination.plans.tasks._sync.claimed_item import ClaimedItem
from coordq.coordination.plans.tasks._sync.item_tasks import ItemTasks
from coordq.coordination.plans.tasks.claim_order import ClaimOrder
from coordq.coordination.plans.tasks.claim_tasks import claim_args, claim_options
from coordq.coordination.plans.tasks.forecast import forecast_fields, forecast_item
from coordq.coordination.plans.tasks.item_updates import next_start
from coordq.coordination.plans.tasks.model import (
    ENDED_STATUSES,
    FREE_STATUSES,
    RESTRICTED_EDITOR,
    ItemStart,
    ItemTask,
    PlanReorderedError,
)
from coordq.coordination.plans.tasks.options import options_of
from coordq.coordination.plans.tasks.readiness import blockers_of, not_claimable, readiness_error
from coordq.engine._sync.api_base import APIBase
from coordq.engine.sync_concurrency import result_of
from coordq.errors import (
    ClientClosed,
    Conflict,
    CoordqError,
    InvalidInput,
    InvalidOption,
    NotFound,
    ReadOnly,
    RedisFull,
    Refused,
    UnrecognizedData,
    suppress_errors,
)
from coordq.fleet.agents._sync.selection import update_directory
from coordq.work._sync.api import CLAIM_LEASE_S, TaskHandle
from coordq.work.claims._sync.api import ClaimedTask
from coordq.work.claims.calls import PLAN_ITEM_KEPT_S, Claimant
from coordq.work.claims.model import make_claimant
from coordq.work.tasks import arguments
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest
from coordq.work.tasks.catalog._sync.cache import CatalogCache
from coordq.work.tasks.options.builtin_names import check_not_reserved
from coordq.work.tasks.options.model import merge_options
from coordq.work.tasks.options.values import to_unix_ms


class Plan(PlanView, APIBase):
    """A thread-safe replica of a shared plan, as returned by `client.plans.open`.

    Reads and edits are local and never wait for Redis. Edits are sent in the background, so they
    can be lost if the process exits before `sync` or `close` has returned.

    While Redis is unreachable, full or read-only, edits wait in your process, and are sent when it
    is back. If Redis loses edits, open replicas send them again. An edit is lost if no open replica
    has it. It can also be lost if a new replica writes to an emptied Redis first, or if the plan is
    trimmed before the other replicas reconnect.

    If two agents set the same field at the same time, one value is kept, regardless of the clocks
    of their machines, and the other is a conflict. Other concurrent edits are settled like this:

    - A label that one adds and the other removes stays.
    - The additions to and removals from `after` of both apply.
    - Both additions to a counter count.
    - Edits of `item.text` are merged character by character. If both replace the whole
      `description`, one text is a conflict.
    - An item that one edits and the other removes stays removed, and the edit is a conflict.
    - Two new items with the same ID become one item, with the fields of both.
    """

    def __init__(self, client: Any, plans: OpenPlans, replicator: Replicator) -> None:
        PlanView.__init__(self, replicator.replica)
        APIBase.__init__(self, client.engine)
        self._client = client
        self._plans = plans
        self._replicator = replicator
        self.name = replicator.name
        self.me = replicator.exchange.me
        self._has_lost_a_claim = False

    @property
    def unsent(self) -> int:
        """How many edits of this replica Redis has not acknowledged."""
        return self._replica.unsent

    def sync(self) -> None:
        """Sends all local edits made so far, and receives all edits that Redis has.

        Raises:
            RedisUnreachable: Redis cannot be reached. The edits are kept and sent later, as they
                are after RedisFull and ReadOnly.
            NotFound: The plan was deleted (`plan-not-found`).
        """
        self._call(self._replicator.sync)

    def go_offline(self) -> None:
        """Stops sending and receiving edits until `go_online` is called.

        You do not need either method to handle a lost connection.
        """
        self._call(self._replicator.stop)

    def go_online(self) -> None:
        """Resumes sending and receiving edits, and waits like `sync`."""
        self._call(self._replicator.start)
        self.sync()

    def trim(self) -> None:
        """Replaces the plan's edit history with a snapshot now.

        One of the writers does this automatically after 5,000 edits (`trim_after` of `open`), or
        sooner if they are large. It needs no supervisor. It raises the same errors as `sync`.
        """
        self._call(self._replicator.trim)

    def conflicts(self) -> list[PlanConflict]:  # type: ignore[override, unused-ignore]
        """Syncs, and returns the conflicts that any replica has found: each once, oldest first.

        Redis keeps the newest 1,000, in at most 400 KB, even after the plan is compacted. Values
        are truncated to 1,000 characters.

        Raises:
            CoordqError: The errors of `sync`.
        """
        self._call(self._replicator.catch_up)
        # Read the items' tasks, to find edits that came too late to affect a task (`late-edit`
        # conflicts).
        self._call(self._replicator.follower.follow)
        self._call(self._replicator.report_all)
        return storage.read_conflicts(self._engine, self._replicator.exchange.cursor)

    def watch(self, timeout: Duration | None = None) -> Iterator[PlanChange]:
        """Yields the changes made from this call on, by any replica, until the plan is closed.

        If the plan is compacted before some changes arrive, only their net effect is yielded. A
        watcher that is over 10,000 changes behind misses the oldest.

        Args:
            timeout: Stop after this many seconds without a change.

        Raises:
            InvalidOption: A time is not valid (`invalid-time`).
            NotFound: The plan does not exist (`plan-not-found`).
        """
        return self._changes(self._replicator.new_buffer(), arguments.timeout("timeout", timeout))

    def _changes(self, buffer: ChangeBuffer, timeout_s: float | None) -> Iterator[PlanChange]:
        while True:
            try:
                self._call(lambda: self._replicator.wait_for_changes(buffer, timeout_s))
            except ClientClosed:
                if self._replica.is_inherited:
                    raise
            if not buffer.changes:
                return
            while buffer.changes:
                yield buffer.changes.popleft()

    def close(self) -> None:
        """Sends the unsent edits, even after `go_offline`, and stops syncing. Reads still work.

        Raises:
            CoordqError: The errors of `sync`. The plan is closed anyway, and the unsent edits are
                lost.
        """
        replicator = self._replicator
        plans = self._plans
        if not (replicator.is_closed or replicator.replica.is_inherited):
            result_of(plans.thread.submit(lambda: plans.close_plan(replicator)))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<Plan {self.name!r} as {self.me!r}>"

    # -- The plan's tasks, claims and progress -----------------------------------------------------

    @property
    def _tasks(self) -> ItemTasks:
        """The operations on the items' tasks.

        They use the caller's Redis connections, not those of the background thread that syncs the
        plan.
        """
        return ItemTasks(self._engine, self.name, self._replicator.exchange.cursor.shard)

    def _call[R](self, work: Callable[[], Coroutine[Any, Any, R]]) -> R:
        self._replicator.check_open()
        return result_of(self._plans.thread.submit(work))

    def start(
        self,
        item: str | PlanItem,
        /,
        *,
        again: bool = False,
        **options: Any,
    ) -> TaskHandle[Any]:
        """Syncs, and starts an item's task exactly once, however many callers ask.

        The task gets the item's args, options, role, capabilities, priority and estimate. The item
        then mirrors the task's status and progress; see `refresh`. If the item was already started,
        the existing task is returned, with `created` False. The task's `result_ttl` is 90 days by
        default.

        In a handler, the new task is a child: it shares its parent's budgets, tenant and trace, and
        is cancelled with it. To start all items in their order, use `client.plans.run`.

        If you have set an `assignee`, only that agent gets the item's task, even after a retry or
        with `again`. Otherwise the field only shows which agent runs the task, and does not
        restrict later tasks.

        Args:
            again: Whether to start a new task even if the item is done, failed or cancelled.
            **options: Any of coordq.TaskOptionsDict, except id, unique and on_full="shed".

        Raises:
            NotFound: The plan has no such item (`plan-item-not-found`).
            Conflict: An item in `after` is not done, or the item has ended without being started.
            Refused: Items wait for each other (`dependency-cycle`).
            BudgetExceeded: A budget of the calling task is used up.
            CoordqError: The errors of `sync` and `client.tasks.enqueue`. After any error it is
                safe to repeat the call.
        """
        while True:
            fields, task, start = self._prepare_start(item, again=again)
            if task:
                return TaskHandle(self._client.tasks, EnqueueResult(task.id, created=False))
            self._check_ready(start.item, None, again=again)
            with suppress(PlanReorderedError):
                result = self._start_item(fields, options, start)
                self._started_task(start.item, result)
                return TaskHandle(self._client.tasks, result)

    def claim(
        self,
        item: str | PlanItem | EllipsisType = ...,
        /,
        *,
        role: str | None = None,
        capabilities: Collection[str] | None = None,
        lease: Duration = CLAIM_LEASE_S,
        again: bool = False,
    ) -> ClaimedTask | None:
        """Syncs the plan, and claims an item for `plan.me`. The item's `task` field must be empty.

        Of all agents that claim an item at once, exactly one gets it. The item's status and
        progress then mirror those of the claim. After `release`, or when the lease expires, the
        item can be claimed again. An item that was assigned goes only to its `assignee`. The item's
        `args` and `options` apply as they were when an agent first tried to claim it. To change
        them later, reopen the item.

        An item's `options` can be `limits`, `cost`, `tenant`,
        `max_attempts`, `backoff`, `timeout`, `total_timeout`, `delay`, `at`, `estimate`,
        `result_ttl` and `headers`, but not `limits` and `tenant` in a namespace with several
        shards.

        To hand an assigned item over, change or remove its `assignee`. This does not end an
        existing claim.

        Each claim is a task in the queue `plan-items`, which no worker serves. Its ID is
        `item.task_id`, so `client.tasks.result(item.task_id)` returns what the agent has passed to
        `finish`, for up to 90 days.

        `claim.progress` also publishes on the topic `task.progress`, but only while somebody
        subscribes to it. A report belongs to an item if its `body["id"]` equals `item.task_id`. An
        agent that is stuck calls `claim.blocked(reason)`, which marks the item as blocked, and
        returns the entries of the memory that may help. Add a lesson with `claim.memory.add` before
        `finish`, so that a crash between the two calls cannot lose it.

        `claim.finish(reason, reject=item)` edits the plan first, and ends the claim afterwards. If
        the edit is refused, the reviewer still holds its claim. If the reviewer crashes or loses
        its lease after the edit, the work has been sent back, and repeating the call has no second
        effect. If two reviewers reject the same item, it gets both reasons. If they do so at the
        same moment, one reason is recorded as a conflict instead.

        Args:
            item: The item or its id. By default, the most urgent free item that matches this agent.
                Items whose `assignee` is this agent come first. Equally urgent items are taken in
                order, or at random once this replica has lost one to another agent.
            role: The role of the agent. An item matches if it names this role or none. If neither
                this nor `capabilities` is given, both come from the registry entry of `plan.me`.
            capabilities: The agent's capabilities. An item matches if it needs no others.
            lease: Seconds without a `beat` or `progress` after which the claim expires, from 0.1 to
                12 hours. The default is 60.
            again: Whether to claim the given item even if it is done, failed or cancelled.

        Returns:
            The claim, as from `client.tasks.claim`; end it with `finish`, `fail` or `release`. Its
            `args` are the item's args, plus the plan name as `plan` and the item ID as `item`. None
            if the item is claimed or waits for a retry, or if no item was given and none is free.

        Raises:
            Conflict: If the given item has ended, does not match, is assigned to another agent, or
                has to wait for a limit or for an item in its `after`.
            InvalidOption: If the item has an option or argument that a claim cannot have. If none
                was given, this is raised only when no other item is free.
            InvalidInput: If the item names a task (invalid-plan-edit).
            NotFound: If the plan has no such item (plan-item-not-found).
            Refused: If the item is part of a cycle (dependency-cycle).
        """
        if role is None and capabilities is None:
            role, capabilities = self._registered_profile()
        me = make_claimant(
            self.me,
            role="" if role is None else role,
            capabilities=() if capabilities is None else capabilities,
            names=None,
            queues=None,
            lease=lease,
        )
        if not isinstance(item, EllipsisType):
            return self._claim_item(item, me, again=again)
        if again:
            raise InvalidOption("again=True needs an item: give its id.", option="again")
        return self._claim_next(me)

    def _claim_next(self, me: Claimant) -> ClaimedTask | None:
        """Tries to claim each free item in turn, and returns the first successful claim."""
        order = ClaimOrder(self, me, self._read_open_tasks())
        invalid = None
        # Once another agent has won a race against this agent, choose at random. Otherwise the
        # agents would all keep trying the same item first.
        while item := order.take(at_random=self._has_lost_a_claim):
            try:
                # Skip the item if another agent has just made it unclaimable, by removing it or by
                # setting its `task` field.
                with suppress_errors("plan-item-not-found", "invalid-plan-edit"):
                    if task := self._claim_item(item.id, me, again=False):
                        return task
            except Conflict as error:
                if "limit" in error.facts:  # It has to wait for a rate or concurrency limit.
                    order.skip_options_of(item)
            except InvalidInput as error:  # One invalid item must not block the other items.
                invalid = invalid or error
            if item.status not in FREE_STATUSES:
                self._has_lost_a_claim = True
        if invalid:
            raise invalid
        return None

    def _read_open_tasks(self) -> dict[str, ItemTask]:
        """Syncs, frees the items whose lease has expired, and returns the unfinished tasks."""
        self._call(self._replicator.sync)
        self._tasks.requeue_due()
        tasks = self._copy_tasks()
        with self._replica.lock:
            unconfirmed = self._replicator.follower.unconfirmed_tasks()
            maybe_lost = [item for item in unconfirmed if self[item].status not in ENDED_STATUSES]
        if maybe_lost:
            tasks |= self._copy_tasks(maybe_lost)
        return tasks

    def _registered_profile(self) -> tuple[str, Collection[str]]:
        """Returns this agent's registered role and capabilities, or empty values."""
        directory = self._client.agents.directory
        update_directory(self._engine, directory)
        agent = directory.get(self.me)
        return (agent.role, agent.capabilities) if agent else ("", ())

    def _claim_item(self, item: str | PlanItem, me: Claimant, *, again: bool) -> ClaimedTask | None:
        name = item_id(item)
        task = None
        while task is None:
            fields, task, start = self._prepare_start(item, again=again)
            if task and not task.is_claim:
                raise not_claimable(name)
            self._check_ready(name, me, again=again)
            if task is None:
                options = claim_options(fields, self._shards)
                start = replace(start, has_own_ttl="result_ttl" in fields["options"])
                args = claim_args(fields, self.name)
                request = self._tasks.claim_request(args, options)
                with suppress(PlanReorderedError):
                    result = self._start_task(start, request)
                    task = self._started_task(name, result)
        held = self._tasks.claim(task, me.name, me.lease_ms) if task.is_claim else None
        # Ignore errors while updating the item, because the caller must still receive its claim. A
        # later refresh will update the item.
        with suppress(CoordqError):
            self._copy_tasks([name])
        return ClaimedItem(self._client, held, self) if held else None

    def _prepare_start(
        self, item: str | PlanItem, *, again: bool
    ) -> tuple[dict[str, Any], ItemTask | None, ItemStart]:
        """Syncs the plan, and gathers the data needed to start or claim an item.

        Returns:
            The item's fields, its existing task, and the `ItemStart` for a new task. The existing
            task is None if the item has not been started, or is being restarted with `again=True`.
        """
        if type(again) is not bool:
            raise InvalidOption(f"again={again!r} must be True or False.", option="again")
        while True:
            added_by = self._added_by(item)
            self._replicator.check_online()
            # Send pending edits first. Redis starts the item only if `order_version` has not
            # changed since it was read below, and these edits could change it.
            if self.unsent:
                self._call(self._replicator.sync)
            order_version = self._tasks.order_version()
            self._call(self._replicator.sync)
            name = self[item].id
            earlier = {*self[item].after, *blockers_of(self, name)}
            task = (self._copy_tasks([name, *earlier])).get(name)
            with self._replica.lock:
                # Continue only if Redis knows the item. That is certain if the edit that added the
                # item existed before the sync above. If the item was added or re-added since then,
                # loop and sync again.
                if sent := added_by & self._added_by(name):
                    state = self._replica.generation.item(name)
                    start = next_start(state, min(sent), order_version)
                    if task and again and task.status in ENDED_STATUSES:
                        return self[name].to_dict(), None, replace(start, replaces=task.id)
                    return self[name].to_dict(), task, start

    def _added_by(self, item: str | PlanItem) -> AbstractSet[str]:
        with self._replica.lock:
            if item not in self:
                return set()
            return set(self._replica.generation.item(self[item].id).added_by)

    def _started_task(self, name: str, result: EnqueueResult) -> ItemTask:
        if task := (self._copy_tasks([name])).get(name):
            return task
        raise UnrecognizedData(
            f"The task of item {self[name].id!r} is damaged, or was just detached. Forget it with "
            f"`plan.detach({name!r})`.",
            id=result.id,
        )

    def _start_item(
        self, item: Mapping[str, Any], overrides: Mapping[str, Any], start: ItemStart
    ) -> EnqueueResult:
        """Enqueues the task of a plan item.

        `item` is the result of `PlanItem.to_dict`. Raises InvalidInput if the item names no task.
        """
        name = item["id"]
        if item["task"] is None:
            raise InvalidInput(
                f"Item {name!r} names no task. Set its `task` field, or claim the item.",
                code="invalid-plan-edit",
                item=name,
            )
        given = merge_options(options_of(item), overrides)
        if item["estimate"]:
            given.setdefault("estimate", item["estimate"])
        options = CatalogCache(self._client.engine).resolve(item["task"], given)
        start = replace(start, has_own_ttl="result_ttl" in options)
        options = {"result_ttl": PLAN_ITEM_KEPT_S, **options}
        request = self._tasks.task_request(item["task"], item["args"], options)
        check_not_reserved(item["task"])
        return self._start_task(start, request)

    def _start_task(self, start: ItemStart, request: TaskRequest) -> EnqueueResult:
        # An item that a restricted token has written could read the tenant's memory for that token.
        # The register is written in the same edit as the token's changes, so a replica that has
        # those changes also has the register.
        editor = self.register(RESTRICTED_EDITOR).get()
        if editor and request.template.spec.tenant:
            raise InvalidInput(
                f"The restricted token {editor!r} has edited the plan, so no item can run for a "
                f"tenant. Check the items, then call plan.register({RESTRICTED_EDITOR!r}).set('').",
                code="invalid-plan-edit",
                item=start.item,
            )
        return self._tasks.start_task(start, request)

    def _check_ready(self, name: str, me: Claimant | None, *, again: bool) -> None:
        """Raises an error if the agent `me` may not claim the item.

        If `me` is None, this checks whether the item's task may be started instead.
        """
        with self._replica.lock:
            if (error := readiness_error(self, name, me, again=again)) is None:
                return
            cycles = dependency_cycles(self._replica.generation, [name])
        cycle = next((conflict.kept for conflict in cycles if name in conflict.kept), None)
        if cycle and "after" in error.facts:
            raise Refused(
                f"Item {name!r} cannot start, because the items {shorten(', '.join(cycle), 200)} "
                "wait for each other: change the `after` of one of them.",
                code="dependency-cycle",
                path=cycle,
            )
        raise error

    def _follow(self, items: list[str] | None = None) -> dict[str, ItemTask]:
        self._call(self._replicator.catch_up)
        return self._copy_tasks(items)

    def _copy_tasks(self, items: list[str] | None = None) -> dict[str, ItemTask]:
        """Does `_follow` for a caller that has just received all edits."""
        tasks = self._call(lambda: self._replicator.follower.follow(items))
        if self._replica.unsent:
            # Send the task states that were just copied into the items. It is harmless if Redis
            # rejects the write, because any replica can copy the states again later.
            with suppress(ReadOnly, RedisFull):
                self._call(self._replicator.sync)
        return tasks

    def refresh(self) -> None:
        """Receives new edits, and copies each task's status, progress and assignee to its item.

        This also happens when a plan is opened, and every second while any replica is open. The
        status is queued, running, blocked, done, failed or cancelled. Progress moves in steps of 5
        percent. Manual edits of an item's progress are overwritten, unless you `detach` the item
        from its task.

        Raises:
            RedisUnreachable: Redis cannot be reached.
        """
        self._follow()

    def detach(self, item: str | PlanItem) -> bool:
        """Unlinks an item from its started task, and returns whether there was such a task.

        The task keeps running, but a claim of the item is cancelled. Unless the item has ended, its
        status returns to todo.

        Raises:
            InvalidInput: A name is not valid (`invalid-name`).
            ReadOnly: The namespace is read-only.
            RedisUnreachable: Redis cannot be reached.
        """
        name = check_name("item", item_id(item))
        task = (self._follow([name])).get(name)
        had_task = self._tasks.detach(name)
        if task:
            self._tasks.cancel_claim(task)
        self._follow([name])
        return had_task

    def set_milestone(
        self,
        name: str,
        /,
        *,
        needs: Iterable[str | PlanItem],
        by: datetime | float | EllipsisType | None = ...,
    ) -> None:
        """Adds or changes a milestone, as a local edit. It is reached when `needs` are done.

        Args:
            by: Its target date, an aware datetime or seconds since 1970. None removes the date.
                If you leave it out, the milestone keeps its current date.

        Raises:
            InvalidInput: A value is not valid (`invalid-plan-edit`).
            InvalidOption: A time is not valid (`invalid-time`).
            NotFound: The plan has no such item (`plan-item-not-found`).
        """
        if not isinstance(name, str) or not name.strip():
            raise InvalidInput(f"Milestone {name!r:.60}: give it a name.", code="invalid-plan-edit")
        listed = needs if isinstance(needs, Iterable) and not isinstance(needs, str) else ()
        ids = {self[item].id for item in listed}
        if not ids:
            raise InvalidInput(
                f"Milestone {name!r}, needs={needs!r:.60}: give a list of items.",
                code="invalid-plan-edit",
            )
        milestones = self.map(MILESTONES_MAP)
        if isinstance(by, EllipsisType):
            earlier = milestones.get(name)
            by_ms = earlier.get("by", 0) if isinstance(earlier, dict) else 0
        else:
            by_ms = 0 if by is None else to_unix_ms(by, "by")
        milestones[name] = {"needs": sorted(ids), "by": by_ms}

    def remove_milestone(self, name: str) -> None:
        """Removes a milestone, as a local edit.

        Raises:
            NotFound: There is no such milestone.
        """
        if self.map(MILESTONES_MAP).pop(name, None) is None:
            raise NotFound(
                f"There is no milestone {name!r:.60}: `milestones` lists them.", name=name
            )

    def milestones(self) -> tuple[PlanMilestone, ...]:
        """Returns the plan's milestones with their status and risks, as in `progress`."""
        return (self.progress()).milestones

    def progress(self) -> PlanProgress:
        """Refreshes the plan, and returns its progress, expected end time and milestones.

        An item's duration is predicted from its task's progress reports, or else from earlier tasks
        of the same name, or else from its `estimate`. Items are assumed to run in parallel unless
        `after` orders them.

        For a claimed item, the estimate takes precedence over earlier durations. A busy fleet takes
        longer than the forecast says.

        Raises:
            RedisUnreachable: Redis cannot be reached. This is never raised after `go_offline`,
                because progress is then computed from the local items.
        """
        if self._replicator.is_online:
            tasks = self._follow()
            return read_progress(self._engine, self._tasks.shard, self.name, self, tasks)
        items = {key: forecast_item(item, {}) for key, item in forecast_fields(self).items()}
        declared = self.map(MILESTONES_MAP).to_dict()
        return compute_plan_progress(items, declared, now_ms=clock.redis_now_ms())
