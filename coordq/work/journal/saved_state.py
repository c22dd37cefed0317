"""The checkpoint and pending waits that a task's earlier runs saved for its next run.

The field `state` of HASH checkpoint:<id> has up to four lines:

1. The state that the handler saved.
2. Hashes of the steps, spawns and waits made before the checkpoint.
3. The number of output chunks emitted before the checkpoint.
4. A result that is awaiting validation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.json_fields import JSONFields, read_json
from coordq.engine.codes import OWN_SIGNAL

_LAST_REPLY: Final = b'{"kind":"last"'
"""How lua/bus/reply.lua begins an answer that is not an error."""


@dataclass(frozen=True, slots=True)
class SavedState(JSONFields):
    """The checkpoint and pending waits that a run starts with, from HASH checkpoint:<id>."""

    state: Any = None
    """The last checkpoint, as JSON."""
    completed: Sequence[str] = ()
    """Hashes that identify the steps, waits and spawns made before the checkpoint."""
    entries: int = 0
    """How many entries the journal had at the checkpoint."""
    chunks: int = 0
    """How many chunks the handler had emitted outside steps before the checkpoint."""
    emitters: Sequence[str] = ()
    """The IDs of the steps that emitted output. "" stands for output emitted outside any step."""
    pending_result: str = ""
    """The JSON of a result that the task's `validate_by` validator has yet to accept, or ""."""
    has_open_waits: bool = False
    """Whether an earlier run began several waits in parallel, and some are still pending."""
    unanswered_waits: Sequence[str] = ()
    """The IDs of the pending waits.

    If the task is stopping, as after a cancel, these are the waits that were interrupted.
    """
    answered_waits: Sequence[str] = ()
    """The IDs of the waits that have been answered, but whose answers the handler has not read."""
    unread_answers: Sequence[str] = ()
    """The signal names of the successful answers to `ctx.ask` that the handler has not read."""


def read_saved_state(fields: Mapping[str, bytes]) -> SavedState:
    """Reads the fields of HASH checkpoint:<id>. Raises ValueError when they are invalid."""
    # Pad the value, because trailing empty lines are not stored.
    lines = (fields.get("state", b"null") + b"\n\n\n").split(b"\n")
    state, hashes, chunks, pending_result = lines[:4]
    conditions = read_json(fields["wait"]).get("conditions", ()) if "wait" in fields else ()
    if "stopped_wait" in fields:
        stopped_wait = read_json(fields["stopped_wait"])
        conditions = stopped_wait.get("conditions", [stopped_wait])
    answered = {one["id"] for one in conditions if "answered_us" in one}
    signals = {name: value for name, value in fields.items() if name.startswith(OWN_SIGNAL.ANSWER)}
    for one in conditions:
        if str(one.get("name")).startswith(OWN_SIGNAL.ANSWER) and one["id"] in answered:
            signals[one["name"]] = fields.get(f"answer:{one['id']}", b"").removeprefix(b'{"value":')
    return SavedState(
        state=read_json(state),
        completed=hashes.decode().split(),
        entries=int(fields.get("entries", 0)),
        chunks=int(chunks or 0),
        emitters=[str(read_json(name[2:])) for name in fields if name.startswith("o:")],
        pending_result=pending_result.decode(),
        has_open_waits="wait" in fields,
        unanswered_waits=sorted({one["id"] for one in conditions} - answered),
        answered_waits=sorted(answered),
        unread_answers=[name for name, value in signals.items() if value.startswith(_LAST_REPLY)],
    )


def dump_pending_result(result: bytes) -> bytes:
    """Encodes a checkpoint that holds no handler state, only a result awaiting validation."""
    return b"null\n\n\n" + result
