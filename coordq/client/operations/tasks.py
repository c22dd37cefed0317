"""Operations on tasks of more than one step, shared by both clients."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, TypeVar

from coordq.blocking_waits import waiting
from coordq.client import arguments
from coordq.client.across_shards import flush_outboxes
from coordq.client.batch_calls import BatchCalls
from coordq.client.operations import shared_backlog
from coordq.client.operations.operation import BLOCK_S, PAGE, Operation, RedisCommand
from coordq.clock import monotonic
from coordq.engine import keys
from coordq.engine.call import Call, blocking
from coordq.errors import RedisUnreachable
from coordq.ids import shard_of
from coordq.number_validation import whole
from coordq.work import enqueue as enqueue_calls
from coordq.work import queries
from coordq.work.cancel import Cancellation, cancel_first_page
from coordq.work.enqueue import BULK_MAX, EnqueueResult, TaskRequest
from coordq.work.options import BatchKey
from coordq.work.promote import PromoteResult, promote_due
from coordq.work.task import Task, TaskState

T = TypeVar("T")
MakeCall = Callable[..., Call[EnqueueResult]]
"""Makes the call for a request, and takes `on_full`, as `coordq.work.enqueue.enqueue` does."""
CANCEL_PAGES_MAX: Final = 1000
BATCH_BYTES: Final = 1024 * 1024
LIST_ORDER: Final = (
    TaskState.RUNNING,
    TaskState.SUSPENDED,
    TaskState.READY,
    TaskState.SCHEDULED,
    TaskState.WAITING,
    TaskState.FAILED,
    TaskState.SUCCEEDED,
    TaskState.CANCELLED,
)


def batches(requests: Sequence[TaskRequest], shards: int) -> list[tuple[str, list[int]]]:
    """Returns which requests share a call, as mode and positions.

    A call has at most 500 requests and about 1 MiB.
    """
    done: list[tuple[str, list[int]]] = []
    open_: dict[tuple[int, str, BatchKey], list[int]] = {}
    sizes: dict[tuple[int, str, BatchKey], int] = {}
    template, key = None, (0, "", (False, False))
    for at, request in enumerate(requests):
        if (
            shards > 1 or request.template is not template
        ):  # most bulks share one template, on one shard
            template = request.template
            shard = 0 if shards == 1 else shard_of(request.id)
            key = shard, template.on_full, template.batch_key
        places = open_.get(key)
        if places is None or len(places) == BULK_MAX or sizes[key] > BATCH_BYTES:
            places = open_[key] = []
            sizes[key] = 0
            done.append((key[1], places))
        places.append(at)
        sizes[key] += len(request.args)
    return done


# -- enqueue -----------------------------------------------------------------------------------


class EnqueueCalls(BatchCalls[TaskRequest, EnqueueResult]):
    """The calls that enqueue tasks: those of a shard, mode and durability share one."""

    def lane(self, request: TaskRequest) -> tuple[int, str, BatchKey]:
        """Returns shard, mode and durability."""
        template = request.template
        return shard_of(request.id), _shared_mode(template.on_full), template.batch_key

    def size(self, request: TaskRequest) -> int:
        """Returns the size of the arguments."""
        return len(request.args)

    def one(self, request: TaskRequest) -> Call[EnqueueResult]:
        """Enqueues one task."""
        return enqueue_calls.enqueue(request)

    def many(self, requests: Sequence[TaskRequest]) -> Call[list[EnqueueResult]]:
        """Enqueues tasks of one lane."""
        return enqueue_calls.enqueue_many(
            requests, on_full=_shared_mode(requests[0].template.on_full)
        )


def _shared_mode(on_full: str) -> str:
    """Tasks to be rejected travel with those that wait: each is then refused by itself."""
    return "wait" if on_full == "reject" else on_full


def wait_for_room(
    namespace: str, shards: int, request: TaskRequest, make_call: MakeCall = enqueue_calls.enqueue
) -> Operation[EnqueueResult]:
    """Enqueues a task as soon as its full queue has room. Raises QueueFull after its timeout."""
    if shards > 1:
        return (yield from shared_backlog.enqueue_one(namespace, shards, request, make_call))
    deadline = monotonic() + request.template.on_full_timeout_s
    shard = shard_of(request.id)
    space = keys.space(keys.root(namespace, shard), request.template.spec.queue)
    with waiting(request.template.spec.queue):
        while True:
            left = deadline - monotonic()
            if left <= 0:
                last: EnqueueResult = yield make_call(request, on_full="reject")
                return last
            block = min(left, BLOCK_S)
            yield RedisCommand(shard, ("BLPOP", space, blocking(block)), timeout_s=block)
            result: EnqueueResult = yield make_call(request)
            if not result.no_room:
                return result


def enqueue_when_room(
    namespace: str, shards: int, request: TaskRequest
) -> Operation[EnqueueResult]:
    """Enqueues a task that found its queue full: waits for room, or raises QueueFull.

    A task with on_full="reject" comes here from a batch, which must not be refused as a whole.
    """
    if shards > 1 or request.template.on_full != "reject":
        return (yield from wait_for_room(namespace, shards, request))
    result: EnqueueResult = yield enqueue_calls.enqueue(request, on_full="reject")
    return result


def enqueue(
    namespace: str, shards: int, request: TaskRequest, make_call: MakeCall = enqueue_calls.enqueue
) -> Operation[EnqueueResult]:
    """Enqueues one task. Raises QueueFull, DuplicateTask."""
    result: EnqueueResult = yield make_call(request)
    if result.no_room:
        result = yield from wait_for_room(namespace, shards, request, make_call)
    enqueue_calls.check_duplicate(request, result)
    return result


def batch_calls(
    requests: Sequence[TaskRequest], batches: Sequence[tuple[str, list[int]]]
) -> Iterator[Call[list[EnqueueResult]]]:
    """Makes a call for each batch."""
    for mode, places in batches:
        yield enqueue_calls.enqueue_many([requests[at] for at in places], on_full=mode)


def collect_results(
    namespace: str,
    shards: int,
    requests: Sequence[TaskRequest],
    batches: Sequence[tuple[str, list[int]]],
    replies: Sequence[list[EnqueueResult]],
) -> Operation[list[EnqueueResult]]:
    """Returns the results in the request of the requests. Tasks that found no room wait for it.

    Raises QueueFull, DuplicateTask.
    """
    results: dict[int, EnqueueResult] = {}
    for (_, places), first_reply in zip(batches, replies, strict=True):
        reply = first_reply
        if shards > 1:
            batch = [requests[at] for at in places]
            reply = yield from shared_backlog.enqueue_rest(namespace, shards, batch, reply)
        for at, result in zip(places, reply, strict=True):
            done = result
            if not result.created:
                if result.no_room:
                    done = yield from wait_for_room(namespace, shards, requests[at])
                enqueue_calls.check_duplicate(requests[at], done)
            results[at] = done
    return [results[at] for at in range(len(requests))]


# -- look --------------------------------------------------------------------------------------


def get_task(task_id: str) -> Operation[Task]:
    """Reads one task. Raises TaskNotFound, UnrecognizedData."""
    details: queries.TaskDetails = yield queries.get_task(task_id)
    return details.task


def list_tasks(
    shards: int, *, state: TaskState | None, queue: str, name: str, limit: int
) -> Operation[list[Task]]:
    """Reads up to `limit` tasks, state by state.

    Raises InvalidOption, InvalidInput (invalid-name).
    """
    whole("limit", limit)
    queue, name = arguments.wanted("queue", queue), arguments.wanted("task", name)
    found: list[Task] = []
    for wanted in LIST_ORDER if state is None else (state,):
        for shard in range(shards):
            offset = 0
            while len(found) < limit:
                page: queries.TaskPage = yield queries.list_tasks(
                    shard, wanted, queue=queue, offset=offset, limit=min(PAGE, max(50, limit))
                )
                found += [task for task in page.tasks if not name or task.name == name]
                offset += page.scanned
                if page.scanned == 0:
                    break
    return found[:limit]


def read_logs(namespace: str, task_id: str) -> Operation[list[str]]:
    """Reads the log lines of a task."""
    shard = shard_of(queries.check_task_id(task_id))
    key = keys.log(keys.root(namespace, shard), task_id)
    lines: list[bytes] = yield RedisCommand(shard, ("LRANGE", key, 0, -1))
    return [line.decode(errors="replace") for line in lines]


# -- change ------------------------------------------------------------------------------------


def cancel(namespace: str, shards: int, task_id: str, reason: str) -> Operation[Cancellation]:
    """Cancels a task and its descendants. If this stops early, workers or the leader go on."""
    first: tuple[Cancellation, bool] = yield cancel_first_page(task_id, reason=reason)
    cancellation, more = first
    for _ in range(CANCEL_PAGES_MAX if more else 0):
        page: PromoteResult = yield promote_due(shard_of(task_id))
        if page.due_in_ms != 0:
            break
    if shards > 1:
        with suppress(RedisUnreachable):
            yield from flush_outboxes(namespace, shards, shard_of(task_id))
    return cancellation
