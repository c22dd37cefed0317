"""Counts the jobs that wait in RQ's queues, for autoscalers. It does not need the package rq."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime
from typing import Any

from coordq.base import settings
from coordq.base.clock import redis_now_ms
from coordq.base.untrusted_data import none_if_damaged, read_ms
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.engine.scan import scan_set
from coordq.errors import RedisAccessDenied, UnrecognizedData
from coordq.integrations.rq.calls import task_queue
from coordq.work.tasks.queues.calls import Queue, merge_queues, read_queue


async def add_backlog_to_queues(engine: AsyncEngine, known: Iterable[Queue]) -> tuple[Queue, ...]:
    """Adds RQ's waiting jobs to the queue counts, including queues that exist only in RQ."""
    queues = {queue.name: queue for queue in known}
    rq_keys = await scan_set(engine, 0, _rq_key("queues")) if await _has_rq(engine) else set()
    for rq_queue in sorted({key.removeprefix(_rq_key("queue", "")) for key in rq_keys}):
        name = task_queue(rq_queue, settings.rq_key_prefix())
        key = _rq_key("queue", rq_queue)
        ready = await _try_command(engine, "LLEN", key) or 0
        scheduled = await _try_command(engine, "ZCARD", _rq_key("scheduled", rq_queue)) or 0
        oldest_ms = await _age_of_first_job_ms(engine, key) if ready else -1
        backlog = replace(read_queue(name, [], oldest_ms), ready=ready, scheduled=scheduled)
        queues[name] = merge_queues([queues[name], backlog]) if name in queues else backlog
    return tuple(queues[name] for name in sorted(queues))


def _rq_key(*parts: str) -> str:
    """Returns a key as RQ 2 and 3 name it, such as `rq:queue:default`."""
    return ":".join((settings.rq_key_prefix(), *parts))


async def _age_of_first_job_ms(engine: AsyncEngine, queue_key: str) -> int:
    """Returns how long the first job of one of RQ's queues has waited; -1 if that is unknown."""
    job_id = await _try_command(engine, "LINDEX", queue_key, 0)
    if not job_id:
        return -1
    job_key = _rq_key("job", job_id)
    enqueued_ms = _read_time(await _try_command(engine, "HGET", job_key, "enqueued_at"))
    return max(0, redis_now_ms() - enqueued_ms) if enqueued_ms else -1


async def _has_rq(engine: AsyncEngine) -> bool:
    """Returns whether this Redis has RQ queues that the user may read. False on a Cluster.

    The permission is checked first, so that a denial does not appear in ACL LOG.
    """
    if engine.address.kind == "cluster":
        return False
    is_denied = await engine.run(Call("engine/check_rights", 0, (_rq_key("queues"), "scard"), bool))
    return not is_denied and bool(await _try_command(engine, "SCARD", _rq_key("queues")))


async def _try_command(engine: AsyncEngine, *words: str | int) -> Any:
    """Runs a command on RQ's keys. Returns None if a key has the wrong type or access is denied."""
    encoded = tuple(str(word).encode(errors="replace") for word in words[1:])
    try:
        return await engine.execute_text(0, words[0], *encoded)
    except UnrecognizedData, RedisAccessDenied:
        return None


@none_if_damaged
def _read_time(text: str) -> int:
    """Parses an RQ timestamp into milliseconds since 1970. Returns None if it is invalid."""
    return read_ms(int(datetime.fromisoformat(text).timestamp() * 1000))
