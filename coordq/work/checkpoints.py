"""Writes the checkpoint of a task, and reads what earlier runs have saved."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordq.engine.call import Call
from coordq.ids import shard_of


def checkpoint(claim_key: str, state: bytes) -> Call[bool]:
    """Save `state`, JSON of at most 1 MiB, for later runs.

    claim_key: `id|fence` of the claim. Each call replaces the checkpoint before it. The reply is
        False when the claim is lost.
    """
    return Call(
        "work/checkpoint", shard_of(claim_key), (claim_key, state), lambda reply: reply == 1
    )


def get_checkpoints(shard: int, ids: Sequence[str]) -> Call[list[dict[str, bytes]]]:
    """Read what up to 500 tasks have saved, as `read_saved_state` takes it; {} for nothing.

    Only needed for tasks whose claim says so (`Claim.saved`).
    """

    def read(reply: Any) -> list[dict[str, bytes]]:
        return [
            {name.decode(): text for name, text in zip(flat[::2], flat[1::2], strict=True)}
            for flat in reply
        ]

    return Call("work/get_checkpoints", shard, tuple(ids), read)
