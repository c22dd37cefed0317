"""Groups requests to enqueue into as few calls as possible."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from coordq.client.batch_calls import BatchCalls
from coordq.engine.call import Call
from coordq.ids import shard_of
from coordq.work import enqueue as enqueue_calls
from coordq.work.enqueue import BULK_MAX, EnqueueResult, TaskRequest
from coordq.work.options import BatchKey

BATCH_BYTES: Final = 1024 * 1024


def split_into_batches(requests: Sequence[TaskRequest], shards: int) -> list[tuple[str, list[int]]]:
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


def batch_calls(
    requests: Sequence[TaskRequest], batches: Sequence[tuple[str, list[int]]]
) -> Iterator[Call[list[EnqueueResult]]]:
    """Makes a call for each batch."""
    for mode, places in batches:
        yield enqueue_calls.enqueue_many([requests[at] for at in places], on_full=mode)
