# Generated from ../api.py by scripts/generate: do not edit.
"""The API of a task that an outside agent has claimed with `client.tasks.claim`.

An outside agent runs tasks without being a worker, so no background process watches its claim.
Cancellations and timeouts are detected when the agent renews its lease; see `_renew`.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from coordq.base import features
from coordq.base.durations import Duration, format_duration
from coordq.base.ids import shard_of
from coordq.base.json_fields import parse_object, read_json
from coordq.base.untrusted_data import none_if_damaged
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.errors import CoordqError, InvalidOption, RedisUnreachable, StaleClaim, TaskCancelled
from coordq.work.claims._sync.claim_next import claim_next, from_token, run_renewal
from coordq.work.claims.calls import PLAN_ITEM_KEPT_S, ClaimStatus, renew_claim
from coordq.work.claims.model import (
    PLAN_ITEMS_QUEUE,
    HeldClaim,
    check_lease,
    claim_lost,
    dump_result,
    make_claimant,
)
from coordq.work.flows._sync.large_results import store_result
from coordq.work.jobs.spending import Amount, RunSpending
from coordq.work.limits.model import check_units
from coordq.work.tasks import arguments
from coordq.work.tasks.blobs._sync import api as blobs
from coordq.work.tasks.calls.agent_totals import AgentTotals, add_agent_totals
from coordq.work.tasks.calls.budgets import add_to_bills, update_budget
from coordq.work.tasks.calls.claim import as_task_claim
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.calls.task_data import append_output
from coordq.work.tasks.claim_secrets import masking_secrets_of, secrets_of
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options.backoff import Backoff
from coordq.work.tasks.options.spec import MAX_ATTEMPTS
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.progress import Progress, make_progress, parse_progress, read_progress
from coordq.work.tasks.shards._sync.api import flush_outboxes
from coordq.work.tasks.stored_error import (
    Cancelled,
    TimedOut,
    TotalTimeoutExceeded,
    error_body,
    short_error,
)

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.coordination.memory._sync.api import MemoryAPI
    from coordq.coordination.memory.model import MemoryEntry

COUNTED_MS: Final = 600_000
"""How long Redis remembers that it has counted a run in the agent's statistics.

A repeated call within this time does not count the run again.
"""
_BACK_IN_QUEUE: Final = (TaskState.READY, TaskState.SCHEDULED)
_log = logging.getLogger("coordq.client")


class ClaimedTask(APIBase):
    """A task that the caller runs itself. Call `beat` or `progress` a few times per lease.

    Every method raises TaskCancelled if the task was cancelled, and StaleClaim if the claim was
    lost, has timed out or has otherwise ended. In that case, stop working on the task; no further
    call is needed.

    `finish`, `fail` and `release` are idempotent. A second call with a different result, error or
    outcome raises StaleClaim, and the first outcome is kept.
    """

    def __init__(self, client: Client, held: HeldClaim) -> None:
        super().__init__(client.engine)
        self._held = held
        self._client = client
        self._claim = held.claim
        self.claim = as_task_claim(held.claim)
        """The details of the claim. `claim.spec` contains the task's options."""
        self.me = held.claimant
        self.id = held.claim.id
        self.name = held.claim.name
        self.args: dict[str, Any] = read_json(held.claim.args)
        """The task's arguments, with references to other tasks replaced by their results."""
        self.attempt = held.claim.attempt
        """The attempt number, starting at 1."""
        self.fence = held.claim.fence
        """The fencing token. It grows with each claim, so other systems can reject stale writes."""
        self.token = held.token
        """Identifies the claim in `client.tasks.claimed`, `coordq task beat` and `finish`."""

    @property
    def memory(self) -> MemoryAPI:
        """A view of `client.memory` for this task's tenant, with the claiming agent as author."""
        return self._client.memory.using(me=self.me, tenant=self._claim.spec.tenant)

    def beat(self, lease: Duration | None = None) -> None:
        """Renews the lease.

        Args:
            lease: The length of this renewal in seconds. Defaults to the claim's original lease.
        """
        self._renew(self._held.lease_ms if lease is None else check_lease(lease))

    def progress(
        self,
        done: float,
        total: float | None = None,
        message: str = "",
        *,
        unit: str = "",
        blockers: Collection[str] = (),
        remaining: Duration | None = None,
    ) -> list[MemoryEntry]:
        """Reports progress as `ctx.progress` does, and renews the lease.

        Returns memory entries that may help with the blockers; see `client.memory.solutions`.

        Raises:
            InvalidInput: A value is not valid.
            RedisFull: Redis has no memory left. The lease was still renewed.
        """
        secrets = secrets_of(self._claim)
        report = make_progress(
            done, total, message, unit=unit, blockers=blockers, remaining=remaining, secrets=secrets
        )
        self.beat()
        if not self._engine.run(append_output(self._claim.key, progress=report.to_json())):
            raise claim_lost(self.id)
        if self._claim.queue == PLAN_ITEMS_QUEUE:
            shard = shard_of(self.id)
            key = keys.progress(keys.root(self._namespace, shard), self.id)
            self._engine.execute(shard, "PEXPIRE", key, PLAN_ITEM_KEPT_S * 1000)
        return self.memory._for_blockers(report.blockers) if report.blockers else []  # noqa: SLF001

    def blocked(self, *blockers: str) -> list[MemoryEntry]:
        """Reports what blocks the task, like `progress(blockers=...)`.

        The counts and the message of the last progress report are kept.
        """
        details = self._engine.run(get_task(self.id))
        last = read_progress(details.task.progress) or Progress(0)
        return self.progress(last.done, last.total, last.message, unit=last.unit, blockers=blockers)

    def predecessor(self) -> dict[str, Any]:
        """Returns information left by earlier claims of the task.

        Call this before `progress`, which overwrites the previous holder's progress report.

        Returns:
            A dict without empty values, so it is empty for the first claim. `agent` is the previous
            holder, and `ended` says whether that agent lost or released the task. `note`, `done`,
            `total` and `blockers` come from the last progress report.

            The claim of a reopened plan item also has its `round`, the `reason`, and in `earlier`
            the previous round's `task_id`, `agent`, last `note`, and `result` or `error`.
        """
        shard = shard_of(self.id)
        root = keys.root(self._namespace, shard)
        holder, reason = self._engine.execute_text(
            shard, "HMGET", keys.put_backs(root, self.id), "holder", "reason"
        )
        report = self._engine.execute(shard, "GET", keys.progress(root, self.id))
        last = parse_progress(report) or Progress(0)
        facts = {
            "agent": holder,
            "ended": reason,
            "note": last.message,
            "done": last.done,
            "total": last.total,
            "blockers": list(last.blockers),
        }
        return {name: value for name, value in facts.items() if value}

    def finish(
        self, result: Any = None, *, cost: float | None = None, reject: str | None = None
    ) -> None:
        """Ends the task with a result: JSON of up to 1 MiB, or 64 MiB with a blob store.

        Args:
            cost: The amount spent by the run, in quota units. Defaults to the task's declared cost.
            reject: For an item of a plan: an item that it comes after, and that has to be done
                again. `result` must then be a string with the reason. The claimed item and the
                items between the two are repeated too, and later items wait. The stored result is
                `{"rejected": item, "reason": result}`.

        Raises:
            InvalidInput: The result, the cost or `reject` is not valid. The claim is still held
                after this error and after the two below.
            PayloadTooLarge: The value is too large.
            BlobStoreUnavailable: The store for large values cannot be reached.
        """
        if reject is not None:
            with features.loading:
                from coordq.coordination.plans.tasks._sync.rejection import finish_with_rejection
            finish_with_rejection(self, reject, result, cost=cost)
            return
        outcome = self._outcome("succeeded", dump_result(self._claim, result))
        self._end(outcome, cost, (TaskState.SUCCEEDED,))

    def fail(
        self,
        error: str | BaseException,
        *,
        retry: bool = True,
        delay: Duration | None = None,
        cost: float | None = None,
    ) -> bool:
        """Ends this attempt with an error. Returns whether the task is retried.

        The task becomes a dead letter after its last attempt, or with retry=False.

        Args:
            delay: Seconds until the retry. By default the task's backoff decides.
            cost: As for `finish`.
        """
        if not isinstance(error, str | BaseException):
            raise InvalidOption(f"error={error!r:.60}: use a string or exception.", option="error")
        if not isinstance(retry, bool):
            raise InvalidOption(f"retry={retry!r:.60}: give True or False.", option="retry")
        if delay is not None and not retry:
            raise InvalidOption("A task that is not retried takes no delay.", option="delay")
        cause = Exception(error) if isinstance(error, str) else error
        with masking_secrets_of(self._claim):
            body = error_body(cause, "exception" if retry else "rejected")
        if retry:
            delay_s = None if delay is None else to_seconds("delay", delay)
            outcome = self._failed_attempt(body, delay_s)
        else:
            outcome = self._outcome("failed", body)
        is_retried = outcome.kind == "retry"
        self._end(outcome, cost, _BACK_IN_QUEUE if is_retried else (TaskState.FAILED,))
        return is_retried

    def release(self, delay: Duration = 0) -> None:
        """Requeues the task, now or after `delay` seconds, without using up an attempt."""
        delay_s = to_seconds("delay", delay)
        reason = b"the agent that had claimed it released it"
        outcome = self._outcome("snooze" if delay_s else "release", reason, delay_s)
        self._end(outcome, None, _BACK_IN_QUEUE)

    def _outcome(self, kind: str, body: bytes, delay_s: float = 0) -> TaskOutcome:
        if kind in {"failed", "retry"}:
            # Add the fencing token to the error, so that `_check_repeat` can tell which claim
            # stored it. The task's record may still hold the error of an earlier claim.
            open_object = body.removesuffix(b"}")
            body = b'%b,"fence":%d}' % (open_object, self._claim.fence)
        return TaskOutcome(kind, self.id, self._claim.fence, body, round(delay_s * 1000))

    def _failed_attempt(self, body: bytes, delay_s: float | None = None) -> TaskOutcome:
        """Returns a retry, or a final failure if this was the last attempt."""
        spec = self._claim.spec
        attempt = self._claim.attempt
        if attempt >= (spec.max_attempts or MAX_ATTEMPTS):
            return self._outcome("failed", body)
        if delay_s is None:
            delay_s = (spec.backoff or Backoff()).delay(attempt)
        return self._outcome("retry", body, delay_s)

    def _end(
        self, outcome: TaskOutcome, cost: float | None, leads_to: Collection[TaskState]
    ) -> None:
        """Stores the outcome of the run, unless the claim has already stored the same one.

        Args:
            leads_to: The states in which this outcome leaves the task. If the task is already in
                one of them, the call may be a repeat.
        """
        units = None if cost is None else check_units("cost", cost)
        status = self._renew(self._held.lease_ms, leads_to, units)
        if status.standing == "ended":
            self._check_repeat(outcome, status)
            return
        stored = store_result(self._engine, self._claim, replace(outcome, units=units))
        if not self._commit(stored):
            # The claim already has an outcome. Either our call was resent after a lost reply, or
            # another process with the same token finished first.
            latest_status = self._renew(self._held.lease_ms, leads_to)
            self._check_repeat(outcome, latest_status)
        for owner in self._claim.spec.budget_owners(self.id) if units else ():
            self._engine.run(update_budget(owner, self._claim.key, units or 0))
        self._count(outcome, status.ran_ms)

    def _check_repeat(self, outcome: TaskOutcome, status: ClaimStatus) -> None:
        """Raises StaleClaim if `outcome` differs from the outcome already stored by this claim."""
        stored_body = blobs.load(self._engine, status.outcome)
        if outcome.kind == "succeeded":
            difference = "with another result"
            is_same = _same_json(outcome.body, stored_body)
        else:
            repeated = parse_object(outcome.body)
            stored = parse_object(stored_body)
            if stored.get("fence") != outcome.fence:
                stored = {}  # the stored error belongs to an earlier claim
            if not stored:
                difference = "without an error"
            elif repeated:
                difference = "with another error"
            else:
                difference = "with an error"
            compared = ("type", "message", "reason")
            # Redis may have stored a shortened error, so accept that form too.
            forms = (repeated, parse_object(short_error(outcome.body)))
            is_same = any(
                all(form.get(key) == stored.get(key) for key in compared) for form in forms
            )
        if not is_same:
            raise StaleClaim(
                f"The claim of task {outcome.id} has already ended {difference}. That outcome "
                f"stays, and this one was not stored. See `coordq show {outcome.id}`.",
                id=outcome.id,
            )

    def _renew(
        self, lease_ms: int, accepted_states: Collection[TaskState] = (), units: float | None = None
    ) -> ClaimStatus:
        """Renews the lease. If the task was cancelled or timed out, ends the claim and raises.

        Args:
            accepted_states: Task states in which an ended claim is not an error. The claim's status
                is then returned as usual.
            units: The amount spent by the run. It is recorded only if this call stops the run.

        Raises:
            TaskCancelled: If the task was cancelled.
            StaleClaim: If the claim was lost, has timed out or has ended.
        """
        task_id = self.id
        status = run_renewal(self._engine, renew_claim(self._claim.key, lease_ms))
        if status is None:
            raise claim_lost(task_id)
        if status.standing == "held" or status.state in accepted_states:
            return status
        why = f"the task is {status.state.value} now"
        if status.standing != "ended":
            outcome, why = self._stopped(status.standing)
            self._commit(replace(outcome, units=units))
            self._count(outcome, status.ran_ms)
        if status.standing == "cancelled" or status.state is TaskState.CANCELLED:
            raise TaskCancelled(f"Task {task_id} was cancelled: stop working on it.", id=task_id)
        raise StaleClaim(
            f"The claim of task {task_id} has ended: {why}. Stop working on it.", id=task_id
        )

    def _stopped(self, reason: str) -> tuple[TaskOutcome, str]:
        """Returns the outcome to store for a run that must stop, and a readable explanation."""
        if reason == "timeout":
            timeout = format_duration(self._claim.spec.timeout_ms)
            why = f"it ran longer than its timeout of {timeout}"
            return self._failed_attempt(error_body(TimedOut(why), reason)), why
        if reason == "deadline":
            why = "its total timeout passed while it ran"
            return self._outcome("failed", error_body(TotalTimeoutExceeded(why), reason)), why
        why = "cancelled while it ran"
        return self._outcome("cancelled", error_body(Cancelled(why), reason)), why

    def _commit(self, outcome: TaskOutcome) -> bool:
        """Stores an outcome. Returns False if the claim already had one."""
        shard = shard_of(outcome.id)
        if outcome.units:
            # Any process with the token may repeat this call, so the claim identifies the run.
            run = replace(RunSpending.of(self._claim, self.me), id=self._claim.key)
            report = run.report({"": Amount(outcome.units, outcome.units)})
            self._engine.run(add_to_bills(shard, report))
        reply = self._engine.run(finish(shard, [outcome]))
        (status,) = reply.statuses
        if status == "stale":
            raise claim_lost(outcome.id)
        if self._shards > 1:
            # Deliver the updates that this shard has queued for other shards. If Redis is
            # unreachable, they stay queued until the next claim.
            with suppress(RedisUnreachable):
                flush_outboxes(self._engine, shard)
        return status == "ok"

    def _count(self, outcome: TaskOutcome, ran_ms: int) -> None:
        """Adds a run that succeeded or failed to the totals of its agent."""
        if outcome.kind not in {"succeeded", "failed", "retry"}:
            return
        succeeded = int(outcome.kind == "succeeded")
        counts = {self.me: AgentTotals(succeeded=succeeded, failed=1 - succeeded, worked_ms=ran_ms)}
        call = add_agent_totals(self._claim.key, counts, {}, keep_ms=COUNTED_MS)
        try:
            self._engine.run(call)
        # Only log the error. The task's outcome is already stored, so the caller's call has
        # succeeded.
        except CoordqError as error:
            _log.warning("task %s is not counted for %s: %s", outcome.id, self.me, error)

    def to_json(self) -> dict[str, Any]:
        """Returns what `coordq task claim --json` prints."""
        spec = self._claim.spec
        return {
            "token": self.token,
            "id": self.id,
            "name": self.name,
            "queue": spec.queue,
            "attempt": self.attempt,
            "fence": self.fence,
            "me": self.me,
            "lease_ms": self._held.lease_ms,
            "timeout_ms": spec.timeout_ms or None,
            "headers": spec.headers,
            "args": self.args,
        }

    def __repr__(self) -> str:
        return f"ClaimedTask({self.id!r}, me={self.me!r})"


@none_if_damaged
def _same_json(first: bytes, second: bytes) -> bool:
    """Compares two JSON documents, ignoring key order. Unlike with `==`, 1 differs from true."""
    first_sorted = json.dumps(read_json(first), sort_keys=True)
    return first_sorted == json.dumps(read_json(second), sort_keys=True)


def claim_task(
    client: Client, me: str, wait: Duration | None, **claimant_options: Any
) -> ClaimedTask | None:
    """Claims the most urgent matching task. Implements `client.tasks.claim`."""
    claimant = make_claimant(me, **claimant_options)
    # Plan items must be claimed through their plan, which alone knows their requirements and
    # dependencies.
    if PLAN_ITEMS_QUEUE in claimant.queues:
        raise InvalidOption(
            f"The queue {PLAN_ITEMS_QUEUE!r} holds items of plans: claim them through their plan.",
            option="queues",
        )
    held = claim_next(client.engine, claimant, arguments.timeout("wait", wait))
    return None if held is None else ClaimedTask(client, held)


def resume_claim(client: Client, token: str, me: str) -> ClaimedTask:
    """Looks up a claimed task by its claim token. This implements `client.tasks.claimed`."""
    return ClaimedTask(client, from_token(client.engine, token, me))
