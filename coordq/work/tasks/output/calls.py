"""Calls that write and read the output of tasks."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from coordq.base.content_hash import short_hash
from coordq.base.ids import shard_of
from coordq.engine.call import Call, NamedArguments, named_call
from coordq.work.tasks.journal.calls import was_written
from coordq.work.tasks.journal.model import WriteLabel
from coordq.work.tasks.output.model import OUTPUT_MAX


class OutputPosition(NamedTuple):
    """What a reader knows of one task; see lua/tasks/read_output.lua."""

    task_id: str
    read: int
    state: str
    spawned: int
    run: str = ""


OutputPage = tuple[str, int, list[bytes]]
"""The new `state` and `spawned`, and the items."""


def emit(claim_key: str, label: WriteLabel, step: str, index: int, chunk: bytes) -> Call[bool]:
    """Sets a chunk; b"" only drops those from `index` on. The reply is False for a lost claim."""
    args: NamedArguments = {
        "member": claim_key,
        "write": str(label),
        "step": json.dumps(step),
        "index": index,
        "chunk": chunk,
        "digest": short_hash(chunk),
        "most": OUTPUT_MAX,
    }
    return named_call("tasks/emit", shard_of(claim_key), args, was_written)


def read_output(mailbox: str, positions: Sequence[OutputPosition]) -> Call[list[OutputPage | None]]:
    """Reads the pages after the first few positions, all of one shard. None: nothing is new."""

    def read(reply: Any) -> list[OutputPage | None]:
        return [(page[0].decode(), page[1], page[2]) if page else None for page in reply]

    args: tuple[Any, ...] = mailbox, *(field for position in positions for field in position)
    return Call("tasks/read_output", shard_of(positions[0].task_id), args, read)
