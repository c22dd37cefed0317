# Generated from ../api.py by scripts/generate: do not edit.
"""`client.breakers`: circuit breakers.

A *closed* breaker allows calls, and an *open* breaker rejects them. A *half-open* breaker allows a
few trial calls, named *probes*. Each probe gets a *token*, which identifies it when its result is
reported.

Redis holds the state of the breakers, and `local_state.py` caches it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from types import TracebackType
from typing import Any, Final

from coordq.base.clock import monotonic
from coordq.base.process_local import ProcessLocal
from coordq.engine._sync.api_base import APIBase
from coordq.engine.call import Call
from coordq.engine.durability import skip_replica_wait
from coordq.engine.sync_concurrency import time_limit
from coordq.engine.sync_engine import Engine
from coordq.errors import NotFound, ReadOnly, RedisUnreachable
from coordq.fleet.breakers import calls
from coordq.fleet.breakers.calls import BreakerReply, BreakerView, CallReport
from coordq.fleet.breakers.local_state import LocalBreakerState
from coordq.fleet.breakers.model import check_subject, invalid_breaker, make_thresholds
from coordq.fleet.supervisor import cache_invalidation

REPORT_TIMEOUT_S: Final = 1.0
"""How long a guarded call waits for Redis to return the breaker's state."""


class Guard:
    """A context manager that guards one call with a circuit breaker. It is not reusable."""

    def __init__(
        self, breakers: BreakersAPI, subject: str, ignore: tuple[type[BaseException], ...]
    ) -> None:
        self._breakers = breakers
        self._subject = subject
        self._ignore = ignore
        self._token = ""

    def __enter__(self) -> None:
        """Asks whether the call may be made. Raises BreakerOpen."""
        self._token = self._breakers._begin_call(self._subject)  # noqa: SLF001

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Reports how the call ended."""
        failed: bool | None = kind is not None
        if kind is not None and (issubclass(kind, self._ignore) or not issubclass(kind, Exception)):
            failed = None  # An ignored error or a cancellation is neither failure nor success.
        self._breakers._end_call(self._subject, failed, self._token)  # noqa: SLF001


class BreakersAPI(APIBase):
    """Fleet-wide circuit breakers, one for each subject.

    A subject names the target of a call, such as `agent:critic`, `openai` or `db:orders`. Its
    breaker is created by the first call. A closed breaker costs one Redis call every half second,
    plus one for each failure, and its state is cached for a second. While Redis is unreachable,
    calls are allowed, and Redis is retried every five seconds.

    Because of that cache, other processes may continue calling for up to a second after a breaker
    has opened. Without Redis, a breaker that the process knew to be open stays open for the rest of
    its recovery time, and the process reports its counts when Redis is back.

    A *closed* breaker counts calls, and an *open* one rejects them. After the recovery time it is
    *half-open*: a few trial calls are made in the whole fleet, and the others are rejected. It
    closes when all of them succeed, and opens when one fails. If a process dies during a trial
    call, another call takes its place after a minute.

    Each change of state is an event with its reason. A breaker that has had no calls for a day is
    deleted, unless you have set its state or its thresholds.
    """

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        # The states are per process, so that a fork does not report its parent's calls.
        self._states: ProcessLocal[dict[str, LocalBreakerState]] = ProcessLocal(dict)

    def _state(self, subject: str) -> LocalBreakerState:
        states = self._states.get()
        # `setdefault` is atomic, so racing threads get the same state.
        return states.get(subject) or states.setdefault(subject, LocalBreakerState(subject))

    def guard(
        self,
        subject: str,
        *,
        ignore: tuple[type[BaseException], ...] = (),
    ) -> Guard:
        """Guards one call: `with client.breakers.guard("openai"): ...`.

        Any Exception that leaves the block counts as a failure of the subject. A cancelled call
        counts neither as a failure nor as a success.

        Args:
            ignore: Exceptions that do not count.

        Raises:
            InvalidInput: `ignore` is not valid (`invalid-breaker`), or a name is not valid
                (`invalid-name`).
            BreakerOpen: On entering the block, the breaker is open. See its `retry_after`.
        """
        check_subject(subject)
        if not isinstance(ignore, tuple) or not all(
            isinstance(kind, type) and issubclass(kind, BaseException) for kind in ignore
        ):
            raise invalid_breaker("ignore", f"ignore={ignore!r}: give a tuple of exceptions.")
        return Guard(self, subject, ignore)

    # -- Reading and changing circuit breakers -----------------------------------------------------

    def list(self) -> tuple[BreakerView, ...]:
        """Returns up to 1,000 breakers, the most recently used first."""
        return tuple(map(_as_of_now, self._engine.run(calls.get_breakers())))

    def get(self, subject: str) -> BreakerView:
        """Returns the current state of a breaker.

        Raises:
            NotFound: There is no such breaker (`breaker-not-found`).
        """
        (view,) = self._engine.run(calls.get_breakers(subject))
        if not view.known:
            views = self.list()
            names = ", ".join(other.subject for other in views[:20]) or "none yet"
            raise NotFound(
                f"There is no breaker for {subject!r}; there are: {names}.",
                code="breaker-not-found",
                subject=subject,
            )
        return _as_of_now(view)

    def states(self, *subjects: str) -> dict[str, str]:
        """Returns the state of each subject: closed, open, or half-open when a call may be tried.

        An unknown subject is closed.
        """
        return read_states(self._engine, subjects)

    def set(self, subject: str, **thresholds: Any) -> BreakerView:
        """Changes the given thresholds of a breaker, and keeps the others. `unset` resets all.

        The breaker opens when the last `window` (60 s) contains at least `min_calls` (5) calls and
        `failures` (5) failures, and the failed fraction reaches `failure_rate` (0.5). After
        `recovery` (30 s), the breaker allows `probes` (3) trial calls. With a `failure_rate` of 0,
        only `failures` applies. The thresholds are stored in Redis, and apply to all processes.

        Raises:
            InvalidInput: A threshold is not valid (`invalid-breaker`), or a name is not valid
                (`invalid-name`).
        """
        call = calls.set_thresholds(subject, make_thresholds(**thresholds), only=thresholds)
        return self._change(subject, call)

    def _change(self, subject: str, call: Call[bool]) -> BreakerView:
        """Runs a script call that changes a breaker, and returns the breaker's new state."""
        with cache_invalidation.BREAKERS.changing():
            self._engine.run(call)
        (view,) = self._engine.run(calls.get_breakers(subject))
        return view

    def unset(self, subject: str) -> BreakerView:
        """Restores a breaker's default thresholds."""
        return self._change(subject, calls.set_thresholds(subject, None))

    def open(self, subject: str, *, reason: str = "", by: str = "operator") -> BreakerView:
        """Forces a breaker open until `reset`. Other processes see the change within a second."""
        return self._change(subject, calls.override(subject, "open", by=by, reason=reason))

    def close(self, subject: str, *, reason: str = "", by: str = "operator") -> BreakerView:
        """Forces a breaker closed until `reset`, no matter how many calls fail."""
        return self._change(subject, calls.override(subject, "closed", by=by, reason=reason))

    def reset(self, subject: str, *, reason: str = "", by: str = "operator") -> BreakerView:
        """Closes a breaker, clears its counters, and returns it to automatic operation.

        Raises:
            NotFound: There is no such breaker (`breaker-not-found`).
        """
        self.get(subject)  # Raises NotFound for an unknown subject.
        return self._change(subject, calls.override(subject, "reset", by=by, reason=reason))

    # -- Call tracking for `Guard` and workers ------------------------------------------------

    def _begin_call(self, subject: str) -> str:
        """Checks that a call is allowed, and raises BreakerOpen if it is not.

        Returns a token if the call is a trial call of a half-open breaker, and otherwise "".
        """
        state = self._state(subject)
        with state.lock:
            if not state.should_ask_redis(monotonic()):
                return ""
            report = state.take_report()
        reply = self._report(state, report, ask=True)
        with state.lock:
            if reply is None:
                state.admit_without_redis(monotonic())
                return ""
            return state.admit(reply, monotonic())

    def _end_call(
        self,
        subject: str,
        failed: bool | None,  # noqa: FBT001
        token: str,
    ) -> None:
        """Counts a call that has ended.

        Args:
            failed: Whether the call failed, or None if the outcome should not count.
            token: The trial call token that `_begin_call` or `_refresh` returned for this call.
        """
        state = self._state(subject)
        with state.lock:
            report_is_due = False
            if failed is not None:
                report_is_due = state.count_call(failed=failed, now_s=monotonic())
            if not (report_is_due or token):
                return
            outcome = "none"
            if token and failed is not None:
                outcome = "bad" if failed else "good"
            report = state.take_report(token, outcome)
        self._report(state, report)

    def _needs_refresh(self, subject: str) -> bool:
        """Returns whether the breaker's cached state is stale and must be read from Redis again."""
        state = self._state(subject)
        with state.lock:
            return state.is_stale(monotonic())

    def _refresh(self, subject: str) -> str:
        """Refreshes a breaker's cached state before a call, without ever rejecting the call.

        Returns a token if the call serves as a half-open breaker's trial call, and otherwise "".
        """
        state = self._state(subject)
        with state.lock:
            report = state.take_report()
        reply = self._report(state, report, ask=True)
        with state.lock:
            if reply is None:
                state.reply = None
                return ""
        return reply.token

    def flush(self) -> None:
        """Sends buffered call counts to Redis. Closing the client also does this."""
        for state in self._states.get().copy().values():
            with state.lock:
                report = state.take_report()
            if report != CallReport() and self._report(state, report) is None:
                return

    def _report(
        self, state: LocalBreakerState, report: CallReport, *, ask: bool = False
    ) -> BreakerReply | None:
        """Reports call counts and caches the reply. `ask` also requests permission for a call.

        Returns None if Redis is unavailable, because guarded calls must continue without Redis.
        """
        began_s = monotonic()
        try:
            call = calls.record_calls(state.subject, report, ask=ask)
            with skip_replica_wait():  # A missing replica would use up the time limit.
                with time_limit(REPORT_TIMEOUT_S):
                    reply = self._engine.run(call)
        except ReadOnly, RedisUnreachable, TimeoutError:
            with state.lock:
                state.mark_redis_unreachable(report, monotonic())
            return None
        with state.lock:
            state.update(reply, monotonic())
            state.asked_s = began_s
        return reply


def read_states(engine: Engine, subjects: Sequence[str]) -> dict[str, str]:
    """Returns the effective breaker state of each subject.

    A state forced by an operator takes precedence. An open breaker whose recovery time has passed
    is reported as half-open. Otherwise callers would keep avoiding the subject and never send a
    probe.
    """
    if not subjects:
        return {}
    views = engine.run(calls.get_breakers(*subjects))
    return {view.subject: view.forced or _as_of_now(view).state for view in views}


def _as_of_now(view: BreakerView) -> BreakerView:
    """Returns `view`, with "open" changed to "half-open" if the recovery time has passed.

    The state stored in Redis can be outdated, because it changes only when the next call is
    attempted.
    """
    is_due = view.state == "open" and not view.wait_ms and not view.forced
    return replace(view, state="half-open") if is_due else view
