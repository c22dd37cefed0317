"""Builds RQ's worker, importing the modules and classes given in the command's options."""

from __future__ import annotations

import logging
import pickle
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NoReturn

from rq import Queue, Worker
from rq.job import Job
from rq.logutils import colorizer
from rq.serializers import DefaultSerializer, resolve_serializer
from rq.utils import import_attribute, import_job_class, import_queue_class, import_worker_class
from rq.version import VERSION

from coordq.base.wording import did_you_mean
from coordq.errors import InvalidOption, InvalidSetting
from coordq.integrations.rq.connection import Redis
from coordq.integrations.rq.worker import class_checks
from coordq.integrations.rq.worker.claiming_worker import ClaimingWorker, with_mixin
from coordq.integrations.rq.worker.frameworks import django_defaults, flask_job_class
from coordq.work.worker.rq_settings import RQSettings

WORKER_TTL_S: Final = 30
"""RQ's `worker_ttl`. A dead worker stays listed in RQ's tools for this long plus one minute."""


_log = logging.getLogger("coordq.worker")


def preload(settings: RQSettings) -> None:
    """Imports the modules of --preload. Raises InvalidOption."""
    # Allow imports from the current directory, as `rq worker` does.
    sys.path.insert(0, str(Path.cwd()))
    class_checks.forbid_plain_workers(as_programs=bool(settings.preload))
    for module in settings.preload:
        load("--preload", module, import_module)


def build_worker[M: ClaimingWorker](
    mixin: type[M], settings: RQSettings, connection: Redis, *, name: str
) -> M:
    """Builds an RQ worker with `mixin` added to its class. Raises InvalidOption, RedisError."""
    colorizer.notty = True  # Turn off RQ's colours, whose escape codes would end up in the log.
    logging.getLogger("rq.worker").setLevel(logging.NOTSET)  # Inherit the application's level.
    preload(settings)
    options = _worker_options(settings)
    if options.get("serializer") not in {None, DefaultSerializer, pickle}:
        # The user chose a serializer other than pickle, so disable unpickling in RQ's default
        # serializer. Some of RQ's code uses the default regardless of that choice.
        DefaultSerializer.loads = staticmethod(_refuse_pickle)
        if VERSION.startswith("2."):
            _keep_unreadable_meta()
    base = options.pop("worker_class", Worker)
    class_checks.check_worker_class(base, mixin)
    try:
        worker = with_mixin(mixin, base)(
            list(dict.fromkeys(settings.queues)),
            name=name,
            connection=connection,
            worker_ttl=WORKER_TTL_S,
            default_result_ttl=settings.result_ttl_s,
            **options,
        )
    except TypeError as error:
        raise InvalidOption(
            f"The worker class {base.__name__} cannot be used ({error}). Its __init__ must take "
            "the arguments of rq.Worker."
        ) from error
    class_checks.check_queue_class(worker.queue_class)
    return worker


def _worker_options(settings: RQSettings) -> dict[str, Any]:
    """Returns the worker's classes and handlers from the options or the project's settings."""
    options = load("--django", settings.django, lambda _: django_defaults(settings)) or {}
    from_options = {
        "serializer": load("--serializer", settings.serializer, resolve_serializer),
        "worker_class": load("--worker-class", settings.worker_class, import_worker_class),
        "job_class": load("--job-class", settings.job_class, import_job_class),
        "queue_class": load("--queue-class", settings.queue_class, import_queue_class),
        "exception_handlers": [
            load("--exception-handler", path, import_attribute)
            for path in settings.exception_handlers
        ],
    }
    options |= {name: value for name, value in from_options.items() if value}
    if settings.flask:
        with_context = partial(flask_job_class, base=options.get("job_class"))
        options["job_class"] = load("--flask", settings.flask, with_context)
    return options


def load[T](option: str, path: str, loader: Callable[[str], T]) -> T | None:
    """Imports an option's dotted path with `loader`. Returns None if the option is not given.

    Raises:
        InvalidOption: The path cannot be imported.
        InvalidSetting: The loader has found the project's settings wrong.
    """
    try:
        return loader(path) if path else None
    except InvalidSetting:
        raise
    except SystemExit as error:
        raise InvalidOption(f"{option} {path} has exited: {error}.", option=option) from error
    except Exception as error:
        raise InvalidOption(
            f"{option} {path} cannot be loaded ({type(error).__name__}: {error}). Give a dotted "
            "path that can be imported from this folder.",
            option=option,
        ) from error


def _refuse_pickle(_data: bytes) -> NoReturn:
    raise pickle.UnpicklingError("this worker refuses pickle (--serializer)")


def _keep_unreadable_meta() -> None:
    """Patches rq 2 to leave unreadable job meta unchanged in Redis, as rq 3 does.

    When rq 2 cannot deserialize a job's meta, it sets `job.meta` to `{"unserialized": raw_bytes}`.
    JSON cannot serialize bytes, so without this patch, saving the job would fail.
    """
    to_dict = Job.to_dict

    def to_saved_dict(job: Job, include_meta: bool = True, *args: Any, **kwargs: Any) -> Any:  # noqa: FBT001, FBT002 - RQ's signature
        is_unreadable = isinstance(job.meta, dict) and type(job.meta.get("unserialized")) is bytes
        return to_dict(job, include_meta and not is_unreadable, *args, **kwargs)

    Job.to_dict = to_saved_dict  # type: ignore[assignment]


def queues_on(worker: ClaimingWorker, connection: Redis) -> list[Queue]:
    """Returns the worker's queues on another connection."""
    options: dict[str, Any] = {"job_class": worker.job_class, "serializer": worker.serializer}
    return [worker.queue_class(queue.name, connection, **options) for queue in worker.queues]


def known_queue_names(queue_class: type[Queue], connection: Redis) -> set[str]:
    """Returns the names of up to 1,000 of RQ's queues, for suggestions after a wrong name."""
    prefix = queue_class.redis_queue_namespace_prefix
    keys: Any = connection.srandmember(queue_class.redis_queues_keys, 1000)
    return {key.decode(errors="replace").removeprefix(prefix) for key in keys}


def warn_of_unknown_queues(worker: ClaimingWorker, shown_url: str) -> None:
    """Warns about queues to which no job was ever enqueued.

    This often means that the queue name or the Redis URL is wrong.
    """
    if Path("manage.py").exists() and "django" not in sys.modules:
        _log.warning("Django is not set up. For a Django project, give --django SETTINGS")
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
            _log.warning("RQ has no queue %r yet, so the worker waits%s", queue.name, suggestion)
