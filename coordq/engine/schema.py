"""Checks that a server is safe to use, and that a namespace has the expected layout.

The *layout* is the schema version of the key space and the shard count, stored in `meta` on shard
0. A client rejects any other schema version. Stored data must open in every later release, so a new
schema version needs a tested migration; see docs/production/upgrading.md.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any, Final

from coordq.base import clock
from coordq.base.ids import SHARDS_MAX, allow_earlier_ids
from coordq.engine import keys
from coordq.engine.call import Call, as_text
from coordq.engine.durability import Durability
from coordq.engine.redis_url import RedisURL, split_url, wrong_url
from coordq.errors import SchemaMismatch, UnsafeServer

SCHEMA: Final = 5
OLDEST_SERVER: Final = (7, 0)


def read_info(reply: bytes | None) -> dict[str, str]:
    """Returns the fields of an INFO reply.

    A managed Redis may omit any field. `reply` is None if the server rejected INFO.
    """
    fields = {}
    for line in as_text(reply or b"").splitlines():
        name, colon, value = line.partition(":")
        if colon:
            fields[name] = value.strip()
    return fields


def read_time(reply: Any) -> int:
    """Returns a TIME reply in milliseconds."""
    seconds, micros = reply
    return int(seconds) * 1000 + int(micros) // 1000


def check_mode(fields: dict[str, str], address: RedisURL) -> None:
    """Raises InvalidInput (invalid-url) if the URL's scheme does not match the server's mode.

    Args:
        fields: The INFO of a server that the URL names.
    """
    mode = fields.get("server_mode") or fields.get("redis_mode", "")
    is_expected_single_server = mode == "standalone" and not address.hosts
    if not mode or mode == address.kind or is_expected_single_server:
        return
    shown = split_url(address.shown)
    scheme = shown.scheme.partition("+")[0]
    hosts = shown.netloc
    if mode == "sentinel":
        name_field, _, _ = fields.get("master0", "name=NAME").partition(",")
        master = name_field.removeprefix("name=")
        raise wrong_url(address, "is a Sentinel", f"{scheme}+sentinel://{hosts}/{master}")
    if mode == "cluster":
        raise wrong_url(address, "is a node of a Cluster", f"{scheme}+cluster://{hosts}")
    first_host, _, _ = hosts.partition(",")
    db = address.options.get("db")
    path = f"/{db}" if db else ""
    raise wrong_url(address, "is a single server", f"{scheme}://{first_host}{path}")


def how_to_set(name: str, value: str, fields: dict[str, str]) -> str:
    """Returns a clause that says how to change a Redis setting so that it survives a restart.

    CONFIG SET comes first, because a Redis that is restarted with a new `appendonly yes` ignores
    its snapshot and starts empty.

    Args:
        fields: The server's INFO.
    """
    change = f"run `redis-cli config set {name} {value}`"
    if file := fields.get("config_file"):
        return f"{change}, and then `redis-cli config rewrite` or put `{name} {value}` in {file}"
    return f"{change}, and add `--{name} {value}` to the command that starts Redis"


def check(info: bytes | None, address: RedisURL) -> None:
    """Raises UnsafeServer if the server is too old or evicts keys. Also runs `check_mode`.

    Fields that the server does not report are assumed to be safe; `coordq doctor` warns about them.
    """
    fields = read_info(info)
    if address.kind == "plain":
        check_mode(fields, address)
    version = fields.get("redis_version", "")
    numbers = tuple(int(part) for part in version.split(".")[:2] if part.isdigit())
    if version and numbers < OLDEST_SERVER:
        raise UnsafeServer(
            f"The Redis at {address.shown} is {version}; coordq needs 7.0 or newer. Upgrade it, "
            "or leave COORDQ_URL unset to use the embedded one.",
            code="server-too-old",
            version=version,
        )
    policy = fields.get("maxmemory_policy", "noeviction")
    if fields.get("maxmemory") != "0" and policy != "noeviction":
        raise UnsafeServer(
            f"The Redis at {address.shown} deletes keys when full (maxmemory-policy {policy}), and "
            "would delete tasks. Choose noeviction in the settings of your Redis service, or "
            f"{how_to_set('maxmemory-policy', 'noeviction', fields)}.",
            code="eviction-enabled",
            policy=policy,
        )


def compare_clocks(info: bytes | None, *, asked_ms: int) -> None:
    """Switches to Redis's clock for new IDs and elapsed times, if the local clock differs from it.

    Args:
        asked_ms: The local time at which INFO was sent.
    """
    micros = read_info(info).get("server_time_usec", "")
    if not micros.isdecimal():
        return
    has_jumped_back = clock.sync_with_redis(int(micros) // 1000, asked_ms=asked_ms)
    if has_jumped_back:
        allow_earlier_ids()


def _number(text: Any) -> int | None:
    return int(text) if isinstance(text, bytes) and text.isdigit() else None


def _advice_for_other_schema(address: RedisURL, schema: int) -> str:
    other_namespace = "Choose another namespace with ?ns= or COORDQ_NAMESPACE"
    if schema > SCHEMA:
        return f"A newer coordq wrote the data. {other_namespace}, or upgrade coordq."
    if address.kind != "embedded":
        return (
            f"Old data is not migrated. {other_namespace}, and let the version of coordq that "
            "wrote the data finish its tasks."
        )
    folder = str(Path(address.path).expanduser())
    # Put the schema version in the backup's name, so that it differs from earlier backups. If the
    # target already existed, `mv` would move the folder into it.
    reset = shlex.join(["mv", folder, f"{folder}.schema-{schema}"])
    return (
        "Old data is not migrated. To reset the embedded server, which sets aside the data of all "
        f"its namespaces, stop the programs that use it, wait two seconds, and run `{reset}`. "
        "If you mean another Redis, pass --url or set COORDQ_URL."
    )


def hello(address: RedisURL, durability: Durability, *, known: int = 0) -> Call[int]:
    """Returns a call that reads the namespace's shard count, or stores it for a new namespace.

    Args:
        durability: Receives the durability setting, which the call also reads.
        known: The shard count that this client has used so far, or 0 on the first connection.
    """
    asked_at = clock.monotonic()

    def read(reply: Any) -> int:
        schema = _number(reply[0])
        shards = _number(reply[1])
        if schema is None or shards is None or not 1 <= shards <= SHARDS_MAX:
            raise SchemaMismatch(
                f"The layout of namespace {address.namespace!r} was not written by coordq: "
                f"{reply!r:.80}. Choose another namespace with ?ns= or COORDQ_NAMESPACE."
            )
        if schema != SCHEMA:
            raise SchemaMismatch(
                f"Namespace {address.namespace!r} has data of key space {schema}, and this coordq "
                f"writes {SCHEMA}. {_advice_for_other_schema(address, schema)}",
                schema=schema,
            )
        if known not in {0, shards}:
            raise SchemaMismatch(
                f"Namespace {address.namespace!r} had {known} shards when this process connected, "
                f"and now has {shards}: Redis was emptied, and another process was the first to "
                "use it. Restart this process, and put the same ?shards= into every URL.",
                shards=shards,
            )
        if address.shards not in {0, shards}:
            raise SchemaMismatch(
                f"Namespace {address.namespace!r} has {shards} shards, not {address.shards}. "
                "Leave shards out of the URL, or choose another namespace.",
                shards=shards,
            )
        durability.note_setting(reply[2], asked_at=asked_at)
        return shards

    return Call("engine/hello", 0, (SCHEMA, known or address.shards), read, raw=True)


def read_layout(namespace: str) -> tuple[str, ...]:
    """Returns a read-only command that fetches the schema version, shard count and durability.

    For an existing namespace, its reply is the same as the reply to `hello`.
    """
    return "HMGET", keys.meta(keys.root(namespace, 0)), "schema", "shards", "durability"


def copy_layout(shard: int, shards: int) -> Call[int]:
    """Returns a call that copies the shard count to another shard, where scripts can verify it."""
    return Call("engine/copy_layout", shard, (shards,), int)
