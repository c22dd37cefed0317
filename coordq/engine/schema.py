"""The version of the key space, and the checks of a server.

The version is stored in `meta` of shard 0. A client refuses a namespace with another version, so a
change of the key space needs a new namespace.
"""

from __future__ import annotations

from typing import Any, Final

from coordq.base import clock
from coordq.base.ids import SHARDS_MAX, allow_earlier_ids
from coordq.engine.call import Call
from coordq.engine.redis_url import RedisURL
from coordq.errors import SchemaMismatch, UnsafeServer

SCHEMA: Final = 2
OLDEST_SERVER: Final = (6, 2)


def read_info(reply: bytes) -> dict[str, str]:
    """The fields of an INFO reply."""
    rows = (row.partition(":") for row in reply.decode(errors="replace").splitlines())
    return {name: value.strip() for name, mark, value in rows if mark}


def read_time(reply: Any) -> int:
    """A TIME reply in milliseconds."""
    seconds, micros = reply
    return int(seconds) * 1000 + int(micros) // 1000


def check(info: bytes, address: RedisURL) -> None:
    """Raise UnsafeServer or UnsafeServer if tasks would not be safe on this server."""
    fields = read_info(info)
    version = fields.get("redis_version", "0.0.0")
    numbers = tuple(int(part) for part in version.split(".")[:2] if part.isdigit())
    if numbers < OLDEST_SERVER:
        raise UnsafeServer(
            f"The Redis at {address.shown} is {version}; coordq needs 6.2 or newer. Upgrade it, "
            "or leave COORDQ_URL unset to use the embedded one.",
            code="server-too-old",
            version=version,
        )
    policy = fields.get("maxmemory_policy", "noeviction")
    if fields.get("maxmemory", "0") != "0" and policy != "noeviction":
        raise UnsafeServer(
            f"The Redis at {address.shown} deletes keys when full (maxmemory-policy {policy}), and "
            "would delete tasks. Run: redis-cli config set maxmemory-policy noeviction",
            code="eviction-enabled",
            policy=policy,
        )


def compare_clocks(info: bytes, *, asked_ms: int) -> None:
    """Let ids and ages follow the server's clock if ours is wrong. asked_ms: when INFO was sent."""
    micros = read_info(info).get("server_time_usec", "")
    if micros.isdecimal() and clock.sync_with_redis(int(micros) // 1000, asked_ms=asked_ms):
        allow_earlier_ids()


def _number(text: Any) -> int | None:
    return int(text) if isinstance(text, bytes) and text.isdigit() else None


def hello(address: RedisURL) -> Call[int]:
    """Returns how many shards the namespace has; the first caller decides it."""

    def read(reply: Any) -> int:
        schema, shards = _number(reply[0]), _number(reply[1])
        if schema is None or shards is None or not 1 <= shards <= SHARDS_MAX:
            raise SchemaMismatch(
                f"The layout of namespace {address.namespace!r} was not written by coordq: "
                f"{reply!r:.80}. Choose another namespace with ?ns= or COORDQ_NAMESPACE."
            )
        if schema != SCHEMA:
            raise SchemaMismatch(
                f"Namespace {address.namespace!r} has data of key space {schema}, and this coordq "
                f"writes {SCHEMA}. Choose another namespace with ?ns= or COORDQ_NAMESPACE, or use "
                "the version of coordq that wrote the data.",
                schema=schema,
            )
        if address.shards not in {0, shards}:
            raise SchemaMismatch(
                f"Namespace {address.namespace!r} has {shards} shards, not {address.shards}. "
                "Leave shards out of the URL, or choose another namespace.",
                shards=shards,
            )
        return shards

    return Call("engine/hello", 0, (SCHEMA, address.shards), read)
