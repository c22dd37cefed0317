# Generated from ../api.py by scripts/generate: do not edit.
"""`client.jobs`: a first task and all that it causes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Self

from coordq.base import features
from coordq.base.durations import Duration
from coordq.base.ids import Id, shard_of
from coordq.base.names import check_is_text, check_name
from coordq.base.number_validation import whole
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.errors import NotFound
from coordq.work.jobs import calls
from coordq.work.jobs import keys as job_keys
from coordq.work.jobs._sync import bills
from coordq.work.jobs._sync.members import read_status
from coordq.work.jobs.cost import Bill, CostField, check_fields
from coordq.work.jobs.erase.model import DataOwner, EraseReport
from coordq.work.jobs.model import JobStatus
from coordq.work.tasks import arguments
from coordq.work.tasks._sync import operations
from coordq.work.tasks.blobs._sync import api as blobs
from coordq.work.tasks.calls.approvals_and_signals import ApprovalRequest
from coordq.work.tasks.calls.queries import check_task_id
from coordq.work.tasks.history._sync.api import find_summary
from coordq.work.tasks.model import read_task
from coordq.work.tasks.options.values import to_unix_ms
from coordq.work.tasks.shards._sync.api import flush_outboxes

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordq._sync.client import Client
    from coordq.base.durations import Duration
    from coordq.work.journal.output.model import OutputItem


class Job:
    """A first task and all that it causes. Get it from `client.jobs.get` or `ctx.job`.

    The job's ID is that of its first task, or that of the flow if a flow began it. It is also the
    default `correlation_id` of the job's messages. The HTTP API shows jobs too.
    """

    def __init__(self, client: Client, job_id: str) -> None:
        self._client = client
        self._engine = client.engine
        self.id = job_id
        """The ID of the job's first task, or of its flow if it began with one."""

    def status(self, *, limit: int = 100) -> JobStatus:
        """Returns whether the job is cancelled, and up to `limit` unfinished and failed tasks."""
        return read_status(self._engine, self.id, whole("limit", limit, least=1))

    def why(self) -> str:
        """Explains what the job waits for, like `client.tasks.why` of its first task."""
        return self._client.tasks.why(self.id)

    def approvals(self) -> list[ApprovalRequest]:
        """Returns the approvals that the job's tasks wait for, oldest first."""
        return self._client.tasks.approvals(self.id)

    def cancel(self, reason: str = "cancelled by request") -> None:
        """Stops all tasks and messages of the job, and any that it causes from now on.

        Clean-up steps still run, and so do the tasks and messages that they cause. Retrying one of
        the job's tasks lifts the cancellation.

        The job stays cancelled for a week. A consumer from `client.bus.subscribe` still gets the
        job's messages. To stop only one task with its children, questions and sessions, cancel that
        task.
        """
        engine = self._engine
        engine.run(calls.cancel_job(self.id, check_is_text("reason", reason)))
        flush_outboxes(engine, shard_of(self.id))
        for shard in range(engine.shards):
            operations.continue_cancellation(engine, shard)
            flush_outboxes(engine, shard)

    def cost(self, *, by: Sequence[CostField] = ()) -> Bill:
        """Returns what the job's tasks and listeners have spent so far, in all their attempts.

        The bill outlives their results, for as long as the history reaches. Like the history, the
        oldest bills are deleted when Redis is nearly full.

        Args:
            by: How to group the cost: any of "agent", "task", "model" and "tenant".
        """
        return bills.cost_of_job(self._engine, self.id, check_fields(by))

    def stream(
        self, *, after: str | None = None, timeout: Duration | None = None
    ) -> Iterator[OutputItem]:
        """Yields the job's chunks, messages, starts and approvals in the order they happened.

        The last item is an "end" with the state of the first task or flow. It comes when all tasks
        have ended and all messages are handled. A message delays it by 10 minutes at most.

        Only the latest 100 messages on each shard delay the end, so a message that nobody reads
        cannot keep the stream open. Give a listener that may take longer than 10 minutes
        `durable=True`.

        Every reader gets the same order, and the cursor stays short however many tasks the job has.
        Items of different shards are ordered by the clocks of their Redis servers. If these differ
        by more than a network round trip, an effect can appear before its cause. A message to a
        topic without subscribers is not in the stream.

        A job keeps a copy of the latest 32 MiB of its items on each shard, whatever the
        `result_ttl` of its tasks. The copy is deleted when the first task has expired and the job
        has been quiet for a day, or in any case after 30 quiet days. That day shrinks to ten
        minutes on a shard whose jobs store more than 128 MiB a day, and a nearly full Redis deletes
        the copy after five quiet seconds.

        The first task's own chunks are not copied, so its `result_ttl` must cover the time for
        which you want to read the stream. A reader also gets `output-lost` if a failover loses
        other items than those of the first task.

        Args:
            after: The `cursor` of the last item already received. By default, reading starts at the
                beginning.
            timeout: Seconds for the whole stream. None means no limit.

        Raises:
            NotFound: Items are no longer kept (`output-lost`).
            InvalidInput: `after` is not a cursor (`invalid-cursor`).
            WaitTimeout: The timeout has passed.
            CoordqError: It was called inside a task (`blocking-wait`).
        """
        from coordq.work.jobs.stream import JobReader

        streams = self._client.tasks._output_streams()  # noqa: SLF001
        reader = JobReader(streams.watchers, self.id, after or "")
        return streams.read(reader, arguments.timeout("timeout", timeout))

    def erase(self, *, timeout: Duration = 30, dry_run: bool = False) -> EraseReport:
        """Cancels the job, and deletes its tasks, messages, sessions and plans with all their data.

        This scans the whole namespace. If it is interrupted, get the job by `job.id` and repeat it.
        Memories that the job has added stay, since they belong to its tenant.

        The tenant's sums for a period stay too, and so does the work of detached children and
        listeners, which are jobs of their own.

        Args:
            timeout: How long to wait for clean-up steps and running handlers, in seconds. After
                that, they lose their tasks and messages. The default is 30.
            dry_run: Whether to only count what would be deleted.

        Raises:
            InvalidInput: A handler has called this for its own job.
        """
        with features.loading:
            from coordq.work.jobs.erase._sync.erasure import Erasure
        return Erasure(self._client, DataOwner(job=self.id)).run(timeout, dry_run=dry_run)

    def __repr__(self) -> str:
        return f"Job({self.id!r})"


class JobsAPI(APIBase):
    """The jobs of a namespace."""

    def __init__(self, client: Client) -> None:
        super().__init__(client.engine)
        self._client = client

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client)

    def get(self, task_id: Id) -> Job:
        """Returns a job, given its ID or the ID of any of its tasks.

        Raises:
            NotFound: There is no such job, or all that it stored has expired (`job-not-found`).
        """
        task_id = check_task_id(task_id)
        if shard_of(task_id) < self._shards:
            if record := (blobs.read_records(self._engine, [task_id]))[task_id]:
                return self._handle(read_task(task_id, record).job_id)
            if summary := find_summary(self._engine, task_id):
                return self._handle(summary.job_id)
            if self._has_data(task_id):
                return self._handle(task_id)
        raise NotFound(
            f"There is no job {task_id}: it never existed, or ended too long ago. "
            "`coordq history info` shows how far back the history reaches.",
            code="job-not-found",
            id=task_id,
        )

    def cost(
        self,
        *,
        tenant: str | None = None,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
        by: Sequence[CostField] = (),
    ) -> Bill:
        """Returns what tasks and listeners have spent in a period.

        Spending is summed for each hour, and an hour counts if it begins in the period. The sums
        are kept for 62 days, or for the history's `max_age` if that is longer.

        The sums have a size limit too, so `since_ms` of the bill says from when they are complete.

        Args:
            tenant: Count only this tenant. By default, all work counts.
            since: The start, as an aware datetime or in seconds since 1970.
            until: The end, which is not included.
            by: How to group the cost: any of "tenant", "agent", "task" and "model".
        """
        tenant = None if tenant is None else check_name("tenant", tenant)
        since_ms = 0 if since is None else to_unix_ms(since, "since")
        until_ms = math.inf if until is None else to_unix_ms(until, "until")
        fields = check_fields(by)
        return bills.cost_of_period(self._engine, tenant, since_ms, until_ms, fields)

    def _handle(self, job_id: str) -> Job:
        return Job(self._client, job_id)

    def _has_data(self, job_id: str) -> bool:
        """Returns whether a job exists that is a flow, or has outlived its first task."""
        for shard in range(self._shards):
            root = keys.root(self._namespace, shard)
            known_by = (
                keys.flow(root, job_id),
                job_keys.job_members(root, job_id),
                job_keys.job_cancelled(root, job_id),
                job_keys.bill(root, job_id),
            )
            if self._engine.execute(shard, "EXISTS", *known_by):
                return True
        return False
