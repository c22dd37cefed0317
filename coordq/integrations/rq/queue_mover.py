"""Turns the queued and scheduled jobs of one of RQ's queues into ordinary tasks."""

from __future__ import annotations

import sys
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from rq import Queue
from rq.job import Job
from rq.results import Result
from rq.scheduler import RQScheduler
from rq.serializers import resolve_serializer

from coordq.base import settings
from coordq.base.json_fields import JSONFields
from coordq.base.names import check_name
from coordq.base.wording import did_you_mean
from coordq.engine.sync_engine import Engine
from coordq.errors import Conflict, InvalidOption, QueueFull, RedisUnreachable, UnrecognizedData
from coordq.integrations.rq.calls import (
    CHANGED,
    DUE,
    DUE_MARGIN_S,
    SEARCH_MAX,
    StoredRQJob,
    move_job,
)
from coordq.integrations.rq.connection import (
    RedisError,
    check_rq_keys,
    check_same_database,
    is_outage,
    open_rq_redis,
)
from coordq.integrations.rq.job_converter import JobConverter, NotMovable
from coordq.integrations.rq.worker.application import known_queue_names, load
from coordq.work.tasks._sync.operations import enqueue
from coordq.work.tasks.calls.enqueue import TaskRequest
from coordq.work.tasks.shards._sync.api import read_backlog
from coordq.work.tasks.shards.calls import size_of

PAGE: Final = 1000
FULL: Final = "does not fit: the target queue is full"


@dataclass(frozen=True, slots=True)
class StayingJob(JSONFields):
    """A queued or scheduled job that was not moved."""

    id: str
    description: str
    reason: str
    detail: str


@dataclass(slots=True)
class MoveReport(JSONFields):
    """What was moved, or would be, and what stays in RQ."""

    queued: int = 0
    """Queued jobs that were moved."""
    scheduled: int = 0
    """Scheduled jobs that were moved."""
    tasks: dict[str, int] = field(default_factory=dict)
    """The number of new tasks of each name."""
    staying: list[StayingJob] = field(default_factory=list)
    deferred: int = 0
    """Jobs that stay because they wait for other jobs."""
    started: int = 0
    """Jobs that stay because they run."""


def move_queue(
    engine: Engine, name: str, *, to: str, serializer: str = "", dry_run: bool = False
) -> MoveReport:
    """Move the jobs that one of RQ's queues has now. Functions are imported from this folder.

    Raises InvalidInput (invalid-name), InvalidOption, InvalidSetting, ReadOnly, RedisUnreachable,
    RedisAccessDenied.
    """
    check_name("queue", to)
    sys.path.insert(0, str(Path.cwd()))  # as `rq worker` does
    loaded = load("--serializer", serializer, resolve_serializer) or resolve_serializer(None)
    with open_rq_redis(engine) as connection:
        try:
            check_rq_keys(connection, engine.namespace)
            if rq_url := settings.rq_url():
                check_same_database(connection, rq_url, shown=engine.address.shown)
            queue = Queue(name, connection)
            _check_queue_exists(queue, engine.address.shown)
            return QueueMover(engine, queue, JobConverter(to, loaded), dry_run=dry_run).run()
        except RedisError as error:
            kind = RedisUnreachable if is_outage(error) else UnrecognizedData
            raise kind(
                f"RQ's queue {name!r} cannot be read ({error}). Each job is either in RQ or a "
                "task, so the command can be repeated."
            ) from error


def _check_queue_exists(queue: Queue, shown_url: str) -> None:
    connection: Any = queue.connection
    if connection.sismember(queue.redis_queues_keys, queue.key):
        return
    if connection.exists(queue.key, queue.scheduled_job_registry.key):
        return
    known = known_queue_names(Queue, connection)
    advice = did_you_mean(queue.name, known) or ". Give --url the Redis that RQ uses."
    raise InvalidOption(f"RQ has no queue {queue.name!r} at {shown_url}{advice}", option="QUEUE")


class QueueMover:
    """One pass over a queue, from its front, and then over its scheduled jobs."""

    def __init__(
        self, engine: Engine, queue: Queue, converter: JobConverter, *, dry_run: bool
    ) -> None:
        self._engine = engine
        self._queue = queue
        self._converter = converter
        self._redis: Any = queue.connection
        self._dry_run = dry_run
        self._lock = RQScheduler.get_locking_key(queue.name)
        self._scheduled_key = queue.scheduled_job_registry.key
        self._report = MoveReport()
        self._ids_ahead = 0  # of jobs that stay in RQ's list, in front of the next job
        self._moved_bytes = 0
        self._is_full = False

    def run(self) -> MoveReport:
        """Move what can be moved."""
        scheduled = dict(self._redis.zscan_iter(self._scheduled_key, count=PAGE))
        jobs = [
            *((job_id, None) for job_id in self._queued_ids()),
            *sorted(scheduled.items(), key=lambda item: (item[1], item[0])),
        ]
        entries = Counter(job_id for job_id, _ in jobs)
        for job_id, due_s in jobs:
            self._try_job(job_id, due_s, is_repeated=entries[job_id] > 1)
        # a registry's own `count` would clean it up
        self._report.deferred = self._redis.zcard(self._queue.deferred_job_registry.key)
        self._report.started = self._redis.zcard(self._queue.started_job_registry.key)
        return self._report

    def _queued_ids(self) -> list[bytes]:
        """The ids in the queue, from its front.

        Workers take from the front meanwhile, so the pages are counted from the end. A new job
        shifts those positions, so the ids that a page repeats are skipped.
        """
        ids: list[bytes] = []
        end = -1
        while page := self._redis.lrange(self._queue.key, end - PAGE, end)[::-1]:
            ids += page[page.index(ids[-1]) + 1 :] if ids and ids[-1] in page else page
            end -= PAGE
        return ids[::-1]

    def _try_job(self, job_id: bytes, due_s: float | None, *, is_repeated: bool) -> None:
        keys = job_keys(job_id, self._queue)
        reads = self._redis.pipeline().hgetall(keys[0]).pttl(keys[0]).exists(keys[1])
        fields, ttl_left_ms, has_dependents = reads.execute(raise_on_error=False)
        if not isinstance(fields, dict):  # the key holds no hash
            fields = {b"status": b""}
        source = self._queue.key if due_s is None else self._scheduled_key
        job = StoredRQJob(job_id, source, due_s, self._lock, fields, keys)
        try:
            self._check(job, is_repeated=is_repeated, has_dependents=has_dependents)
            request = self._converter.convert(job, ttl_left_ms=ttl_left_ms)
            self._move(job, request)
        except NotMovable as error:
            description = _text(fields.get(b"description", b""))[:200]
            staying = StayingJob(_text(job_id), description, error.reason, error.detail)
            self._report.staying.append(staying)
            self._ids_ahead += error.reason != CHANGED
            return
        name = request.template.spec.name
        report = self._report
        report.tasks[name] = report.tasks.get(name, 0) + 1
        report.queued += due_s is None
        report.scheduled += due_s is not None
        self._moved_bytes += size_of(request)

    def _check(self, job: StoredRQJob, *, is_repeated: bool, has_dependents: bool) -> None:
        status = _text(job.fields.get(b"status", b""))
        if not job.fields:
            raise NotMovable("has expired, or was deleted")
        if is_repeated:
            raise NotMovable("is enqueued more than once under its id")
        if not status:
            raise NotMovable("is damaged", "it has no status")
        if status != ("queued" if job.due_s is None else "scheduled"):
            raise NotMovable(CHANGED, f"it is {status}")
        if (origin := _text(job.fields.get(b"origin", b""))) != self._queue.name:
            raise NotMovable(CHANGED, f"it belongs to the queue {origin!r}")
        if has_dependents:
            raise NotMovable("has jobs that depend on it")
        if job.due_s is None and self._ids_ahead >= SEARCH_MAX:
            raise NotMovable(f"is behind {SEARCH_MAX:,} jobs that stay")

    def _move(self, job: StoredRQJob, request: TaskRequest) -> None:
        if self._is_full:  # even if there is room again: this job must not overtake others
            raise NotMovable(FULL)
        engine = self._engine
        try:
            if self._dry_run:
                self._check_dry_run(job, request)
            else:
                call = partial(move_job, job)
                enqueue(engine, request, call)
        except QueueFull:
            self._is_full = True
            raise NotMovable(FULL) from None
        except Conflict as error:
            raise NotMovable(str(error)) from None

    def _check_dry_run(self, job: StoredRQJob, request: TaskRequest) -> None:
        """Raise what rq/move would, had the earlier jobs been moved."""
        is_due = job.due_s is not None and job.due_s <= self._redis.time()[0] + DUE_MARGIN_S
        if is_due and self._redis.exists(self._lock):
            raise Conflict(DUE)
        queue = request.template.spec.queue
        tasks = self._report.queued + self._report.scheduled
        backlog = read_backlog(self._engine, queue)
        if not backlog.has_room(tasks + 1, self._moved_bytes + size_of(request)):
            raise QueueFull(FULL)


def job_keys(job_id: bytes, queue: Queue) -> tuple[bytes, ...]:
    """The `keys` of a StoredRQJob.

    RQ makes keys only for a valid id, and a stored id may be any bytes. So the keys are made for a
    placeholder, which is then replaced.
    """
    job = Job("ID", queue.connection)
    keys: Any = (job.key, job.dependents_key, job.dependencies_key, Result.get_key(job.id))
    encoded = (key.encode() if isinstance(key, str) else key for key in keys)
    return tuple(job_id.join(key.rsplit(b"ID", 1)) for key in encoded)


def _text(value: bytes) -> str:
    return value.decode(errors="replace")
