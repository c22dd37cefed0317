"""A script call as a value: which script, on which shard, its arguments, and how to read the reply.

The `calls.py` of each feature returns Calls and never talks to Redis. Either engine runs them,
alone or many at once.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any, Final, Generic, NamedTuple, TypeVar

from coordq.engine import scripts

T = TypeVar("T")

Argument = str | bytes | int | float
NamedArguments = Mapping[str, Argument | Iterable[Argument]]
BLOCK_MIN_S: Final = 0.002
"""Redis 6.2 takes a millisecond, like 0, for "no limit"."""
BLOCK_S: Final = 2.0
"""No command blocks for longer: a wake-up can be lost, so Redis is asked again."""
PAGE: Final = 500
"""How many items one call handles, unless it has a limit of its own."""
SMALL_PAGE: Final = 40
"""How many tasks one call changes, for example by cancelling them."""
PAGE_BYTES: Final = 256 * 1024
"""A call that carries several values ends with the one that reaches this size."""
R = TypeVar("R")


def blocking(seconds: float) -> str:
    """Returns the timeout argument of a blocking command, in seconds; at least 2 ms."""
    return f"{max(seconds, BLOCK_MIN_S):.3f}"


@dataclass(slots=True, unsafe_hash=True)  # not frozen, because that is slow to create
class Call(Generic[T]):
    """A script call. It is safe to repeat, because every script is idempotent."""

    script: str
    """The script's name, such as "tasks/claim"."""
    shard: int
    args: tuple[Argument, ...]
    """ARGV; KEYS[1] is always the shard's root."""
    read: Callable[[Any], T]
    """Converts Redis's reply, bytes and lists of bytes, to the result."""
    paged: bool = False
    """Whether the script works in pages. Its last argument and first result are then a cursor, ""
    at the start and at the end. The engine calls it until the end, and `read` gets all pages."""
    is_optional: bool = False
    """Whether its caller goes on after RedisFull, so that a handler must not wait for room."""
    nonce: str = field(default="", init=False, compare=False)
    """What all copies of the call share until one is answered, if its script runs once."""
    first_sent_at: float | None = field(default=None, init=False, compare=False)
    """When the oldest copy without a reply was sent, by the monotonic clock; see `reconnect`."""


def named_call(script: str, shard: int, args: NamedArguments, read: Callable[[Any], T]) -> Call[T]:
    """Returns a call whose arguments are given by the names in the script's header."""
    return Call(script, shard, scripts.load(script).order(args), read)


def paged(
    script: str, shard: int, args: Iterable[Argument] | NamedArguments, read: Callable[[Any], T]
) -> Call[T]:
    """Returns the call of a script that works in pages. `args` are those before the cursor."""
    if not isinstance(args, Mapping):
        ordered = (*args, "")
    elif scripts.load(script).rest is None:
        ordered = scripts.load(script).order({**args, "cursor": ""})
    else:  # after a list, the cursor has no fixed place in the header
        ordered = (*scripts.load(script).order(args), "")
    return Call(script, shard, ordered, read, paged=True)


def next_page(call: Call[Any], reply: list[Any]) -> Call[list[Any]]:
    """Returns the call for the page after `reply`. Its result is the reply with that page added.

    Lists are joined. Of other values, the first that is not nil counts.
    """
    cursor, *values_so_far = reply

    def join(page: list[Any]) -> list[Any]:
        next_cursor, *new_values = page
        joined = [next_cursor]
        for old, new in zip_longest(values_so_far, new_values):
            if isinstance(old, list):
                old.extend(new or ())
            joined.append(new if old is None else old)
        return joined

    args_before_cursor = call.args[:-1]
    return Call(call.script, call.shard, (*args_before_cursor, cursor), join)


class MakeRoomResult(NamedTuple):
    """The result of `make_room`."""

    has_deleted: bool
    """Whether something was deleted. More may be left then."""
    has_reserve: bool
    """Whether running tasks may still write, see lua/lib/reserve.lua."""


def make_room(shard: int) -> Call[MakeRoomResult]:
    """Returns the call that deletes a page of what a nearly full Redis can do without.

    It is here because the engines make it when Redis is full, before they give up on a script.
    """
    return Call("engine/make_room", shard, (), lambda reply: MakeRoomResult(*map(bool, reply)))


def sum_of_pages(reply: list[Any]) -> int:
    """Reads the reply of a paged script that returns `{cursor, {count}}`."""
    return int(sum(reply[1]))


def chunks(
    items: Iterable[T],
    most: int = PAGE,
    size_of: Callable[[T], int] | None = None,
    bytes_max: int = PAGE_BYTES,
) -> Iterator[list[T]]:
    """Yields `items` in lists of `most`. With `size_of`, a list also ends at `bytes_max`."""
    chunk = []
    size = 0
    for item in items:
        chunk.append(item)
        if size_of:
            size += size_of(item)
        if len(chunk) == most or size >= bytes_max:
            yield chunk
            chunk = []
            size = 0
    if chunk:
        yield chunk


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
