"""A script call as a value: which script, on which shard, its arguments, and how to read the reply.

The `calls.py` of each feature returns Calls and never talks to Redis. Either engine runs them,
alone or many at once.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import zip_longest
from typing import Any, Final, NamedTuple, get_origin, get_type_hints

from coordq.engine import scripts

Argument = str | bytes | int | float
NamedArguments = Mapping[str, Argument | Iterable[Argument]]
BLOCK_MIN_S: Final = 0.002
"""The shortest timeout for a blocking command. Redis before 7.0.8 treats 1 ms as no limit."""
BLOCK_S: Final = 2.0
"""The longest timeout for a blocking Redis command.

It is short because a wake-up can be lost, so callers must recheck their condition regularly.
"""
PAGE: Final = 500
"""The default maximum number of items that one script call handles."""
SMALL_PAGE: Final = 40
"""The batch size for calls that modify tasks, for example by cancelling them."""
PAGE_BYTES: Final = 256 * 1024
"""The soft size limit of a batched call. No more items are added once it is reached."""


def blocking(seconds: float) -> str:
    """Returns the timeout argument of a blocking command, in seconds; at least 2 ms."""
    return f"{max(seconds, BLOCK_MIN_S):.3f}"


@dataclass(slots=True, unsafe_hash=True)  # Not frozen, as frozen instances are slow to create.
class Call[T]:
    """A script call. It is safe to repeat, because every script is idempotent."""

    script: str
    """The script's name, such as "tasks/claim"."""
    shard: int
    args: tuple[Argument, ...]
    """The script's ARGV. The engine adds KEYS[1], which is always the shard's key prefix."""
    read: Callable[[Any], T]
    """Converts Redis's reply to the result. The reply's strings are text, unless `raw` is set."""
    paged: bool = False
    """Whether the script is paginated.

    If so, its last argument and first result are a cursor, which is "" at the start and the end.
    The engine fetches every page, and passes the merged reply to `read`.
    """
    is_optional: bool = False
    """Whether to raise RedisFull immediately if Redis is out of memory.

    By default, a call from a handler waits for memory to be freed.
    """
    raw: bool = False
    """Whether `read` gets the reply's strings as bytes, exactly as Redis has sent them.

    Set it for binary data, for task records and payloads, and for cursors that are sent back.
    """
    nonce: str = field(default="", init=False, compare=False)
    """The idempotency token shared by all retries of the call. See lua/lib/receipt.lua."""
    first_sent_at: float | None = field(default=None, init=False, compare=False)
    """The monotonic time at which the first unanswered attempt was sent. See `reconnect.py`."""

    def parse(self, reply: Any) -> T:
        """Converts a reply, as Redis has sent it, to the result."""
        return self.read(reply if self.raw else as_text(reply))

    def with_reader[R](self, read: Callable[[Any], R]) -> Call[R]:
        """Returns the same call with another reader, which usually wraps this one's."""
        return Call(
            self.script, self.shard, self.args, read, self.paged, self.is_optional, self.raw
        )


def as_text(reply: Any) -> Any:
    """Returns a reply, or a part of one, with all its strings decoded.

    Text is stored as valid UTF-8, which is read back unchanged. The invalid bytes of a damaged
    value become U+FFFD, so that they fail neither the whole reply nor a later `print`.
    """
    if type(reply) is bytes:
        return reply.decode(errors="replace")
    return [as_text(item) for item in reply] if type(reply) is list else reply


def as_dict(flat: Sequence[Any]) -> dict[Any, Any]:
    """Converts a reply in which names and values alternate, such as that of HGETALL."""
    return dict(zip(flat[::2], flat[1::2], strict=True))


def read_into[T](kind: Callable[..., T]) -> Callable[[Sequence[Any]], T]:
    """Returns a reader for a reply that lists the fields of the class `kind`, in their order.

    Lua has only integers, strings and lists, so each value is converted to the type of its field
    if that is a bool, a number, a tuple or a frozenset.
    """
    return lambda reply: kind(*map(_convert, _field_types(kind), reply, strict=False))


@cache
def _field_types(kind: Any) -> list[Any]:
    return [get_origin(hint) or hint for hint in get_type_hints(kind).values()]


def _convert(wanted: Any, value: Any) -> Any:
    return wanted(value) if wanted in {bool, int, float, tuple, frozenset} else value


def named_call[T](
    script: str, shard: int, args: NamedArguments, read: Callable[[Any], T], **options: bool
) -> Call[T]:
    """Returns a call built from named arguments, as listed in the Lua script's header comment.

    `options` are the flags of `Call`, such as `raw`.
    """
    return Call(script, shard, scripts.load(script).order(args), read, **options)


def paged[T](
    script: str,
    shard: int,
    args: Iterable[Argument] | NamedArguments,
    read: Callable[[Any], T],
    *,
    raw: bool = False,
) -> Call[T]:
    """Returns a call of a paginated script. `args` must not include the cursor."""
    if not isinstance(args, Mapping):
        ordered = (*args, "")
    elif scripts.load(script).rest is None:
        ordered = scripts.load(script).order({**args, "cursor": ""})
    else:  # The script takes variadic arguments, so the cursor is appended after them.
        ordered = (*scripts.load(script).order(args), "")
    return Call(script, shard, ordered, read, paged=True, raw=raw)


def next_page(call: Call[Any], reply: list[Any]) -> Call[list[Any]]:
    """Returns the call that fetches the next page of a paginated script.

    `reply` holds the pages read so far. The call's result is `reply` merged with the new page:
    lists are concatenated, and for other values the first non-nil value is kept.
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
    return Call(call.script, call.shard, (*args_before_cursor, cursor), join, raw=True)


class MakeRoomResult(NamedTuple):
    """The result of `make_room`."""

    has_deleted: bool
    """Whether any data was deleted. If so, another call may delete more."""
    has_reserve: bool
    """Whether running tasks may still write past `maxmemory`. See lua/lib/reserve.lua."""


def make_room(shard: int, *, is_full: bool = False) -> Call[MakeRoomResult]:
    """Returns a call that deletes a batch of expendable data from a nearly full Redis.

    The engines run it with `is_full` when a script fails for lack of memory, before they raise
    RedisFull.
    """
    return Call("engine/make_room", shard, (int(is_full),), read_into(MakeRoomResult))


def sum_of_pages(reply: list[Any]) -> int:
    """Returns the sum of the counts in a paged script's reply, `{cursor, {count}}`."""
    return int(sum(reply[1]))


def chunks[T](
    items: Iterable[T],
    most: int = PAGE,
    size_of: Callable[[T], int] | None = None,
    bytes_max: int = PAGE_BYTES,
) -> Iterator[list[T]]:
    """Splits items into lists of at most `most` items.

    If `size_of` is given, a list also ends once its items' total size reaches `bytes_max`.
    """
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


class BatchCalls[T, R](ABC):
    """Tells a batcher how to group one kind of item, and how to build the calls that send it."""

    @abstractmethod
    def lane(self, item: T) -> Hashable:
        """Returns the item's batching key. Only items with equal keys may share a call."""

    @abstractmethod
    def size(self, item: T) -> int:
        """Returns the size of an item in bytes."""

    def redis_cost(self, item: T, previous: T) -> int:
        """Returns the cost of adding `item` to a batch, directly after the item `previous`.

        One call has a capacity of `PAGE` cost units.
        """
        return 1

    @abstractmethod
    def one(self, item: T) -> Call[R]:
        """Builds the call for a single item."""

    @abstractmethod
    def many(self, items: Sequence[T]) -> Call[list[R]]:
        """Builds one call that sends several items. All items must have the same `lane` key."""
