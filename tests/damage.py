"""Damages what is stored in Redis, one value at a time."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any

DEEP = b"[" * 5000 + b"]" * 5000
VALUES = (
    *(DEEP, b"[" * 700 + b"]" * 700, b"9" * 400, b"9" * 15, b"-1", b"0", b"1e999", b"NaN", b"1.5"),
    *(b"null", b"true", b'"x"', b'"\\ud800"', b"[]", b"[[1]]", b"{}", b'{"a":[]}', b"\xff", b""),
)


def damaged(text: bytes, random: Random) -> bytes:
    """`text` cut short, or with something else for all of it, a word, or a value of its JSON."""
    other, way = random.choice(VALUES), random.random()
    words = list(re.finditer(rb"[\w.-]+", text))
    if way < 0.2 or not words:
        return other
    if way < 0.25:
        return text[: random.randrange(len(text))]
    if way < 0.75 and (found := _json_at_end(text)):
        value = json.loads(found[0])
        parent, key = random.choice(list(_values_in(value)))
        parent[key] = "<here>"
        return text[: found.start()] + json.dumps(value).encode().replace(b'"<here>"', other)
    word = random.choice(words)
    return text[: word.start()] + other + text[word.end() :]


def _json_at_end(text: bytes) -> re.Match[bytes] | None:
    """Finds the JSON object with which a text ends, also if another one comes before it."""
    start = 0
    while found := re.compile(rb'\{".*\}\Z').search(text, start):
        with suppress(ValueError):
            json.loads(found[0])
            return found
        start = found.start() + 1
    return None


def _values_in(value: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(min(2, len(value))):
            yield value, key
            yield from _values_in(value[key])


@dataclass(frozen=True)
class StoredValue:
    """A value, and the words of a command before and after it that store another one."""

    key: bytes
    text: bytes
    before: tuple[Any, ...]
    after: tuple[Any, ...] = ()


def stored_values(redis: Any, key: bytes) -> Iterator[StoredValue]:
    """A string, the fields of a hash, or those of the last entry of a list or stream."""
    match redis.type(key):
        case b"string":
            yield StoredValue(key, redis.get(key), ("SET", key))
        case b"hash":
            for name, text in sorted(redis.hgetall(key).items()):
                yield StoredValue(key, text, ("HSET", key, name))
        case b"list":
            yield StoredValue(key, redis.lindex(key, -1), ("LSET", key, -1))
        case b"stream":
            for _, fields in redis.xrevrange(key, count=1):
                flat = tuple(word for pair in fields.items() for word in pair)
                for at in range(1, len(flat), 2):
                    yield StoredValue(key, flat[at], ("XADD", key, "*", *flat[:at]), flat[at + 1 :])


def stored_members(redis: Any, key: bytes) -> Iterator[StoredValue]:
    """The first members of a set or sorted set. The damaged one is stored beside the real one."""
    match redis.type(key):
        case b"set":
            yield StoredValue(key, min(redis.smembers(key)), ("SADD", key))
        case b"zset":
            for text, score in redis.zrange(key, 0, 3, withscores=True):
                yield StoredValue(key, text, ("ZADD", key, score))
