"""Emits chunks for a claim, as a worker does for `ctx.emit`."""

from __future__ import annotations

from coordq.engine.call import Call
from coordq.work.journal.model import WriteLabel
from coordq.work.journal.output.calls import ChunkWrite, EmitCalls
from coordq.work.journal.output.model import Chunk


def emit_call(claim_key: str, label: WriteLabel, step: str, index: int, body: bytes) -> Call[int]:
    """The call that stores one chunk. Its result is the status of the write."""
    return EmitCalls().one(ChunkWrite(claim_key, label, [Chunk(step, index, body)]))
