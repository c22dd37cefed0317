"""Reads a thread of the user's checkpointer before a run, and writes it afterwards."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from langgraph.checkpoint.base import empty_checkpoint

from coordq.integrations.langchain.stored_values import StoredValues

_STATE: Final = StoredValues("the graph's checkpointer")


@dataclass(frozen=True)
class SavedThread:
    """The thread that a config names, in the checkpointer of a graph."""

    graph: Any
    config: Any
    blocking: bool

    async def read(self) -> Any:
        """Returns the latest state, as JSON."""
        snapshot = await self._call(self.graph, "get_state", self.config)
        return _STATE.dump(snapshot.values)

    async def write(self, stored: Any) -> None:
        """Adds a checkpoint with the state that `read` has returned."""
        await self._put(_STATE.load(stored))

    async def copy_from(self, other: SavedThread) -> None:
        """Adds a checkpoint with the latest state of another thread."""
        snapshot = await self._call(other.graph, "get_state", other.config)
        await self._put(snapshot.values)

    async def _put(self, values: dict[str, Any]) -> None:
        """Writes the whole state, and not an update, so that a repetition adds no messages."""
        saver = self.graph.checkpointer
        thread_id = self.config["configurable"]["thread_id"]
        thread = {"configurable": {"thread_id": str(thread_id), "checkpoint_ns": ""}}
        latest = await self._call(saver, "get_tuple", thread)
        known = latest.checkpoint["channel_versions"] if latest else {}
        versions = {name: saver.get_next_version(known.get(name), None) for name in values}
        checkpoint = {**empty_checkpoint(), "channel_values": values, "channel_versions": versions}
        step = latest.metadata["step"] + 1 if latest else -1
        metadata: dict[str, Any] = {"source": "update", "step": step, "parents": {}}
        parent = latest.config if latest else thread
        await self._call(saver, "put", parent, checkpoint, metadata, versions)

    async def _call(self, target: Any, method: str, *args: Any) -> Any:
        if self.blocking:
            return getattr(target, method)(*args)
        return await getattr(target, f"a{method}")(*args)
