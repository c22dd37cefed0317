"""The options that decide how a step is retried and limited."""

from __future__ import annotations

from typing import NamedTuple

from coordq.work.journal.summary import StepSummary
from coordq.work.tasks.control_exceptions import Reject, Retry
from coordq.work.tasks.options.backoff import Backoff


class StepOptions(NamedTuple):
    """The options of one step; see `StepCaller.options`."""

    max_attempts: int
    backoff: Backoff
    retry_on: tuple[type[BaseException], ...] = (BaseException,)
    no_retry_on: tuple[type[Exception], ...] = ()
    timeout_s: float | None = None
    cleanup: bool = False
    limits: tuple[str, ...] = ()
    """The limiter names, encoded as Redis stores them."""
    cost: float = 1.0
    needs_permit: bool = True
    """False if the step blocks steps that hold concurrency permits, and so cannot wait for one."""
    is_record: bool = False
    """Whether the step only stores a record of a section. A used-up budget does not stop it."""
    changes_files: bool = True
    """False for a step that writes no files, such as a model call. It does not scan a workspace."""
    step_summary: StepSummary | None = None
    """What is known about a step of an agent before it runs."""

    def retry_delay(self, attempt: int, error: Exception) -> float | None:
        """Returns the seconds to wait before retrying, or None if the step must not be retried."""
        if attempt >= self.max_attempts or isinstance(error, Reject):
            return None
        if isinstance(error, Retry):
            return self.backoff.delay(attempt) if error.after is None else error.after
        if isinstance(error, self.no_retry_on) or not isinstance(error, self.retry_on):
            return None
        return self.backoff.delay(attempt)
