"""Exceptions that a handler raises to say what should happen next.

They are no errors, and are not logged as such. A `before_run` hook or a dependency may raise them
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
    from coordq.work.tasks.journal.model import Entry

WAIT_MAX_S: Final = 366 * 86_400.0
_ROUNDING_S: Final = 0.003
"""Keeps a sleep from ending early, although its times are cut to whole milliseconds."""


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
    """Try the task again `after` a time such as 30 or "5m"; None: after its backoff.

    This counts as an attempt. If it was the last one, the task becomes a dead letter.

    With `raise Retry(...) from error`, logs, lists and hooks report `error`.
    """

    def __init__(self, after: Duration | None = None, reason: str = "") -> None:
        self.after = None if after is None else _to_seconds("Retry", after)
        self.reason = check_is_text("reason", reason)
        super().__init__(self.reason or "the handler asked for another attempt")


class Snooze(ControlException):
    """Run the task again after a time such as 30 or "5m". This does not count as an attempt."""

    def __init__(self, seconds: Duration) -> None:
        self.seconds = _to_seconds("Snooze", seconds)
        super().__init__(f"snoozed for {self.seconds:g} s")


class RateLimited(ControlException):
    """Another service asks for fewer requests: try again after the time `retry_after`.

    This does not count as an attempt.

    Args:
        key: A limit, such as `openai` or `openai:gpt-4`, that is paused for the whole fleet
            meanwhile. By default the first one that the step names, or else the task.
    """

    def __init__(self, retry_after: Duration, key: str = "") -> None:
        self.seconds = _to_seconds("RateLimited", retry_after)
        self.key = check_is_text("key", key)
        if key:
            from coordq.work.limits.model import encode_limit_name

            encode_limit_name(self.key)
        super().__init__(f"rate limited for {self.seconds:g} s{key and ': ' + key}")


class Reject(ControlException):
    """Make the task a dead letter at once, with this `reason`."""

    def __init__(self, reason: str) -> None:
        self.reason = check_is_text("reason", reason)
        super().__init__(self.reason)


class ContinuedAsNew(BaseException):
    """Leaves a handler that has called `ctx.continue_as_new`. Do not raise or catch it yourself."""

    def __init__(self, arguments: bytes) -> None:
        self.arguments = arguments
        """Those of the next run, as JSON."""
        super().__init__("the task continues as new")


class Suspended(BaseException):
    """Ends the run; the handler runs again from its start when what it waits for has happened.

    `ctx.wait_for` and similar methods raise it. It is no Exception, so that `except Exception` does
    not catch it. Do not raise or catch it yourself.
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
        """tasks, approval, signal, time or first; for a step, retry or limit."""
        self.key = key
        """The name of this wait within the task, for people."""
        self.occurrence = occurrence
        """Its number among the waits of the task that ask the same, from 1."""
        self.subject = subject
        self.id = f"{subject}#{occurrence}" if subject else key
        """The id of its entry in the journal."""
        self.entry_fields: dict[str, object] = {}
        """Further fields of that entry, which Redis writes when the wait ends."""
        self.proposal = "null"
        """Of an approval, as JSON."""
        self.ids: tuple[str, ...] = ()
        self.alternatives: list[Suspended] = []
        """Of `ctx.wait_first`: a wait for each thing that would end it."""
        self.open_waits: list[Suspended] = []
        """All waits of the run, unless this is its only one and has no alternatives."""
        self.interrupted = ""
        """The work outside steps that was still going on, for people."""
        self.cancellation: Entry | None = None
        """The journal entry of a wait that the handler has cancelled while the run was cached."""
        self.name = name
        """Of a signal or a limit."""
        self._timeout_s = None if timeout is None else _to_seconds(f"the wait {key!r}", timeout)
        self.ends_at: float | None = None
        """Of `ctx.sleep_until`, by `clock.monotonic`. Parallel steps may delay its start."""
        super().__init__(f"suspended until its {kind} {key!r}")

    @property
    def timeout_s(self) -> float | None:
        """How long the wait may take if it begins now; None: no timeout."""
        if self.ends_at is None:
            return self._timeout_s
        # Never 0, since such a sleep is not stored, and a replay may compute a later time.
        return max(0.0, self.ends_at - clock.monotonic()) + _ROUNDING_S

    @property
    def timeout_ms(self) -> int:
        """The same for Redis. 0 means no timeout, or for a sleep that it ends at once."""
        timeout_s = self.timeout_s
        has_passed = self.ends_at is not None and self.ends_at <= clock.monotonic()
        if timeout_s is None or has_passed:
            return 0
        return max(1, round(timeout_s * 1000))


class WaitRefused(Suspended):
    """Ends the run like a wait, but fails the task with `error`, since the wait could hang."""

    def __init__(self, key: str, error: Exception) -> None:
        super().__init__("refusal", key)
        self.error = error
        self.args = error.args


class JournalMismatch(WaitRefused):
    """Ends the run like a wait, and holds the task, since the code does not fit its journal.

    Args:
        facts: What is stored with the error, so that an operator can let the task go on.
        may_pass: Whether an error from outside the steps has caused it, which may not come again.
    """

    def __init__(self, error: Exception, facts: dict[str, object], *, may_pass: bool) -> None:
        super().__init__("journal", error)
        self.facts = facts
        self.may_pass = may_pass


class StepRetry(Suspended):
    """Ends the run like a wait, so that the next one tries a step again. `key` is the step's id."""

    def __init__(
        self, step_id: str, error: Exception, delay_s: float, *, attempt: int, max_attempts: int
    ) -> None:
        super().__init__("retry", step_id)
        self.error = error
        self.delay_s = delay_s
        self.attempt = attempt
        self.max_attempts = max_attempts
        self.has_paused_limit = False
        """Whether the step has limits of its own, one of which its `RateLimited` has paused."""


class Parked(Suspended):
    """Ends the run like a wait, until the limit `name` has room for the step `key`.

    After `delay_s`, the step asks again even if nobody has woken its task.
    """

    def __init__(self, step_key: str, limit: str, delay_s: float) -> None:
        super().__init__("limit", step_key, name=limit)
        self.delay_s = delay_s
