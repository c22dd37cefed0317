"""Makes the request for an ordinary task from one of RQ's jobs, or says why that is impossible."""

from __future__ import annotations

import inspect
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pkgutil import resolve_name
from typing import Any, Final, NamedTuple

from rq import Queue
from rq.defaults import DEFAULT_RESULT_TTL
from rq.serializers import Serializer

from coordq.base.ids import new_id
from coordq.base.json_fields import read_json
from coordq.errors import CoordqError
from coordq.integrations.rq.calls import StoredRQJob
from coordq.work.handlers.signature import Signature
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.tasks.backoff import Backoff
from coordq.work.tasks.calls.enqueue import TaskRequest
from coordq.work.tasks.options import (
    ATTEMPTS_MAX,
    DEFAULTS,
    DURATION_MAX_S,
    TaskOptions,
    make_template,
)
from coordq.work.tasks.payload import dump_args

JOB_HEADER: Final = "rq-job-id"
_UNSUPPORTED_FIELDS: Final = {
    b"success_callback_name": "has a callback",
    b"failure_callback_name": "has a callback",
    b"stopped_callback_name": "has a callback",
    b"webhooks": "has a webhook",
    b"repeats_left": "repeats",
    b"rate_limit_key": "has a rate limit",
    b"group_id": "is in a group",
}
"""Fields of a job that a task has no place for, with the reason for the report."""
_BAD_ARGUMENTS: Final = "has arguments that a task cannot take"


class NotMovable(Exception):
    """A job stays in RQ. The reason is the same for many jobs; the detail is about this one."""

    def __init__(self, reason: str, detail: object = "") -> None:
        super().__init__(reason)
        self.reason = reason
        needs_type = isinstance(detail, BaseException) and not isinstance(detail, CoordqError)
        self.detail = (f"{type(detail).__name__}: {detail}" if needs_type else str(detail))[:300]


class _TaskDefinition(NamedTuple):
    signature: Signature
    options: TaskOptions


class JobConverter:
    """Converts jobs for one queue of coordq. It imports each function once."""

    def __init__(self, queue: str, serializer: Serializer) -> None:
        self._queue = queue
        self._serializer = serializer
        self._definitions: dict[str, _TaskDefinition | tuple[str, str]] = {}
        """By a function's path: its definition, or the reason and detail of its NotMovable."""
        self._functions: dict[str, object] = {}
        """By task name, to notice two functions that would get the same one."""

    def convert(self, job: StoredRQJob, *, ttl_left_ms: int) -> TaskRequest:
        """The task for a job. All are on shard 0, so they keep their order. Raises NotMovable."""
        for name, reason in _UNSUPPORTED_FIELDS.items():
            if (value := job.fields.get(name)) and (name, value) != (b"repeats_left", b"0"):
                raise NotMovable(reason)
        try:
            return self._convert(job, ttl_left_ms)
        except NotMovable:
            raise
        except CoordqError as error:
            raise NotMovable("has options that a task cannot take", error) from None
        except (Exception, SystemExit) as error:  # noqa: BLE001 - unpickling runs any code
            raise NotMovable("is damaged, or needs another --serializer", error) from None

    def _convert(self, job: StoredRQJob, ttl_left_ms: int) -> TaskRequest:
        data = job.fields[b"data"]
        with suppress(zlib.error):  # RQ also reads data that is not compressed
            data = zlib.decompress(data)
        path, instance, args, kwargs = self._serializer.loads(data)
        if instance is not None:
            raise NotMovable("calls a method of an instance")
        if job.fields.get(b"meta") and self._serializer.loads(job.fields[b"meta"]):
            raise NotMovable("has meta")
        signature, defined = self._definition(path)
        options = defined.merge(
            queue=self._queue,
            headers={**(defined.headers or {}), JOB_HEADER: job.id.decode()},
            on_full="reject",
            durability="primary",
            unique=None,
            unique_for=0,
            **_time_options(job, ttl_left_ms),
            **_retry_options(job.fields, defined),
        )
        template = make_template(signature.task, options)
        return TaskRequest(new_id(0), template, _arguments(signature, args, kwargs))

    def _definition(self, path: str) -> _TaskDefinition:
        if path not in self._definitions:
            try:
                self._definitions[path] = self._import(path)
            except NotMovable as error:
                self._definitions[path] = (error.reason, error.detail)
        definition = self._definitions[path]
        if not isinstance(definition, _TaskDefinition):
            raise NotMovable(*definition)
        return definition

    def _import(self, path: str) -> _TaskDefinition:
        try:
            function = resolve_name(path)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - importing runs any code
            raise NotMovable("has a function that cannot be imported", error) from None
        if isinstance(function, TaskFunction):
            return _TaskDefinition(function.handler.signature, function.handler.options)
        reason = "has a function that cannot be a task"
        if not inspect.isfunction(function):
            raise NotMovable(reason, f"{path} is not made with def")
        if self._functions.setdefault(function.__name__, function) is not function:
            raise NotMovable(reason, f"{path} has the name of another function")
        try:
            return _TaskDefinition(Signature(function, task=function.__name__), DEFAULTS)
        except CoordqError as error:
            raise NotMovable(reason, error) from None


def _arguments(signature: Signature, args: Any, kwargs: Any) -> bytes:
    """The arguments as a JSON object. Raises NotMovable if JSON would change one of them."""
    try:
        text = dump_args(signature.task, signature.bind(args, kwargs))
        arrived = signature.bind_json(text)
    except CoordqError as error:
        raise NotMovable(_BAD_ARGUMENTS, error) from None
    for name, value in (dict(zip(signature.parameters, args, strict=False)) | kwargs).items():
        if arrived[name] != value:
            raise NotMovable(
                _BAD_ARGUMENTS, f"{name}={value!r:.80} arrives as {arrived[name]!r:.80}"
            )
    return text


def _time_options(job: StoredRQJob, ttl_left_ms: int) -> dict[str, Any]:
    """In RQ, -1 means no limit, and the ttl of a scheduled job begins when it is due."""
    timeout = float(job.fields.get(b"timeout") or 0) or Queue.DEFAULT_TIMEOUT
    result_ttl = int(job.fields.get(b"result_ttl") or DEFAULT_RESULT_TTL)
    ttl = ttl_left_ms / 1000 if job.due_s is None else int(job.fields.get(b"ttl") or 0)
    return {
        "delay": 0,
        "at": job.due_s,
        "timeout": max(timeout, 0),
        "result_ttl": DURATION_MAX_S if result_ttl < 0 else result_ttl,
        "expires": max(ttl, 0),
    }


def _retry_options(fields: Mapping[bytes, bytes], defined: TaskOptions) -> dict[str, Any]:
    """A job without Retry is tried once, unless its task function asks for more."""
    if not fields.get(b"retries_left"):
        return {"max_attempts": defined.max_attempts or 1}
    left = max(int(fields[b"retries_left"]), 0)
    intervals = read_json(fields.get(b"retry_intervals") or b"null") or [0]
    # as Job.get_retry_interval chooses them
    remaining = range(min(left, ATTEMPTS_MAX), 0, -1)
    delays = [intervals[max(len(intervals) - one, 0)] for one in remaining] or [0]
    while len(delays) > 1 and delays[-1] == delays[-2]:
        delays.pop()
    return {"max_attempts": left + 1, "backoff": Backoff.steps(delays)}
