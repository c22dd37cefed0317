"""Operations of more than one step, which both clients run.

An operation is a generator. It yields a Call or a command, is sent the reply, and returns its
result. `run_operation` runs it with a sync engine, `run_operation_async` with an async one.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from coordq.engine.call import Argument, Call

T = TypeVar("T")
BLOCK_S: Final = 2.0
"""No command blocks for longer: a wake-up can be lost, so Redis is asked again."""
PAGE: Final = 500


@dataclass(frozen=True, slots=True)
class RedisCommand:
    """A plain Redis command."""

    shard: int
    words: tuple[Argument, ...]
    timeout_s: float = 0.0
    """For so long it may block."""


@dataclass(frozen=True, slots=True)
class StoreCommand:
    """A call to the consensus store, or to the cold store of the memory."""

    run: Callable[[], Any]
    """For `run_operation_async` it returns an awaitable."""


Operation = Generator[Call[Any] | RedisCommand | StoreCommand, Any, T]


def chunks(items: Sequence[T], size: int = PAGE) -> Iterator[Sequence[T]]:
    """Yields `items`, `size` at a time."""
    for start in range(0, len(items), size):
        yield items[start : start + size]
