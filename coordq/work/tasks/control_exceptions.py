"""Exceptions that a handler raises to say what should happen next.

They are not errors, and are not logged as such. A `before_run` hook or a dependency may raise them
too, before the handler starts. Only the context raises `Suspended`, when something that the handler
waits for has not happened yet.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordq.base import clock
from coordq.base.durations import Duration, as_seconds
from coordq.base.names import check_is_text
from coordq.base.number_validation import is_number
from coordq.errors import InvalidOption

if TYPE_CHECKING:
    from coordq.work.journal.model import Entry

WAIT_MAX_S: Final = 366 * 86_400.0
WAIT_MIN_MS: Final = 1
"""The shortest timeout in Redis. A run suspends for this long if it only registers its waits."""
_ROUNDING_S: Final = 0.003
"""A margin that keeps a sleep from ending early when times are truncated to milliseconds."""


def _to_seconds(name: str, value: object) -> float:
    """Converts to seconds. Raises InvalidOption (invalid-time) if the duration is not allowed."""
    number = as_seconds(value)
    if not is_number(number, 0, WAIT_MAX_S):
        raise InvalidOption(
            f"{name}({value!r}): give a number of seconds from 0 to {WAIT_MAX_S:.0f}.",
            code="invalid-time",
            value=value,
        )
    return float(number)


class ControlException(Exception):
    """Base class of the exceptions that control a task."""


class Retry(ControlException):
    """Try the task again later.

    `after` is the delay, in seconds or as a string such as "5m". By default, the task's backoff
    applies. The current run counts as an attempt. If it was the last one, the task becomes a dead
    letter.

    With `raise Retry(...) from error`, logs, lists and hooks report `error`.

    In an `except` block, a `Retry` without a reason reports the current exception even without
    `from`.
    """

    def __init__(self, after: Duration | None = None, reason: str = "") -> None:
        self.after = None if after is None else _to_seconds("Retry", after)
        self.reason = check_is_text("reason", reason)
        super().__init__(self.reason or "the handler asked for another attempt")


class Snooze(ControlException):
    """Run the task again after a delay, without using up an attempt.

    The delay is a number of seconds, or a string such as "5m".
    """

    def __init__(self, seconds: Duration) -> None:
        self.seconds = _to_seconds("Snooze", seconds)
        super().__init__(f"snoozed for {self.seconds:g} s")


class RateLimited(ControlException):
    """Run the task again after `retry_after`, because an external service is rate limiting it.

    This does not count as an attempt.

    The handler starts from its first line. To repeat only the failed call, wrap each call in
    `ctx.step`, and raise this inside the step's function. An `except` block around the step is
    reached only when the step has used up its attempts.

    Args:
        key: A limit, such as `openai` or `openai:gpt-4`, that is paused for the whole fleet
            meanwhile. By default, this is the step's first limit, or else the task's first limit.
    """

    def __init__(self, retry_after: Duration, key: str = "") -> None:
        self.seconds = _to_seconds("RateLimited", retry_after)
        self.key = check_is_text("key", key)
        if key:
            from coordq.work.limits.model import encode_limit_name

            encode_limit_name(self.key)
        super().__init__(f"rate limited for {self.seconds:g} s{key and ': ' + key}")


class Reject(ControlException):
    """Make the task a dead letter at once, with this `reason`.

    `raise Reject(reason) from error` keeps your reason as the message, and the traceback shows
    `error`.
    """

    def __init__(self, reason: str) -> None:
        self.reason = check_is_text("reason", reason)
        super().__init__(self.reason)


class ContinuedAsNew(BaseException):
    """Unwinds a handler that called `ctx.continue_as_new`. Do not raise or catch it yourself."""

    def __init__(self, arguments: bytes) -> None:
        self.arguments = arguments
        """The arguments for the next run, as JSON."""
        super().__init__("the task continues as new")


class Suspended(BaseException):
    """Ends the run at a wait. The handler is replayed from the start once the wait is over.

    `ctx.wait_for` and similar methods raise it. It derives from BaseException, so that `except
    Exception` does not catch it. Do not raise or catch it yourself.
    """

    def __init__(
        self,
        kind: str,
        key: str,
        *,
        name: str = "",
        timeout: Duration | None = None,
        subject: str = "",
        occurrence: int = 1,
    ) -> None:
        self.kind = kind
        """The kind of wait.

        - "tasks", "approval", "signal" or "time": The thing that the handler is waiting for.
        - "first": The handler is in `ctx.wait_first`.
        - "retry": A step is waiting for its next attempt.
        - "limit": A step is waiting for a permit.
        - "hand-over": The worker is shutting down, and leaves the next step to another worker.
        - "refusal": Not a real wait. `WaitRefused` uses it to fail the task, and `JournalMismatch`
          uses it to hold the task.
        """
        self.key = key
        """The human-readable name of this wait within the task."""
        self.occurrence = occurrence
        """The wait's number among the task's waits for the same thing, counting from 1."""
        self.subject = subject
        """A string that identifies what the handler waits for, and is the same in every replay.

        It usually has three parts: the kind of wait, the signal name or a hash of the awaited
        value, and the key that the handler passed. `occurrence` distinguishes waits that have the
        same subject. The subject is empty if `kind` is one of the last four above.
        """
        self.id = f"{subject}#{occurrence}" if subject else key
        """The ID of the wait's journal entry."""
        self.entry_fields: dict[str, object] = {}
        """Extra fields for the journal entry that Redis writes when the wait ends."""
        self.proposal = "null"
        """The value to be approved, as JSON. Used only by approvals."""
        self.ids: tuple[str, ...] = ()
        """The IDs of the tasks that a "tasks" wait is still waiting for. Empty for other kinds.

        If a fallback task has replaced a failed task, the fallback's ID is listed instead.
        """
        self.alternatives: list[Suspended] = []
        """The individual waits of a `ctx.wait_first`, any of which can end it."""
        self.open_waits: list[Suspended] = []
        """The run's pending waits, if it has several at once or uses `ctx.wait_first`.

        Normally empty for a single wait, which this exception itself describes.
        """
        self.interrupted = ""
        """A description of the concurrent work that this wait interrupted, outside any step."""
        self.cancellation: Entry | None = None
        """The journal entry that records the handler's cancellation of this wait, if any.

        It is set if the handler cancels the wait while its run is in the run cache.
        """
        self.name = name
        """The name of the signal or limit being waited for."""
        self._timeout_s = None if timeout is None else _to_seconds(f"the wait {key!r}", timeout)
        self.ends_at: float | None = None
        """When `ctx.sleep_until` ends, by `clock.monotonic`.

        The sleep may start late, because parallel steps can delay it. Storing an end time rather
        than a duration keeps it from ending late too.
        """
        super().__init__(f"suspended until its {kind} {key!r}")

    @property
    def timeout_s(self) -> float | None:
        """The wait's timeout in seconds if it starts now, or None for no timeout."""
        if self.ends_at is None:
            return self._timeout_s
        # Return more than 0 even if the end time has passed, so that the sleep is journaled.
        # Without a journal entry, a replay could compute a later end time, and sleep where the
        # first run did not.
        return max(0.0, self.ends_at - clock.monotonic()) + _ROUNDING_S

    @property
    def timeout_ms(self) -> int:
        """The timeout in milliseconds. 0 means no timeout, or that a sleep is already over."""
        timeout_s = self.timeout_s
        has_passed = self.ends_at is not None and self.ends_at <= clock.monotonic()
        if timeout_s is None or has_passed:
            return 0
        return max(WAIT_MIN_MS, round(timeout_s * 1000))


class WaitRefused(Suspended):
    """Unwinds the handler and fails the task with `error`, because its wait might never end."""

    def __init__(self, key: str, error: Exception) -> None:
        super().__init__("refusal", key)
        self.error = error
        self.args = error.args


class JournalMismatch(WaitRefused):
    """Unwinds the handler and holds the task, because the code does not match the journal.

    Args:
        facts: Details to store with the error, which an operator needs to resume the task.
        may_pass: Whether the mismatch may be transient, because an error outside the steps caused
            it.
    """

    def __init__(self, error: Exception, facts: dict[str, object], *, may_pass: bool) -> None:
        super().__init__("journal", error)
        self.facts = facts
        self.may_pass = may_pass
        self.new_call = ""
        """The name of the call that the handler made instead of the stored call, if any."""


class StepRetry(Suspended):
    """Suspends the task, so that its next run retries a failed step. `key` is the step's ID."""

    def __init__(
        self, step_id: str, error: Exception, delay_s: float, *, attempt: int, max_attempts: int
    ) -> None:
        super().__init__("retry", step_id)
        self.error = error
        self.delay_s = delay_s
        self.attempt = attempt
        self.max_attempts = max_attempts
        self.facts: dict[str, object] = {}
        """The fields with which the stored error names the step."""
        self.has_paused_limit = False
        """Whether the step raised `RateLimited` and has its own limits.

        In that case a limit has already been paused, so the worker only needs to snooze the task.
        """


class HandedOver(Suspended):
    """Ends the run on a worker that shuts down. Another worker will start the step `key`."""

    def __init__(self, step_key: str) -> None:
        super().__init__("hand-over", step_key)


class Parked(Suspended):
    """Suspends the task until the limit `name` allows the step `key` to start.

    After `delay_s`, the step tries again even if the task has not been woken.
    """

    def __init__(self, step_key: str, limit: str, delay_s: float) -> None:
        super().__init__("limit", step_key, name=limit)
        self.delay_s = delay_s
