"""Retries calls while Redis is unreachable.

The backoff grows from 20 ms to one second, with full jitter so that clients do not all reconnect at
once.

Reads, and writes guarded by a fencing token or a version, can be retried at any time. Redis
deduplicates other writes only for `REPEAT.WINDOW_MS`, so their retries stop before that window
ends, regardless of the timeout. The calls of handlers are the exception: an error would fail the
attempt, and the next attempt would repeat the call anyway.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Any, Final, NoReturn

from coordq.base.clock import monotonic
from coordq.base.handler_state import current_claims, owner_of_caller
from coordq.engine import scripts
from coordq.engine.call import Call
from coordq.engine.codes import LEASE, REPEAT
from coordq.engine.deadline import WAIT_MIN_S, Deadline
from coordq.engine.redis_errors import ConnectionLost
from coordq.engine.redis_url import RedisURL
from coordq.engine.wire import REPLY_TIMEOUT_S
from coordq.errors import RedisUnreachable

FIRST_WAIT_S: Final = 0.02
LONGEST_WAIT_S: Final = 1.0
OUTAGE_MIN_S: Final = 1.0
REPEAT_MAX_S: Final = REPEAT.WINDOW_MS / 1000 - REPLY_TIMEOUT_S
"""How long a write may be retried.

Redis recognizes a duplicate only for `REPEAT.WINDOW_MS`. This limit is a little shorter, so that
the last attempt still arrives within that time.
"""
_WITHOUT_RECEIPT: Final = frozenset(
    {
        "breakers/record_calls",
        "bus/publish",
        "bus/reply",
        "memory/add",
        "memory/forget",
        "memory/import",
        "memory/use",
        "tasks/enqueue",
        "tasks/enqueue_shedding",
        "tasks/resolve_approval",
        "tasks/send_signal",
        "tasks/signal_task",
        "tasks/signal_with_start",
        "work_history/forget",
    }
)
"""The scripts that detect duplicate calls themselves, instead of using lua/lib/receipt.lua.

They remember a call only for a limited time, so `check_may_repeat` stops retries before then.
tasks/append_output is deliberately left out, so that its retries continue. A duplicate log line is
better than a lost one.
"""


class OutageRecord:
    """Remembers an engine's last outage, which is a series of failed attempts."""

    def __init__(self) -> None:
        self._began_at = -math.inf
        self.failed_at = -math.inf
        """When a connection last failed, in monotonic seconds."""
        self._timed_out_at = -math.inf

    def note_renewal_error(self, error: BaseException) -> None:
        """Records that a heartbeat or another renewal has failed just now."""
        if isinstance(error, TimeoutError):
            self._timed_out_at = monotonic()

    def was_slow_within(self, seconds: float) -> bool:
        """Returns whether a renewal has got no answer in time during the last `seconds`.

        An overloaded Redis answers some workers and not others, which is no silence that it could
        notice itself. A process that was kept waiting must assume that the others were too.
        """
        return monotonic() - self._timed_out_at < seconds

    def note_failure(self) -> None:
        """Records that a connection has failed just now."""
        now = monotonic()
        if now - self.failed_at > 2 * REPLY_TIMEOUT_S:
            self._began_at = now
        self.failed_at = now

    @property
    def is_recent(self) -> bool:
        """Whether other clients may not have come back from the same outage yet.

        They get as much time as the outage took, as in lua/tasks/reclaim_expired.lua. A single
        failure is no outage, but a connection that was reset.
        """
        took_s = self.failed_at - self._began_at
        if not took_s > OUTAGE_MIN_S:
            return False
        # The outage began up to one attempt before its first failure, and ended as long after its
        # last.
        grace_s = min(took_s + REPLY_TIMEOUT_S, LEASE.OUTSIDE_GRACE_MAX_MS / 1000)
        return monotonic() < self.failed_at + REPLY_TIMEOUT_S + grace_s


def note_sent(call: Call[Any]) -> None:
    """Records when the call was first sent.

    Redis recognizes a duplicate call only for a limited time, so retries must stop before then.
    """
    if call.first_sent_at is None:
        call.first_sent_at = monotonic()


def is_deduplicated(operation: str) -> bool:
    """Returns whether an operation is a write whose repeat Redis answers from stored data."""
    return operation in _WITHOUT_RECEIPT or ("/" in operation and scripts.load(operation).runs_once)


def check_may_repeat(call: Call[Any], address: RedisURL) -> None:
    """Raises RedisUnreachable if it is too late for Redis to deduplicate a retry of the call."""
    if call.first_sent_at is None or monotonic() - call.first_sent_at < REPEAT_MAX_S:
        return
    if current_claims.get() or owner_of_caller():
        return
    if is_deduplicated(call.script):
        # Clear the time of the first attempt, so that this check does not block a caller who
        # decides to run the call again.
        call.first_sent_at = None
        raise RedisUnreachable(
            f"Redis at {address.shown} did not answer {call.script} within {REPEAT_MAX_S:g} s. "
            "The call may have been applied, and a later repeat could apply it twice. "
            "Check that Redis runs, and whether the call has had its effect.",
            url=address.shown,
        )


def _retry_options(where: str, redis_timeout_s: float | None, deadline: Deadline) -> dict[str, Any]:
    import tenacity

    backoff = tenacity.wait_random_exponential(multiplier=FIRST_WAIT_S, max=LONGEST_WAIT_S)
    # Stop retrying after `redis_timeout_s`. `deadline` alone could allow more time, because it has
    # a minimum length and is extended for blocking commands.
    retries = Deadline(math.inf if redis_timeout_s is None else redis_timeout_s)

    def left_s() -> float:
        return max(0.0, min(retries.left_s, deadline.left_s - WAIT_MIN_S))

    def give_up(state: Any) -> NoReturn:
        raise_unreachable(state.outcome.exception(), where, redis_timeout_s)

    return {
        "retry": tenacity.retry_if_exception_type(ConnectionLost),
        "wait": lambda state: min(backoff(state), left_s()),
        "stop": lambda _state: left_s() == 0,
        "retry_error_callback": give_up,
    }


def raise_unreachable(error: ConnectionLost, where: str, redis_timeout_s: float | None) -> NoReturn:
    """Gives up on a call: raises `error.refusal` if it is set, and RedisUnreachable otherwise."""
    if error.refusal is not None:
        raise error.refusal from error
    advice = "Check that it runs and that the address is right."
    if where.partition("://")[0].endswith(("+sentinel", "+cluster")):
        advice += " If a failover is under way, try again."
    if where.startswith("embedded://"):
        advice = "Check that its disk is not full, since the server stops if it cannot write."
    within = "" if redis_timeout_s is None else f" within {redis_timeout_s:g} s"
    raise RedisUnreachable(
        f"Redis at {where} did not answer{within}: {str(error).rstrip('.')}. {advice}", url=where
    ) from error


def retry_until_connected[T](
    attempt: Callable[[], T], *, where: str, redis_timeout_s: float | None, deadline: Deadline
) -> T:
    """Repeats `attempt` on ConnectionLost, until the deadline and for `redis_timeout_s` at most.

    Raises:
        RedisUnreachable: If the time is up. If the last ConnectionLost has a more specific error in
            its `refusal` attribute, that error is raised instead.
    """
    import tenacity

    return tenacity.Retrying(**_retry_options(where, redis_timeout_s, deadline))(attempt)


async def retry_until_connected_async[T](
    attempt: Callable[[], Awaitable[T]],
    *,
    where: str,
    redis_timeout_s: float | None,
    deadline: Deadline,
) -> T:
    """Does the same as `retry_until_connected`, for coroutines."""
    import tenacity

    async def attempted() -> T:
        # This wrapper is needed because tenacity awaits only `async def` functions, and `attempt`
        # may be a lambda.
        return await attempt()

    retrying = tenacity.AsyncRetrying(**_retry_options(where, redis_timeout_s, deadline))
    return await retrying(attempted)
