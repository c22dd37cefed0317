"""Script calls for a running task's saved state, progress and log lines."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from coordq.base.ids import new_id, shard_of
from coordq.engine.call import Call, read_into

LINES_MAX: Final = 200
LINE_MAX: Final = 4096
"""The maximum length of a log line, in characters. Longer lines are truncated with a note."""


class Suspicion(NamedTuple):
    """What decides when a task that is suspected of causing crashes gets its turn."""

    shared_crashes: int
    """How often the task has crashed beside other suspects."""
    started_ms: int
    """When its previous run began, or 0."""
    has_survived: bool
    """Whether that run ended without a crash."""


def get_suspicion(task_id: str) -> Call[Suspicion]:
    """Reads the `Suspicion` of a claimed task."""
    return Call("tasks/get_suspicion", shard_of(task_id), (task_id,), read_into(Suspicion))


def start_suspect(claim_key: str, *, is_alone: bool = True) -> Call[bool]:
    """Records that a task suspected of crashing workers runs, alone or beside other suspects.

    The reply is False if the claim is lost.
    """
    args = claim_key, int(is_alone)
    return Call("tasks/start_suspect", shard_of(claim_key), args, lambda reply: reply == 1)


def get_checkpoints(
    shard: int, ids: Sequence[str], cursor: bytes = b"0"
) -> Call[list[dict[str, bytes]]]:
    """Reads the saved state of up to 500 tasks, as input for `read_saved_state`.

    Only claims with `has_checkpoint` need this call. A task without saved state gets an empty dict.

    The reply has a size limit. A task whose state did not fit gets only the fields `wait`, `until`
    and `cursor`. Request those tasks again, passing the `cursor` of the first such task.
    """

    def read(reply: Any) -> list[dict[str, bytes]]:
        return [dict(zip(map(bytes.decode, flat[::2]), flat[1::2], strict=True)) for flat in reply]

    return Call("tasks/get_checkpoints", shard, (cursor, *ids), read, raw=True)


def clip(line: str) -> str:
    """Cuts `line` to the length that the log stores."""
    if len(line) <= LINE_MAX:
        return line
    return f"{line[:LINE_MAX]}... ({len(line) - LINE_MAX} more characters)"


def append_output(
    claim_key: str, *, progress: dict[str, Any] | None = None, lines: Sequence[str] = ()
) -> Call[bool]:
    """Stores progress and up to 200 log lines. The reply is False when the claim is lost."""
    text = json.dumps(progress, separators=(",", ":")) if progress is not None else ""
    clipped = [clip(line).encode(errors="replace") for line in lines]
    shard = shard_of(claim_key)
    args: tuple[str | bytes, ...] = (claim_key, text, new_id(), *clipped)
    return Call("tasks/append_output", shard, args, lambda reply: reply == 1, is_optional=True)
