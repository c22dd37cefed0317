"""Reads a LangGraph thread (a saved conversation) before a graph run, and saves it afterwards."""

from __future__ import annotations

from dataclasses import dataclass
from shlex import quote
from typing import Any, Final

from langgraph.checkpoint.base import empty_checkpoint
from langgraph.graph.state import CompiledStateGraph

from coordq.errors import Conflict
from coordq.integrations.langchain.stored_values import StoredValues
from coordq.work.replay.current import current_context
from coordq.work.replay.errors.final_errors import mark_final

_STATE: Final = StoredValues("the graph's checkpointer")
_WRITER: Final = "coordq_step"
"""The LangGraph checkpoint metadata field that records which coordq step wrote the checkpoint.

Its value is the step's idempotency key.
"""


@dataclass(frozen=True)
class SavedThread:
    """A conversation thread in a graph's checkpointer, identified by the config's `thread_id`."""

    graph: Any
    config: Any
    blocking: bool

    async def read(self) -> Any:
        """Returns the latest state and the id of its checkpoint, as JSON."""
        snapshot = await self._call(self.graph, "get_state", self.config)
        return {"values": _STATE.dump(await self._values_of(snapshot)), "id": _id_of(snapshot)}

    async def _values_of(self, snapshot: Any) -> Any:
        if isinstance(self.graph, CompiledStateGraph):
            return snapshot.values
        # The snapshot of an `@entrypoint` has only its result, but it needs `previous` too.
        saved = await self._call(self.graph.checkpointer, "get_tuple", self.config)
        return saved.checkpoint["channel_values"] if saved else {}

    async def write(self, stored: Any) -> None:
        """Adds a checkpoint with the state that `read` has returned."""
        await self._put(_STATE.load(stored["values"]))

    async def copy_from(self, other: SavedThread, base_id: str | None, read_key: str) -> None:
        """Copies the latest state of another LangGraph thread into this one. Call it in a step.

        Args:
            other: The in-memory thread that this graph run has worked on.
            base_id: The ID of this thread's latest checkpoint at the start of the graph run.
            read_key: The key of the step that read that checkpoint. It appears in the error.

        Raises:
            Conflict: Another graph run has written to this thread since that checkpoint.
        """
        ctx = current_context()
        latest = await self._call(self.graph, "get_state", self.config)
        if (latest.metadata or {}).get(_WRITER) == ctx.idempotency_key:
            return  # An earlier attempt of this step already wrote the checkpoint.
        if _id_of(latest) != base_id:
            thread_id = self.config["configurable"]["thread_id"]
            message = (
                f"Another run has continued the thread {thread_id!r} meanwhile, so this run would "
                "overwrite its messages. Run the turns of a thread one at a time. To repeat this "
                f"turn on the new state, run `coordq retry {ctx.task_id} --from {quote(read_key)}`."
            )
            raise mark_final(Conflict(message))
        snapshot = await self._call(other.graph, "get_state", other.config)
        await self._put(await other._values_of(snapshot), writer=ctx.idempotency_key)

    async def _put(self, values: dict[str, Any], writer: str = "") -> None:
        """Stores `values` directly as the thread's new checkpoint.

        A normal state update would run LangGraph's reducers, which could append the same messages
        twice.
        """
        saver = self.graph.checkpointer
        thread_id = self.config["configurable"]["thread_id"]
        thread = {"configurable": {"thread_id": str(thread_id), "checkpoint_ns": ""}}
        latest = await self._call(saver, "get_tuple", thread)
        known = latest.checkpoint["channel_versions"] if latest else {}
        versions = {name: saver.get_next_version(known.get(name), None) for name in values}
        checkpoint = {**empty_checkpoint(), "channel_values": values, "channel_versions": versions}
        step = latest.metadata["step"] + 1 if latest else -1
        metadata: dict[str, Any] = {
            "source": "update",
            "step": step,
            "parents": {},
            _WRITER: writer,
        }
        parent = latest.config if latest else thread
        await self._call(saver, "put", parent, checkpoint, metadata, versions)

    async def _call(self, target: Any, method: str, *args: Any) -> Any:
        if self.blocking:
            return getattr(target, method)(*args)
        return await getattr(target, f"a{method}")(*args)


def _id_of(snapshot: Any) -> str | None:
    """Returns the id of a state's checkpoint, or None for a new thread."""
    checkpoint_id: str | None = snapshot.config["configurable"].get("checkpoint_id")
    return checkpoint_id
