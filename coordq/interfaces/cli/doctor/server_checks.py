"""The checks of `coordq doctor`, starting with those of the Redis servers."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from coordq.base.clock import monotonic, now_ms
from coordq.base.durations import format_duration
from coordq.base.wording import pluralize
from coordq.errors import CoordqError
from coordq.interfaces.cli.doctor import (
    coordination_checks,
    durability_checks,
    fleet_checks,
    task_checks,
)
from coordq.interfaces.cli.doctor.finding import DoctorFinding, Grade, finding
from coordq.interfaces.text_format import format_number, format_size, one_line
from coordq.work.claims.model import PLAN_ITEMS_QUEUE

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.engine.redis_url import RedisURL
    from coordq.work.tasks.queues.calls import NamespaceStats

PINGS: Final = 20
SLOW_MS: Final = 10.0
SKEW_MS: Final = 1000.0
FULL_SHARE: Final = 0.8
SCRIPT_MEMORY_FACTOR: Final = 4
"""A script takes about this many times its length in Redis, which keeps it as text and compiled."""

LEASE_MODE: Final = (
    "lease mode: claims are safe as long as Redis keeps what it has acknowledged. After a failover "
    "that lost writes, or a pause longer than the lease, a task may run twice; the late outcome is "
    "refused by its fence. Two supervisors may then consider themselves the leader; writes of the "
    "older one are refused by its epoch. Pass ctx.fence to external systems."
)
CONSENSUS_MODE: Final = (
    "with a consensus store: its elections and decisions survive a failover of Redis. Claims stay "
    "in Redis: after a failover that lost writes, or a pause longer than the lease, a task may run "
    "twice. Pass ctx.fence to external systems."
)


def run_checks(
    connect: Callable[[], Client], consensus: str | None = None
) -> Iterator[DoctorFinding]:
    """Run all checks in their order; without Redis only those of the store at `consensus`."""
    start = monotonic()
    try:
        client = connect()
    except CoordqError as error:
        yield finding("connection", "bad", str(error), code=error.code)
        yield from _check_consensus(consensus)
        return
    with client:
        duration = format_duration((monotonic() - start) * 1000)
        message = f"{client.engine.address.shown} answers; connected in {duration}"
        yield finding("connection", "ok", message)
        for name, check in CHECKS.items():
            try:
                yield from check(client)
            except CoordqError as error:
                yield finding(name, "bad", f"the check failed: {error}", code=error.code)
        yield from _check_consensus(consensus)
        yield from _check_mode(consensus, client)


def _check_mode(url: str | None, client: Client) -> Iterator[DoctorFinding]:
    """Reports the fleet's guarantees, and warns if it uses a store that was not checked."""
    from coordq.fleet.supervisor.election_mode import get_binding

    bound = ""
    with suppress(CoordqError):  # the check of the supervisors has reported it
        bound = client.engine.run(get_binding()).url
    if bound and url is None:
        message = (
            f"not checked: supervisors are elected through {bound}. Set COORDQ_CONSENSUS; or, "
            "to go on without a store, stop them and run: coordq fleet lease-mode"
        )
        yield finding("consensus", "warn", one_line(message))
    yield finding("mode", "info", CONSENSUS_MODE if url or bound else LEASE_MODE)


def _check_consensus(url: str | None) -> Iterator[DoctorFinding]:
    if url is not None:
        from coordq.interfaces.cli.doctor.consensus_checks import check_consensus

        yield from check_consensus(url)


# -- Redis -----------------------------------------------------------------------------------------


def _check_latency(client: Client) -> Iterator[DoctorFinding]:
    times = []
    for _ in range(PINGS):
        start = monotonic()
        client.engine.execute(0, "PING")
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


def _check_servers(client: Client) -> Iterator[DoctorFinding]:
    from coordq.engine.schema import read_info

    for shard in _one_shard_per_server(client):
        yield from check_info(read_info(client.engine.execute_if_allowed(shard, "INFO")))


def check_login(address: RedisURL) -> Iterator[DoctorFinding]:
    """Warns if a server on another machine has let us in without a password or certificate."""
    hosts = [host for host, _ in address.hosts] or [address.options.get("host", "localhost")]
    has_login = address.options.keys() & {
        "password",
        "credential_provider",
        "ssl_certfile",
        "ssl_context",
    }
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


def check_info(info: dict[str, str]) -> Iterator[DoctorFinding]:
    """Checks one server by the fields of its INFO. A missing field is not taken for 0."""
    for name, fields, check in (
        ("version", ("redis_version",), _version),
        ("eviction", ("maxmemory_policy",), _eviction),
        ("memory", ("used_memory", "maxmemory"), _memory),
        ("persistence", ("aof_enabled",), _persistence),
        ("replicas", ("role", "connected_slaves"), _replicas),
    ):
        missing = " and ".join(field for field in fields if field not in info)
        message = f"Redis does not report {missing}. Check it in the settings of your service"
        yield finding(name, "warn", message) if missing else check(info)


def _version(info: dict[str, str]) -> DoctorFinding:
    product = "Valkey" if "valkey_version" in info else "Redis"
    version = info.get("valkey_version") or info.get("redis_version", "?")
    mode = info.get("server_mode") or info.get("redis_mode", "mode unknown")
    return finding("version", "ok", f"{product} {version}, {mode}", version=version)


def _eviction(info: dict[str, str]) -> DoctorFinding:
    policy = info.get("maxmemory_policy", "noeviction")
    if policy == "noeviction":
        message = "noeviction: Redis refuses new tasks when its memory is full"
        return finding("eviction", "ok", message, policy=policy)
    message = (
        f"maxmemory-policy is {policy}: with a maxmemory, Redis would delete tasks, and coordq "
        "would refuse it. Run: redis-cli config set maxmemory-policy noeviction"
    )
    return finding("eviction", "warn", message, policy=policy)


def _memory(info: dict[str, str]) -> DoctorFinding:
    used = int(info.get("used_memory", 0))
    limit = int(info.get("maxmemory", 0))
    if not limit:
        message = f"{format_size(used)} used; without a limit, Redis can fill the machine's memory"
        return finding("memory", "ok", message, used=used, limit=0)
    share = used / limit
    message = f"{format_size(used)} of {format_size(limit)} used ({100 * share:.0f} %)"
    grade: Grade = "ok"
    if share >= 1:
        grade = "bad"
    elif share > FULL_SHARE:
        grade = "warn"
    return finding("memory", grade, message, used=used, limit=limit)


def _persistence(info: dict[str, str]) -> DoctorFinding:
    if info.get("aof_last_write_status", "ok") != "ok":
        message = "Redis cannot write its append-only file. Check whether the disk is full"
        return finding("persistence", "bad", message)
    if info.get("rdb_last_bgsave_status", "ok") != "ok":
        message = "Redis could not write its last snapshot. Check whether the disk is full"
        return finding("persistence", "bad", message)
    if info.get("aof_enabled") == "1":
        message = "append-only file is on; a crash of the machine can lose the last second"
        return finding("persistence", "ok", message, aof=True)
    # Until its first snapshot, Redis reports its start as the time of the last save.
    started_s = now_ms() / 1000 - int(info.get("uptime_in_seconds", 0)) + 1
    has_snapshot = int(info.get("rdb_last_save_time", 0)) > started_s
    problem = "only snapshots: a crash loses all later changes" if has_snapshot else "off"
    message = f"{problem}. Run: redis-cli config set appendonly yes"
    return finding("persistence", "warn", message, aof=False)


def _replicas(info: dict[str, str]) -> DoctorFinding:
    if info.get("role", "master") != "master":
        message = "this server is a replica and refuses writes. Use the address of its primary"
        return finding("replicas", "bad", message)
    replicas = int(info.get("connected_slaves", 0))
    if not replicas:
        return finding("replicas", "info", "none is connected", replicas=0)
    if info.get("aof_enabled") == "0":
        message = (
            f"{replicas} connected, but the primary has no append-only file. If it restarts empty "
            "or from an old snapshot before a failover, its replicas discard their data too. "
            "Run: redis-cli config set appendonly yes"
        )
        return finding("replicas", "warn", message, replicas=replicas)
    return finding("replicas", "ok", f"{replicas} connected", replicas=replicas)


def _check_clock(client: Client) -> Iterator[DoctorFinding]:
    before = now_ms()
    seconds, micros = client.engine.execute(0, "TIME")
    local_ms = (before + now_ms()) / 2  # halfway through the round trip
    redis_ms = int(seconds) * 1000 + int(micros) / 1000
    skew = redis_ms - local_ms
    grade: Grade = "warn" if abs(skew) > SKEW_MS else "ok"
    direction = "ahead of" if skew > 0 else "behind"
    message = f"Redis is {format_duration(round(abs(skew)))} {direction} this machine"
    if grade == "warn":
        message += ". Leases are safe, but ages and --at are wrong. Use NTP"
    yield finding("clock", grade, message, skew_ms=round(skew, 1))


# -- coordq's data ---------------------------------------------------------------------------------


def _check_schema(client: Client) -> Iterator[DoctorFinding]:
    from coordq.engine.schema import SCHEMA

    shards = client.engine.shards
    message = f"namespace {client.namespace!r}, schema {SCHEMA}, {pluralize(shards, 'shard')}"
    yield finding("schema", "ok", message, schema=SCHEMA, shards=shards, namespace=client.namespace)


def _check_scripts(client: Client) -> Iterator[DoctorFinding]:
    """Checks that the servers accept every script, and compute the same hash as we do."""
    from coordq.engine import scripts

    names = scripts.names()
    size = SCRIPT_MEMORY_FACTOR * sum(len(scripts.load(name).source) for name in names)
    wrong = []
    for shard in _one_shard_per_server(client):
        # Redis never frees a loaded script, so the check must leave room for tasks.
        if _free_memory(client, shard) < 2 * size:
            message = (
                f"not loaded: all of them take about {format_size(size)}, and Redis has little "
                "free memory. Processes load those that they use. If your Redis users were made "
                "with --no-eval, raise maxmemory and run this again"
            )
            yield finding("scripts", "info", message)
            return
        for name in names:
            script = scripts.load(name)
            sha = client.engine.execute_if_allowed(shard, "SCRIPT", "LOAD", script.source)
            if sha is None and name == names[0]:
                yield finding("scripts", "info", "not checked: Redis does not allow SCRIPT LOAD")
                return
            if sha != script.sha.encode():
                wrong.append(name)
    if wrong:
        yield finding("scripts", "bad", f"these do not load: {', '.join(wrong)}")
    else:
        yield finding("scripts", "ok", f"all {len(names)} scripts load", scripts=len(names))


def _free_memory(client: Client, shard: int) -> float:
    """Returns the bytes that are left below `maxmemory`, or infinity if no limit is known."""
    from coordq.engine.schema import read_info

    info = read_info(client.engine.execute_if_allowed(shard, "INFO"))
    limit = int(info.get("maxmemory", 0)) or math.inf
    return limit - int(info.get("used_memory", 0))


def _check_claims(client: Client) -> Iterator[DoctorFinding]:
    from coordq.engine import keys

    held = expired = 0
    for shard in range(client.engine.shards):
        lease = keys.lease(keys.root(client.namespace, shard))
        seconds, _ = client.engine.execute(shard, "TIME")
        held += int(client.engine.execute(shard, "ZCARD", lease))
        expired += int(client.engine.execute(shard, "ZCOUNT", lease, "-inf", int(seconds) * 1000))
    if not expired:
        message = f"{pluralize(held, 'task')} claimed, no lease has expired"
        yield finding("claims", "ok", message, held=held)
        return
    message = (
        f"{format_number(expired)} of {pluralize(held, 'claim')} expired; any running worker takes "
        "them back"
    )
    yield finding("claims", "warn", message, held=held, expired=expired)


def _check_queues(client: Client) -> Iterator[DoctorFinding]:
    stats = client.stats()
    problems = "; ".join(_queue_problems(stats))
    queues = pluralize(len(stats.queues), "queue")
    dead = pluralize(stats.dead_letters, "dead letter")
    grade: Grade = "warn" if problems else "ok"
    yield finding("queues", grade, problems or f"{queues}, {dead}", dead=stats.dead_letters)


def _queue_problems(stats: NamespaceStats) -> Iterator[str]:
    served = {str(name) for worker in stats.workers for name in worker.info.get("queues", [])}
    for queue in stats.queues:
        ready = pluralize(queue.ready, "ready task")
        if queue.paused and queue.ready:
            yield f"{queue.name} is paused with {ready}"
        elif queue.ready and queue.name not in {*served, PLAN_ITEMS_QUEUE}:
            yield f"no worker runs tasks of {queue.name}, which has {ready}"
        if queue.is_full:
            waiting = format_number(queue.backlog)
            high = format_number(queue.max_backlog)
            yield f"{queue.name} is full: {waiting} of {high} tasks"


CHECKS: Final[dict[str, Callable[[Client], Iterator[DoctorFinding]]]] = {
    "latency": _check_latency,
    "servers": _check_servers,
    "login": lambda client: check_login(client.engine.address),
    "durability": durability_checks.check_durability,
    "clock": _check_clock,
    "schema": _check_schema,
    "scripts": _check_scripts,
    "data-loss": durability_checks.check_data_losses,
    "claims": _check_claims,
    "workers": fleet_checks.check_workers,
    "supervisors": fleet_checks.check_supervisors,
    "read-only": fleet_checks.check_read_only,
    "gossip": coordination_checks.check_gossip,
    "judges": coordination_checks.check_judges,
    "sqlite": coordination_checks.check_sqlite,
    "cold-store": coordination_checks.check_cold_store,
    "queues": _check_queues,
    "topics": fleet_checks.check_full_channels,
    "messages": fleet_checks.check_dead_messages,
    "tasks": task_checks.check_tasks,
    "schedules": task_checks.check_schedules,
}
