"""Reads RQ's jobs with plain commands. A key that is damaged or forbidden counts as missing."""

from __future__ import annotations

import re
import zlib
from base64 import b64decode
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import islice
from typing import Any, ClassVar, Final

from coordq import settings
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.client.operations.tasks import get_task
from coordq.engine import rq_keys
from coordq.errors import RedisAccessDenied, TaskNotFound, UnrecognizedData
from coordq.ids import is_id
from coordq.json_fields import JSONFields, read_json
from coordq.stored_data import READ_ERRORS, check_shape, read_ms
from coordq.work.rq_jobs import RETRIED, RETURNED, SKIPPED, TASK_FIELD, TASK_NAME, task_queue
from coordq.work.task import Task

TEXT_MAX: Final = 500
DATA_MAX: Final = 256 * 1024
"""In bytes. A job's `data` is not fetched if it is larger, and a traceback is cut to this."""
CONTINUED: Final = frozenset({RETRIED, RETURNED, SKIPPED})
"""Reasons for cancelling a task whose job RQ has retried, taken back, or dealt with otherwise."""
_FUNCTION: Final = re.compile(r"[\w.:<>]{1,200}")
_FIELDS: Final = (
    *("status", "origin", "description", "created_at", "enqueued_at", "started_at", "ended_at"),
    *("worker_name", "retries_left", "rate_limit_key", "dependency_ids", TASK_FIELD),
)


@dataclass(frozen=True, slots=True)
class RQJob(JSONFields):
    """One of RQ's jobs at the moment when it was read. What it lacks is "" or 0."""

    JSON_HIDDEN: ClassVar = ("enqueued_at",)

    id: str
    function: str
    description: str
    queue: str
    """The queue's name in RQ."""
    status: str
    """As RQ stores it: "queued", "started", "finished" and so on."""
    created_ms: int
    enqueued_at: str
    """As RQ stores it, for comparing with the arguments of a task."""
    enqueued_ms: int
    started_ms: int
    ended_ms: int
    worker: str
    retries_left: str
    rate_limit: str
    depends_on: tuple[str, ...]
    task: str
    """The id of its latest task."""
    error: str = ""
    """The traceback of a failed job. Only `find_job` reads it."""

    @property
    def task_queue(self) -> str:
        """The queue of its tasks."""
        return queue_of_tasks(self.queue)


def queue_of_tasks(rq_queue: str) -> str:
    """The queue in coordq for one of RQ's queues."""
    return task_queue(rq_queue, settings.rq_key_prefix())


def try_command(*words: str | int) -> Operation[Any]:
    """Runs a command on RQ's keys. Returns None if a key has another type, or is not allowed."""
    encoded = tuple(str(word).encode(errors="replace") for word in words[1:])
    try:
        return (yield RedisCommand(0, (words[0], *encoded)))
    except (UnrecognizedData, RedisAccessDenied):
        return None


def has_rq(kind: str) -> Operation[bool]:
    """Whether this Redis has queues of RQ; false on a Cluster. kind: that of the Redis URL."""
    return not (yield from is_cluster(kind)) and bool(
        (yield from try_command("SCARD", rq_keys.queues()))
    )


def is_cluster(kind: str) -> Operation[bool]:
    """Whether Redis is a Cluster. The server is asked, since a plain URL can lead to one too."""
    if kind in {"cluster", "fake"}:
        return kind == "cluster"
    return b"cluster_enabled:1" in ((yield from try_command("INFO", "cluster")) or b"")


def read_job(job_id: str) -> Operation[RQJob | None]:
    """Reads a job; None if there is none."""
    key = rq_keys.job(job_id)
    size = yield from try_command("HSTRLEN", key, "data")
    names = (*_FIELDS, "data") if size and size <= DATA_MAX else _FIELDS
    values = yield from try_command("HMGET", key, *names)
    if not any(values or ()):
        return None
    raw = {name: value or b"" for name, value in zip(names, values, strict=True)}
    text = {name: raw[name][:TEXT_MAX].decode(errors="replace") for name in _FIELDS}
    return RQJob(
        id=job_id,
        function=_function_in_data(raw.get("data", b""))
        or function_in_description(text["description"]),
        description=text["description"],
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


def job_id_of(task: Task) -> str:
    """RQ's id of the job of a task; "" if it is an ordinary task."""
    is_job = task.spec.name == TASK_NAME  # not `task.name`, which `name_jobs` replaces
    found = task.args.get("job") if is_job and isinstance(task.args, dict) else ""
    return found if isinstance(found, str) else ""


def find_job(job_id: str) -> Operation[RQJob]:
    """Reads a job with its error, for an id that no task has. Raises TaskNotFound."""
    job = yield from read_job(job_id)
    if job is None:
        raise TaskNotFound(
            f"There is no task and no RQ job with the id {job_id!r:.200}: it never existed, has "
            "expired, or got a new id from `coordq rq move`. RQ keeps a finished job for 500 "
            "seconds by default (result_ttl).",
            id=job_id,
        )
    if job.status == "failed":
        entries = yield from try_command("XREVRANGE", rq_keys.results(job_id), "+", "-", "COUNT", 1)
        with suppress(*READ_ERRORS):
            flat = entries[0][1]
            packed = b64decode(dict(zip(flat[::2], flat[1::2], strict=True))[b"exc_string"])
            return replace(job, error=_decompress(packed, DATA_MAX).decode(errors="replace"))
    return job


def current_task(job: RQJob) -> Operation[Task | None]:
    """The task that has run the job since it was last enqueued, or runs it; None if none has."""
    with suppress(TaskNotFound, UnrecognizedData):
        task = (yield from get_task(job.task)) if is_id(job.task) else None
        if task and job_id_of(task) == job.id and not is_continued(task):
            return task if (task.args or {}).get("enqueued_at") == job.enqueued_at else None
    return None


def is_continued(task: Task) -> bool:
    """Whether a task was cancelled only because its job went on in RQ."""
    return task.state == "cancelled" and str(task.reason) in CONTINUED


def read_time(text: bytes | None) -> int:
    """Reads one of RQ's times, as milliseconds since 1970; 0 if it is none."""
    with suppress(*READ_ERRORS):
        return read_ms(int(datetime.fromisoformat((text or b"").decode()).timestamp() * 1000))
    return 0


def function_in_description(description: str) -> str:
    """The function in RQ's default description, `jobs.add(1, 2)`; else "rq.job"."""
    name, bracket, _ = description.partition("(")
    return name if bracket and _FUNCTION.fullmatch(name) else TASK_NAME


def _function_in_data(data: bytes) -> str:
    """The function's name, which is the first string in a job's JSON or pickle; "" without one."""
    from pickletools import genops  # it lists opcodes and runs none

    start, name = _decompress(data, 1024), ""
    with suppress(*READ_ERRORS):
        if found := re.match(rb'\[\s*("[^"]*")', start):
            name = read_json(found[1])
        elif start.startswith(b"\x80"):
            opcodes = islice(genops(start), 5)
            name = next((str(text) for code, text, _ in opcodes if "UNICODE" in code.name), "")
    return name if _FUNCTION.fullmatch(name) else ""


def _decompress(data: bytes, limit: int) -> bytes:
    try:
        return zlib.decompressobj().decompress(data, limit)
    except zlib.error:
        return b""


def _read_ids(text: bytes) -> tuple[str, ...]:
    with suppress(*READ_ERRORS):
        ids = check_shape(read_json(text), [str])
        return tuple(
            one.encode(errors="replace")[:TEXT_MAX].decode(errors="replace") for one in ids
        )
    return ()
