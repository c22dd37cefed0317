"""How many dead letters the command line and the dashboard show for a consumer group."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from coordq.fleet.bus.calls.queries import GroupView
    from coordq.fleet.bus.dead_letters.calls import DeadMessage

COUNTED_MAX: Final = 500
"""How many dead letters are read. Beyond that, the counts are lower bounds."""


class DeadMessageCount(NamedTuple):
    """The dead letters that a group has now."""

    amount: int
    may_be_more: bool

    def __str__(self) -> str:
        return f"{self.amount:,}{'+' if self.may_be_more else ''}"


def count_dead_messages(
    groups: Sequence[GroupView], list_letters: Callable[..., list[DeadMessage]]
) -> dict[str, DeadMessageCount]:
    """Returns the counts by group. `list_letters` is `bus.dead_letters.list`, or a cache of it."""
    # A group's own counter also includes the messages that were requeued or deleted since.
    had_any = {group.name for group in groups if group.counters.get("dead")}
    letters = list_letters(limit=COUNTED_MAX) if had_any else []
    amounts = Counter(letter.group for letter in letters)
    is_cut = len(letters) == COUNTED_MAX
    return {
        one.name: DeadMessageCount(amounts[one.name], is_cut and one.name in had_any)
        for one in groups
    }
