"""Script calls that measure how much work is waiting for workers.

To bound its running time, a script may process only the first few of the requested items. The
caller must request the remaining items again.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from coordq.engine.call import Call
from coordq.fleet.demand.model import LimitNeeds, LimitRoom, ReadyList


class ListPage(NamedTuple):
    """One page of a Redis list of ready tasks."""

    list_length: int
    entries: int
    tasks: list[LimitNeeds]
    """The limit requirements of each task on this page that is still ready."""


def read_ready_lists(
    shard: int, positions: Sequence[tuple[ReadyList, int]], amount: int
) -> Call[list[ListPage]]:
    """Reads up to `amount` entries from each (ready list, start index) pair in `positions`."""
    args: list[str | int] = [amount]
    for ready_list, index in positions:
        args += [f"{ready_list.queue}:{ready_list.name}", index]

    def read(reply: Any) -> list[ListPage]:
        return [
            ListPage(length, entries, [_read_needs(*task) for task in tasks])
            for length, entries, tasks in reply
        ]

    return Call("demand/read_ready_lists", shard, tuple(args), read)


def _read_needs(limiters: str, cost: str, holds_permits: int, has_paid: int) -> LimitNeeds:
    names = frozenset(limiters.split(" "))
    return LimitNeeds(names, float(cost), bool(holds_permits), bool(has_paid))


def get_limit_room(limiters: Sequence[str]) -> Call[list[LimitRoom]]:
    """Reads the remaining capacity of each limiter."""

    def read(reply: Any) -> list[LimitRoom]:
        return [
            LimitRoom(
                is_paused=bool(is_paused),
                free_permits=math.inf if free_permits < 0 else free_permits,
                free_starts=math.inf if free_starts < 0 else free_starts,
                quota=float(quota) or math.inf,
                spent=float(spent),
            )
            for is_paused, free_permits, free_starts, quota, spent in reply
        ]

    return Call("demand/get_limit_room", 0, tuple(limiters), read)


def count_messages(shard: int, groups: Sequence[str]) -> Call[list[list[int]]]:
    """Reads how many messages of each consumer group wait, and how many its consumers hold."""
    return Call("demand/count_messages", shard, tuple(groups), list)
