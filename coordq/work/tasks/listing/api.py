"""The part of `client.tasks` that lists, counts and cancels tasks."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, Unpack

from coordq.base import features
from coordq.base.ids import shard_of
from coordq.base.names import check_is_text
from coordq.engine.api_base import AsyncAPIBase
from coordq.errors import InvalidOption, RedisUnreachable, TaskNotFound, UnrecognizedData
from coordq.work.tasks.calls import queries
from coordq.work.tasks.calls.cancel import Cancellation, cancel_first_page
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.listing.model import Filters, Selection, TaskCount, TaskPage, select
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.shards.api import flush_outboxes

if TYPE_CHECKING:
    from coordq.work.tasks.listing.search import AsyncTaskSearch

COUNT_MAX: Final = 5_000
CANCEL_PASSES: Final = 3
CANCEL_PAGES_MAX: Final = 5000


class AsyncTaskListAPI(AsyncAPIBase):
    """The methods of `client.tasks` that list, count and cancel."""

    def _search(self, wanted: Selection, *, ended: bool = True) -> AsyncTaskSearch:
        with features.loading:  # a process that only enqueues does not import it
            from coordq.work.tasks.listing.search import AsyncTaskSearch

        return AsyncTaskSearch(self._engine, wanted, ended=ended)

    async def list(
        self,
        *,
        state: TaskState | str | None = None,
        limit: int = 100,
        cursor: str | None = None,
        max_scanned: int | None = None,
        large_results: bool = True,
        **filters: Unpack[Filters],
    ) -> TaskPage:
        """Returns a page of the tasks that match all given filters.

        Tasks that have ended come newest first, and scheduled ones in the order in which they are
        due. The others come newest first within each queue or flow. Without `state`, the states
        share each page equally, and the page is sorted by state.

        A page has no task twice, but the pages are not a snapshot: a task that changes its state
        meanwhile can be missing, or be on two pages. Values in the blob store are not loaded.

        Args:
            state: only tasks in this state.
            limit: how many tasks a page has at most.
            cursor: the `cursor` of the previous page, which had the same filters.
            max_scanned: stop after looking at about this many entries, and return a short page
                with a cursor. Default: search until the page is full or the end is reached.
            large_results: if False, results of about 16 KiB or more are not read, and are None.
            **filters: `queue`, `name` and `tenant` select by these names. `since` (inclusive) and
                `until` (exclusive) select by when a task entered its state, as an aware datetime
                or as seconds since 1970.

        Raises:
            InvalidOption: If a state, a number or a time is not valid.
            InvalidInput: If a name (invalid-name) or the cursor (invalid-cursor) is not valid.
        """
        search = self._search(select(state, **filters))
        search.large_results = large_results
        return await search.page(limit, cursor, max_scanned)

    async def count(
        self,
        *,
        state: TaskState | str | None = None,
        max_scanned: int | None = COUNT_MAX,
        **filters: Unpack[Filters],
    ) -> TaskCount:
        """Counts the tasks that match. Filters and errors are those of `list`.

        It looks at about `max_scanned` entries, or at all for None. If there are more, the count
        is a lower bound, and its `exact` is False.
        """
        search = self._search(select(state, **filters))
        return TaskCount(len(await search.rows(max_scanned)), exact=not search.positions)

    async def cancel_many(
        self,
        *,
        state: TaskState | str | None = None,
        reason: str = "cancelled by request",
        **filters: Unpack[Filters],
    ) -> int:
        """Cancels all unfinished tasks that match the filters of `list`, as `cancel` does.

        Returns their number, including running tasks whose workers were asked to stop them. Tasks
        that are enqueued during the call may be left. Raises InvalidOption without any filter.
        """
        wanted = select(state, **filters)
        reason = check_is_text("reason", reason)
        if wanted == Selection():
            raise InvalidOption("Which tasks? Give a filter, such as a queue.", option="state")
        done: set[str] = set()
        for _ in range(CANCEL_PASSES):  # a pass can miss a task that changes its state meanwhile
            search = self._search(wanted, ended=False)
            before = len(done)
            for row in await search.rows():
                with suppress(TaskNotFound, UnrecognizedData):
                    if row.id not in done:
                        result = await self._cancel(row.id, reason, wanted.state)
                        if result.requested or result.state is TaskState.CANCELLED:
                            done.add(row.id)
            if len(done) == before:
                break
        return len(done)

    async def cancel(self, task_id: str, *, reason: str = "cancelled by request") -> Cancellation:
        """Cancels a waiting task, or asks the worker of a running one to stop it.

        What it has spawned is cancelled too, at any depth, unless it was spawned as detached.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
        """
        queries.check_task_id(task_id)
        return await self._cancel(task_id, check_is_text("reason", reason))

    async def _cancel(
        self, task_id: str, reason: str, state: TaskState | None = None
    ) -> Cancellation:
        first = await self._engine.run(cancel_first_page(task_id, reason=reason, state=state))
        cancellation, more = first
        for _ in range(CANCEL_PAGES_MAX if more else 0):
            page = await self._engine.run(promote_due(shard_of(task_id)))
            if page.due_in_ms != 0:
                break
        if self._shards > 1:
            with suppress(RedisUnreachable):
                await flush_outboxes(self._engine, shard_of(task_id))
        return cancellation
