# Generated from ../api.py by scripts/generate: do not edit.
"""`client.tasks`: enqueue tasks, wait for their results, inspect and change them."""

from __future__ import annotations

import builtins
import logging
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from datetime import datetime
from functools import partial
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Final, Self, Unpack, overload
from uuid import UUID, uuid4

from coordq.base import features, inline, tracing
from coordq.base.durations import Duration
from coordq.base.handler_state import refuse_wait_in_task
from coordq.base.ids import Id, as_id, created_ms, id_to_uuid, new_id, shard_of
from coordq.base.names import check_is_text, check_name
from coordq.base.number_validation import whole
from coordq.engine import dry_run, keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine.codes import END_NOTICE
from coordq.engine.deadline import Deadline
from coordq.engine.durability import skip_replica_wait, with_ids
from coordq.engine.sync_batcher import Batcher
from coordq.engine.sync_concurrency import per_loop
from coordq.errors import (
    Conflict,
    CoordqError,
    FlowNotFound,
    InvalidOption,
    NotReplicated,
    QueueFull,
    RedisUnreachable,
    TaskNotFound,
    UnrecognizedData,
    WaitTimeout,
)
from coordq.work.handlers.repeats import describe_task, outgoing, repeated_task
from coordq.work.tasks import arguments
from coordq.work.tasks._sync import operations
from coordq.work.tasks._sync.earlier_output import flush_earlier_output
from coordq.work.tasks.arguments import BaseHandle
from coordq.work.tasks.blobs._sync import api as blobs
from coordq.work.tasks.calls import claim, enqueue, queries
from coordq.work.tasks.calls.cancel import Cancellation, cancel_first_page
from coordq.work.tasks.calls.claim import TaskClaim
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest, with_task_ids
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.catalog._sync.cache import CatalogCache
from coordq.work.tasks.enqueue_hooks import HookedBulk, HookedCall, HookedName, OnReply
from coordq.work.tasks.listing.model import Filters, Selection, TaskCount, TaskPage, select
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import (
    TaskTemplate,
    merge_options,
    options_key,
    with_parent_ids,
)
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.origin import with_current_tenant, with_tenant
from coordq.work.tasks.prepared_task import PreparedTask
from coordq.work.tasks.results._sync.handler_waits import check_tenant_permit, waiting_tenant
from coordq.work.tasks.results._sync.progress_poller import TaskPoller
from coordq.work.tasks.results.completion import TASKS, held_timeout, result_of
from coordq.work.tasks.results.sync_completion_waiter import CompletionWaiter
from coordq.work.tasks.shards._sync.api import flush_outboxes
from coordq.work.tasks.shards.placement import check_shards_exist
from coordq.work.tasks.task_builder import EnqueueCalls, Item, TaskBuilder, split_items
from coordq.work.values.payload import PAYLOAD_MAX

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.claims._sync.api import ClaimedTask
    from coordq.work.explain.deadlock import Deadlock
    from coordq.work.journal.model import StepRecord
    from coordq.work.journal.output._sync.streams import OutputStreams
    from coordq.work.journal.output.model import OutputItem
    from coordq.work.journal.resume.model import ResumePreview, ResumeRecord
    from coordq.work.journal.rewind.model import RewindPreview
    from coordq.work.journal.saved_journal import SavedJournal
    from coordq.work.tasks.calls.approvals_and_signals import ApprovalRequest
    from coordq.work.tasks.calls.budgets import Budget
    from coordq.work.tasks.listing._sync.search import TaskSearch
    from coordq.work.tasks.options.typed import EnqueueOptionsDict

CLAIM_LEASE_S: Final = 60.0
COUNT_MAX: Final = 5_000
HELD_CHECK_S: Final = 0.5
FURTHER_PASSES: Final = 3
_log: Final = logging.getLogger("coordq.tasks")


class TaskHandle[R](BaseHandle):
    """A reference to an enqueued task, used to wait for, inspect or cancel it."""

    __slots__ = ("_is_repeat", "_tasks", "created", "id")

    def __init__(self, tasks: TasksAPI, enqueued: EnqueueResult) -> None:
        self._tasks = tasks
        self._is_repeat = enqueued.is_repeat
        self.id = enqueued.id
        self.created = enqueued.created
        """False if another task already held the unique key. The handle refers to that task."""

    @property
    def uuid(self) -> UUID:
        """The task's id as a UUID, which is accepted wherever the id is."""
        return id_to_uuid(self.id)

    def result(self, timeout: Duration | None = None) -> R:
        """Waits for the result, up to `timeout` seconds. None means no limit.

        Raises:
            TaskFailed: The task has used up its attempts.
            TaskCancelled: The task was cancelled.
            WaitTimeout: The timeout has passed.
            TaskNotFound: There is no such task, or it has expired.
            CoordqError: It was called inside a task, where `ctx.wait_for` is the way to wait
                (`blocking-wait`).
        """
        return self._tasks.result(self.id, timeout=timeout)  # type: ignore[no-any-return]

    def follow(self, timeout: Duration | None = None) -> Iterator[Task]:
        """Yields the task after each change until it ends. See `client.tasks.follow`."""
        return self._tasks.follow(self.id, timeout=timeout)

    def stream(
        self, *, after: str | None = None, children: bool = False, timeout: Duration | None = None
    ) -> Iterator[OutputItem]:
        """Yields the task's output until the task ends. See `client.tasks.stream`."""
        return self._tasks.stream(self.id, after=after, children=children, timeout=timeout)

    def describe(self) -> Task:
        """Returns a snapshot of the task without waiting for it to end. Raises TaskNotFound."""
        return self._tasks.get(self.id)

    def cancel(self, reason: str = "cancelled by request", *, force: bool = False) -> Cancellation:
        """Cancels the task, or asks its worker to stop it. `force` skips the clean-up steps."""
        return self._tasks.cancel(self.id, reason=reason, force=force)

    def __repr__(self) -> str:
        return f"TaskHandle({self.id!r})"


class TasksAPI(APIBase):
    """The tasks of a namespace."""

    def __init__(self, client: Client) -> None:
        engine = client.engine
        super().__init__(engine)
        self._client = client
        self._builder = TaskBuilder(engine.shards, engine.namespace)
        self._catalog = CatalogCache(engine)
        # Under asyncio, keep one batcher and one waiter per event loop. They hold futures, which
        # cannot be shared between loops.
        self._batcher = per_loop(lambda: Batcher(engine, EnqueueCalls()))
        self._completions = per_loop(lambda: CompletionWaiter(engine, TASKS))
        self._poller = TaskPoller(engine, TASKS)
        # Holds one `OutputStreams`, created on first use. It is kept in a dict so that threads
        # that race to create it all get the same instance from `setdefault`, without a lock.
        self._streams: dict[str, OutputStreams] = {}

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client)

    # -- Enqueuing tasks ---------------------------------------------------------------------------

    def enqueue(
        self,
        name: str,
        args: Mapping[str, Any] | None = None,
        /,
        **options: Unpack[EnqueueOptionsDict],
    ) -> TaskHandle[Any]:
        """Enqueues a task by name. Takes the options of coordq.TaskOptionsDict, and `depends_on`.

        The options in the task's decorator are looked up in `client.catalog`, and options passed
        here override them. If no worker has declared the task yet, the decorator's options are
        applied as soon as a worker does.

        `depends_on` takes ids, UUIDs or handles of tasks that must succeed first. When one of them
        fails or is cancelled, this task is cancelled. To pass results on, use `client.flows`.

        If this task was cancelled because one of those had failed, you can retry it once they have
        succeeded. An earlier retry raises Conflict.

        Raises:
            InvalidInput: The name, the arguments or an option is not valid.
            QueueFull: The queue is at its `max_backlog` or `max_bytes`.
            DuplicateTask: Another task holds the unique key, and either `on_duplicate` is "reject"
                or that task was cancelled and has not stopped yet. Also raised if the calling task
                holds the key, unless you have set `on_duplicate` to "return" (`own-unique-key`).
            TaskNotFound: A task in `depends_on` does not exist.
            ReadOnly: The fleet is in read-only mode.
            RedisFull: Redis has no memory left.
            NotReplicated: If too few replicas of Redis confirmed in time. Repeat
                the call with `id=error.ids[0]`.
            RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
        """
        if type(name) is HookedName:
            hooks = HookedCall(name, args, options)
            handle = self._enqueue_call(*hooks.before())
            hooks.after(handle)
        else:
            handle = self._enqueue_call(name, args, options)
        if inline.runner is not None:
            inline.runner.after_enqueue(self._engine)
        return handle

    def _enqueue_call(
        self, name: str, args: Mapping[str, Any] | None, options: Mapping[str, Any]
    ) -> TaskHandle[Any]:
        if "depends_on" in options:
            options = with_parent_ids(options)
        flush_earlier_output()
        resolved = self._catalog.resolve(name, options)
        with tracing.sending("enqueue", resolved.get("queue", "default"), name) as note:
            if "depends_on" in options:
                (result,) = self._enqueue_after([(name, args)], options)
            else:
                request = self._builder.build(name, args, resolved)
                result = self._enqueue(request, has_new_id=not resolved.get("id"))
            note([result])
        return TaskHandle(self, result)

    def _prepare(
        self, name: str, args: Mapping[str, Any], options: Mapping[str, Any]
    ) -> PreparedTask:
        """Validates and serializes a call to a task function, for `_enqueue_prepared`."""
        if "depends_on" in options:
            options = with_parent_ids(options)
        with tracing.sending("enqueue", options.get("queue", "default"), name) as note:
            if "depends_on" in options:
                with features.loading:
                    from coordq.work.flows._sync.dependencies import prepare
                request, delay_ms = prepare(self._builder, name, args, options)
            else:
                request, delay_ms = self._builder.build(name, args, options), 0
            blobs.check_size(self._engine.address, request.args, f"The arguments of task {name!r}")
            note([request])
        return PreparedTask(request, tuple(options.get("depends_on", ())), delay_ms)

    def _enqueue_prepared(self, task: PreparedTask) -> EnqueueResult:
        if not task.parents:
            return self._enqueue(task.request)
        with features.loading:
            from coordq.work.flows._sync.dependencies import enqueue_prepared
        checked = [(task.request, task.delay_ms)]
        (result,) = enqueue_prepared(self._engine, checked, list(task.parents))
        return result

    def _handle(self, enqueued: EnqueueResult) -> TaskHandle[Any]:
        return TaskHandle(self, enqueued)

    def _enqueue_after(
        self, items: Iterable[Item], options: Mapping[str, Any]
    ) -> builtins.list[EnqueueResult]:
        with features.loading:
            from coordq.work.flows._sync.dependencies import enqueue_after
        hooks = HookedBulk(self._handle)
        return enqueue_after(self._engine, self._builder, items, options, hooks)

    def _enqueue(self, request: TaskRequest, *, has_new_id: bool = False) -> EnqueueResult:
        call = outgoing([request], describe_task)
        if call and not call.positions:
            repeat: EnqueueResult = call.complete([], repeated_task)[0]
            return repeat
        # A dry run replays a handler without side effects, so skip the enqueue. This is not an
        # error: a handler may enqueue a task outside a step.
        if run := dry_run.current():
            run.skipped_tasks.add(request.id)
            return EnqueueResult(request.id)
        if reply_to := self._completions.get().subscription(request.id, is_new=has_new_id):
            request = TaskRequest(request.id, request.template, request.args, reply_to)
        try:
            if len(request.args) > PAYLOAD_MAX:
                request = blobs.store_args(self._engine, request)
            result = self._batcher.get().add(request)
            if result.no_room:
                result = self._enqueue_when_room(request)
        except NotReplicated as error:
            # Add the task ID to the error. The task may already be stored, so the caller needs this
            # ID to repeat the call without creating a duplicate.
            raise with_ids(error, [request.id]) from None
        enqueue.check_duplicate(request, result)
        if call:
            call.complete([result], repeated_task)
        return result

    def _enqueue_when_room(self, request: TaskRequest) -> EnqueueResult:
        """Enqueues a task whose queue was full, either waiting for room or raising QueueFull.

        Tasks with on_full="reject" are retried here individually, because rejecting them in a batch
        would fail the whole batch.
        """
        if self._shards > 1 or request.template.on_full != "reject":
            return operations.wait_for_room(self._engine, request)
        return self._engine.run(enqueue.enqueue(request, on_full="reject"))

    def enqueue_many(
        self, items: Iterable[Item], /, **options: Unpack[EnqueueOptionsDict]
    ) -> builtins.list[TaskHandle[Any]]:
        """Enqueues `(name, args)` or `(name, args, options)` items, in batches for each shard.

        Returns the handles in order. Items with an ordered or a unique key reach Redis in the order
        of the list.

        A batch has up to 500 items or 256 KiB. With on_full="reject", each batch is all or nothing,
        so other batches may be enqueued despite QueueFull. `depends_on` applies to all items, and
        each item is then sent as a separate batch.

        Raises the errors of `enqueue`. QueueFull and NotReplicated list the `ids` of all items in
        order. Repeat the call with each ID as its item's option `id`, and only the missing tasks
        are added.
        """
        task_name = None
        if tracing.tracer is not None:
            items = list(items)
            task_name = tracing.shared_task_name(items)
        flush_earlier_output()
        common = with_parent_ids(options) if "depends_on" in options else options
        with tracing.sending("enqueue", options.get("queue"), task_name) as note:
            if "depends_on" in common:
                results = self._enqueue_after(items, common)
            else:
                hooks = HookedBulk(self._handle)
                requests = self._build_many(items, common, hooks)
                try:
                    results = self._enqueue_in_batches(requests, hooks.on_reply)
                except NotReplicated as error:
                    raise with_ids(error, [request.id for request in requests]) from None
                except QueueFull as error:
                    raise with_task_ids(error, [request.id for request in requests]) from None
            note(results)
        if inline.runner is not None:
            inline.runner.after_enqueue(self._engine)
        return [TaskHandle(self, result) for result in results]

    def _build_many(
        self, items: Iterable[Item], common: Mapping[str, Any], hooks: HookedBulk
    ) -> builtins.list[TaskRequest]:
        requests: builtins.list[TaskRequest] = []
        # Cache the validated and encoded options, because most items have the same name and
        # options.
        templates: dict[object, TaskTemplate] = {}
        common_id = common.get("id")
        for name, args, own in split_items(items):
            if type(name) is HookedName:
                edited = hooks.before(len(requests), name, args, merge_options(common, own))
                requests.append(self._builder.build(*edited))
                continue
            key: object = (name, type(name), options_key(own) if own else None)
            try:
                template = templates.get(key)
            except TypeError:  # an option is not hashable, such as a mapping
                template = key = None
            if template is None:
                options = self._catalog.resolve(name, merge_options(common, own))
                options = with_current_tenant(options)
                filled = fill_keys(name, args, options)
                template = self._builder.template(name, filled)
                # Cache the encoded options only if `fill_keys` changed nothing. If it filled in a
                # placeholder, they contain this item's arguments, and would be wrong for other
                # items.
                if filled is options:
                    templates[key] = template
            requests.append(self._builder.request(template, args, own.get("id", common_id)))
        return requests

    def _enqueue_in_batches(
        self, requests: builtins.list[TaskRequest], on_reply: OnReply | None
    ) -> builtins.list[EnqueueResult]:
        if dry_run.current():
            return [self._enqueue(request) for request in requests]
        if call := outgoing(requests, describe_task):
            requests, on_reply = call.new(requests), call.renumbered(on_reply)
        for index, request in enumerate(requests):
            if len(request.args) > PAYLOAD_MAX:
                requests[index] = blobs.store_args(self._engine, request)
        results = operations.enqueue_in_batches(self._engine, requests, on_reply)
        return call.complete(results, repeated_task) if call else results

    # -- Waiting for task results ------------------------------------------------------------------

    def run(
        self,
        name: str,
        args: Mapping[str, Any] | None = None,
        /,
        *,
        wait_timeout: Duration | None = None,
        **options: Unpack[EnqueueOptionsDict],
    ) -> Any:
        """Enqueues a task and returns its result. Takes the same options as `enqueue`.

        Args:
            wait_timeout: Seconds to wait for the result. None means no limit.

        Raises:
            CoordqError: Any error that `enqueue` or `result` raises.
        """
        limit = arguments.timeout("wait_timeout", wait_timeout)
        refuse_wait_in_task(self._namespace, "task", repr(name))
        given: Mapping[str, Any] = options
        hooks = HookedCall(name, args, given) if type(name) is HookedName else None
        if hooks:
            name, args, given = hooks.before()
        resolved = self._catalog.resolve(name, given)
        # A task that blocks on another task of its own tenant can deadlock on the tenant's
        # concurrency limit. Check for that before enqueuing, so that a rejected call creates no
        # task.
        if own_tenant := waiting_tenant():
            tenant = with_tenant(resolved, own_tenant)["tenant"]
            check_tenant_permit(self._engine, f"task {name!r}", tenant)
        is_special = "depends_on" in given or given.get("id") or name in features.RESULT_READERS
        if is_special or inline.runner is not None:
            handle = self._enqueue_call(name, args, given)
            self._after_enqueue(handle, hooks)
            return handle.result(limit)
        reply_to = self._completions.get().reply_to
        with ExitStack() as stack:
            with tracing.sending("enqueue", resolved.get("queue", "default"), name) as note:
                request = self._builder.build(name, args, resolved, reply_to=reply_to)
                # The task may end before the enqueue returns, so the wait is registered first.
                wait = stack.enter_context(self._completions.get().expect(request.id))
                enqueued = self._enqueue(request)
                note([enqueued])
            if hooks:
                hooks.after(self._handle(enqueued))
            if enqueued.created and enqueued.id == request.id:
                try:
                    task = wait(limit)
                except WaitTimeout as error:
                    self._raise_if_held(request.id, error)
                    raise
                return blobs.load_value(self._engine, result_of(task))
        # No task was created, because an existing task holds the unique key. Wait for that task
        # instead.
        return self.result(enqueued.id, timeout=limit)

    def result(self, task_id: Id, *, timeout: Duration | None = None) -> Any:
        """Waits for the result of a task, up to `timeout` seconds. None means no limit.

        For a task that requests a verdict, returns the same value as `client.verdicts.get`.

        The result is plain JSON. The handler's own exception is never raised, but
        `TaskFailed.error` has its `type`, `message` and `traceback`.

        Raises:
            TaskFailed: The task has used up its attempts.
            TaskCancelled: The task was cancelled.
            WaitTimeout: The timeout has passed.
            TaskNotFound: There is no such task, or it has expired.
            CoordqError: It was called inside a task, where `ctx.wait_for` is the way to wait
                (`blocking-wait`).
        """
        task_id = queries.check_task_id(task_id)
        try:
            task = self._wait(task_id, timeout)
        except WaitTimeout as error:
            self._raise_if_held(task_id, error)
            raise
        result = result_of(task)
        if reader := features.RESULT_READERS.get(task.name):
            return getattr(self._client, reader).get(task_id)
        return blobs.load_value(self._engine, result)

    def _wait(self, task_id: str, timeout: Duration | None) -> Task:
        return self._completions.get().wait(task_id, arguments.timeout("timeout", timeout))

    def _raise_if_held(self, task_id: str, error: WaitTimeout) -> None:
        """Raises a more specific WaitTimeout if the task is held, since waiting will not help."""
        with features.loading:
            from coordq.work.tasks.listing.calls import get_records
        task = None
        # Use a short deadline and ignore errors, so that a Redis outage neither hides the original
        # WaitTimeout nor delays it for long.
        with suppress(CoordqError), skip_replica_wait():
            call = get_records(shard_of(task_id), [task_id], large=False)
            (task,) = self._engine.run(call, Deadline(HELD_CHECK_S))
        if task is not None and task.held:
            raise held_timeout(task_id) from error

    # -- Inspecting tasks --------------------------------------------------------------------------

    def get(self, task_id: Id, *, load_blobs: bool = True) -> Task:
        """Returns a current snapshot of a task.

        Args:
            load_blobs: False leaves arguments and results over 1 MiB as references to the blob
                store.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
            UnrecognizedData: This version of coordq cannot parse the stored task.
            BlobStoreUnavailable: The store for large values cannot be reached.
            InvalidSetting: A value is in a blob store, but none is configured (`no-blob-store`).
            CoordqError: A large value is missing from the blob store (`blob-lost`).
        """
        task = (self._engine.run(get_task(task_id))).task
        return blobs.load_task(self._engine, task, from_store=load_blobs)

    def why(self, task_id: Id) -> str:
        """Explains in a sentence why a task or a flow is not running.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
        """
        with features.loading:
            from coordq.work.explain._sync.api import explain_task
        return explain_task(self._engine, as_id(task_id))

    def deadlocks(self) -> builtins.list[Deadlock]:
        """Finds tasks that hold a permit or key needed by the task they are waiting for.

        Confirming a deadlock takes up to three seconds. The call is read-only.

        It also finds a cycle that leads through grandchildren, flows or unique keys, or in which
        several parents fill a limit together. Nothing is reported while another task that holds a
        permit can still end. A wait with a timeout counts as part of a deadlock until it times out.
        The search follows about 1,000 tasks, and 50 tasks of one batch. It does not see the waits
        of a thread that a handler has started without copying its context variables.
        """
        with features.loading:
            from coordq.work.explain._sync.wait_graph import find_deadlocks
        return find_deadlocks(self._engine)

    def steps(self, task_id: Id, *, load_blobs: bool = True) -> builtins.list[StepRecord]:
        """Returns the steps of a task that have ended or are being retried, oldest first.

        `load_blobs` and the errors are the same as for `get`. If a nearly full Redis has deleted
        the steps, this raises NotFound with the code `journal-deleted`.
        """
        task_id = queries.check_task_id(task_id)
        with features.loading:
            from coordq.work.journal._sync.api import get_steps

        return get_steps(self._engine, task_id, load_blobs=load_blobs)

    def resumes(self, task_id: Id) -> builtins.list[ResumeRecord]:
        """Returns a record of each `resume` call for a task, oldest first. Raises TaskNotFound."""
        with features.loading:
            from coordq.work.journal.resume._sync.api import get_resumes

        return get_resumes(self._engine, queries.check_task_id(task_id))

    def journal(self, task_id: Id, *, show_secrets: bool = False) -> SavedJournal:
        """Returns the data needed to replay a task with `coordq.testing.check_replay`.

        The task may be unfinished, or have ended. Values from the blob store are included.

        Args:
            show_secrets: If False, secret arguments are masked, even where they appear in step
                results. Other secrets in step results are never masked.

        Raises:
            Conflict: The task kept changing its state while it was read.
            CoordqError: Any error that `get` raises.
        """
        with features.loading:
            from coordq.work.journal._sync.export import export_journal

        journal = export_journal(self._engine, queries.check_task_id(task_id))
        return journal if show_secrets else journal._masked()  # noqa: SLF001 - it is ours

    def save_files(self, task_id: Id, folder: str | os.PathLike[str]) -> builtins.list[str]:
        """Writes the stored files of a task's workspace to a new folder.

        The task may be unfinished, or have ended. The folder lacks what is not stored: excluded
        files, and the files of the starting point that no step has changed. If the task has had
        several workspaces, the last one with changes is written.

        Stored files expire with the task, by default a day after it has succeeded. Neither the
        dashboard nor the HTTP API, MCP or A2A serves their contents, but an exported journal
        contains them.

        Returns:
            The sorted paths of the files and links, relative to the folder.

        Raises:
            NotFound: The task has no stored files, or a nearly full Redis has deleted them.
            InvalidInput: The folder exists, or cannot be created.
            OSError: A file cannot be written. The folder is then removed again.
            CoordqError: Any error that `get` raises.
        """
        with features.loading:
            from coordq.work.journal.workspaces._sync.api import save_files

        return save_files(self._engine, queries.check_task_id(task_id), folder)

    def children(self, task_id: Id) -> dict[str, str]:
        """Returns the ids of the tasks that a task has spawned, by key and in order.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
        """
        with features.loading:
            from coordq.work.journal._sync.api import get_children_in_order

        return get_children_in_order(self._engine, queries.check_task_id(task_id))

    def budgets(self, task_id: Id) -> builtins.list[Budget]:
        """Returns the budgets that a task counts against, outermost first. Raises TaskNotFound."""
        with features.loading:
            from coordq.work.tasks._sync import budgets

        return budgets.get_budgets(self._engine, self.get(task_id, load_blobs=False))

    def logs(self, task_id: Id) -> builtins.list[str]:
        """Returns a task's last 1,000 log lines, oldest first. Logs are kept for a day."""
        task_id = queries.check_task_id(task_id)
        shard = shard_of(task_id)
        key = keys.log(keys.root(self._namespace, shard), task_id)
        return builtins.list(self._engine.execute_text(shard, "LRANGE", key, 0, -1))

    def progress(self, task_id: Id) -> dict[str, Any] | None:
        """Returns {"done", "total", "message", "fraction"}, or None before the first report."""
        return (self.get(task_id, load_blobs=False)).progress

    def follow(self, task_id: Id, *, timeout: Duration | None = None) -> Iterator[Task]:
        """Yields a task now, and whenever its state, attempt, wait or progress has changed.

        The last snapshot shows the ended task with its `result` or `error`. All tasks that a client
        follows are read together, on one connection per shard, up to five times a second, so
        changes between two reads may be missed. Large arguments and the position in the queue are
        not read.

        Args:
            timeout: Seconds for the whole stream, checked after each read. None means no limit.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
            WaitTimeout: The timeout has passed.
            UnrecognizedData: This version of coordq cannot parse the stored task.
            RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
            CoordqError: It was called inside a task, where `ctx.wait_for` is the way to wait
                (`blocking-wait`).
        """
        task_id = queries.check_task_id(task_id)
        return self._poller.follow(task_id, arguments.timeout("timeout", timeout))

    def stream(
        self,
        task_id: Id,
        *,
        after: str | None = None,
        children: bool = False,
        timeout: Duration | None = None,
    ) -> Iterator[OutputItem]:
        """Yields the values a task passes to `ctx.emit`, then an item for the task's outcome.

        The stream stays open while the task waits or is retried. A task keeps the latest 8 MiB of
        its output until its result expires, and a nearly full Redis deletes the output of succeeded
        tasks earlier. If a failover loses chunks that a reader has already received, the reader
        gets a drop, and then the output from the start. With `children`, the stream has only chunks
        and drops before its end, and new items come as they arrive.

        Args:
            task_id: The task.
            after: The `cursor` of the last item already received. By default, reading starts at the
                beginning.
            children: Include the output of the task's descendants, and continue until they have
                ended too. Stored items come in the order in which they were emitted.
            timeout: Seconds for the whole stream. None means no limit. Without `children`, a task
                that has ended by then is read to its end.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
            NotFound: The output is no longer kept (`output-lost`).
            InvalidInput: `after` is not a cursor (`invalid-cursor`).
            WaitTimeout: The timeout has passed.
            RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
            CoordqError: It was called inside a task, where `ctx.wait_for` is the way to wait
                (`blocking-wait`).
        """
        from coordq.work.journal.output.reader import OutputReader

        task_id = queries.check_task_id(task_id)
        check_shards_exist([task_id], self._shards)
        streams = self._output_streams()
        reader = OutputReader(streams.watchers, task_id, after or "", children=children)
        return streams.read(reader, arguments.timeout("timeout", timeout))

    def _output_streams(self) -> OutputStreams:
        """Returns the readers' shared connections, which the streams of jobs use too."""
        from coordq.work.journal.output._sync.streams import OutputStreams

        if (streams := self._streams.get("output")) is None:
            streams = self._streams.setdefault("output", OutputStreams(self._engine))
        return streams

    # -- Listing, counting and cancelling tasks ----------------------------------------------------

    def _search(self, wanted: Selection, *, ended: bool = True) -> TaskSearch:
        # Imported lazily so that a process that only enqueues starts faster.
        with features.loading:
            from coordq.work.tasks.listing._sync.search import TaskSearch

        return TaskSearch(self._engine, wanted, ended=ended)

    def list(
        self,
        *,
        state: TaskState | str | None = None,
        limit: int = 100,
        cursor: str | None = None,
        max_scanned: int | None = None,
        large_results: bool = True,
        where: Callable[[Task], bool] | None = None,
        **filters: Unpack[Filters],
    ) -> TaskPage:
        """Returns a page of the tasks that match all given filters.

        Tasks that have ended come newest first, and scheduled ones in the order in which they are
        due. The others come newest first within each queue or flow. Without `state`, the states
        share each page equally, and the page is sorted by state.

        Succeeded and cancelled tasks come from `client.history`. Once their `result_ttl` is over,
        `expired` is true, and they have no arguments and no result.

        A page never contains duplicates, but the pages are not a snapshot: a task that changes its
        state meanwhile can be missing, or be on two pages. Values in the blob store are not loaded.

        Pass `cursor=page.cursor` with the same filters for the next page, until the cursor is None.
        With `max_scanned`, a page can be empty although more tasks follow. Filters have no index,
        so a search through a large backlog can be slow. The failed tasks are only the dead letters
        that still exist.

        Args:
            state: only tasks in this state. "held" selects tasks with `Task.held` set, which are
                sorted and filtered by the time they were first held. "retrying" selects the
                scheduled tasks that wait for a retry after an error.
            limit: the maximum number of tasks on a page.
            cursor: the `cursor` of the previous page, which had the same filters.
            max_scanned: stop after scanning about this many entries, and return a short page
                with a cursor. Default: search until the page is full or the end is reached.
            large_results: if False, results of about 16 KiB or more are not read, and are None.
            where: a function that returns whether to list a task. It is called at least once for
                each task that passes the other filters, so use `max_scanned` in a large backlog.
                The task has its unmasked `args`, or None if they have expired or were deleted.
            **filters: `queue`, `name` and `tenant` select by these names. `since` (inclusive) and
                `until` (exclusive) select by when a task entered its state, as an aware datetime
                or as seconds since 1970.

        Raises:
            InvalidOption: If a state, a number or a time is not valid.
            InvalidInput: If a name (invalid-name) or the cursor (invalid-cursor) is not valid.
        """
        search = self._search(select(state, **filters))
        search.large_results = large_results
        search.where = where
        return search.page(limit, cursor, max_scanned)

    def count(
        self,
        *,
        state: TaskState | str | None = None,
        max_scanned: int | None = COUNT_MAX,
        **filters: Unpack[Filters],
    ) -> TaskCount:
        """Counts the matching tasks. The filters and errors are the same as for `list`.

        Scans about `max_scanned` entries, or all entries if it is None. If the scan stops early,
        the count is a lower bound and its `exact` attribute is False.
        """
        search = self._search(select(state, **filters))
        return TaskCount(len(search.rows(max_scanned)), exact=search.is_exhausted)

    def unfinished_ids(
        self, *, state: TaskState | str | None = None, **filters: Unpack[Filters]
    ) -> builtins.list[str]:
        """Returns the IDs of the unfinished tasks that match the filters of `list`.

        Pass them to `cancel_many` once a person has confirmed their number. Tasks that run `on_end`
        callbacks are left out unless you filter by their queue.

        A task that arrives later is not selected. Every bulk action selects its tasks first in this
        way, which takes about 200 MB of the caller's memory for a million tasks.
        """
        wanted = select(state, **filters)
        asked_ms = created_ms(new_id())
        spared = "" if wanted.queue == END_NOTICE.QUEUE else END_NOTICE.NAME
        ids = dict.fromkeys(self._search(wanted, ended=False).ids(except_name=spared))
        # A pass can miss a task that moves between two indexes, as in a retry. With a filter by
        # state, another pass would instead add the tasks that have only now entered that state.
        for _ in range(0 if state else FURTHER_PASSES):
            found = self._search(wanted, ended=False).ids(except_name=spared)
            missed = [one for one in found if one not in ids and created_ms(one) <= asked_ms]
            if not missed:
                break
            ids |= dict.fromkeys(missed)
        return builtins.list(ids)

    def cancel_many(
        self,
        *ids: Id,
        state: TaskState | str | None = None,
        reason: str = "cancelled by request",
        force: bool = False,
        **filters: Unpack[Filters],
    ) -> int:
        """Cancels the given tasks, or those that `unfinished_ids` finds now, as `cancel` does.

        A selected task is cancelled even if its state has changed since, unless it has ended.
        Returns the number of cancelled tasks, including running tasks whose workers were asked to
        stop them. Raises InvalidOption unless either IDs or filters are given.
        """
        reason = check_is_text("reason", reason)
        if bool(ids) == (select(state, **filters) != Selection()):
            raise InvalidOption(
                "Which tasks? Give either ids or a filter, such as a queue.", option="state"
            )
        given = builtins.list(dict.fromkeys(map(queries.check_task_id, ids)))
        cancelled = 0
        for task_id in given or self.unfinished_ids(state=state, **filters):
            with suppress(TaskNotFound, UnrecognizedData):
                result = self._cancel(task_id, reason, force=force)
                cancelled += result.requested or result.state is TaskState.CANCELLED
        return cancelled

    def cancel(
        self, task_id: Id, *, reason: str = "cancelled by request", force: bool = False
    ) -> Cancellation:
        """Cancels a waiting task, or asks the worker of a running one to stop it.

        The task's descendants are cancelled too, even if the task itself has failed, unless they
        were spawned as detached. `client.jobs` cancels all that a task has caused.
        A task with stored steps ends only when a worker has replayed it for its clean-up steps.

        Until its record expires, `retry` starts a cancelled task again, which is a way to pause and
        resume it. Retrying a cancelled parent also restarts its cancelled children, but any task
        that has run clean-up steps fails instead.

        **Clean-up steps** are the steps with `cleanup=True`, and those that are called while an
        error or the cancellation is being handled. That includes the functions that an `except`
        block calls, and the asyncio tasks and threads that it starts. A slow fallback therefore
        belongs after the block.

        A running step with `cleanup=True` is allowed to finish, whereas a cancellation interrupts
        other clean-up steps, which then run again. They are stored and retried like other steps,
        and share 30 seconds in each run, of which `ctx.remaining()` returns the rest. Enqueue
        longer work with `ctx.client` in a step. After a total timeout or the timeout of the last
        attempt, each step gets a single attempt.

        A step with a plain function cannot be interrupted, even in an async handler. The clean-up
        steps spend up to 10 of their 30 seconds waiting for it, so a longer function should check
        for cancellation. A sync handler has to wait for its own threads, as
        `with ThreadPoolExecutor()` does, or the task can end before they have run their clean-up
        steps.

        **A task that is not running** is `ready`, with `cancel_requested` set, until a worker has
        replayed it. Code outside steps runs as in any replay, for up to 30 seconds. If its last
        wait was answered before the cancellation, and the handler returns without a new step, spawn
        or wait, the task succeeds. A task without stored steps is cancelled at once, unless its
        wait has passed through a `finally` block with a step, or its run still waits in memory.

        The clean-up run needs a worker, a queue that is not paused, and room in the task's limits.
        It is repeated if an error outside steps ends the replay early. After five minutes without
        such a run, the task ends, and its error says that it has not cleaned up. So does the error
        of a task that was purged or shed.

        **With `force`**, the task's limits and unique key are freed at once, and the error says
        that it has not cleaned up. This also works for a task that is already waiting for its
        clean-up, for filters and for flows, and is called "End now" in the dashboard. A running RQ
        job is only asked to stop.

        Args:
            task_id: The task.
            reason: The explanation to store in the task's error.
            force: End the task now, without its clean-up steps, and without waiting for a running
                handler to stop. Its children still clean up.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
        """
        task_id = queries.check_task_id(task_id)
        return self._cancel(task_id, check_is_text("reason", reason), force=force)

    def _cancel(self, task_id: str, reason: str, *, force: bool) -> Cancellation:
        first_page = cancel_first_page(task_id, reason=reason, force=force)
        cancellation, more = self._engine.run(first_page)
        if more:
            operations.continue_cancellation(self._engine, shard_of(task_id))
        if self._shards > 1:
            with suppress(RedisUnreachable):
                flush_outboxes(self._engine, shard_of(task_id))
        return cancellation

    # -- Purging results, and resuming, retrying and claiming tasks --------------------------------

    def purge_results(
        self,
        *,
        queue: str | None = None,
        name: str | None = None,
        older_than: Duration = 0,
        until: datetime | float | None = None,
    ) -> int:
        """Deletes succeeded and cancelled tasks now, instead of after their `result_ttl`.

        Their results, arguments and steps are deleted with them. Dead letters and the history stay.
        A task whose result another task still needs is deleted once it is no longer needed. Without
        `queue` and `name`, ended flows are deleted too, except failed ones that have a dead letter.

        Args:
            queue: Only tasks of this queue.
            name: Only tasks of this name.
            older_than: Only tasks that ended at least this long ago, in seconds or as "1h".
            until: Only tasks that ended before this time, as in `list`.

        Returns:
            How many tasks were deleted now.

        Raises:
            InvalidInput: A value is not valid.
            RedisAccessDenied: The Redis user may not run SCAN, which requires the admin role.
        """
        with features.loading:
            from coordq.work.tasks.calls.maintenance import purge_results
        queue = "" if queue is None else check_name("queue", queue)
        name = "" if name is None else check_name("task", name)
        age_ms = round(1000 * to_seconds("older_than", older_than))
        last_ms = select(until=until).until_ms - 1
        calls = []
        for shard in range(self._shards):
            before_ms = min(last_ms, self._engine.now_ms(shard) - age_ms)
            calls.append(purge_results(shard, queue=queue, name=name, before_ms=before_ms))
        deleted = 0
        for call in calls:
            deleted += self._engine.run(call)
        return deleted

    def preview_resume(self, task_id: Id) -> ResumePreview:
        """Returns the stored outcomes that `resume` would skip. Raises the same errors."""
        with features.loading:
            from coordq.work.journal.resume._sync.api import plan_resume
        details = self._engine.run(get_task(task_id))
        return (plan_resume(self._engine, details.task)).preview

    def resume(self, task_id: Id, *, by: str = "", expected_digest: str | None = None) -> Task:
        """Resumes a task that is held because the current code does not match its journal.

        After the first mismatch, the new code still receives each stored outcome that it asks for.
        All other outcomes are skipped, even a rejected approval, so check `preview_resume` first.
        The task keeps its attempts and its timeouts. If a worker is currently replaying the task,
        the call waits up to 10 seconds.

        A step whose stored result no longer matches its type runs again.

        Args:
            by: The name of the person who made the decision. It is stored with the task; see
                `resumes`.
            expected_digest: The `digest` from `preview_resume`. Pass it to ensure that only the
                outcomes shown in the preview are skipped.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
            Conflict: The task is not held, a worker is still replaying it, or the digest does not
                match.
            InvalidInput: `by` is not a string of at most 100 characters.
        """
        with features.loading:
            from coordq.work.journal.resume._sync.api import resume

        task_id = queries.check_task_id(task_id)
        resume(self._engine, task_id, by=by, digest=expected_digest)
        return self.get(task_id, load_blobs=False)

    def preview_retry(self, task_id: Id, *, from_step: str) -> RewindPreview:
        """Describes what `retry` would do with this `from_step`. Raises the same errors."""
        with features.loading:
            from coordq.work.journal.rewind._sync.api import plan_rewind
        return (plan_rewind(self._client, as_id(task_id), from_step)).preview

    def retry(
        self,
        task_id: Id,
        *,
        budget: float | None = None,
        from_step: str | None = None,
        expected_version: int | None = None,
        current_options: bool = False,
    ) -> Task:
        """Makes a failed, cancelled or scheduled task ready now.

        Retrying a node also resumes its failed flow. A warning is logged if the flow cannot resume
        immediately, or if the task would repeat its error without `from_step`. Without `from_step`
        and `current_options`, a held task is only tried again, and keeps its attempts and timeouts.

        With `from_step`, the task is rewound. `coordq.RewindPreview` says what a rewind drops, and
        when it is rejected.

        Args:
            budget: A new cap for the task's budget, in any state of the task. Descendants that a
                budget has stopped are retried too.
            from_step: Runs this step again, and what began after it: "draft", or "draft#2" if
                several steps have that key. The task must be held or have ended, and may have
                succeeded. Children that were spawned after the step are cancelled first.
            expected_version: With `from_step`, the `version` from `preview_retry`.
            current_options: Gives the task the `timeout`, `total_timeout`, `expires`,
                `max_attempts` and `backoff` that it declares now. They replace even the values that
                its caller had set. Otherwise it keeps the options with which it was enqueued.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
            Conflict: The task has the wrong state or version, it never started and its parents have
                not succeeded, or a later call of its unique key has superseded it. With
                `from_step`, also if another task or a flow has used its outcome.
            DuplicateTask: Another task holds its unique key.
            QueueFull: Its queue is at its `max_backlog` or `max_bytes`.
            NotFound: With `current_options`, no worker has declared the task (`unknown-task`).
            InvalidOption: `budget` is given, but the task has no budget of its own; or `from_step`
                does not name exactly one step.
        """
        with features.loading:
            from coordq.work.journal.rewind._sync.api import read_advice, rewind
            from coordq.work.tasks._sync import budgets
            from coordq.work.tasks.dead_letters._sync.requeue import (
                read_option_changes,
                requeue_one,
            )
            from coordq.work.tasks.dead_letters.calls import RETRYABLE, check_requeue, requeue_tasks
            from coordq.work.tasks.listing._sync.search import read_specs

        task_id = queries.check_task_id(task_id)
        changes = {}
        if current_options:
            tasks = read_specs(self._engine, [task_id])
            changes = read_option_changes(self._engine, tasks.values())
        if from_step is not None:
            rewind(
                self._client,
                task_id,
                from_step,
                version=expected_version,
                budget=budget,
                changes=changes.get(task_id, ""),
            )
            return self.get(task_id, load_blobs=False)
        if expected_version is not None:
            raise InvalidOption("expected_version needs from_step.", option="expected_version")
        if advice := read_advice(self._engine, task_id):
            _log.warning("Task %s may only fail again. %s", task_id, advice)
        on_full = "wait"
        if budget is not None:
            requeue_one(self._engine, task_id, partial(check_requeue, states=RETRYABLE))
            # Requeue this task even if the queue is full. `set_budget` requeues the task's
            # descendants first, and they may take the remaining room.
            on_full = "force"
            task = self.get(task_id, load_blobs=False)
            budgets.set_budget(self._engine, task, budget)
            self._client.bus.dead_letters._requeue_over_budget(task_id)  # noqa: SLF001 - internal API
        make_call = partial(requeue_tasks, on_full=on_full, changes=changes)
        answer = requeue_one(self._engine, task_id, make_call)
        if answer in {"missing", "foreign"}:
            with suppress(FlowNotFound):
                with features.loading:
                    from coordq.work.flows._sync.lookup import get_flow_view
                flow = get_flow_view(self._engine, task_id, nodes=False)
                raise TaskNotFound(
                    f"{task_id} is flow {flow.name!r}, not a task: use `client.flows.retry`.",
                    id=task_id,
                    flow=flow.name,
                )
            error = TaskNotFound(f"There is no task {task_id} that could be retried.", id=task_id)
            raise self._engine.loss_detector.explain(error)
        if answer != "ok" and budget is None:
            raise Conflict(
                f"Task {task_id} is {answer}: only failed, cancelled or scheduled ones can be "
                "retried.",
                id=task_id,
                state=answer,
            )
        return self.get(task_id, load_blobs=False)

    @overload
    def claim(self, task_id: Id, *, expected_version: int | None = None, me: str) -> TaskClaim: ...

    @overload
    def claim(
        self,
        *,
        me: str,
        role: str = "",
        capabilities: Collection[str] = (),
        names: Collection[str] | None = None,
        allow_declared: Collection[str] | None = None,
        queues: Collection[str] | None = None,
        lease: Duration = CLAIM_LEASE_S,
        wait: Duration | None = 0,
    ) -> ClaimedTask | None: ...

    def claim(
        self,
        task_id: Id | EllipsisType = ...,
        *,
        expected_version: int | None = None,
        me: str,
        role: str = "",
        capabilities: Collection[str] = (),
        names: Collection[str] | None = None,
        allow_declared: Collection[str] | None = None,
        queues: Collection[str] | None = None,
        lease: Duration = CLAIM_LEASE_S,
        wait: Duration | None = 0,
    ) -> TaskClaim | ClaimedTask | None:
        """Claims one task, which the caller then runs itself, without a worker.

        Without `task_id` it returns the most urgent matching task, or None if none may start.
        With `task_id` it claims that task for 10 seconds. Continue with `claimed(claim.key)`.

        Checkpoints and child tasks need a worker. A task counts as declared up to half a second
        after the first worker declares it. If the claiming program is killed, its last moments are
        missing from its statistics.

        Args:
            expected_version: Raise Conflict unless the task still has this version.
            me: The name of the agent, by which its statistics are kept.
            role: The role of the agent.
            capabilities: The agent's capabilities. A task matches if it requires no other role or
                capability.
            names: Only tasks of these names. Without them, an agent with a role or capabilities
                takes only tasks that require at least one of them. An agent with neither takes any
                task of its queues that workers do not declare.
            allow_declared: Task names that may be claimed even though workers declare them, where
                `*` matches any string. By default, the names in `names`. A task that a worker has
                begun is never claimed.
            queues: The queues to claim from, in order of preference. By default the queue
                "default".
            lease: Seconds without a heartbeat before the task returns to its queue, from 0.1
                seconds to 12 hours.
            wait: Seconds to wait for a task. None means no limit.

        Raises:
            InvalidInput: A name, an option or a time is not valid, or `names` or `queues` is empty.
            Conflict: The task with `task_id` is not free, has another version or assignee, or was
                begun by a worker.
            TaskNotFound: There is no such task, or it has expired.
        """
        if isinstance(task_id, EllipsisType):
            if expected_version is not None:
                raise InvalidOption("expected_version needs a task_id.", option="expected_version")
            fit = {"role": role, "capabilities": capabilities, "names": names, "queues": queues}
            with features.loading:
                from coordq.work.claims._sync.api import claim_task
            return claim_task(
                self._client, me, wait, lease=lease, allow_declared=allow_declared, **fit
            )
        has_filter = role or capabilities or names or queues or allow_declared
        if has_filter or (lease, wait) != (CLAIM_LEASE_S, 0):
            raise InvalidOption(
                "A claim by task_id takes only `me` and `expected_version`.", option="task_id"
            )
        task_id = queries.check_task_id(task_id)
        version = -1 if expected_version is None else whole("expected_version", expected_version)
        arguments.claimant(me)
        call = claim.claim_one(task_id, version=version, claimant=me, nonce=uuid4().hex)
        return claim.as_task_claim(self._engine.run(call))

    def claimed(self, token: str, *, me: str = "") -> ClaimedTask:
        """Returns a task claimed earlier, possibly by another process, and renews its lease.

        Args:
            token: The claimed task's token, or the `key` of a claim made by task ID.
            me: If given, a claim that belongs to a different agent is rejected and not renewed.

        Raises:
            InvalidOption: An option is not valid.
            Refused: The claim belongs to another agent (`permission-denied`).
            StaleClaim: The claim has ended, or the task has been claimed again.
        """
        with features.loading:
            from coordq.work.claims._sync.api import resume_claim
        return resume_claim(self._client, token, check_is_text("me", me))

    # -- Approving and signalling tasks ------------------------------------------------------------

    def approvals(self, task_id: Id = "") -> builtins.list[ApprovalRequest]:
        """Returns the pending approvals, oldest first.

        `task_id` selects one task or flow. If that has started a job, the approvals of the job's
        other tasks are included, so answer each request with its own `task_id`.
        """
        task_id = as_id(task_id)
        requests = operations.list_approvals(self._engine, task_id)
        if not task_id:
            return requests
        with features.loading:
            from coordq.work.flows._sync.approvals import list_flow_approvals
            from coordq.work.jobs._sync.members import list_member_approvals
        requests = requests or list_flow_approvals(self._engine, task_id)
        requests += list_member_approvals(self._engine, task_id)
        distinct = {(request.task_id, request.id): request for request in requests}
        return sorted(distinct.values(), key=lambda request: request.since_ms)

    def approve(
        self,
        task_id: Id,
        node: str = "",
        *,
        by: str = "",
        note: str = "",
        value: Any = None,
        key: str = "",
        request: str = "",
    ) -> None:
        """Approves a task's pending approval request, so that the task continues.

        The first answer decides, and a later one raises Conflict. `by` is recorded as you give it,
        so your application has to check who may approve. If several approvals are open, the answer
        has to name its `key` or its `request`. A task that has used dozens of keys always needs the
        `request`.

        Args:
            task_id: The task ID, or a flow ID together with the name of a `node`.
            value: The value that the task receives.
            key: The approval to answer. "deploy#2" matches only the handler's second approval with
                the key "deploy". By default, the currently pending approval is answered.
            request: The `id` of the request from `approvals()` that the person has seen. It is
                required from the task's second approval on, unless `key` is new in this task.

        Raises:
            TaskNotFound: There is no such task, or it has expired.
            FlowNotFound: There is no such flow, or it has expired.
            Conflict: The task has no pending approval, none matches `key` or `request`, or
                `request` is required.
        """
        answer = {"by": by, "note": note, "value": value, "key": key, "request": request}
        with features.loading:
            from coordq.work.flows._sync.approvals import answer as answer_approval
        answer_approval(self._engine, as_id(task_id), node, approved=True, **answer)

    def reject(
        self,
        task_id: Id,
        node: str = "",
        *,
        by: str = "",
        note: str = "",
        key: str = "",
        request: str = "",
    ) -> None:
        """Rejects a pending approval request. A flow node fails; a handler gets ApprovalRejected.

        The arguments and errors are the same as for `approve`.
        """
        with features.loading:
            from coordq.work.flows._sync.approvals import answer as answer_approval
        answer = {"by": by, "note": note, "key": key, "request": request}
        answer_approval(self._engine, as_id(task_id), node, approved=False, **answer)

    def signal(self, name: str, value: Any = None, *, ttl: Duration | None = None) -> int:
        """Sends a signal to all tasks that wait for it. Returns how many were woken.

        To reach only one task, such as a chat, use `signal_with_start`.

        Without a `ttl`, the newest 1,000 signals of one name that have woken nobody are kept. A
        child task counts as existing since its parent was enqueued. With a `ttl`, a signal is kept
        even if it has woken a task, and also reaches tasks that are enqueued later. `ttl=0` reaches
        only the tasks that are waiting.

        Args:
            value: JSON that the tasks receive.
            ttl: Seconds for which the signal is kept for the later waits of any task, or 0. By
                default, a signal that wakes nobody is kept for a day, for the tasks that already
                exist. Each task receives each kept signal once, oldest first.

        Raises:
            Conflict: With a `ttl`, 1,000 signals of that name are kept already.
            RedisFull: Without a `ttl`, the signal woke nobody, and there is no room to keep it.
        """
        with features.loading:
            from coordq.work.tasks._sync.signals import send_signal
        return send_signal(self._engine, name, value, ttl=ttl, nonce=new_id())

    def signal_with_start(
        self, task: Item, name: str, value: Any = None, *, idempotency_key: str | None = None
    ) -> TaskHandle[Any]:
        """Sends a signal to the task that holds a unique key, enqueuing the task if necessary.

        The signal is kept until the task waits for its name. Each signal goes to exactly one wait,
        in the order of arrival. If the handler returns first, the task starts again with the
        arguments of the last call, as after `ctx.continue_as_new`. If the task fails, unread
        signals wait for its retry or for the next signal. If it is cancelled, they are cancelled
        with it.

        A signal is read when a wait gets it. It then moves to the task's journal, so a retry or a
        replay gets the same signal at the same wait. Until then it is stored with the task, and
        does not expire. `coordq show`, `coordq why` and `Task.unread_signals` say how many are
        unread. A task that starts again for a late signal keeps its ID, and its result is that of
        its last round.

        If a handler that was started for signals returns without reading any, the task becomes a
        dead letter with the reason `unread-signals`. The usual cause is a misspelled name. No later
        task gets these signals.

        Any other dead letter keeps its unread signals, even after `expires` or `total_timeout`, and
        they are deleted with it. A retry continues with the signal at which the task failed. If
        another signal comes first, it starts a new task, which takes over the unread ones in their
        order, but not the one that had failed.

        The unread signals of a cancelled task do not go to the next task, but are kept for a retry
        as long as its record. While a task is stopping or cleaning up, wait for its end and send
        the signal again. A rewind keeps the unread signals, but does not deliver again those that
        were read after its step. Its preview shows them, and `coordq task journal` has their whole
        values.

        When the client repeats a call whose reply was lost, no second signal is sent. In a task,
        make the call in a separate step, with `idempotency_key=ctx.idempotency_key`. In a Django
        transaction, use `transaction.on_commit`, since the call sends at once.

        Args:
            task: `chat.item(...)`, `(name, args)` or `(name, args, options)`. It needs the option
                `unique`, whose key belongs to the task's name and tenant.
            name: The name of the signal, for `ctx.wait_signal` or `ctx.wait_first`.
            value: JSON that the wait returns, up to 64 KiB.
            idempotency_key: A deduplication key, such as a message ID. For a day, calls with the
                same idempotency key and unique key send nothing. Required inside a handler.

        Returns:
            The handle of the task that got the signal. `created` says whether this call started it.

        Raises:
            InvalidOption: The task has no unique key, or it has `unique_for`, `on_duplicate`, `id`,
                `depends_on` or `on_full="shed"`.
            InvalidInput: The idempotency key was used for another name or value (`id-conflict`).
            PayloadTooLarge: The value is too large, or the arguments have more than 1 MiB.
            Conflict: The task has 1,000 unread signals, or is stopping after a cancel or its total
                timeout. Nothing was sent.
            CoordqError: Any error that `enqueue` raises. After RedisUnreachable or NotReplicated,
                repeat the call with the same idempotency key.
        """
        with features.loading:
            from coordq.work.tasks.calls import signal_with_start as calls

        signal = calls.make_signal(name, value, idempotency_key)
        task_name, args, options = calls.split_receiver(task)
        hooks = HookedCall(task_name, args, options) if type(task_name) is HookedName else None
        if hooks:
            task_name, args, options = hooks.before()
        resolved = self._catalog.resolve(task_name, options)
        calls.check_receiver_options(resolved)
        # A task may send a signal to itself, by giving its own unique key. By default, that would
        # raise DuplicateTask, so ask for the existing task to be returned instead.
        resolved = {**resolved, "on_duplicate": "return"}
        with tracing.sending("enqueue", resolved.get("queue", "default"), task_name) as note:
            request = self._builder.build(task_name, args, resolved)
            make_call = partial(calls.signal_with_start, signal)
            result = operations.enqueue(self._engine, request, make_call)
            note([result])
        handle = self._handle(result)
        self._after_enqueue(handle, hooks)
        return handle

    def _after_enqueue(self, handle: TaskHandle[Any], hooks: HookedCall | None) -> None:
        if hooks:
            hooks.after(handle)
        if inline.runner is not None:
            inline.runner.after_enqueue(self._engine)

    def close(self) -> None:
        """Flushes pending enqueues and stops waiting for results."""
        self._catalog.wait_for_requests()
        self._batcher.close()
        self._completions.close()
        if streams := self._streams.get("output"):
            streams.close()
