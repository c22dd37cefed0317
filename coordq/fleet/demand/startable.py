"""Counts the ready tasks that their rate and concurrency limits would allow to start now.

Ready tasks wait in Redis lists, but a list's length also includes tasks that a limit blocks. A
blocked task stays in the list until a worker tries to claim it, which does not happen while all
workers are busy or stopped. This module therefore reads the lists and simulates starting each task.
For a long list, it reads the first pages and extrapolates from the last page read.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from itertools import islice, takewhile
from typing import Final

from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.demand import calls
from coordq.fleet.demand.calls import ListPage
from coordq.fleet.demand.model import LimitNeeds, LimitRoom, ReadyList

PAGE: Final = 100
LISTS_MAX: Final = 1000
"""The maximum number of lists of ready tasks to read.

Each further list is assumed to hold one task.
"""
ENTRIES_MAX: Final = 2500
"""The maximum number of queued tasks to read, across all lists.

For the remaining tasks, the number that could start is estimated.
"""
ENOUGH: Final = 500
"""Reading stops after finding this many tasks that could start. The rest are estimated."""


class StartableTasks:
    """Counts startable tasks by simulating their use of limits. Use each instance only once."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._rooms: dict[str, LimitRoom] = {}
        self._by_queue: Counter[str] = Counter()
        self._entries_read = 0

    async def count(self, lists: Sequence[ReadyList]) -> Counter[str]:
        """Returns how many tasks of these lists could start, by queue."""
        positions = deque((ready_list, 0) for ready_list in lists[:LISTS_MAX])
        page_size = min(PAGE, ENTRIES_MAX // max(1, len(positions)))
        while positions:
            for page in await self._read_pages(positions, page_size):
                ready_list, index = positions.popleft()
                next_index = index + page.entries
                unread = page.list_length - next_index
                if self._count_page(ready_list, page, unread):
                    positions.append((ready_list, next_index))

        for ready_list in lists[LISTS_MAX:]:
            # To bound the cost, lists beyond LISTS_MAX are not read. Assume that each holds one
            # task, and check it only against the limiters whose state is already loaded.
            limiters = frozenset(
                limiter for limiter in ready_list.limiters if limiter in self._rooms
            )
            self._admit(ready_list, LimitNeeds(limiters), 1)
        return self._by_queue

    async def _read_pages(
        self, positions: deque[tuple[ReadyList, int]], page_size: int
    ) -> list[ListPage]:
        """Reads one page of tasks from each of several ready lists, in one batch.

        The batch is taken from the front of `positions`, and has up to PAGE lists from the same
        shard. This also loads the remaining capacity of the limiters that the tasks use.
        """
        first_list, _ = positions[0]
        shard = first_list.shard
        batch = list(takewhile(lambda at: at[0].shard == shard, islice(positions, PAGE)))
        pages = await self._engine.run(calls.read_ready_lists(shard, batch, page_size))
        limiters = {limiter for ready_list, _ in batch for limiter in ready_list.limiters}
        limiters.update(
            limiter for page in pages for task in page.tasks for limiter in task.limiters
        )
        await self._read_rooms(limiters)
        return pages

    async def _read_rooms(self, limiters: Iterable[str]) -> None:
        missing = [limiter for limiter in limiters if limiter not in self._rooms]
        while missing:
            rooms = await self._engine.run(calls.get_limit_room(missing[:PAGE]))
            self._rooms.update(zip(missing, rooms, strict=False))
            del missing[: len(rooms)]

    def _count_page(self, ready_list: ReadyList, page: ListPage, unread: int) -> bool:
        """Counts the startable tasks on one page of a list. Returns whether to read the next."""
        admitted = sum(self._admit(ready_list, task, 1) for task in page.tasks)
        self._entries_read += page.entries
        any_task = LimitNeeds(ready_list.limiters, cost=0)
        if unread <= 0 or not self._places_for(any_task):
            return False
        if self._entries_read < ENTRIES_MAX and self._by_queue.total() < ENOUGH:
            return True

        if admitted:
            common_limiters = frozenset.intersection(*(task.limiters for task in page.tasks))
            typical_task = LimitNeeds(common_limiters, page.tasks[-1].cost)
            self._admit(ready_list, typical_task, unread * admitted // page.entries)
        elif not self._by_queue[ready_list.queue]:
            # Limits block all the tasks that we sampled, but a task further down the list might be
            # able to start. Count one task, so that the autoscaler starts a worker to find out.
            self._admit(ready_list, any_task, 1)
        return False

    def _places_for(self, needs: LimitNeeds) -> float:
        places = (self._rooms[limiter].places_for(needs) for limiter in needs.limiters)
        return min(places, default=float("inf"))

    def _admit(self, ready_list: ReadyList, needs: LimitNeeds, amount: int) -> int:
        """Simulates starting up to `amount` tasks, and returns how many the limits allowed."""
        admitted = int(min(amount, self._places_for(needs)))
        for limiter in needs.limiters:
            self._rooms[limiter].take(needs, admitted)
        self._by_queue[ready_list.queue] += admitted
        return admitted
