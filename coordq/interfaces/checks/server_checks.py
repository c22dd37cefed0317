"""Checks of the Redis servers."""

from __future__ import annotations

import shlex
import statistics
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from coordq.base.clock import monotonic, now_ms
from coordq.base.durations import format_duration
from coordq.base.wording import pluralize
from coordq.engine import keys
from coordq.engine.codes import END_NOTICE
from coordq.engine.schema import SCHEMA, how_to_set, read_info
from coordq.errors import CoordqError, RedisFull
from coordq.interfaces.checks._sync.memory_parts import NEARLY_FULL, read_memory_parts
from coordq.interfaces.checks.finding import CheckFinding, Grade, MemoryPart, finding
from coordq.interfaces.text_format import format_size

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.engine.redis_url import RedisURL
    from coordq.interfaces.checks.inspection import Inspection

PINGS: Final = 20
SLOW_MS: Final = 10.0
SKEW_MS: Final = 1000.0
WARN_SHARE: Final = 0.8
FULL_SHARE: Final = 0.98
"""The fraction of `maxmemory` at which Redis counts as full.

The value is slightly below 1. After rejecting a write, a full Redis frees that request's memory,
and may then report a little less than `maxmemory`.
"""
_REMEDIES: Final = {
    "backlog": "Add workers, or drop the backlog with `coordq queue purge {}`",
    "results": "Delete results early with `coordq task purge-results`, and lower result_ttl",
    "dead letters": "Requeue them, or run `coordq dead-letter purge --queue {}`",
    "waiting tasks": "Find them with `coordq list --queue {}`, and cancel any you do not need",
    "flows": (
        "Add workers, or purge the queues in which the flows wait. `coordq task purge-results` "
        "deletes the flows that have ended"
    ),
    "failed messages": "Delete failed messages with `coordq bus dead-letter purge --all`",
    "messages": (
        "`coordq bus show {}` names the group that does not read them. Start its consumers, or "
        "remove it with `coordq bus delete-group`"
    ),
    "other": (
        "'other' includes other namespaces and applications. It also hides results and dead "
        "letters, unless you run `coordq doctor` as an admin of Redis. Look there, or raise "
        "maxmemory"
    ),
}
"""Advice for freeing memory, keyed by `MemoryPart.kind`."""

# -- Checks of the Redis servers -------------------------------------------------------------------


def check_latency(inspection: Inspection) -> Iterator[CheckFinding]:
    """Measures the round-trip time from this machine to Redis."""
    times = []
    for _ in range(PINGS):
        start = monotonic()
        inspection.client.engine.execute(0, "PING")
        times.append((monotonic() - start) * 1000)
    median = statistics.median(times)
    grade: Grade = "warn" if median > SLOW_MS else "ok"
    message = f"median round trip {median:.2f} ms, maximum {max(times):.2f} ms of {PINGS}"
    yield finding("latency", grade, message, p50_ms=round(median, 3), max_ms=round(max(times), 3))


def _one_shard_per_server(client: Client) -> list[int]:
    engine = client.engine
    if engine.address.kind != "cluster":
        return [0]
    return list({repr(engine.locate(shard)): shard for shard in range(engine.shards)}.values())


def check_servers(inspection: Inspection) -> Iterator[CheckFinding]:
    """Checks each server once, however many shards it holds."""
    client = inspection.client
    shards = _one_shard_per_server(client)
    for shard in shards:
        info = read_info(client.engine.execute_if_allowed(shard, "INFO"))
        where = f"on the server of shard {shard}: " if len(shards) > 1 else ""
        for found in _check_server(client, shard, info):
            facts = found.facts | {"shard": shard}
            yield replace(found, message=where + found.message, facts=facts)


def _check_server(client: Client, shard: int, info: dict[str, str]) -> Iterator[CheckFinding]:
    is_external = client.engine.address.can_have_replicas
    for found in check_info(info):
        is_memory_hidden = found.check == "memory" and "used" not in found.facts
        if is_memory_hidden and _rejects_writes(client, shard):
            message = "Redis has reached maxmemory, and rejects new tasks"
            yield finding("memory", "bad", message).with_title("Redis is full")
        elif found.check == "memory" and found.facts.get("limit") == 0 and is_external:
            message = f"{found.message}, and no alert or protection works. Set maxmemory"
            yield replace(found, grade="warn", message=message).with_title("Redis has no maxmemory")
        elif found.check == "memory" and found.grade in {"warn", "bad"}:
            yield _with_memory_parts(client, shard, found)
        else:
            yield found


def _with_memory_parts(client: Client, shard: int, found: CheckFinding) -> CheckFinding:
    """Adds a breakdown of memory usage to a finding, with advice about the largest part."""
    engine = client.engine
    shards = list(range(engine.shards))
    if engine.address.kind == "cluster":
        shards = [one for one in shards if engine.locate(one) == engine.locate(shard)]
    parts = read_memory_parts(engine, shards, found.facts["used"])
    if not parts:
        return found
    listed = ", ".join(map(_describe_part, parts))
    largest = next((part for part in parts if part.kind != "Lua scripts"), parts[0])
    remedy = _REMEDIES.get(largest.kind, "Raise maxmemory").format(shlex.quote(largest.name))
    if any(part.kind == "backlog" and part.name == END_NOTICE.QUEUE for part in parts):
        # The queue of on_end hooks has a backlog. Suggest more workers instead of a purge. Purging
        # would drop the hooks, and an ended task cannot be deleted until its hooks have run.
        remedy = "Ended tasks stay until their on_end hooks have run, so add workers"
    message = f"{found.message}. The largest parts, estimated: {listed}. {remedy}"
    facts = found.facts | {"parts": [part._asdict() for part in parts]}
    return replace(found, message=message, facts=facts)


def _describe_part(part: MemoryPart) -> str:
    owner = f" of {part.name}" if part.name else ""
    return f"{part.kind}{owner} ({format_size(part.size)})"


def _rejects_writes(client: Client, shard: int) -> bool:
    """Returns whether Redis is out of memory, by attempting a write that changes nothing."""
    key = keys.task(keys.root(client.namespace, shard), "none")
    try:
        client.engine.execute_if_allowed(shard, "SET", key, "", "XX")
    except RedisFull:
        return True
    return False


def check_login(inspection: Inspection) -> Iterator[CheckFinding]:
    """Warns if this process has connected to a remote Redis without credentials."""
    return check_address(inspection.client.engine.address)


def check_address(address: RedisURL) -> Iterator[CheckFinding]:
    """Warns if a remote Redis accepted the connection without a password or certificate."""
    hosts = [host for host, _ in address.hosts] or [address.options.get("host", "localhost")]
    login_options = {"password", "credential_provider", "ssl_certfile", "ssl_context"}
    has_login = address.options.keys() & login_options
    if not has_login and not all(map(_is_loopback, hosts)):
        message = (
            "Redis accepts connections from the network without a password, so whoever reaches it "
            "can run your tasks. Require a password, and add it to the URL"
        )
        yield finding("login", "warn", message)


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def check_info(info: dict[str, str]) -> Iterator[CheckFinding]:
    """Checks one server's INFO reply. A missing field is reported instead of being read as 0."""
    for name, fields, check in (
        ("version", ("redis_version",), _version),
        ("eviction", ("maxmemory_policy",), _eviction),
        ("memory", ("used_memory", "maxmemory"), _memory),
        ("connections", ("connected_clients",), _connections),
        ("persistence", ("aof_enabled",), _persistence),
        ("replicas", ("role", "connected_slaves"), _replicas),
    ):
        missing = " and ".join(field for field in fields if field not in info)
        message = f"Redis does not report {missing}. Check it in the settings of your service"
        # A managed Redis may omit INFO fields, which an operator cannot change. So a missing field
        # is only `info`. A missing eviction policy is a warning, because eviction could lose tasks
        # silently.
        grade: Grade = "warn" if name == "eviction" else "info"
        yield finding(name, grade, message) if missing else check(info)


def _version(info: dict[str, str]) -> CheckFinding:
    product = "Valkey" if "valkey_version" in info else "Redis"
    version = info.get("valkey_version") or info["redis_version"]
    mode = info.get("server_mode") or info.get("redis_mode", "mode unknown")
    return finding("version", "ok", f"{product} {version}, {mode}", version=version)


def _eviction(info: dict[str, str]) -> CheckFinding:
    policy = info["maxmemory_policy"]
    if policy == "noeviction":
        message = "noeviction: Redis rejects new tasks when its memory is full"
        return finding("eviction", "ok", message, policy=policy)
    message = (
        f"its maxmemory-policy is {policy}: with a maxmemory, Redis would delete tasks, and "
        "coordq would refuse it. To change that, "
        f"{how_to_set('maxmemory-policy', 'noeviction', info)}"
    )
    return finding("eviction", "warn", message, policy=policy).with_title("Redis may evict keys")


def _memory(info: dict[str, str]) -> CheckFinding:
    used = int(info["used_memory"])
    limit = int(info["maxmemory"])
    if not limit:
        message = f"{format_size(used)} used; without a limit, Redis can fill the machine's memory"
        return finding("memory", "ok", message, used=used, limit=0)
    share = used / limit
    message = f"{format_size(used)} of {format_size(limit)} used ({100 * share:.0f} %)"
    if share <= NEARLY_FULL:
        return finding("memory", "ok", message, used=used, limit=limit)
    is_full = share >= FULL_SHARE
    message += ". At maxmemory, Redis rejects new tasks"
    found = finding("memory", "bad" if is_full else "warn", message, used=used, limit=limit)
    return found.with_title("Redis is full" if is_full else "Redis is nearly full")


def _connections(info: dict[str, str]) -> CheckFinding:
    used = int(info["connected_clients"])
    limit = int(info.get("maxclients", 0))
    message = f"{used:,} of {limit:,} open" if limit else f"{used:,} open"
    if not limit or used <= WARN_SHARE * limit:
        return finding("connections", "ok", message, used=used, limit=limit)
    message += ". At the limit, no process can connect. Raise maxclients"
    grade: Grade = "bad" if used >= limit else "warn"
    found = finding("connections", grade, message, used=used, limit=limit)
    return found.with_title("Redis is running out of connections")


def _persistence(info: dict[str, str]) -> CheckFinding:
    if info.get("aof_last_write_status", "ok") != "ok":
        message = "Redis cannot write its append-only file. Check whether the disk is full"
        return finding("persistence", "bad", message)
    if info.get("rdb_last_bgsave_status", "ok") != "ok":
        message = "Redis could not write its last snapshot. Check whether the disk is full"
        return finding("persistence", "bad", message)
    if info.get("aof_enabled") == "1":
        return finding("persistence", "ok", "append-only file is on", aof=True)
    # A snapshot exists only if the last save is later than the server's start. Before its first
    # snapshot, Redis reports its start time as the time of the last save.
    started_s = now_ms() / 1000 - int(info.get("uptime_in_seconds", 0)) + 1
    has_snapshot = int(info.get("rdb_last_save_time", 0)) > started_s
    problem = "nothing has been saved yet"
    if has_snapshot:
        problem = "only snapshots: a crash loses all later changes"
    message = f"{problem}. {_append_only_advice(info)}"
    found = finding("persistence", "warn", message, aof=False)
    return found.with_title("A crash of Redis would lose tasks")


def _append_only_advice(info: dict[str, str]) -> str:
    return f"To turn on the append-only file, {how_to_set('appendonly', 'yes', info)}"


def _replicas(info: dict[str, str]) -> CheckFinding:
    if info["role"] != "master":
        message = "this server is a replica and rejects writes. Use the address of its primary"
        return finding("replicas", "bad", message)
    replicas = int(info["connected_slaves"])
    if not replicas:
        return finding("replicas", "info", "none is connected", replicas=0)
    if info.get("aof_enabled") == "0":
        message = (
            f"{replicas} connected, but the primary has no append-only file. If it restarts empty "
            "or from an old snapshot before a failover, its replicas discard their data too. "
            f"{_append_only_advice(info)}"
        )
        return finding("replicas", "warn", message, replicas=replicas)
    return finding("replicas", "ok", f"{replicas} connected", replicas=replicas)


def check_clock(inspection: Inspection) -> Iterator[CheckFinding]:
    """Compares the Redis clock with this machine's clock."""
    before = now_ms()
    seconds, micros = inspection.client.engine.execute(0, "TIME")
    local_ms = (before + now_ms()) / 2  # Estimate the local time halfway through the round trip.
    redis_ms = int(seconds) * 1000 + int(micros) / 1000
    skew = redis_ms - local_ms
    grade: Grade = "warn" if abs(skew) > SKEW_MS else "ok"
    direction = "ahead of" if skew > 0 else "behind"
    message = f"Redis is {format_duration(round(abs(skew)))} {direction} this machine"
    if grade == "warn":
        message += ". Leases are safe, but ages and --at are wrong. Use NTP"
    yield finding("clock", grade, message, skew_ms=round(skew, 1))


# -- Checks of coordq's schema and scripts ---------------------------------------------------------


def check_schema(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports the namespace's name, schema version and number of shards."""
    client = inspection.client
    shards = client.engine.shards
    message = f"namespace {client.namespace!r}, schema {SCHEMA}, {pluralize(shards, 'shard')}"
    yield finding("schema", "ok", message, schema=SCHEMA, shards=shards, namespace=client.namespace)


def load_scripts(client: Client) -> Iterator[CheckFinding]:
    """Preloads all Lua scripts into each server, for Redis users that may only run EVALSHA."""
    from coordq.engine import scripts

    names = scripts.names()
    try:
        for shard in _one_shard_per_server(client):
            for name in names:
                client.engine.execute(shard, "SCRIPT", "LOAD", scripts.load(name).source)
    except CoordqError as error:
        yield finding("scripts", "bad", f"not loaded: {error}", code=error.code)
    else:
        yield finding("scripts", "ok", f"all {len(names)} scripts are loaded", scripts=len(names))
