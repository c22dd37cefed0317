"""Rejects worker classes, queue classes and startup scripts that cannot work under coordq."""

from __future__ import annotations

import inspect
import logging
import re
import sys
from collections.abc import Iterator
from types import CodeType
from typing import Any, Final, NoReturn

from rq import Queue, SimpleWorker, Worker, get_current_job
from rq.worker import BaseWorker
from rq.worker_pool import WorkerPool

from coordq.errors import InvalidOption
from coordq.integrations.rq.worker.claiming_worker import ClaimingWorker

_TAKES_JOBS: Final = "it takes the jobs itself. To hold jobs back, use `rq suspend`"
_STOPS: Final = "it stops workers and jobs itself. --drain-timeout limits the wait for a job"
NEVER_CALLED: Final = {
    "dequeue_job_and_maintain_ttl": _TAKES_JOBS,
    "check_for_suspension": _TAKES_JOBS,
    "_install_signal_handlers": _STOPS,
    "request_stop": _STOPS,
    "request_force_stop": _STOPS,
    "handle_warm_shutdown_request": _STOPS,
    "_shutdown": _STOPS,
    "kill_horse": _STOPS,
    "unsubscribe": _STOPS,
    "_start_scheduler": "it has a scheduler of its own",
    "stop_scheduler": "it has a scheduler of its own",
}
"""Methods of a worker class that coordq does not call, each with the reason."""
EXTEND_ONLY: Final = (
    "work",
    "execute_job",
    "fork_work_horse",
    "monitor_work_horse",
    "wait_for_horse",
    "main_work_horse",
    "perform_job",
    "handle_job_success",
    "handle_job_failure",
    "handle_job_retry",
)
"""The RQ worker methods whose overrides must call `super()`.

Without that call, coordq could not stop a job, or reject the outcome of a job whose claim was lost.
"""
_RQ_CLASSES: Final = (BaseWorker, Worker, SimpleWorker, Queue, object)
_STARTS_PROGRAM: Final = frozenset({"os.exec", "os.posix_spawn", "os.system", "subprocess.Popen"})
_RQ_WORKER: Final = re.compile(r"\brq(worker|(\.cli)?[', ]+worker)(-pool)?[' ]")
"""Matches commands such as `rq worker`, `python -m rq.cli worker` and `rqworker-pool`."""

_log = logging.getLogger("coordq.worker")


def check_worker_class(worker_class: type[BaseWorker], mixin: type) -> None:
    """Raises InvalidOption if a custom RQ worker class cannot work under coordq.

    The error names the first overridden method that coordq would never call, or that is unsafe.
    """
    our_names = set(dir(mixin)) - set(dir(Worker)) - {"__annotations__"}
    for owner, name, method in _overrides(worker_class):
        if name in EXTEND_ONLY and not _calls_inherited(name, method):
            problem = (
                f"does not call super().{name}(), so coordq could not keep a job from running "
                "twice. Call it there. Use rq.Worker, rq.SimpleWorker or a subclass of them; "
                "for Flask-RQ, use --flask"
            )
        elif name in NEVER_CALLED:
            problem = f"would never be called by coordq: {NEVER_CALLED[name]}"
        elif name in our_names:
            problem = "would be hidden by a method of coordq that has this name. Rename it"
        else:
            continue
        raise InvalidOption(
            f"The worker class {worker_class.__name__} cannot be used: {owner}.{name} {problem}.",
            option="--worker-class",
        )


def check_queue_class(queue_class: type[Queue]) -> None:
    """Raises InvalidOption if a queue class overrides how jobs are dequeued."""
    for owner, name, _ in _overrides(queue_class):
        if name in {"dequeue_any", "lpop", "lmove"}:
            raise InvalidOption(
                f"The queue class {queue_class.__name__} cannot be used: {owner}.{name} would "
                f"never be called by coordq: {_TAKES_JOBS}.",
                option="--queue-class",
            )


def _overrides(subclass: type) -> Iterator[tuple[str, str, Any]]:
    """Yields (class name, attribute name, value) for each customization of an RQ class.

    This covers the attributes that subclasses define, and monkey-patched methods in NEVER_CALLED.
    """
    for owner in subclass.__mro__:
        for name, value in vars(owner).items():
            is_from_rq = name in NEVER_CALLED and getattr(value, "__module__", "").startswith("rq.")
            is_patched = name in NEVER_CALLED and not is_from_rq
            if owner not in _RQ_CLASSES or is_patched:
                yield owner.__name__, name, value


def _calls_inherited(name: str, method: Any) -> bool:
    """Guesses whether an override calls `super()`, by looking for the method's name in its code.

    Always returns True for methods that RQ itself defines.
    """
    method = inspect.unwrap(method)
    if method in (inspect.unwrap(getattr(Worker, name)), inspect.unwrap(SimpleWorker.execute_job)):
        return True
    return hasattr(method, "__code__") and _mentions(method.__code__, name)


def _mentions(code: CodeType, name: str) -> bool:
    """Returns whether a function or its nested functions use the attribute or global `name`."""
    nested = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return name in code.co_names or any(_mentions(inner, name) for inner in nested)


def _refuse_plain_worker() -> NoReturn:
    message = (
        "it starts RQ's own worker, whose killed jobs would not run again. Move that "
        'call under `if __name__ == "__main__":`'
    )
    # Log the reason first, because a SystemExit raised in a thread prints nothing.
    _log.error("the application is stopped: %s", message)
    # Use SystemExit, so that a retry loop with `except Exception` cannot swallow the error.
    raise SystemExit(message)


def _check_command(event: str, args: tuple[Any, ...]) -> None:
    """An audit hook that stops the application if it runs the `rq worker` command."""
    if event in _STARTS_PROGRAM and get_current_job() is None and _RQ_WORKER.search(str(args[:2])):
        _refuse_plain_worker()


def forbid_plain_workers(*, as_programs: bool) -> None:
    """Keeps the application from starting RQ's own worker, except within a job.

    Args:
        as_programs: Whether to also forbid running `rq worker` or `manage.py rqworker`.
    """

    def guarded(start: Any) -> Any:
        def refuse(self: object, *args: Any, **kwargs: Any) -> Any:
            if not isinstance(self, ClaimingWorker) and get_current_job() is None:
                _refuse_plain_worker()
            return start(self, *args, **kwargs)

        return refuse

    BaseWorker.register_birth = guarded(BaseWorker.register_birth)  # type: ignore[method-assign]
    WorkerPool.start = guarded(WorkerPool.start)  # type: ignore[method-assign]
    if as_programs:
        sys.addaudithook(_check_command)
