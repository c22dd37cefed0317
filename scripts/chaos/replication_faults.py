"""Failovers, and faults of replicas.

Each fault is a generator, because other faults go on while it waits for the servers. It runs up to
its first `yield` when it is injected, and continues when its time is over.

With `--engine sentinel` or `--engine cluster`, each primary has two replicas, and `--failovers 30`
adds thirty failovers to the other faults. Each waits until all servers have recovered from the
previous one, and the load continues until the last has ended. The report counts the promotions that
the servers have logged. Pass `--lease 4`, as the soaks do, because a worker may need a second or
two to find the new primary.

Unless durability is off, a failover may lose nothing, including the events that the checker has
read. The schedule leaves out two cases that the default durability does not survive:

- Replicas lag or are cut off for at most two seconds before their primary dies, because calls stop
  waiting for them later.
- The next fault of Redis comes at least two seconds after the servers have recovered. A replica
  that has just had a full copy needs that long to count as keeping up.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from chaos.fault_schedule import Fault
from chaos.system.redis_servers import Server, execute
from chaos.system.replicated_redis import ReplicatedSetup
from coordq.base import clock
from coordq.errors import CoordqError

Stages = Iterator[None]
ASK_AGAIN_S: Final = 6.0
"""A Cluster gives a planned failover up after five seconds."""
PAUSE_MAX_MS: Final = "60000"


def _crash(redis: ReplicatedSetup, primary: Server, _: Fault) -> Stages:
    primary.kill()
    yield
    yield from _rejoin(redis, primary)


def _crash_after_lag(redis: ReplicatedSetup, primary: Server, fault: Fault) -> Stages:
    """The replicas stay connected and answer, but apply nothing."""
    replicas = _some_replicas(redis, primary, fault)
    for replica in replicas:
        execute(replica.port, "CLIENT", "PAUSE", PAUSE_MAX_MS, "WRITE")
    yield
    primary.kill()
    for replica in replicas:
        execute(replica.port, "CLIENT", "KILL", "TYPE", "master")  # drops what it has held back
        execute(replica.port, "CLIENT", "UNPAUSE")
    yield from _rejoin(redis, primary)


def _crash_after_cut(redis: ReplicatedSetup, primary: Server, fault: Fault) -> Stages:
    """The replicas lose their connection, and a wrong password keeps them from making another."""
    replicas = _some_replicas(redis, primary, fault)
    for replica in replicas:
        execute(replica.port, "CONFIG", "SET", "masterauth", "wrong")
        execute(replica.port, "CLIENT", "KILL", "TYPE", "master")
    yield
    primary.kill()
    for replica in replicas:
        execute(replica.port, "CONFIG", "SET", "masterauth", replica.settings.get("masterauth", ""))
    yield from _rejoin(redis, primary)


def _planned_failover(redis: ReplicatedSetup, primary: Server, fault: Fault) -> Stages:
    ask_at = clock.monotonic()
    while not _has_successor(redis, primary):
        if clock.monotonic() >= ask_at:
            with suppress(OSError, CoordqError):
                redis.ask_for_failover(_one_replica(redis, primary, fault))
                ask_at = clock.monotonic() + ASK_AGAIN_S
        yield


def _kill_replica(redis: ReplicatedSetup, primary: Server, fault: Fault) -> Stages:
    replica = _one_replica(redis, primary, fault)
    replica.kill()
    yield
    yield from _rejoin(redis, replica)


def _stop_replica(redis: ReplicatedSetup, primary: Server, fault: Fault) -> Stages:
    replica = _one_replica(redis, primary, fault)
    replica.signal(signal.SIGSTOP)
    yield
    replica.signal(signal.SIGCONT)


def _one_replica(redis: ReplicatedSetup, primary: Server, fault: Fault) -> Server:
    replicas = redis.others(primary)
    return replicas[fault.number % len(replicas)]


def _some_replicas(redis: ReplicatedSetup, primary: Server, fault: Fault) -> list[Server]:
    if round(fault.amount) == 1:
        return [_one_replica(redis, primary, fault)]
    return redis.others(primary)


def _has_successor(redis: ReplicatedSetup, server: Server) -> bool:
    return any(other.is_primary for other in redis.others(server))


def _rejoin(redis: ReplicatedSetup, killed: Server) -> Stages:
    while not _has_successor(redis, killed):
        yield
    redis.restart(killed)


STAGES: Final[dict[str, Callable[[ReplicatedSetup, Server, Fault], Stages]]] = {
    "redis-failover": _crash,
    "lag-failover": _crash_after_lag,
    "cut-failover": _crash_after_cut,
    "planned-failover": _planned_failover,
    "kill-replica": _kill_replica,
    "stop-replica": _stop_replica,
}
