"""Calls that write and read the output of tasks."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from coordq.base.content_hash import short_hash
from coordq.base.ids import shard_of
from coordq.engine.call import Argument, BatchCalls, Call
from coordq.engine.codes import OPTION
from coordq.work.journal.model import WriteLabel
from coordq.work.journal.output.model import OUTPUT_MAX, Chunk
from coordq.work.tasks.calls.claim import Claim

_WRITE_COST: Final = 6
"""The estimated number of Redis commands that each write costs, in addition to its chunks.

A step's first chunk costs another `_WRITE_COST` commands, and each later chunk counts as one.
"""


class OutputPosition(NamedTuple):
    """A reader's position in one task's output. See lua/tasks/read_output.lua for the fields."""

    task_id: str
    read: int
    state: str
    spawned: int
    run: str = ""
    log: int = -1
    """The shard whose part of a job's log to read, or -1 to read the task's own output."""

    @property
    def shard(self) -> int:
        """The shard that has the items."""
        return shard_of(self.task_id) if self.log < 0 else self.log


OutputPage = tuple[str, int, list[bytes], int]
"""One page of output, as (task state, number of spawned children, raw entries, `read_us`).

The reader copies the first two values into its `OutputPosition` for the next request. No entry is
missing before the time `read_us`, which is 0 if more entries are already stored.
"""


class ChunkWrite(NamedTuple):
    """The output chunks that one run sends to Redis together."""

    claim_key: str
    label: WriteLabel
    chunks: Sequence[Chunk]
    author: str = "-"
    """The result of `author_of`."""


def author_of(claim: Claim, agent: str) -> str:
    """Names the agent that emits, and the job whose log gets a copy. See lua/tasks/emit.lua."""
    job_id = claim.spec.job_id(claim.id)
    if job_id == claim.id:
        return agent or "-"
    tenant = f" {OPTION.TENANT}={claim.spec.tenant}" if claim.spec.tenant else ""
    return f"{agent or '-'} {job_id} {claim.queue} {claim.name}{tenant}"


def emit(shard: int, writes: Sequence[ChunkWrite], *, force: bool = False) -> Call[list[int]]:
    """Stores output chunks. With `force`, they are stored even if Redis is full.

    The reply has one status for each write. Interpret it with `was_written`.
    """
    args: list[Argument] = [OUTPUT_MAX, int(force)]
    for claim_key, label, chunks, author in writes:
        parts = _parts_of(chunks)
        args += claim_key, str(label), author, len(parts)
        for part in parts:
            step, number, body = part[0]
            bodies = b",".join(chunk.body for chunk in part)
            args += json.dumps(step), number, bodies, len(part), "" if step else short_hash(body)
    return Call("tasks/emit", shard, tuple(args), list, raw=True)


def _parts_of(chunks: Sequence[Chunk]) -> list[list[Chunk]]:
    """Groups a step's chunks that follow each other, since Redis pays for each argument."""
    parts: list[list[Chunk]] = []
    for chunk in chunks:
        # A step's first chunk and its drops have the number 0. Outside steps, Redis compares each
        # chunk with the one that an earlier run has emitted.
        if parts and chunk.step and chunk.number and chunk.step == parts[-1][0].step:
            parts[-1].append(chunk)
        else:
            parts.append([chunk])
    return parts


class EmitCalls(BatchCalls[ChunkWrite, int]):
    """Batches the output writes of all runs into shared calls, one for each shard."""

    def lane(self, item: ChunkWrite) -> int:
        return shard_of(item.claim_key)

    def size(self, item: ChunkWrite) -> int:
        return sum(len(chunk.body) for chunk in item.chunks)

    def redis_cost(self, item: ChunkWrite, previous: ChunkWrite) -> int:
        write_cost = 2 * _WRITE_COST if " " in item.author else _WRITE_COST  # with a job's log
        return write_cost + sum(1 if chunk.number else _WRITE_COST for chunk in item.chunks)

    def one(self, item: ChunkWrite) -> Call[int]:
        return self.many([item]).with_reader(lambda statuses: int(statuses[0]))

    def many(self, items: Sequence[ChunkWrite]) -> Call[list[int]]:
        return emit(self.lane(items[0]), items)


def read_output(
    reply_to: str, positions: Sequence[OutputPosition]
) -> Call[list[OutputPage | None]]:
    """Reads the next page of output for each of several readers' positions on one shard.

    The reply has a size limit, so it may cover only the first positions. It contains None for a
    position with no new output.
    """

    def read(reply: Any) -> list[OutputPage | None]:
        return [(page[0].decode(), page[1], page[2], page[3]) if page else None for page in reply]

    args: tuple[Any, ...] = reply_to, *(field for position in positions for field in position)
    return Call("tasks/read_output", positions[0].shard, args, read, raw=True)
