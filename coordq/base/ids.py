"""Generates sortable task ids that contain their shard.

An id is 22 characters of base32hex (0-9, a-v), an alphabet that sorts like its values and that
Lua's `tonumber(text, 32)` reads:

    9 characters   milliseconds since 1970 (until the year 3084)
    2 characters   shard, 0 to 1023
    9 characters   45 random bits, new every millisecond
    2 characters   a counter from 0, with overflow into the random part, so that the ids of a
                   process sort by creation

A ULID or UUIDv7 would be longer by 4 to 14 characters in every key and every queue entry, and could
not contain the Redis Cluster hash slot of its task.

Applications keep ids in UUID columns, so each id can be converted to a version 8 UUID
(RFC 9562). The UUID's 122 data bits hold the id's 110 bits and a 12-bit marker. An arbitrary UUID
cannot be an id: it does not fit into 110 bits, and Redis reads the time and the shard from an id.
"""

from __future__ import annotations

import hashlib
import os
import re
from threading import Lock
from typing import Any, Final
from uuid import UUID, uuid8

from coordq.base.clock import redis_now_ms
from coordq.base.process_local import ProcessLocal
from coordq.errors import InvalidInput

Id = str | UUID
"""A coordq ID, or its UUID form as an object or a string."""

SHARDS_MAX: Final = 1024
_ALPHABET: Final = "0123456789abcdefghijklmnopqrstuv"
_PAIRS: Final = [a + b for a in _ALPHABET for b in _ALPHABET]
_FORM: Final = re.compile(r"[0-9a-v]{22}\Z")
_PAIR: Final = len(_PAIRS)
"""The number of values that two characters can encode. Numbers are encoded pair by pair."""
_TIME_PART: Final = slice(0, 9)
_SHARD_PART: Final = slice(9, 11)
_UUID_MARK: Final = 0xC0D
"""Distinguishes coordq's UUIDs from other version 8 UUIDs."""
_UUID_TEXT: Final = re.compile(r"[0-9a-f]{8}(-?)([0-9a-f]{4}\1){3}[0-9a-f]{12}\Z", re.IGNORECASE)
"""Matches a UUID. Dashes are optional, since databases without a UUID type omit them."""


def _encode(number: int, length: int) -> str:
    """Returns `number` in base32hex, padded to `length`."""
    text = ""
    for _ in range((length + 1) // 2):
        number, pair = divmod(number, _PAIR)
        text = _PAIRS[pair] + text
    return text[-length:]


class _IdGenerator:
    """Generates IDs for one process. A forked child needs its own generator to avoid duplicates."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._last_ms = 0
        self._random = 0
        self._counter = 0
        self._prefixes: dict[int, str] = {}

    def new_id(self, shard: int) -> str:
        now = redis_now_ms()
        with self._lock:
            if now > self._last_ms:
                # Leave the top bit of the 45 random bits at 0. The random part is incremented
                # whenever the counter overflows, so it needs room to grow.
                self._random = int.from_bytes(os.urandom(6), "big") >> 4
                self._last_ms = now
                self._counter = 0
                self._prefixes.clear()
            elif self._counter == _PAIR - 1:
                self._random += 1
                self._counter = 0
                self._prefixes.clear()
            else:
                self._counter += 1
            prefix = self._prefixes.get(shard) or self._make_prefix(shard)
            return prefix + _PAIRS[self._counter]

    def _make_prefix(self, shard: int) -> str:
        """Builds and caches the first 20 characters of an ID, which precede the counter."""
        prefix = _encode(self._last_ms, 9) + _PAIRS[shard] + _encode(self._random, 9)
        self._prefixes[shard] = prefix
        return prefix

    def forget_time(self) -> None:
        with self._lock:
            self._last_ms = 0


_generator: Final = ProcessLocal(_IdGenerator)


def new_id(shard: int = 0) -> str:
    """Returns a new id on `shard`. Within a process, later ids sort after earlier ones.

    A clock that steps back does not break the order: the last millisecond is used until the clock
    has caught up.

    An id begins with its creation time, so keep the last characters if you shorten it for a log.
    """
    return _generator.get().new_id(shard)


def allow_earlier_ids() -> None:
    """Lets the next ID have an earlier timestamp than the last, after a clock correction."""
    _generator.get().forget_time()


def child_id(parent: str, key: str, shard: int | None = None) -> str:
    """Returns the id of a child of `parent`, which is always the same for the same key.

    The ID has the parent's time, and its random part is derived from parent and key. So creating
    the child again, after a crash or a lost reply, does not create a duplicate.

    Args:
        parent: Usually an id. Any other string gives the time 0, and needs `shard`.
        shard: Defaults to the parent's shard.
    """
    time_ms = created_ms(parent) if is_id(parent) else 0
    return derived_id(time_ms, shard_of(parent) if shard is None else shard, f"{parent}\0{key}")


def derived_id(time_ms: int, shard: int, key: str) -> str:
    """Returns an id with this time and shard, whose random part is a hash of `key`."""
    seed = hashlib.blake2b(key.encode(), digest_size=8).digest()
    derived_bits = int.from_bytes(seed, "big") >> 9  # 55 bits fill 11 characters
    return _encode(time_ms, 9) + _PAIRS[shard] + _encode(derived_bits, 11)


def is_id(text: str) -> bool:
    """Returns whether `text` has the form of an id."""
    return _FORM.match(text) is not None


def new_uuid(shard: int = 0) -> UUID:
    """Returns a new id as a UUID. Use it in place of `uuid4()` to choose the `id=` of a task.

    The client, `depends_on`, the command line, the dashboard, the HTTP API and MCP accept such a
    UUID wherever they take an id, as an object or a string. They always return ids in the usual
    form.
    """
    return id_to_uuid(new_id(shard))


def id_to_uuid(task_id: str) -> UUID:
    """Returns the UUID of an id. UUIDs sort as their ids do, and `uuid_to_id` reverses this.

    Raises:
        InvalidInput: `task_id` is not a valid ID.
    """
    if not isinstance(task_id, str) or not is_id(task_id):
        raise InvalidInput(f"{task_id!r:.80} is not an id: ids are 22 characters of 0-9 and a-v.")
    bits = int(task_id, 32) << 12 | _UUID_MARK
    # A UUID's layout is: 48 data bits, the version, 12 data bits, the variant, and 62 data bits.
    return uuid8(bits >> 74, bits >> 62 & 0xFFF, bits & (2**62 - 1))


def uuid_to_id(uuid: UUID | str) -> str:
    """Returns the id that a UUID from `id_to_uuid`, `handle.uuid` or `new_uuid` stands for.

    Raises:
        InvalidInput: coordq did not generate this UUID.
    """
    if not is_uuid(uuid) or not is_id(task_id := as_id(uuid)):
        raise InvalidInput(f"{uuid!r:.80} is not a UUID that coordq has made.")
    return task_id


def is_uuid(value: object) -> bool:
    """Returns whether `value` is a UUID of any version, as an object or a string."""
    return isinstance(value, UUID) or (isinstance(value, str) and bool(_UUID_TEXT.match(value)))


def as_id(value: Any) -> str:
    """Converts a coordq UUID to its ID, and any other UUID to a string.

    Other values are returned unchanged, for the caller to validate.
    """
    if not is_uuid(value):
        return value  # type: ignore[no-any-return]
    uuid = UUID(str(value))
    if uuid.version != 8 or uuid.int & 0xFFF != _UUID_MARK:  # noqa: PLR2004
        return str(value)
    first, middle, last = uuid.int >> 80, uuid.int >> 64 & 0xFFF, uuid.int & (2**62 - 1)
    return _encode((first << 74 | middle << 62 | last) >> 12, 22)


def describe_wrong_id(value: object) -> str:
    """Returns the reason why `value` is not a valid ID, for error messages."""
    if is_uuid(value):
        return "coordq did not make this UUID"
    return "ids are 22 characters of 0-9 and a-v"


def shard_of(task_id: str) -> int:
    """Returns the shard of a task."""
    return int(task_id[_SHARD_PART], 32)


def created_ms(task_id: str) -> int:
    """Returns an ID's creation time in Unix milliseconds, as given by `redis_now_ms`."""
    return int(task_id[_TIME_PART], 32)
