"""Records what a node or a tool does, so that a replay can skip it and still apply its effects.

A record is a dict. Its keys are left out if they are empty.

- "values": the results, such as a node's writes to the state. See `stored_values.py`.
- "uses": the keys of the inner steps whose text these values refer to.
- "effects": writes to an InMemoryStore, and the tool calls whose events are open.
- "context_changes" and "state_changes": changes in place. See `tool_state.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final
from uuid import uuid4
from weakref import WeakKeyDictionary

from langgraph.store.base import BaseStore, PutOp
from langgraph.store.memory import InMemoryStore

from coordq.integrations.agent_steps import unsupported
from coordq.integrations.bridge import call_blocking
from coordq.integrations.langchain.graph_run import Caller, context_for, current_caller
from coordq.integrations.langchain.stored_values import StoredValues
from coordq.integrations.snapshots import is_inspected, members_of
from coordq.work.handlers.current import is_on_handler_loop

_STEP_ROOT: Final = "step "
_applied_puts: Final[WeakKeyDictionary[BaseStore, set[str]]] = WeakKeyDictionary()
"""The IDs of the writes that each store has received. A repeated one could undo a newer write."""


class Recording:
    """The effects of one running node or tool.

    Args:
        caller: The node or tool.
        place: How messages refer to it, such as "the node 'think'".
        state: Its input. Create the recording before its code can replace any field there.
        store: The store of its graph.
    """

    def __init__(self, caller: Caller, place: str, state: Any, store: BaseStore | None) -> None:
        self.store = store
        self.effects: list[Any] = []
        self.has_other_store = False
        """Whether the code has written to an InMemoryStore that a replay could not find."""
        self.state = {f"state.{name}": value for name, value in _fields_of(state).items()}
        self._caller = caller
        self._place = place

    def dump(self, values: list[Any], kind: type[StoredValues] = StoredValues) -> dict[str, Any]:
        """Returns the record. Raises InvalidInput (`result-not-json`)."""
        codec = kind(self._place)
        for name, value in self.state.items():
            codec.refer_to(name, value)
        for key, result in self._caller.results.copy().items():
            codec.refer_to(_STEP_ROOT + key, result, only_text=True)
        dumped = []
        for position, value in enumerate(values):
            dumped.append(codec.dump(value))
            # A router may pass what its node has just written to each of many `Send`s.
            codec.refer_to(position, value)
        effects = codec.dump(self.effects)
        steps = [root for root in codec.used_roots if str(root).startswith(_STEP_ROOT)]
        uses = sorted(root.removeprefix(_STEP_ROOT) for root in steps)
        record = {"values": dumped, "uses": uses, "effects": effects}
        return {name: part for name, part in record.items() if part}

    def restore(self, record: Mapping[str, Any], results: Mapping[str, Any]) -> list[Any]:
        """Applies a record's effects, and returns its values. `results` has the steps it uses."""
        codec = StoredValues(self._place)
        codec.roots = self.state | {_STEP_ROOT + key: one for key, one in results.items()}
        values = []
        try:
            for position, stored in enumerate(record.get("values", ())):
                values.append(codec.load(stored))
                codec.roots[position] = values[-1]
            effects = codec.load(record.get("effects", []))
        except (LookupError, AttributeError, TypeError) as error:
            raise unsupported(
                f"A replay in which {self._place} gets a state with other content",
                "Give the graph the same input in each attempt, for example from ctx.step",
            ) from error
        for effect in effects:
            self._repeat(effect)
        return values

    def _repeat(self, effect: Any) -> None:
        match effect:
            case ["put", put_id, put] if isinstance(self.store, InMemoryStore):
                applied = _applied_puts.setdefault(self.store, set())
                if put_id not in applied:
                    applied.add(put_id)
                    _write_unnoticed(self.store, [put])
                _add_effect(self._caller, effect, self.store)
            case ["tool calls", opened, closed]:
                note_tool_calls(self._caller, opened, closed)


_write_unnoticed: Final = InMemoryStore.batch


def _fields_of(state: Any) -> dict[Any, Any]:
    has_fields = is_inspected(state) and not isinstance(state, list | tuple | set)
    return members_of(state) if has_fields else {"": state}


def _add_effect(caller: Caller, effect: Any, store: BaseStore | None = None) -> None:
    # A replay may skip any of the enclosing nodes and tools, so each of them stores the effect.
    for recording in (one.recording for one in caller.chain() if one.recording):
        if store is None or store is recording.store:
            recording.effects.append(effect)
        else:
            recording.has_other_store = True


def note_tool_calls(caller: Caller, opened: list[str], closed: list[str]) -> None:
    """Records which tool calls were emitted, and which of them have had their result emitted."""
    if opened or closed:
        caller.run.open_tool_calls.difference_update(closed)
        caller.run.open_tool_calls.update(opened)
        _add_effect(caller, ["tool calls", opened, closed])


def note_store_operations(store: InMemoryStore, operations: Iterable[Any]) -> None:
    """Records the writes to an InMemoryStore, which another process would not have."""
    caller = current_caller()
    puts = [one for one in operations if isinstance(one, PutOp)]
    if caller is None or not puts:
        return
    step = caller.run.durable_run.steps.current
    if step is not None and not caller.is_in_tool:
        raise unsupported(
            f"Writing to an InMemoryStore in the step {step.key!r}",
            "A replay would skip the write. Use a store with a database, such as PostgresStore",
        )
    for put in puts:
        put_id = uuid4().hex[:16]
        _applied_puts.setdefault(store, set()).add(put_id)
        _add_effect(caller, ["put", put_id, put], store)


@dataclass(frozen=True)
class EmittingWriter:
    """The result of `get_stream_writer()`. It also passes each event to the task's output."""

    write: Callable[[Any], None]

    def __call__(self, event: Any) -> None:
        self.write(event)
        if (caller := current_caller()) is None:
            return
        if not is_on_handler_loop(caller.run.ctx):
            call_blocking(context_for(caller, is_blocking=True).emit, event)
            return
        # This function cannot await, so the node or tool does that before it stores its record.
        owner = next(one for one in caller.chain() if one.recording)
        owner.emitting.append(asyncio.ensure_future(caller.run.ctx.emit(event)))


async def finish_emitting(caller: Caller) -> None:
    """Waits until the events of a node's or tool's stream writer are in the task's output."""
    if caller.emitting:
        await asyncio.gather(*caller.emitting)
        caller.emitting.clear()
