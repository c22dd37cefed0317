"""Reports failed tasks and message handlers to Sentry. Needs `pip install 'coordq[sentry]'`."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from coordq.base.masking import mask_texts
from coordq.engine.codes import END_NOTICE
from coordq.work.handlers.context import Context
from coordq.work.handlers.middleware import AttemptError, CallNext, Middleware
from coordq.work.process.logs import TASK_LOGGER
from coordq.work.tasks.claim_secrets import current_secrets
from coordq.work.tasks.control_exceptions import Retry

try:
    import sentry_sdk
    from sentry_sdk.integrations import logging as sentry_logging
    from sentry_sdk.scope import use_isolation_scope
    from sentry_sdk.serializer import serialize
except ImportError as missing:
    raise ImportError(
        "SentryMiddleware needs sentry-sdk 2 or 3: pip install 'coordq[sentry]'"
    ) from missing

if TYPE_CHECKING:
    from sentry_sdk.types import Event, Hint

_REPORTED_HOOK_ATTEMPT: Final = 2
"""The attempt at which a failing `on_end` hook is reported to Sentry.

Tasks are normally reported at their last attempt, but a hook is retried for days.
"""
_PARTS_WITH_VALUES: Final = (
    "breadcrumbs",
    "contexts",
    "exception",
    "extra",
    "logentry",
    "message",
    "threads",
)
_failed_run: Final[ContextVar[tuple[Context, sentry_sdk.Scope] | None]] = ContextVar(
    "coordq_sentry", default=None
)
"""The context and Sentry scope of the run that raised, passed from `wrap_run` to `on_error`."""


class SentryMiddleware(Middleware):
    """Gives each run its own Sentry scope, and sends an event when a task's last attempt fails.

    Your application must call `sentry_sdk.init` when its tasks are imported, or nothing is sent.
    Put this middleware first, so that the others run inside its scope.

    Each run's scope keeps the tags and breadcrumbs of concurrent tasks apart. An event has tags
    such as `coordq.task_name`, and the event of a step also has `coordq.step` and
    `coordq.step_attempt`. A step's last error sends no event if the handler catches it. If a call
    of an `on_end` hook fails twice, Sentry gets a warning.

    Args:
        report_retries: Also send a warning for each failed attempt that will be retried. An
            explicit `Retry` is reported only if another exception caused it.
    """

    may_span_waits = True
    _wraps_on_end = True

    def __init__(self, *, report_retries: bool = False) -> None:
        self._report_retries = report_retries

    def before_worker_boot(self) -> None:
        """Keeps Sentry's logging integration from reporting each failure a second time."""
        in_version_2 = sentry_logging.ignore_logger
        ignore_logger = getattr(sentry_logging, "ignore_logger_for_events", in_version_2)
        ignore_logger(TASK_LOGGER)

    async def wrap_run(self, ctx: Context, call_next: CallNext) -> object:
        with sentry_sdk.isolation_scope() as scope:
            _start_scope(scope, ctx)
            try:
                return await call_next()
            except BaseException:
                _failed_run.set((ctx, scope))
                raise

    def on_error(self, ctx: Context, *, error: AttemptError, will_retry: bool) -> None:
        _, exception, _ = error.exc_info
        is_broken_hook = ctx.name == END_NOTICE.NAME and ctx.attempt == _REPORTED_HOOK_ATTEMPT
        reports_retry = self._report_retries or is_broken_hook
        if not will_retry or (reports_retry and not isinstance(exception, Retry)):
            _capture(ctx, error, final=not will_retry)

    async def before_worker_shutdown(self) -> None:
        """Sends the queued events, waiting no longer than Sentry's `shutdown_timeout`."""
        await asyncio.to_thread(sentry_sdk.flush)


def _start_scope(scope: sentry_sdk.Scope, ctx: Context) -> None:
    scope.clear_breadcrumbs()
    scope.set_new_propagation_context()
    scope.add_event_processor(_mask_event)
    scope.set_tag("coordq.task_id", ctx.task_id)
    scope.set_tag("coordq.task_name", ctx.name)
    scope.set_tag("coordq.queue", ctx.queue)
    scope.set_tag("coordq.agent", ctx.agent)
    scope.set_tag("coordq.attempt", str(ctx.attempt))


def _mask_event(event: Event, _hint: Hint) -> Event:
    """Masks the task's secrets in messages, breadcrumbs and the variables of frames."""
    secrets = current_secrets()
    if not secrets:
        return event
    # Serialize the event before masking. If Sentry converted objects to strings afterwards, secrets
    # in those strings would stay unmasked.
    masked: Event = mask_texts(serialize(dict(event)), secrets)
    for part in _PARTS_WITH_VALUES:
        if part in event:
            event[part] = masked[part]
    return event


def _capture(ctx: Context, error: AttemptError, *, final: bool) -> None:
    """Sends a Sentry event for a failed attempt.

    If the handler raised an exception, the event uses the Sentry scope of that run. For other
    failures, a new scope is created.
    """
    failed_ctx, failed_scope = _failed_run.get() or (None, None)
    _failed_run.set(None)
    if failed_scope is not None and failed_ctx is ctx:
        scope = failed_scope.fork()
    else:
        scope = sentry_sdk.get_isolation_scope().fork()
        _start_scope(scope, ctx)

    def describe(event: Event, _hint: Hint) -> Event:
        event["transaction"] = ctx.name
        event["level"] = "error" if final else "warning"
        _, _, traceback = error.exc_info
        # Group errors without a traceback, such as timeouts, by task name and error type. By
        # default, Sentry would merge the timeouts of all tasks into one issue.
        if traceback is None:
            event.setdefault("fingerprint", ["coordq", ctx.name, error["type"]])
        chain = event.get("exception", {}).get("values", [])
        if chain:
            raised = chain[-1]  # Sentry lists the causes first, so the raised exception is last.
            mechanism = raised.get("mechanism") or {}
            raised["mechanism"] = {**mechanism, "type": "coordq", "handled": not final}
        return event

    scope.set_tag("coordq.reason", error["reason"].partition(":")[0])
    if "step" in error:
        scope.set_tag("coordq.step", error["step"])
        scope.set_tag("coordq.step_attempt", str(error["attempt"]))
        # Attach the step's traceback as text. An error that is replayed from an earlier run no
        # longer has its original stack frames.
        scope.set_context("step", {"traceback": error["traceback"]})
    scope.add_event_processor(describe)
    with use_isolation_scope(scope):
        sentry_sdk.capture_exception(error.exc_info)
