# Generated from ../api.py by scripts/generate: do not edit.
"""`client.plans`: plans that many agents edit at once, even while offline."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self, Unpack

from coordq.base.durations import Duration
from coordq.base.number_validation import whole
from coordq.base.process_local import ProcessLocal
from coordq.coordination.plans import calls
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans._sync.plan import Plan
from coordq.coordination.plans._sync.plan_copy import PlanCopy, read_copy
from coordq.coordination.plans.calls import PlanInfo, PlanOptions
from coordq.coordination.plans.model import PlanEvents
from coordq.coordination.plans.replication._sync import storage
from coordq.coordination.plans.replication.open_plans import OpenPlans
from coordq.coordination.plans.replication.stored_plan import first_cursor
from coordq.coordination.plans.tasks._sync.driver_handover import check_handover, last_driver
from coordq.coordination.plans.tasks._sync.events import wait_for_events
from coordq.coordination.plans.tasks._sync.parent import ItemParent
from coordq.coordination.plans.tasks.calls import set_driver
from coordq.coordination.plans.tasks.model import LastDriver
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine.sync_concurrency import result_of, run_in_thread
from coordq.engine.sync_engine import Engine
from coordq.errors import Conflict, InvalidInput, InvalidOption, NotFound
from coordq.work._sync.api import TaskHandle
from coordq.work.claims.calls import free_plan_results
from coordq.work.tasks import arguments
from coordq.work.tasks.options.builtin_names import PLAN
from coordq.work.tasks.options.typed import TaskOptionsDict
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.origin import Origin, current_tenant

if TYPE_CHECKING:
    from coordq._sync.client import Client


class PlansAPI(APIBase):
    """Shared plans. Opening one needs `pip install 'coordq[plans]'`.

    Once a plan is loaded, an edit, a claim or a start reads only the items that it affects, and the
    tasks that are unfinished or have failed. Loading a plan, trimming it and `progress()` read all
    items.

    The MCP server, the dashboard and the worker that runs a plan each keep up to 32 replicas in
    memory, for ten minutes each, and catch up with Redis before every use. A deleted or erased plan
    is never served from there, but can stay in that memory until the ten minutes are over.

    Edits are not signed, so anybody who can write to Redis can forge them.
    """

    def __init__(self, engine: Engine, client: Any) -> None:
        super().__init__(engine)
        self._client = client
        self._open_plans = ProcessLocal(
            lambda: OpenPlans(engine.address, engine.shards, engine.redis_timeout_s)
        )

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client. Raises ClientClosed."""
        client._check_open()  # noqa: SLF001 - not for users
        return cls(client.engine, client)

    def open(
        self,
        name: str,
        *,
        me: str,
        create: bool = True,
        trim_after: int | None = None,
        conflict_window: Duration | None = None,
        retention: Duration | None = None,
    ) -> Plan:
        """Returns a new replica of a plan. It syncs in the background until it is closed.

        After a fork, the new process has to open the plan again.

        After a successful run, an edit, the start of an item or a new run cancels the plan's expiry
        until the next run succeeds. Opening the plan restarts the `retention`, unless you only pass
        `create=False`. Reading it with `get` changes nothing.

        A plan does not expire while a task that has run it can run again, for example because that
        task waits for an approval, is a dead letter, or can be retried from an earlier step. If the
        period has passed meanwhile, the plan expires within about an hour once the task can no
        longer run. A failed `run` does not keep a plan that a later run has completed. A task that
        only knows a plan's name or an item's task ID keeps neither the plan nor the result.

        Each worker looks for expired plans once a minute, so plans expire without a supervisor, but
        only while a worker is running. An edit that races with the expiry may never be
        acknowledged.

        Args:
            me: The author name for this replica's edits. Several replicas may share a name.
            create: Whether to create the plan if it does not exist.
            trim_after: The number of edits, from 10 to 100,000, after which the edit history is
                replaced by a snapshot. The value applies to all replicas, and is 5,000 for a new
                plan. A higher value makes the plan slower to open.
            conflict_window: Concurrent writes to a field are reported only if they were made within
                this many seconds of each other. By default all are reported. The value is fixed
                when the plan is created.
            retention: How long the plan is kept after it has run successfully, up to ten years. It
                is stored with the plan; a new plan has three days. Results expire with the plan or
                after 90 days, whichever is first, unless their tasks have a `result_ttl`.

        Raises:
            InvalidInput: A name is not valid (`invalid-name`).
            InvalidOption: An argument is not valid.
            NotFound: The plan does not exist (`plan-not-found`).
            UnrecognizedData: The stored plan cannot be read by this version.
        """
        if type(create) is not bool:
            raise InvalidOption(f"create={create!r} must be True or False.", option="create")
        edits = 0 if trim_after is None else whole("trim_after", trim_after, 10, 100_000)
        window_s = arguments.timeout("conflict_window", conflict_window)
        window_ms = 0 if window_s is None else max(1, math.ceil(window_s * 1000))
        retention_s = 0 if retention is None else to_seconds("retention", retention, zero=False)
        origin = Origin.of_caller(self._namespace)
        retention_ms = math.ceil(retention_s * 1000)
        options = PlanOptions(edits, window_ms, retention_ms, origin.tenant, origin.job)
        plans = self._open_plans.get()
        opening = plans.thread.submit(lambda: plans.open(name, me, options, create=create))
        return Plan(self._client, plans, result_of(opening))

    def get(self, name: str) -> PlanCopy:
        """Returns a read-only copy of a plan as it is now, which needs no closing.

        Started items have the present state of their tasks, even if nobody has the plan open.
        Unlike `open`, it writes nothing to Redis, and the copy receives no later edits.

        Raises:
            InvalidInput: A name is not valid (`invalid-name`).
            NotFound: The plan does not exist (`plan-not-found`).
            UnrecognizedData: The stored plan cannot be read by this version.
        """
        return read_copy(self._engine, name)

    def wait(
        self, name: str, *, after: str | None = None, timeout: Duration | None = None
    ) -> PlanEvents:
        """Waits until an item of a plan ends, fails an attempt, is blocked or loses its agent.

        No worker or supervisor is needed, since the wait itself frees items whose lease has
        expired. Redis keeps a plan's newest 1,000 events, and one call returns up to 100.

        An edit of many items reports only the first 100. A review that has sent work back still
        reports how its claim ends, so read the item's status before you act on an event.

        Args:
            after: The `cursor` of the previous call. Without it, only later events are returned.
            timeout: Seconds after which the call returns without events. None waits forever.

        Raises:
            InvalidInput: The name or the cursor is not valid (`invalid-name`, `invalid-cursor`).
            NotFound: The plan does not exist (`plan-not-found`).
        """
        timeout_s = arguments.timeout("timeout", timeout)
        plan = first_cursor(name, self._shards)
        return wait_for_events(self._engine, plan, after, timeout_s)

    def run(
        self, name: str, /, *, again: bool = False, **options: Unpack[TaskOptionsDict]
    ) -> TaskHandle[dict[str, str]]:
        """Runs a plan on the workers, starting each item's task as soon as the item is ready.

        Items added while the plan runs are started too. Items without a `task` are left for agents
        to claim. In a task, call `ctx.run_plan` instead.

        After a success, the plan expires with its results unless it is edited again. See
        `retention` in `open`.

        The worker that runs the plan needs the extra `plans`. An item without a `task` also counts
        as finished once its status is set to `done`. If the plan runs for a tenant, an item that
        names a different tenant is rejected.

        An item can never start if an item in its `after` has failed, was cancelled, or is not in
        the plan, or if it is part of a cycle. The `coordq retry` command in the error message lists
        the failed tasks, the plan's task, and the task that has run the plan. If a budget has
        stopped the plan, `coordq retry ID --budget UNITS` for the task with that budget is enough.

        If you cancel the plan's task or your own and then retry it, the items that were cancelled
        with it continue. A retry from an earlier step runs the plan again, so it needs `again=True`
        for that. An item without a task is repeated by reopening it, or by `plan.claim(id,
        again=True)`.

        If a failover loses an item's outcome, the item runs again, and its dependents wait. An item
        that starts during the failover can still overlap with the repeated item.

        Args:
            again: Whether to restart, once, the items whose tasks have failed or were cancelled.
            **options: Options for the task `coordq.plan`, which any worker of its `queue` runs. The
                items are its children, so they share its `budget` and `tenant`. After its
                `total_timeout` no further item starts, but started items continue.

        Returns:
            The handle of that task. Its result maps the ID of each started item to its task ID. If
            the plan cannot be finished, the task fails after all other items have run, and its
            error lists the items that have failed or can never start.

        Raises:
            NotFound: The plan does not exist (`plan-not-found`).
            Conflict: Another task is running the plan. Also raised if the plan last ran for a
                different tenant, or if it last ran with a budget and none is given now.
            InvalidInput: This method was called from a handler.
            CoordqError: The errors of `client.tasks.enqueue`.
        """
        cursor = first_cursor(name, self._shards)
        if ItemParent.find(self._engine, cursor.shard) is not None:
            raise InvalidInput(
                f"In a task, use ctx.run_plan({name!r}), so that the items share its budget and "
                "are cancelled with it."
            )
        storage.load(self._engine, cursor)  # Raises NotFound if the plan does not exist.
        tenant = options.get("tenant") or current_tenant()
        last = last_driver(self._engine, name, cursor.shard)
        has_budget = options.get("budget") is not None
        check_handover(self._engine, name, last, str(tenant), has_budget=has_budget)
        # Clear the plan's finish time now. Finished plans expire, so the plan could otherwise be
        # deleted while the task enqueued below is still waiting for a worker.
        key = plan_keys.plan(keys.root(self._namespace, cursor.shard), name)
        self._engine.execute(cursor.shard, "HDEL", key, "finished_at")
        handle: TaskHandle[Any] = self._client.tasks.enqueue(
            PLAN, {"plan": name, "again": bool(again)}, **options
        )
        if tenant:
            # Close the plan to restricted tokens now, and not only when a worker starts the task.
            driver = LastDriver(handle.id, str(tenant), has_budget)
            with suppress(Conflict, NotFound):  # The task reports these errors.
                self._engine.run(set_driver(cursor.shard, name, driver, replaces=last.id))
        return handle

    def list(self) -> list[PlanInfo]:
        """Returns all plans, sorted by name."""
        return storage.list_plans(self._engine)

    def delete(self, name: str) -> bool:
        """Deletes a plan with its edits, conflicts and results. Returns whether it existed.

        That includes the results of earlier tasks of its items. In a replica that is still open,
        `sync` raises NotFound (plan-not-found), and so does `close` if edits were unsent. Opening
        the name again creates an empty plan.

        After a deletion or an expiry, the following remain:

        - Results that an unfinished task or a dead letter has waited for, directly or through
          `ctx.run_plan`, until that task can no longer run again.
        - Results of tasks that have their own `result_ttl`, for that time.
        - Items that are still running, and dead letters. Their results are then kept for at least
          ten minutes.
        - Snapshots of the plan in the memory, which have their own limits.
        - A small marker, for 90 days. A replica that reconnects after that restores the plan.

        Raises:
            InvalidInput: A name is not valid (`invalid-name`).
        """
        cursor = first_cursor(name, self._shards)
        key = plan_keys.plan(keys.root(self._namespace, cursor.shard), name)
        plan_id = self._engine.execute_text(cursor.shard, "HGET", key, "id")
        cursor = replace(cursor, id=plan_id or "")
        self._engine.run(calls.delete(cursor))
        while self._engine.run(free_plan_results(cursor.shard)):
            pass
        return plan_id is not None

    def close(self) -> None:
        """Closes all open plans, logging edits that cannot be sent. Called by `client.close`."""
        run_in_thread(self._open_plans.get().close)
