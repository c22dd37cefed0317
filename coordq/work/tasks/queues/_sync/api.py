# Generated from ../api.py by scripts/generate: do not edit.
"""`client.queues`: list, pause, limit and purge queues."""

from __future__ import annotations

import builtins
from collections.abc import Sequence
from typing import Final

from coordq.base.durations import Duration
from coordq.base.ids import Id, as_id
from coordq.base.number_validation import whole
from coordq.base.untrusted_data import count_or_zero
from coordq.base.wording import join_names
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine.call import SMALL_PAGE
from coordq.engine.codes import BLOB, END_NOTICE
from coordq.errors import NotFound, RedisFull
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.listing._sync.search import TaskSearch
from coordq.work.tasks.listing.model import select
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.queues import calls
from coordq.work.tasks.queues._sync.dependents import find_dependents
from coordq.work.tasks.queues._sync.stats import find_queue, queue_names, read_queues
from coordq.work.tasks.queues.calls import Queue
from coordq.work.tasks.queues.minute_counts import MINUTES_MAX, MinuteCounts, read_minute

NAMED_MAX: Final = 20
"""How many queues an error message lists."""


class QueuesAPI(APIBase):
    """The queues of a namespace. The first task or setting creates a queue.

    The supervisor removes any queue that has been empty and unused for a day.

    A queue that has settings or dead letters is not removed. A removed queue is created again by
    its next task.
    """

    def list(self) -> builtins.list[Queue]:
        """Returns all queues, sorted by name."""
        return read_queues(self._engine)

    def get(self, name: str) -> Queue:
        """Returns one queue: its settings and counters. Raises NotFound (queue-not-found)."""
        if queue := find_queue(self._engine, name):
            return queue
        names = join_names(queue_names(self._engine), NAMED_MAX) or "none yet"
        raise NotFound(
            f"There is no queue {name!r}; there are: {names}.", code="queue-not-found", queue=name
        )

    def minute_counts(self, minutes: int = 60) -> builtins.list[MinuteCounts]:
        """Returns the counts of all queues together for each of the last `minutes`, oldest first.

        The last entry is the current, incomplete minute by Redis's clock. Raises
        InvalidOption unless `minutes` is from 1 to 1440.
        """
        whole("minutes", minutes, 1, MINUTES_MAX)
        end = self._engine.now_ms() // 60_000 + 1
        hours = range((end - minutes) // 60, (end - 1) // 60 + 1)
        stored_hours = []  # One list of hourly counters for each shard.
        for shard in range(self._shards):
            names = [keys.minute_counts(keys.root(self._namespace, shard), hour) for hour in hours]
            stored_hours.append(self._engine.execute(shard, "MGET", *names))
        return [
            read_minute(minute, [stored[minute // 60 - hours[0]] for stored in stored_hours])
            for minute in range(end - minutes, end)
        ]

    def pause(self, name: str) -> Queue:
        """Stops starting a queue's tasks until the queue is resumed. Running tasks continue."""
        return self._set_queue_options(name, paused=True)

    def _set_queue_options(self, name: str, **options: int | bool | None) -> Queue:
        """Changes the options of a queue on every shard.

        Raises InvalidOption, InvalidInput (invalid-name).
        """
        parts = self._engine.run_on_shards(
            calls.set_queue_options, name, shards=self._shards, **options
        )
        return calls.merge_queues(parts)

    def resume(self, name: str) -> Queue:
        """Resumes a paused queue."""
        return self._set_queue_options(name, paused=False)

    def set(
        self,
        name: str,
        *,
        max_backlog: int | None = None,
        resume_at: int | None = None,
        max_bytes: int | None = None,
        strict_priority: bool | None = None,
        fair: bool | None = None,
    ) -> Queue:
        """Changes a queue's settings. None leaves a setting unchanged, and 0 removes a limit.

        Args:
            max_backlog: At this number of ready and scheduled tasks, producers wait or are
                rejected.
            resume_at: Waiting producers continue when the backlog falls to this number. By default
                80 % of `max_backlog`.
            max_bytes: Like `max_backlog`, but limits the backlog's total size in bytes.
            strict_priority: If True, urgent tasks always go first. Otherwise less urgent tasks gain
                priority as they wait.
            fair: If True, tenants take turns. Otherwise the oldest task starts first.

        Raises:
            InvalidOption: An option is not valid.
            InvalidInput: A name is not valid (`invalid-name`).
        """
        return self._set_queue_options(
            name,
            max_backlog=max_backlog,
            resume_at=resume_at,
            max_bytes=max_bytes,
            strict_priority=strict_priority,
            fair=fair,
        )

    def backlog_ids(self, name: str) -> builtins.list[str]:
        """Returns the IDs of a queue's ready and scheduled tasks, for `purge`. Raises NotFound."""
        queue = self.get(name)
        ids = []
        # Scheduled tasks come first, since they may become ready during the search.
        for state in ("scheduled", "ready") if queue.scheduled else ("ready",):
            ids += TaskSearch(self._engine, select(state, queue=name)).ids()
        # The search finds the newest first, but a purge shortens each ready list from its head.
        return builtins.list(dict.fromkeys(reversed(ids)))

    def dependent_ids(self, ids: Sequence[Id]) -> builtins.list[str]:
        """Returns the IDs of the waiting tasks that depend on these tasks, directly or not.

        A purge of `ids` cancels them too, unless they are declared to run after a failure.
        """
        return find_dependents(self._engine, builtins.list(map(as_id, ids)))

    def purge(self, name: str, ids: Sequence[Id] | None = None) -> int:
        """Cancels the tasks that are ready or scheduled in a queue now. Returns how many.

        Their arguments are deleted, so they cannot be retried. While Redis is nearly full, the
        records of small tasks are deleted too. A task that starts meanwhile is interrupted.

        The arguments are deleted at once, or after the tasks' `on_end` hooks, which take more
        memory until workers have run them. Above 85 % of `maxmemory`, tasks with up to 2 KiB of
        arguments are deleted altogether. A purged node of a flow keeps its arguments until Redis
        needs the room, and the flow can be retried until then.

        Args:
            name: The queue.
            ids: Cancels these tasks instead, which an earlier `backlog_ids` has returned.

        Raises:
            RedisFull: The purge stopped early, because Redis has no memory left to queue the
                `on_end` hooks of the cancelled tasks.
        """
        chosen = self.backlog_ids(name) if ids is None else builtins.list(map(as_id, ids))
        total = 0
        last = calls.PurgedPage(0)
        for page in by_shard(chosen, SMALL_PAGE):
            if last.must_stop:
                raise RedisFull(
                    f"Only a part of queue {name!r} was purged: Redis is full, and cancelled tasks "
                    "take more memory until their on_end hooks have run. Let workers empty the "
                    f"queue {END_NOTICE.QUEUE}, and purge again."
                )
            last = self._engine.run(calls.purge_queue(name, page, last))
            total += last.cancelled
        return total

    def blob_retention(self) -> float:
        """Returns how many seconds large values stay in the blob store after a task is deleted.

        Keeping them allows a restored backup of Redis to find the values that it refers to. The
        default is eight days.
        """
        retentions_ms = []
        for shard in range(self._shards):
            key = keys.blob_retention(keys.root(self._namespace, shard))
            stored = self._engine.execute(shard, "GET", key)
            retentions_ms.append(BLOB.RETENTION_MS if stored is None else count_or_zero(stored))
        # Report the shortest retention. All shards have the same value, unless `set_blob_retention`
        # was interrupted.
        return min(retentions_ms) / 1000

    def set_blob_retention(self, retention: Duration) -> None:
        """Keeps large values in the blob store after their tasks are deleted, for backups.

        The setting is stored in Redis, and applies to all queues and processes of the namespace.
        The values of a dead letter that you purge, or of a flow that you delete, are not kept.

        Those are deleted within minutes. coordq deletes only values that its own Redis has
        recorded, so several fleets can share a store. If you empty Redis, delete the files
        yourself.

        Args:
            retention: A duration that is longer than the age of your oldest backup. 0 turns
                it off. Shortening the retention takes up to ten minutes to affect existing values.

        Raises:
            InvalidOption: The time is not valid (`invalid-time`).
        """
        retention_ms = round(to_seconds("retention", retention) * 1000)
        self._engine.run_on_shards(calls.set_blob_retention, retention_ms)
