"""Copies INFO into Redis for scripts that may not call it. See lua/lib/server_info.lua."""

from __future__ import annotations

import math
from typing import Any, Final

from coordq.base.clock import monotonic
from coordq.engine import scripts
from coordq.engine.call import Call
from coordq.engine.schema import read_info

FIELDS: Final = (
    "run_id",
    "master_replid2",
    "used_memory",
    "maxmemory",
    "mem_not_counted_for_evict",
)
COPY_EVERY_S: Final = 2.0


class InfoCopies:
    """Knows which shards need a copy of INFO, and when this process last stored one."""

    def __init__(self) -> None:
        self.copied_at: dict[int, float] = {}
        """The time of the last copy, for each shard whose scripts may not call INFO."""

    def reset(self, shard: int, *, is_needed: bool) -> None:
        """Records whether a shard needs copies. Its last one may be from another server."""
        if is_needed:
            self.copied_at[shard] = -math.inf
        else:
            self.copied_at.pop(shard, None)

    def is_due(self, call: Call[Any]) -> bool:
        """Returns whether a new copy must be stored before `call` runs."""
        if call.shard not in self.copied_at or not scripts.load(call.script).reads_info:
            return False
        # With an old copy, make_room would not notice that it has already deleted enough.
        max_age_s = 0 if call.script == "engine/make_room" else COPY_EVERY_S
        return monotonic() - self.copied_at[call.shard] >= max_age_s


def copy_info(shard: int, info: bytes) -> Call[int]:
    """Returns a call that stores the fields of an INFO reply that scripts need."""
    fields = read_info(info)
    lines = "".join(f"\n{name}:{fields[name]}" for name in FIELDS if name in fields)
    return Call("engine/copy_info", shard, (lines,), int)
