# Generated from ../api.py by scripts/generate: do not edit.
"""`client.dead_letters`: tasks that have used up their retries."""

from __future__ import annotations

import builtins
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Unpack

from coordq.base.durations import Duration
from coordq.base.ids import Id, as_id
from coordq.base.number_validation import whole
from coordq.engine._sync.api_base import APIBase
from coordq.engine.call import SMALL_PAGE
from coordq.work.tasks import arguments
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.dead_letters import calls
from coordq.work.tasks.dead_letters._sync.requeue import requeue_dead_letters
from coordq.work.tasks.dead_letters.calls import describe_kept
from coordq.work.tasks.listing._sync.search import TaskSearch
from coordq.work.tasks.listing.model import (
    DeadLetterFilters,
    ErrorGroup,
    Selection,
    TaskPage,
    group_errors,
    select_dead_letters,
)
from coordq.work.tasks.options.values import to_seconds

_log = logging.getLogger("coordq.tasks")


class DeadLettersAPI(APIBase):
    """The dead letters of a namespace. They stay until they are purged.

    A dead letter keeps its arguments, steps and workspace. A shard keeps the traceback, log and
    streamed output of 10,000 dead letters. Beyond that, the queue or tenant with the most loses
    these details of its oldest ones. Tasks that expired or were shed before their first run are
    counted separately, unless they belong to a flow. A shard keeps 10,000 of them, and deletes the
    rest in the same order. A worker or supervisor logs how many each queue or tenant has lost.
    After a purge, only the summaries in the history stay.
    """

    def list(
        self,
        *,
        limit: int = 100,
        cursor: str | None = None,
        max_scanned: int | None = None,
        **filters: Unpack[DeadLetterFilters],
    ) -> TaskPage:
        """Returns a page of dead letters, newest first.

        Pages neither skip nor repeat a dead letter when others are added or removed between calls.
        Arguments and errors are the same as for `client.tasks.list`, with two more filters: `error`
        is a case-insensitive substring of the error's `<type>: <message>`, and `group` is the `key`
        of an error group that `groups` returns.
        """
        search = TaskSearch(self._engine, select_dead_letters(**filters))
        return search.page(limit, cursor, max_scanned)

    def count(self, **filters: Unpack[DeadLetterFilters]) -> int:
        """Returns the exact number of dead letters that match the filters of `list`."""
        return len(TaskSearch(self._engine, select_dead_letters(**filters)).rows())

    def ids(self, **filters: Unpack[DeadLetterFilters]) -> builtins.list[str]:
        """Returns the IDs of the dead letters that match the filters of `list`, oldest first.

        Pass them to `requeue` or `purge` once a person has confirmed their number.
        """
        rows = TaskSearch(self._engine, select_dead_letters(**filters)).rows()
        return [row.id for row in sorted(rows, key=lambda row: row.since_ms)]

    def groups(self, **filters: Unpack[DeadLetterFilters]) -> builtins.list[ErrorGroup]:
        """Groups all dead letters that match the filters of `list` by error, largest group first.

        Errors are in one group if they have the same type, and their messages differ only in
        words that contain a digit, such as numbers and ids.
        """
        search = TaskSearch(self._engine, select_dead_letters(**filters), errors=True)
        return group_errors(search.rows())

    def requeue(
        self,
        *ids: Id,
        everything: bool = False,
        limit: int | None = None,
        current_options: bool = False,
        on_kept: Callable[[str, str], object] | None = None,
        **filters: Unpack[DeadLetterFilters],
    ) -> int:
        """Requeues dead letters in their original enqueue order, and returns the number requeued.

        Requeuing a flow node also resumes its failed flow. A warning is logged if the flow cannot
        resume immediately.

        A task stays a dead letter if `client.tasks.retry` would reject it, for example because its
        queue is full or another task holds its unique key. `on_kept` is then called with the task
        ID and the reason; by default a warning is logged. `current_options` works as in
        `client.tasks.retry`.

        Select dead letters by ID, by the filters of `list`, or with `everything=True`. Unless IDs
        are given, `limit` selects only that many of the newest. Raises InvalidOption if there is no
        selection, or if IDs and filters are combined.
        """
        wanted = select_dead_letters(**filters)
        chosen = self._choose(ids, wanted, everything=everything, limit=limit)
        answers = requeue_dead_letters(self._engine, chosen, current_options=current_options)
        kept = {
            task_id: calls.describe_refusal(answer)
            for task_id, answer in answers.items()
            if answer.is_refusal
        }
        if on_kept:
            for task_id, reason in kept.items():
                on_kept(task_id, reason)
        else:
            for sentence in calls.summarize_refusals(kept):
                _log.warning("The requeue %s.", sentence)
        return sum(answer.status == "ok" for answer in answers.values())

    def purge(
        self,
        *ids: Id,
        older_than: Duration = 0,
        everything: bool = False,
        limit: int | None = None,
        on_kept: Callable[[str, str], object] | None = None,
        **filters: Unpack[DeadLetterFilters],
    ) -> int:
        """Deletes dead letters, and returns the number deleted.

        A dead letter is kept while an unfinished flow or task needs it. `on_kept` is then called
        with its ID and a description of that flow or task; by default a warning is logged.

        An ended flow or task may also need a dead letter in order to be retried. Such a dead letter
        disappears from the list now, but its data is deleted only together with that flow or task.

        Selection works as in `requeue`, and `older_than` adds a minimum age in seconds. Raises
        InvalidOption if there is no selection.
        """
        wanted = select_dead_letters(**filters)
        if age_ms := int(to_seconds("older_than", older_than) * 1000):
            now_ms = self._engine.now_ms()
            wanted = replace(wanted, until_ms=min(wanted.until_ms, now_ms - age_ms + 1))
        chosen = self._choose(ids, wanted, everything=everything, limit=limit)
        done = 0
        kept: dict[str, str] = {}
        for group in by_shard(chosen, SMALL_PAGE):
            deleted, needed = self._engine.run(calls.delete_tasks(group))
            done += deleted
            kept |= needed
        if on_kept:
            for task_id, holder in kept.items():
                on_kept(task_id, holder)
        elif kept:
            _log.warning("The purge %s.", describe_kept(kept))
        return done

    def _choose(
        self, ids: tuple[Id, ...], wanted: Selection, *, everything: bool, limit: int | None
    ) -> builtins.list[str]:
        any_filter = wanted != select_dead_letters()
        arguments.check_selection(ids, any_filter=any_filter, everything=everything)
        if ids:
            return [as_id(task_id) for task_id in ids]
        checked_limit = None if limit is None else whole("limit", limit)
        rows = TaskSearch(self._engine, wanted).rows()
        return [row.id for row in sorted(rows, key=lambda row: -row.since_ms)[:checked_limit]]
