"""How items of many callers are sent to Redis: alone, or together in one call."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence
from typing import Generic, TypeVar

from coordq.engine.call import Call

T = TypeVar("T")
R = TypeVar("R")


class BatchCalls(ABC, Generic[T, R]):
    """Makes the calls for one kind of item."""

    @abstractmethod
    def lane(self, item: T) -> Hashable:
        """Returns what items have in common that may share a call."""

    @abstractmethod
    def size(self, item: T) -> int:
        """Returns the size of an item in bytes."""

    def redis_cost(self, item: T, previous: T) -> int:
        """Returns what an item costs Redis after `previous`, of the 500 that a call may cost."""
        return 1

    @abstractmethod
    def one(self, item: T) -> Call[R]:
        """Makes the call for a single item."""

    @abstractmethod
    def many(self, items: Sequence[T]) -> Call[list[R]]:
        """Makes the call for items of the same lane."""
