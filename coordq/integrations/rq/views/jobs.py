"""Reads RQ's jobs with plain commands. A key that is damaged or forbidden counts as missing."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import re
import zlib
from base64 import b64decode
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from coordq.base.ids import is_id
from coordq.base.json_fields import read_json
from coordq.base.masking import mask_keywords
from coordq.base.untrusted_data import READ_ERRORS, check_shape
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.errors import RedisAccessDenied, TaskNotFound, UnrecognizedData
from coordq.integrations.rq import keys
from coordq.integrations.rq.calls import TASK_FIELD
from coordq.integrations.rq.model import (
    FUNCTION_NAME,
    RQJob,
    function_in_description,
    is_continued,
    job_id_of,
    read_time,
)
from coordq.work.tasks.calls import queries
from coordq.work.tasks.model import Task

TEXT_MAX: Final = 500
DATA_MAX: Final = 256 * 1024
"""In bytes. A job's `data` is not fetched if it is larger, and a traceback is cut to this."""
_FIELDS: Final = (
    *("status", "origin", "description", "created_at", "enqueued_at", "started_at", "ended_at"),
    *("worker_name", "retries_left", "rate_limit_key", "dependency_ids", TASK_FIELD),
)


async def try_command(engine: AsyncEngine, *words: str | int) -> Any:
    """Runs a command on RQ's keys. Returns None if a key has another type, or is not allowed."""
    encoded = tuple(str(word).encode(errors="replace") for word in words[1:])
    try:
        return await engine.execute(0, words[0], *encoded)
    except (UnrecognizedData, RedisAccessDenied):
        return None


async def has_rq(engine: AsyncEngine) -> bool:
    """Returns whether this Redis has queues of RQ; false on a Cluster.

    It adds nothing to ACL LOG.
    """
    if engine.address.kind == "cluster":
        return False
    is_denied = await engine.run(Call("engine/check_rights", 0, (keys.queues(), "scard"), bool))
    if is_denied:
        return False
    return bool(await try_command(engine, "SCARD", keys.queues()))


async def read_job(engine: AsyncEngine, job_id: str) -> RQJob | None:
    """Reads a job; None if there is none."""
    key = keys.job(job_id)
    size = await try_command(engine, "HSTRLEN", key, "data")
    names = (*_FIELDS, "data") if size and size <= DATA_MAX else _FIELDS
    values = await try_command(engine, "HMGET", key, *names)
    if not any(values or ()):
        return None
    raw = {name: value or b"" for name, value in zip(names, values, strict=True)}
    text = {name: raw[name][:TEXT_MAX].decode(errors="replace") for name in _FIELDS}
    return RQJob(
        id=job_id,
        function=_function_in_data(raw.get("data", b""))
        or function_in_description(text["description"]),
        description=mask_keywords(text["description"]),
        queue=text["origin"],
        status=text["status"],
        created_ms=read_time(raw["created_at"]),
        enqueued_at=text["enqueued_at"],
        enqueued_ms=read_time(raw["enqueued_at"]),
        started_ms=read_time(raw["started_at"]),
        ended_ms=read_time(raw["ended_at"]),
        worker=text["worker_name"],
        retries_left=text["retries_left"],
        rate_limit=text["rate_limit_key"],
        depends_on=_read_ids(raw["dependency_ids"]),
        task=text[TASK_FIELD],
    )


async def find_job(engine: AsyncEngine, job_id: str) -> RQJob:
    """Reads a job with its error, for an id that no task has. Raises TaskNotFound."""
    job = await read_job(engine, job_id)
    if job is None:
        raise TaskNotFound(
            f"There is no task and no RQ job with the id {job_id!r:.200}: it never existed, or "
            "has expired. RQ keeps a finished job for 500 seconds by default (result_ttl). "
            "After that, `coordq list --name FUNCTION` shows its run under the id of a task.",
            id=job_id,
        )
    if job.status == "failed":
        entries = await try_command(engine, "XREVRANGE", keys.results(job_id), "+", "-", "COUNT", 1)
        with suppress(*READ_ERRORS):
            _, flat = entries[0]
            fields = dict(zip(flat[::2], flat[1::2], strict=True))
            packed = b64decode(fields[b"exc_string"])
            return replace(job, error=_decompress(packed, DATA_MAX).decode(errors="replace"))
    return job


async def current_task(engine: AsyncEngine, job: RQJob) -> Task | None:
    """Returns the task that has run the job since it was last enqueued, or runs it.

    Returns None if none has.
    """
    if not is_id(job.task):
        return None
    with suppress(TaskNotFound, UnrecognizedData):
        task = (await engine.run(queries.get_task(job.task))).task
        if job_id_of(task) != job.id or is_continued(task):
            return None
        if (task.args or {}).get("enqueued_at") == job.enqueued_at:
            return task
    return None


def _function_in_data(data: bytes) -> str:
    """Returns the function's name, which is the first string in a job's JSON or pickle.

    Returns "" without one.
    """
    from pickletools import genops  # it lists opcodes and runs none

    start = _decompress(data, 1024)
    name = ""
    with suppress(*READ_ERRORS):
        if match := re.match(rb'\[\s*("[^"]*")', start):
            name = read_json(match[1])
        elif start.startswith(b"\x80"):  # the first byte of a pickle
            opcodes = islice(genops(start), 5)
            name = next((str(text) for code, text, _ in opcodes if "UNICODE" in code.name), "")
    return name if FUNCTION_NAME.fullmatch(name) else ""


def _decompress(data: bytes, limit: int) -> bytes:
    try:
        return zlib.decompressobj().decompress(data, limit)
    except zlib.error:
        return b""


def _read_ids(text: bytes) -> tuple[str, ...]:
    with suppress(*READ_ERRORS):
        ids = check_shape(read_json(text), [str])
        return tuple(
            job_id.encode(errors="replace")[:TEXT_MAX].decode(errors="replace") for job_id in ids
        )
    return ()
