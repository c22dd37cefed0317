"""What the holder of a claim does with it: renew it, report progress, and store an outcome.

Outcomes go through the same script as those of workers. All that a step needs is in the claim's
token and in Redis, so each step may run in another process.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from coordq.client.across_shards import by_shard, flush_outboxes
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.durations import format_duration
from coordq.engine import keys
from coordq.errors import (
    CoordqError,
    InvalidArguments,
    InvalidInput,
    InvalidOption,
    PayloadTooLarge,
    RedisUnreachable,
    StaleClaim,
    TaskCancelled,
)
from coordq.fleet.agents.totals import AgentTotals, add_agent_totals
from coordq.ids import shard_of
from coordq.json_fields import parse_object, read_json
from coordq.progress import Progress
from coordq.stored_data import READ_ERRORS
from coordq.work.claim import LEASE_MS, Claim
from coordq.work.external_claim import ClaimStatus, renew_claim
from coordq.work.finish import FinishResult, TaskOutcome, finish
from coordq.work.flow.resolve_inputs import resolve
from coordq.work.handlers.backoff import Backoff
from coordq.work.limits.limit import check_units
from coordq.work.options import to_seconds
from coordq.work.payload import PAYLOAD_MAX, dump_args
from coordq.work.spec import MAX_ATTEMPTS
from coordq.work.stored_error import Cancelled, TimedOut, TotalTimeoutExceeded, error_body
from coordq.work.task import TaskState, unrecognized_record
from coordq.work.task_output import append_output

LEASE_MIN_MS: Final = 100
LEASE_MAX_MS: Final = 12 * 3_600_000
COUNTED_MS: Final = 600_000
"""For so long Redis knows that a run was added to its agent's totals."""
_TOKEN: Final = re.compile(r"([0-9a-v]{22})[.|]([1-9][0-9]{0,18})(?:\.([1-9][0-9]{2,7}))?")
_BACK_IN_QUEUE: Final = (TaskState.READY, TaskState.SCHEDULED)

_log = logging.getLogger("coordq.client")


def check_lease(lease: object) -> int:
    """Returns a lease in milliseconds. Raises InvalidOption (invalid-time)."""
    lease_ms = round(to_seconds("lease", lease) * 1000)
    if not LEASE_MIN_MS <= lease_ms <= LEASE_MAX_MS:
        raise InvalidOption(
            f"lease={lease!r}: give from 0.1 seconds to 12 hours.",
            code="invalid-time",
            option="lease",
        )
    return lease_ms


@dataclass(frozen=True, slots=True)
class HeldClaim:
    """A claim of an agent outside workers, and the operations on it."""

    namespace: str
    shards: int
    claim: Claim
    claimant: str
    lease_ms: int

    @property
    def token(self) -> str:
        """Names the claim and its lease, in characters that no shell interprets."""
        return f"{self.claim.id}.{self.claim.fence}.{self.lease_ms}"

    def beat(self, lease: object = None) -> Operation[None]:
        """Renews the lease. Raises StaleClaim, TaskCancelled."""
        yield from self._renew(self.lease_ms if lease is None else check_lease(lease))

    def report(self, progress: Progress) -> Operation[None]:
        """Renews the lease, and stores progress."""
        yield from self.beat()
        if not (yield append_output(self.claim.key, progress=progress.to_json())):
            raise _lost(self.claim.id)

    def finish(self, result: Any, cost: float | None) -> Operation[None]:
        """Stores the result."""
        outcome = self._outcome("succeeded", dump_result(self.claim, result))
        yield from self._end(outcome, cost, (TaskState.SUCCEEDED,))

    def fail(
        self, error: object, *, retry: bool, delay: object, cost: float | None
    ) -> Operation[bool]:
        """Stores an error. Returns whether the task is retried."""
        if not isinstance(error, str | BaseException):
            raise InvalidOption(f"error={error!r:.60}: give text or an exception.", option="error")
        if not isinstance(retry, bool):
            raise InvalidOption(f"retry={retry!r:.60}: give True or False.", option="retry")
        if delay is not None and not retry:
            raise InvalidOption("A task that is not retried takes no delay.", option="delay")
        cause = Exception(error) if isinstance(error, str) else error
        if retry:
            delay_s = None if delay is None else to_seconds("delay", delay)
            outcome = self._failed_attempt(error_body(cause, "exception"), delay_s)
        else:
            outcome = self._outcome("failed", error_body(cause, "rejected"))
        is_retried = outcome.kind == "retry"
        yield from self._end(outcome, cost, _BACK_IN_QUEUE if is_retried else (TaskState.FAILED,))
        return is_retried

    def release(self, delay: object) -> Operation[None]:
        """Gives the task back without spending an attempt."""
        delay_s = to_seconds("delay", delay)
        outcome = self._outcome("snooze" if delay_s else "release", b"", delay_s)
        yield from self._end(outcome, None, _BACK_IN_QUEUE)

    def _outcome(self, kind: str, body: bytes, delay_s: float = 0) -> TaskOutcome:
        if kind in {"failed", "retry"}:  # a released task keeps the error of an earlier claim
            body = b'%b,"fence":%d}' % (body[:-1], self.claim.fence)
        return TaskOutcome(kind, self.claim.id, self.claim.fence, body, round(delay_s * 1000))

    def _failed_attempt(self, body: bytes, delay_s: float | None = None) -> TaskOutcome:
        spec, attempt = self.claim.spec, self.claim.attempt
        if attempt >= (spec.max_attempts or MAX_ATTEMPTS):
            return self._outcome("failed", body)
        if delay_s is None:
            delay_s = (spec.backoff or Backoff()).delay(attempt)
        return self._outcome("retry", body, delay_s)

    def _end(
        self, outcome: TaskOutcome, cost: float | None, leads_to: Collection[TaskState]
    ) -> Operation[None]:
        units = None if cost is None else check_units("cost", cost)
        status = yield from self._renew(self.lease_ms, leads_to, units)
        if status.verdict == "ended":
            _check_repeat(outcome, status)
            return
        if not (yield from self._commit(replace(outcome, units=units))):
            # Either the reply was lost, or another process with the token came first.
            _check_repeat(outcome, (yield from self._renew(self.lease_ms, leads_to)))
        yield from self._count(outcome, status.ran_ms)

    def _renew(
        self, lease_ms: int, may_be: Collection[TaskState] = (), units: float | None = None
    ) -> Operation[ClaimStatus]:
        """Raises unless the run may go on, or has left its task in one of these states."""
        task_id = self.claim.id
        status: ClaimStatus | None = yield renew_claim(self.claim.key, lease_ms)
        if status is None:
            raise _lost(task_id)
        if status.verdict == "held" or status.state in may_be:
            return status
        why = f"the task is {status.state.value} now"
        if status.verdict != "ended":
            outcome, why = self._stopped(status.verdict)
            yield from self._commit(replace(outcome, units=units))
            yield from self._count(outcome, status.ran_ms)
        if status.verdict == "cancelled" or status.state is TaskState.CANCELLED:
            raise TaskCancelled(f"Task {task_id} was cancelled: stop working on it.", id=task_id)
        raise StaleClaim(
            f"The claim of task {task_id} has ended: {why}. Stop working on it.", id=task_id
        )

    def _stopped(self, reason: str) -> tuple[TaskOutcome, str]:
        if reason == "timeout":
            why = f"it ran longer than its timeout of {format_duration(self.claim.spec.timeout_ms)}"
            return self._failed_attempt(error_body(TimedOut(why), reason)), why
        if reason == "deadline":
            why = "its total timeout passed while it ran"
            return self._outcome("failed", error_body(TotalTimeoutExceeded(why), reason)), why
        why = f"cancelled while it ran on {self.claimant}"
        return self._outcome("cancelled", error_body(Cancelled(why), reason)), why

    def _commit(self, outcome: TaskOutcome) -> Operation[bool]:
        """Returns False if the claim had an outcome before."""
        shard = shard_of(outcome.id)
        done: FinishResult = yield finish(shard, [outcome])
        if done.verdicts[0] == "stale":
            raise _lost(outcome.id)
        if self.shards > 1:
            with suppress(RedisUnreachable):  # the next claim tries again
                yield from flush_outboxes(self.namespace, self.shards, shard)
        return done.verdicts[0] == "ok"

    def _count(self, outcome: TaskOutcome, ran_ms: int) -> Operation[None]:
        if outcome.kind not in {"succeeded", "failed", "retry"}:
            return
        succeeded = int(outcome.kind == "succeeded")
        counts = {self.claimant: AgentTotals(succeeded, 1 - succeeded, ran_ms)}
        try:
            yield add_agent_totals(self.claim.key, counts, {}, keep_ms=COUNTED_MS)
        except CoordqError as error:  # the outcome is stored, so the caller must not see a failure
            _log.warning("task %s is not counted for %s: %s", outcome.id, self.claimant, error)


def from_token(namespace: str, shards: int, token: object) -> Operation[HeldClaim]:
    """Reads and renews the claim of a token. Raises InvalidOption, StaleClaim."""
    found = _TOKEN.fullmatch(token) if isinstance(token, str) else None
    if found is None:
        raise InvalidOption(
            f"{token!r:.80} is not the token of a claim: use the `token` that the claim returned.",
            option="token",
        )
    lease_ms = min(int(found[3] or LEASE_MS), LEASE_MAX_MS)
    status: ClaimStatus | None = None
    if shard_of(found[1]) < shards:
        status = yield renew_claim(f"{found[1]}|{found[2]}", lease_ms, with_args=True)
    if status is None:
        raise _lost(found[1])
    claim = yield from with_inputs(namespace, status.claim)
    return HeldClaim(namespace, shards, claim, status.claimant, lease_ms)


def with_inputs(namespace: str, claim: Claim) -> Operation[Claim]:
    """Fills in the results of other tasks. Raises InvalidArguments, UnrecognizedData."""
    if claim.unreadable or not claim.args.startswith(b"{"):
        raise unrecognized_record(claim.id)
    plan = resolve(claim.args)
    try:
        ids = next(plan)
        while True:
            records: dict[str, bytes | None] = {}
            for group in by_shard(sorted(ids)):
                shard = shard_of(group[0])
                names = [keys.task(keys.root(namespace, shard), one) for one in group]
                records |= zip(group, (yield RedisCommand(shard, ("MGET", *names))), strict=True)
            ids = plan.send(records)
    except StopIteration as end:
        return replace(claim, args=end.value)
    except InvalidArguments:
        raise
    except READ_ERRORS as error:
        raise unrecognized_record(claim.id) from error


def dump_result(claim: Claim, result: Any) -> bytes:
    """Writes a result by the rules for arguments.

    Raises InvalidInput (invalid-value), PayloadTooLarge.
    """
    try:
        return dump_args(claim.name, {"result": result}).removeprefix(b'{"result":')[:-1]
    except PayloadTooLarge as error:
        raise PayloadTooLarge(
            f"The result of task {claim.id} takes more than {PAYLOAD_MAX:,} bytes as JSON. Store "
            "the data elsewhere and return where it is.",
            **error.facts,
        ) from error
    except InvalidArguments as error:
        why = str(error).partition(": ")[2]
        raise InvalidInput(
            f"Task {claim.id} cannot have this result: {why}", code="invalid-value"
        ) from error


def _check_repeat(outcome: TaskOutcome, status: ClaimStatus) -> None:
    """Raises StaleClaim unless this is the outcome that the claim has stored."""
    if outcome.kind == "succeeded":
        what, is_same = "with another result", _same_json(outcome.body, status.outcome)
    else:
        given, stored = parse_object(outcome.body), parse_object(status.outcome)
        if stored.get("fence") != outcome.fence:
            stored = {}
        what = "with another error" if given else "with an error"
        what = what if stored else "without an error"
        is_same = all(given.get(key) == stored.get(key) for key in ("type", "message", "reason"))
    if not is_same:
        raise StaleClaim(
            f"The claim of task {outcome.id} has already ended {what}. That outcome stays, and "
            f"this one was not stored. See `coordq show {outcome.id}`.",
            id=outcome.id,
        )


def _same_json(first: bytes, second: bytes) -> bool:
    """Ignores the order of keys. Unlike `==` on the values, it tells 1 from true."""
    try:
        return len({json.dumps(read_json(one), sort_keys=True) for one in (first, second)}) == 1
    except READ_ERRORS:
        return False


def _lost(task_id: str) -> StaleClaim:
    return StaleClaim(
        f"The claim of task {task_id} is no longer held, and the task may run elsewhere. Stop "
        "working on it. If its lease expired, beat more often or claim with a longer lease.",
        id=task_id,
    )
