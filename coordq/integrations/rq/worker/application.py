"""Imports the modules and classes that the `--rq-...` options name, and builds RQ's worker."""

from __future__ import annotations

import logging
import pickle
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar

from rq import Queue, Worker
from rq.job import Job
from rq.logutils import colorizer
from rq.serializers import DefaultSerializer, resolve_serializer
from rq.utils import import_attribute, import_job_class, import_queue_class, import_worker_class
from rq.version import VERSION

from coordq.base.wording import did_you_mean
from coordq.errors import InvalidOption
from coordq.integrations.rq.connection import Redis
from coordq.integrations.rq.worker.claiming_worker import ClaimingWorker, M, with_mixin
from coordq.work.worker.rq_settings import RQSettings

WORKER_TTL_S: Final = 30
"""RQ's `worker_ttl`. RQ's tools list a dead worker for this time and another minute."""

T = TypeVar("T")

_log = logging.getLogger("coordq.worker")


def build_worker(mixin: type[M], settings: RQSettings, connection: Redis, *, name: str) -> M:
    """RQ's worker for these settings, with a mixin. Raises InvalidOption, RedisError."""
    sys.path.insert(0, str(Path.cwd()))  # as `rq worker` does
    colorizer.notty = True  # the log would show the escape codes
    for module in settings.preload:
        _load("--rq-preload", module, import_module)
    serializer = _load("--rq-serializer", settings.serializer, resolve_serializer)
    if serializer not in {None, DefaultSerializer, pickle}:
        # Some of RQ's code reads jobs with its default serializer, whatever the worker's is.
        DefaultSerializer.loads = staticmethod(_refuse_pickle)
        if VERSION.startswith("2."):
            _keep_unreadable_meta()
    base = _load("--rq-worker-class", settings.worker_class, import_worker_class) or Worker
    return with_mixin(mixin, base)(
        list(dict.fromkeys(settings.queues)),
        name=name,
        connection=connection,
        worker_ttl=WORKER_TTL_S,
        default_result_ttl=settings.result_ttl_s,
        serializer=serializer,
        job_class=_load("--rq-job-class", settings.job_class, import_job_class),
        queue_class=_load("--rq-queue-class", settings.queue_class, import_queue_class),
        exception_handlers=[
            _load("--rq-exception-handler", path, import_attribute)
            for path in settings.exception_handlers
        ],
    )


def _load(option: str, path: str, load: Callable[[str], T]) -> T | None:
    try:
        return load(path) if path else None
    except Exception as error:
        raise InvalidOption(
            f"{option} {path} cannot be loaded ({type(error).__name__}: {error}). Give a dotted "
            "path that can be imported from this folder.",
            option=option,
        ) from error


def _refuse_pickle(_data: bytes) -> NoReturn:
    raise pickle.UnpicklingError("this worker refuses pickle (--rq-serializer)")


def _keep_unreadable_meta() -> None:
    """Leave meta that cannot be read as it is stored, as rq 3 does.

    rq 2 puts its bytes into a dict. JSON cannot write that, so the job could never be saved.
    """
    to_dict = Job.to_dict

    def to_saved_dict(job: Job, include_meta: bool = True, *args: Any, **kwargs: Any) -> Any:  # noqa: FBT001, FBT002 - RQ's signature
        is_unreadable = isinstance(job.meta, dict) and type(job.meta.get("unserialized")) is bytes
        return to_dict(job, include_meta and not is_unreadable, *args, **kwargs)

    Job.to_dict = to_saved_dict  # type: ignore[assignment]


def queues_on(worker: ClaimingWorker, connection: Redis) -> list[Queue]:
    """The worker's queues on another connection."""
    options: dict[str, Any] = {"job_class": worker.job_class, "serializer": worker.serializer}
    return [worker.queue_class(one.name, connection, **options) for one in worker.queues]


def known_queue_names(queue_class: type[Queue], connection: Redis) -> set[str]:
    """The names of up to 1,000 of RQ's queues, for suggestions after a wrong name."""
    prefix = queue_class.redis_queue_namespace_prefix
    keys: Any = connection.srandmember(queue_class.redis_queues_keys, 1000)
    return {key.decode(errors="replace").removeprefix(prefix) for key in keys}


def warn_of_unknown_queues(worker: ClaimingWorker, shown_url: str) -> None:
    """Warn of queues that no producer has used: often the name or the Redis URL is wrong."""
    known = known_queue_names(worker.queue_class, worker.connection)
    if not known:
        _log.warning(
            "RQ has no queues at %s yet. If its jobs are on another server or in another "
            "database, give that as --url: RQ's queues and coordq's records must be in one",
            shown_url,
        )
        return
    for queue in worker.queues:
        if not worker.connection.sismember(queue.redis_queues_keys, queue.key):
            suggestion = did_you_mean(queue.name, known)
            _log.warning("RQ has no queue %r yet, so this waits for it%s", queue.name, suggestion)
