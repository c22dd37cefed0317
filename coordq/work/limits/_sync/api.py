# Generated from ../api.py by scripts/generate: do not edit.
"""`client.limits`: how often tasks start, how many run at once, and how much they use.

A *limiter* is a limit, or one of its keys, with its own state: `openai` or `openai:gpt-4`.
"""

from __future__ import annotations

import builtins
import logging
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from coordq.base.durations import Duration, as_seconds
from coordq.base.number_validation import is_number
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine._sync.scan import scan_pages
from coordq.engine.call import SMALL_PAGE, as_text, chunks
from coordq.engine.sync_engine import Engine
from coordq.errors import InvalidInput, NotFound
from coordq.work.limits import calls
from coordq.work.limits.calls import LimitView
from coordq.work.limits.model import (
    LIMITS_SHARD,
    PERIOD_MAX_S,
    RESTRICTIONS,
    Limit,
    encode_limit_name,
    make_limit,
    merge_settings,
    read_limit,
)

_log = logging.getLogger("coordq.limits")


class LimitsAPI(APIBase):
    """The limits of a namespace, by name.

    A task counts against the limits that it names, such as `limits=["openai:gpt-4"]`, and always
    against `queue:<queue>`, `task:<name>` and `tenant:<tenant>`. A limit without a key, such as
    `openai` or `queue`, applies to each key separately. Steps count against the limits that they
    name in `ctx.step.options(limits=...)`, just as tasks do. A task or step that names a limit
    which was never set waits until it is set.

    `coordq why` and `coordq doctor` report such a limit. An `InlineRunner`, a `FakeContext` and a
    rehearsal need no limits to be set.

    A task starts only when all of its limits have room, and acquires all of them in one atomic
    step. While it waits, it keeps the state `ready`, and does not hold up the tasks behind it that
    have other limits. `coordq queue limit list` shows how many tasks wait for each limit or key.

    **Conflicts.** `on_conflict` applies only among the tasks of one tenant, so a task waits if
    other tenants hold the permits. A held task and a cancelled task that has to clean up always
    wait for a permit. Except with "cancel-oldest", so does a task that continues from stored steps,
    a wait or a checkpoint. So an outdated task may clean up after its successor has run, and should
    undo only its own work.

    **Ordered keys.** A task keeps its place while it waits for a delay, a retry, another limit or a
    paused queue, while it is suspended, and when it runs again after a crash or
    `ctx.continue_as_new`. The next task starts when it has succeeded or become a dead letter, or
    when it has stopped after a cancel or a purge. Cancel the first task to let the others continue,
    or use `coordq retry` to skip its backoff. A dead letter that you retry or rewind goes behind
    the waiting tasks, and dead letters that you requeue together keep their order.

    Queues, priorities and tenants do not change the order within a key. A batch gets at most one
    task of each key. `expires` and `total_timeout` keep running while a task waits for its key, and
    it counts towards the `max_backlog` of its queue.

    If two calls overlap, either may reach Redis first. When one task must come after another,
    enqueue it after the first call has returned, or pass both to one `enqueue_many`, which keeps
    their order even while it waits for room in a full queue.

    These tasks cannot be ordered, and raise InvalidInput (`cannot-order`):

    - A task with two ordered keys. It may have other limits in addition to one ordered key.
    - A task of a flow, or one with `depends_on`. Instead, let a task of the flow spawn it with
      `detached=True`. If the key is not known until another task of the flow has run, the flow is
      accepted, and fails at that point.
    - On several shards, a task with a `unique` key or with an `id` of a shard other than 0, and the
      task of a schedule, a plan or an A2A message. All ordered tasks live on shard 0.

    A task may enqueue or spawn another task with its own key, but becomes a dead letter with the
    reason `dependency-cycle` if it waits for it. coordq also finds such a cycle through other keys
    or up to 100 other tasks, but not through flows, signals or other shards. `coordq why` and
    `coordq fleet check` report a deadlock even if it leads through other shards, or through a
    handler that blocks.

    A task that you enqueue by name before a worker has declared it gets its place afterwards, by
    its creation time. If it cannot be ordered, it becomes a dead letter with the reason
    `cannot-order`. On several shards, that also happens if no limit was ordered yet when it was
    enqueued. If its key comes from its arguments, it gets its place only when a worker first picks
    it up. Later tasks can then overtake it, and the client logs a warning. To avoid all this, start
    a worker first, or pass `limits` in the call.

    A handler that has lost its lease, as in a frozen process, may still be running when the next
    task starts. Check `ctx.fence` where that would do harm. If a failover loses the end of a task,
    that task runs again, followed by the tasks behind it.
    """

    def set(self, name: str, /, **options: Any) -> LimitView:
        """Creates or updates a limit, and wakes the waiting tasks that may now start.

        Omitted settings keep their values, and None removes a setting. A limit with a key, such as
        `api:acme`, overrides the general limit `api` for that key. A warning is logged if the new
        limit omits a setting of the general limit.

        You can make a limit ordered while it has tasks, and the order holds once the call has
        returned. If you delete the limit or set `ordered=False`, the waiting tasks start as the new
        settings allow. A limit for one key needs its own `ordered=True`. An ordered limit may also
        have a `rate` and a `quota`. The limits `queue`, `task` and `tenant` cannot be ordered.

        Keyword Args:
            rate (str | tuple): How many tasks may start, such as "100/min" or (100, 60).
            burst (int): How many tasks may start at once after an idle period.
            window (str): "bucket" spreads starts evenly. "sliding" enforces the rate over every
                window of the rate's length.
            concurrency (int): How many tasks may run at once. Tasks that were running before the
                limit was set are not counted.
            on_conflict (str): What happens when `concurrency` is reached: "queue" (wait),
                "cancel-oldest", "cancel-newest" or "skip" (cancel the new task).
            quota (str | tuple): Units in a period, such as "90000/min"; see `cost=` and
                `ctx.spend`. For periods under a day, the quota is a token bucket, which holds one
                quota and refills evenly. Longer periods follow the calendar, in UTC.
            ordered (bool): Runs the tasks of each key one at a time, in the order in which Redis
                accepted them. A task keeps its key through retries and waits, until it has ended.
                Existing tasks are ordered by age, which requires one scan of all tasks.
            unlimited (bool): Removes all other settings, and lets the limit's tasks run freely.

        Raises:
            InvalidInput: A value is not valid (`invalid-limit`, `invalid-name`), or the limit has
                an unfinished task that cannot be ordered (`cannot-order`).
            RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
        """
        limit = self._change(name, options)
        for shard in range(LIMITS_SHARD + 1, self._shards):
            self._engine.run(calls.set_limit(shard, limit, shards=self._shards))
        if limit.ordered:
            self._finish_ordering(limit.name)
        self._engine.run_on_shards(calls.release_waiting, limit.name)
        return self.get(name)

    def _change(self, name: str, changes: Mapping[str, Any]) -> Limit:
        """Updates a limit on shard 0, retrying if another client changes it concurrently."""
        limiter = encode_limit_name(name)
        general_name, _, _ = limiter.partition(":")
        key = keys.limits(keys.root(self._engine.namespace, LIMITS_SHARD))
        while True:
            text, general_text = self._engine.execute(
                LIMITS_SHARD, "HMGET", key, limiter, general_name
            )
            old = read_limit(limiter, as_text(text))
            general = read_limit(general_name, as_text(general_text))
            limit = make_limit(name, **merge_settings(old, changes))
            in_force = old or general
            if limit.ordered and not (in_force and in_force.ordered):
                self._check_tasks_can_be_ordered(limiter)
            call = calls.set_limit(LIMITS_SHARD, limit, shards=self._shards, expected=text or b"")
            if self._engine.run(call):
                if general and not old:
                    _warn_of_lost_settings(name, general, changes)
                return limit

    def _is_ordered(self, limiter: str) -> bool:
        views = self._engine.run(calls.get_limits(LIMITS_SHARD, limiter))
        return any(view.limit is not None and view.limit.ordered for view in views)

    def _check_tasks_can_be_ordered(self, limiter: str) -> None:
        """Raises InvalidInput if `ordered=True` would make an unfinished task a dead letter."""
        for shard in range(self._shards):
            for ids in self._scan_task_ids(shard):
                refusal = self._engine.run(calls.find_order_refusal(shard, limiter, ids))
                if refusal is not None:
                    task_id, reason = refusal
                    raise InvalidInput(
                        f"Limit {limiter!r} was not changed, since it cannot be ordered until task "
                        f"{task_id} has ended or is cancelled. {reason}",
                        code="cannot-order",
                        id=task_id,
                    )

    def _finish_ordering(self, limiter: str) -> None:
        """Puts an ordered limit's existing tasks in line, unless that was already completed."""
        key = keys.limits_to_order(keys.root(self._engine.namespace, LIMITS_SHARD))
        if self._engine.execute(LIMITS_SHARD, "SISMEMBER", key, limiter):
            self._order_tasks(limiter)
            self._engine.execute(LIMITS_SHARD, "SREM", key, limiter)

    def _order_tasks(self, limiter: str) -> None:
        """Puts existing tasks in line after their limit was changed to `ordered=True`."""
        for ids in self._scan_task_ids(LIMITS_SHARD):
            self._engine.run(calls.order_tasks(limiter, ids))

    def _scan_task_ids(self, shard: int) -> Iterator[Sequence[str]]:
        """Yields all task IDs in pages.

        Uses SCAN, because walking the indexes would miss tasks that move between indexes.
        """
        prefix = keys.task(keys.root(self._engine.namespace, shard), "")
        execute = partial(self._engine.execute, shard)
        for names in scan_pages(execute, "SCAN", match=f"{prefix}*"):
            for page in chunks(names, calls.ORDER_PAGE):
                yield [name.removeprefix(prefix) for name in page]

    def get(self, name: str, /) -> LimitView:
        """Returns a limiter's settings and current state. Raises NotFound (limit-not-found)."""
        (view,) = list_limits(self._engine, encode_limit_name(name))
        if view.limit is None and view.paused_ms == 0 and not view.waiting:
            raise self._unknown(name)
        return view

    def _unknown(self, name: str) -> NotFound:
        """Returns the error for a limit that does not exist."""
        views = list_limits(self._engine)
        names = ", ".join(view.limiter for view in views if view.is_exact) or "none yet"
        return NotFound(
            f"There is no limit {name!r}; there are: {names[:500]}.",
            code="limit-not-found",
            name=name,
        )

    def list(self) -> builtins.list[LimitView]:
        """Returns up to 1,000 limits that are set, paused or have waiting tasks, sorted by name."""
        return list_limits(self._engine)

    def delete(self, name: str, /) -> None:
        """Deletes a limit, so that its tasks run without it. Raises NotFound (limit-not-found).

        The tasks of a deleted key, such as `api:acme`, follow the general limit `api` again.
        """
        limiter = encode_limit_name(name)
        deleted = self._engine.run_on_shards(calls.delete_limit, limiter)
        # Deleting `api:acme` makes the general limit `api` apply instead. If that limit has
        # `ordered=True`, the existing tasks must now be put in order. Check this even if nothing
        # was deleted, in case an earlier `delete` call was interrupted here.
        if self._is_ordered(limiter):
            self._order_tasks(limiter)
        self._engine.run_on_shards(calls.release_waiting, limiter)
        if not any(deleted):
            raise self._unknown(name)

    def pause(self, name: str, /, duration: Duration | None = None) -> None:
        """Stops a limit's tasks from starting, for `duration` seconds or until `resume`.

        The limit need not exist. Running tasks continue. An existing longer pause is not shortened.

        Raises:
            InvalidInput: A value is not valid (`invalid-limit`).
        """
        limiter = encode_limit_name(name)
        self._engine.run_on_shards(calls.pause_limit, limiter, _pause_ms(duration))

    def resume(self, name: str, /) -> None:
        """Resumes a paused limit and wakes its waiting tasks."""
        limiter = encode_limit_name(name)
        self._engine.run_on_shards(calls.pause_limit, limiter, 0)
        self._engine.run_on_shards(calls.release_waiting, limiter)


def _warn_of_lost_settings(name: str, general: Limit, given: Mapping[str, Any]) -> None:
    """Warns if a limit such as `api:acme` omits a setting of the `api` limit that it overrides."""
    lost = [one for one in RESTRICTIONS if getattr(general, one) and one not in given]
    if lost and not given.get("unlimited"):
        _log.warning(
            "The limit %r overrides %r for that key, and lacks its %s. Set that too if it "
            "should still apply.",
            name,
            general.name,
            " and ".join(f"`{one}`" for one in lost),
        )


def _pause_ms(seconds: Any) -> int | None:
    """Validates a pause duration and converts it to milliseconds. None means indefinite."""
    if seconds is None:
        return None
    length = as_seconds(seconds)
    if not is_number(length, 0, PERIOD_MAX_S) or length == 0:
        raise InvalidInput(
            f"A limit cannot be paused for {seconds!r}: give a positive duration, up to a year; "
            "omit the duration to pause until the limit is resumed.",
            code="invalid-limit",
            field="seconds",
        )
    return max(1, round(length * 1000))


def list_limits(engine: Engine, *limiters: str) -> list[LimitView]:
    """Reads the given limiters, or by default all that are set, paused or have waiting tasks."""
    wanted = set(limiters)
    parts = []
    if not limiters:
        wanted.update(*engine.run_on_shards(calls.list_limiters))
    for shard in range(engine.shards):
        for page in chunks(sorted(wanted), SMALL_PAGE):
            parts += engine.run(calls.get_limits(shard, *page))
    return calls.merge_limits(parts)
