"""Builds the outcomes of RQ jobs' coordq tasks, and advice for failures that RQ does not explain.

An outcome is a letter for the task's final state, followed by JSON. lua/rq/finish.lua reads it.
"""

from __future__ import annotations

import json
import traceback
from typing import Final

from rq.exceptions import DeserializationError
from rq.job import Job
from rq.serializers import DefaultSerializer
from rq.utils import import_attribute

from coordq.integrations.rq.calls import CANCELLED, FAILED, RETRIED, SUCCEEDED
from coordq.work.tasks.stored_error import error_body

FINISHED: Final = SUCCEEDED + b'{"rq_status":"finished"}'
"""The outcome of a successful job.

It omits the job's return value, which need not be valid JSON. Only RQ stores that value.
"""


def failed(error: BaseException) -> bytes:
    """Returns the outcome of a job that has failed, and that RQ does not retry."""
    return FAILED + error_body(error, "rq-failed")


def retried(error: BaseException) -> bytes:
    """Returns the outcome of a job that RQ retries. Its next run gets a new task."""
    return CANCELLED + error_body(error, RETRIED)


def cancelled(reason: str, message: str) -> bytes:
    """Returns the outcome that ends a job's coordq task as cancelled, rather than as failed."""
    body = {"type": reason, "message": message, "reason": reason}
    # Write compact JSON, because the Lua script rq/finish searches for the exact string
    # `"reason":"`.
    return CANCELLED + json.dumps(body, separators=(",", ":")).encode()


def stopped() -> bytes:
    """Returns the outcome of a job that was stopped by a command or a cancellation."""
    return cancelled("rq-stopped", "the job was stopped")


def advice(job: Job, error: BaseException) -> str:
    """Returns advice for a job that could not be loaded, or "" for any other error."""
    if isinstance(error, DeserializationError):
        return _advice_on_data(job, error.__cause__)
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_code is import_attribute.__code__:
            return (
                f"{frame.f_locals['name']!r} cannot be imported. Start the worker in the "
                "application's folder or set PYTHONPATH, and check the module's own imports."
            )
    return ""


def _advice_on_data(job: Job, cause: BaseException | None) -> str:
    reads_pickle = job.serializer is DefaultSerializer
    if job.data.startswith(b"\x80") and not reads_pickle:
        return (
            "The job is pickled, and this worker refuses pickle (--serializer). "
            "Give its producer's Queue the same serializer."
        )
    if job.data.startswith(b"[") and reads_pickle:
        return "The job is JSON, and this worker reads pickle. Start it with --serializer json."
    return (
        f"The job's function and arguments cannot be read ({type(cause).__name__}: {cause!s:.200})"
        ". The worker needs the producer's serializer (--serializer), and its classes."
    )
