"""Claims RQ jobs for one child process, one at a time, and ends each job's coordq task."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from rq import Queue
from rq.suspension import WORKERS_SUSPENDED

from coordq.base import clock
from coordq.base.ids import new_id
from coordq.base.json_fields import parse_object
from coordq.base.names import NAME
from coordq.base.settings import rq_key_prefix
from coordq.engine import keys
from coordq.engine.call import Call
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError
from coordq.integrations.rq import calls
from coordq.integrations.rq.calls import TASK_NAME, RQClaimResult, RQQueueKeys
from coordq.integrations.rq.connection import (
    BlockingCommands,
    Pipeline,
    Redis,
    RedisError,
    wait_for_list,
    wait_for_markers,
    watch_and_get,
)
from coordq.integrations.rq.model import function_in_description
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.heartbeat import release
from coordq.work.worker.agent_counters import AgentCounterTable
from coordq.work.worker.child.reporting.time_accounting import TimeAccounting
from coordq.work.worker.settings import CLAIMANTS
from coordq.work.worker.shared_claim_table import CounterField, SharedClaimTable

AGENT_NAME: Final = "rq"
KEY_PREFIX: Final = rq_key_prefix()
RETRY_S: Final = 0.3
OUTCOME_TTL_S: Final = 30 * 86_400
"""The TTL of the Redis key that holds an RQ job's outcome until the job's coordq task has ended.

The TTL is a safety net. It removes the key if the task is purged before it ends.
"""


_log = logging.getLogger("coordq.worker")


class CommitRefused(Exception):
    """A run may not write its outcome, because its claim is lost or an outcome already exists."""


@dataclass(eq=False)
class JobClaims:
    """Manages the one claim that a child process holds at a time.

    The parent process reads the claim from shared memory.

    Args:
        name: The name of the child process.
        attempts: The maximum number of starts for a job whose workers keep dying.
    """

    engine: Engine
    claim_table: SharedClaimTable
    name: str
    lease_ms: int
    attempts: int
    release_name: str = ""

    def __post_init__(self) -> None:
        self.held: Claim | None = None
        self.started = 0
        """The number of jobs that this child process has claimed."""
        self._root = keys.root(self.engine.namespace, 0)
        self._claimant = f"{self.name}:{CLAIMANTS[0]}"
        self._blocking = BlockingCommands(self.engine)
        self._queue_keys: dict[str, RQQueueKeys] = {}
        self._not_lists: tuple[str, ...] = ()
        self._times = TimeAccounting()
        self._counters = AgentCounterTable([(AGENT_NAME, [TASK_NAME])])
        self._claimed_at = 0.0

    @property
    def succeeded(self) -> int:
        """The number of jobs that have succeeded in this child process."""
        return self._counters[TASK_NAME].succeeded

    # -- Claiming RQ jobs --------------------------------------------------------------------------

    def claim(self, queues: Sequence[Queue]) -> RQClaimResult | None:
        """Claims the next job of the first queue that has one. Raises the errors of the engine.

        Returns None without claiming if Redis has confirmed no heartbeat for half a lease. This
        worker may then be cut off, and unable to keep a new claim.
        """
        if 1000 * self.claim_table.unconfirmed_s(0) > self.lease_ms / 2:
            return None
        call = calls.claim_job(
            new_id(),
            [self._keys_of(queue) for queue in queues],
            claimant=self._claimant,
            lease_ms=self.lease_ms,
            job_prefix=queues[0].job_class.redis_job_namespace_prefix,
            suspended_key=WORKERS_SUSPENDED,
        )
        result = self.engine.run(call)
        for job_id in result.dropped:
            _log.warning("job %s is skipped: it has expired, or was deleted", job_id)
        for key in set(result.not_lists) - set(self._not_lists):
            _log.error("the key %s is not an RQ queue, since it is not a list: delete it", key)
            self._not_lists += (key,)
        if result.claim is not None:
            self.claim_table.write(0, result.claim.key.encode())
            self.held = result.claim
            self._claimed_at = clock.monotonic()
            self.started += 1
            self._times.set_held(1)
        return result

    def _keys_of(self, queue: Queue) -> RQQueueKeys:
        if queue.name not in self._queue_keys:
            spec = calls.task_spec(task_queue_of(queue), attempts=self.attempts)
            started = queue.started_job_registry.key
            self._queue_keys[queue.name] = RQQueueKeys(spec, queue.name, queue.key, started)
        return self._queue_keys[queue.name]

    def wait(self, queues: Sequence[Queue], empty: Collection[str], timeout_s: float) -> bool:
        """Waits until a job may be available. Returns False after `wake` or the timeout.

        Args:
            empty: The keys of the queues that the last claim found empty.
        """
        markers = [keys.marker(self._root, task_queue_of(queue), TASK_NAME) for queue in queues]
        commands = [*map(wait_for_list, empty), wait_for_markers(markers)] if empty else []
        return self._blocking.wait(commands, timeout_s)

    def wake(self) -> None:
        """Interrupts the current or next call of `wait`. Any thread may call this."""
        self._blocking.wake()

    def renew_started(self, queue: Queue) -> None:
        """Extends the StartedJobRegistry entries of a queue's jobs that are waiting to run again.

        If those entries expired, RQ would fail the jobs as abandoned.
        """
        prefix = queue.job_class.redis_job_namespace_prefix
        key = queue.started_job_registry.key
        while self.engine.run(calls.renew_started(prefix, key)):
            pass

    # -- Committing job outcomes -------------------------------------------------------------------

    def confirm(self, connection: Redis) -> None:
        """Raises CommitRefused if the claim was lost, or if an outcome is already stored.

        During a Redis outage, the check is retried.
        """
        while True:
            with suppress(RedisError):
                return self._require_held(*connection.mget(self._fence_keys()))
            time.sleep(RETRY_S)

    def add_outcome(self, transaction: Pipeline, outcome: bytes) -> None:
        """Adds the outcome to RQ's transaction, which then commits only while the claim is held.

        Raises CommitRefused.
        """
        task_key, outcome_key = self._fence_keys()
        self._require_held(*watch_and_get(transaction, task_key, outcome_key))
        transaction.set(outcome_key, outcome, ex=OUTCOME_TTL_S)

    def _fence_keys(self) -> tuple[str, str]:
        """Returns the Redis keys of the claimed task's record and of its outcome."""
        assert self.held is not None
        return keys.task(self._root, self.held.id), keys.rq_outcome(self._root, self.held.id)

    def _require_held(self, record: Any, outcome: Any) -> None:
        """Raises CommitRefused if an outcome is already stored, or if the claim was lost."""
        assert self.held is not None
        if outcome is not None or not calls.is_held(self.held, record):
            raise CommitRefused

    def finish(self, default: bytes = b"") -> bool:
        """Ends the job's coordq task with the outcome that was stored in RQ's final transaction.

        If no outcome was stored, `default` is used. If `default` is empty too, the task stays
        claimed and False is returned.
        """
        assert self.held is not None
        # Record the job under its function name, so that the history has statistics per function.
        function = function_in_description(str(parse_object(self.held.args).get("description")))
        name = function if NAME.match(function) else TASK_NAME
        call = calls.finish_job(self.held, default, release=self.release_name, name=name)
        state = self._run_or_log(call)
        if state == b"open":
            return False
        if state == b"stale":
            _log.warning("task %s: its claim was lost, so another worker takes over", self.held.id)
        counters = self._counters[TASK_NAME]
        if state == calls.SUCCEEDED:
            counters.succeeded += 1
        elif state == calls.FAILED:
            counters.failed += 1
        self._clear()
        return True

    def release(self, *, crashed: bool) -> None:
        """Releases the claim, so that the job runs again."""
        assert self.held is not None
        self._run_or_log(release(0, [self.held.key], reason="crash" if crashed else "shutdown"))
        self._clear()

    def _run_or_log[T](self, call: Call[T]) -> T | None:
        try:
            return self.engine.run(call)
        except CoordqError as error:
            _log.warning("cannot update a job's task, so it will be released: %s", error)
            return None

    def _clear(self) -> None:
        """Clears the current claim, and adds the run's duration to the statistics."""
        took_s = clock.monotonic() - self._claimed_at
        self.held = None
        self.claim_table.clear(0)
        self._times.set_held(0)
        self._times.add_run(took_s)
        self._counters[TASK_NAME].worked_s += took_s

    def write_counters(self) -> None:
        """Writes this process's counters to shared memory, for the parent process's heartbeats."""
        table = self.claim_table
        counters = self._counters[TASK_NAME]
        running = [] if self.held is None else [self._claimed_at]
        self._times.write(table, running)
        self._counters.write(table, [TASK_NAME] * len(running))
        table.put(CounterField.SUCCEEDED, counters.succeeded)
        table.put(CounterField.FAILED, counters.failed)
        table.put(CounterField.RUNNING, len(running))

    def close(self) -> None:
        """Closes the connections that `wait` uses."""
        self._blocking.close()


def task_queue_of(queue: Queue) -> str:
    """Returns the name of the coordq queue that holds the tasks for an RQ queue."""
    return calls.task_queue(queue.name, KEY_PREFIX)
