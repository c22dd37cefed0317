"""Records what a node or a tool does, so that a replay can skip it and still apply its effects.

A record is a dict. Its keys are left out if they are empty.

- "graph_values": the results, such as a node's writes to the state. See `stored_values.py`.
- "uses": the keys of the inner steps whose text these values refer to.
- "graph_effects": writes to an InMemoryStore, and the tool calls whose events are open.
- "context_changes" and "state_changes": changes in place. See `tool_state.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakKeyDictionary

from langgraph.store.base import BaseStore, PutOp
from langgraph.store.memory import InMemoryStore
from pydantic_core import to_jsonable_python

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.masking import find_secrets
from coordq.errors import InvalidInput
from coordq.integrations.agent_core.agent_steps import short_key, unsupported
from coordq.integrations.agent_core.bridge import BlockingContext, call_blocking
from coordq.integrations.agent_core.snapshots import is_inspected, members_of
from coordq.integrations.agent_core.tool_state import ValuesWithoutSecrets
from coordq.integrations.langchain.graph_run import (
    GraphCaller,
    current_caller,
    store_record,
    without_message_ids,
)
from coordq.integrations.langchain.stored_values import StoredValues
from coordq.work.replay.current import is_on_handler_loop
from coordq.work.replay.observer import observers
from coordq.work.replay.spawn_calls import value_digest

_STEP_ROOT: Final = "step "
_INPUT_VALUE_MAX: Final = 2000
"""The most characters with which a field of the input is stored."""
_write_times: Final[WeakKeyDictionary[BaseStore, dict[object, int]]] = WeakKeyDictionary()
"""When each item of a store was last written, in milliseconds. A replay skips older writes."""


class Recording:
    """The effects of one running node or tool.

    Args:
        caller: The node or tool.
        place: How messages refer to it, such as "the node 'think'".
        state: Its input. Create the recording before its code can replace any field there.
        store: The store of its graph.
    """

    def __init__(
        self, caller: GraphCaller, place: str, state: Any, store: BaseStore | None
    ) -> None:
        self.store = store
        self.effects: list[Any] = []
        self.has_other_store = False
        """Whether the code has written to an InMemoryStore that a replay could not find."""
        has_fields = is_inspected(state) and not isinstance(state, list | tuple | set)
        fields = members_of(state) if has_fields else {"": state}
        self.state = {f"state.{name}": value for name, value in fields.items()}
        self._caller = caller
        self._place = place

    def dump(self, values: list[Any], kind: type[StoredValues] = StoredValues) -> dict[str, Any]:
        """Returns the record. Raises InvalidInput (`result-not-json`)."""
        codec = kind(self._place)
        for name, value in self.state.items():
            if not any(value is one for one in self._caller.run.unstored_writes):
                codec.refer_to(name, value)
        for key, result in self._caller.results.copy().items():
            codec.refer_to(_STEP_ROOT + key, result, only_text=True)
        dumped = []
        for position, value in enumerate(values):
            dumped.append(codec.dump(value))
            # A router may pass what its node has just written to each of many `Send`s.
            codec.refer_to(position, value)
        effects = codec.dump(self.effects)
        for observer in observers:
            observer.on_value_stored(values)
        steps = [root for root in codec.used_roots if str(root).startswith(_STEP_ROOT)]
        uses = sorted(root.removeprefix(_STEP_ROOT) for root in steps)
        record = {"graph_values": dumped, "uses": uses, "graph_effects": effects}
        return {name: part for name, part in record.items() if part}

    def restore(self, record: Mapping[str, Any], results: Mapping[str, Any]) -> list[Any]:
        """Applies a record's effects, and returns its values. `results` has the steps it uses."""
        codec = StoredValues(self._place)
        codec.roots = self.state | {_STEP_ROOT + key: one for key, one in results.items()}
        values = []
        try:
            for position, stored in enumerate(record.get("graph_values", ())):
                values.append(codec.load(stored))
                codec.roots[position] = values[-1]
            effects = codec.load(record.get("graph_effects", []))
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
            case ["put", written_ms, put] if isinstance(self.store, InMemoryStore):
                times = _write_times.setdefault(self.store, {})
                if written_ms > times.get((put.namespace, put.key), 0):
                    times[put.namespace, put.key] = written_ms
                    _unpatched_batch(self.store, [put])
                _add_effect(self._caller, effect, self.store)
            case ["tool calls", opened, closed]:
                note_tool_calls(self._caller, opened, closed)


_unpatched_batch: Final = InMemoryStore.batch
"""The method before `hooks.install` patches it, so that a replayed write is not recorded anew."""


def _add_effect(caller: GraphCaller, effect: Any, store: BaseStore | None = None) -> None:
    # A replay may skip any of the enclosing nodes and tools, so each of them stores the effect.
    for recording in (one.recording for one in caller.self_and_outer_callers() if one.recording):
        if store is None or store is recording.store:
            recording.effects.append(effect)
        else:
            recording.has_other_store = True
            if caller.is_in_tool:
                return  # Running its node again would not repeat the tool.


async def first_input(caller: GraphCaller, ctx: Any, state: Any) -> Any:
    """Returns a graph's input with the values that it had in the first attempt.

    Inputs often hold the time or a random ID, on which the results of finished nodes depend. A long
    value, such as a conversation, is not stored again, so a change there is only reported.
    """
    if type(state) is not dict:
        return state
    codec = ValuesWithoutSecrets("the input")
    record: dict[str, Any] = {"hashes": {}, "values": {}}
    for name, value in state.items():
        with suppress(InvalidInput, RecursionError):
            dumped = {name: codec.dump(value)}
            if type(name) is str and not any(find_secrets(dumped)):
                record["hashes"][name] = value_digest(without_message_ids(value))
                record["values"] |= dumped if len(str(dumped)) <= _INPUT_VALUE_MAX else {}
    stored = await store_record(ctx, short_key(f"{caller.prefix}<input>"), record)
    state = dict(state)
    for name, first_hash in stored["hashes"].items():
        if record["hashes"].get(name) == first_hash:
            continue  # Keep the application's object, which nodes may change in place.
        if name in stored["values"]:
            state[name] = codec.load(stored["values"][name])
            ctx.log(f"the graph's input {name!r} has changed, and keeps its first value")
        else:
            caller.run.warn_once(
                f"the graph's input {name!r} differs from that of the first attempt, but finished "
                "nodes do not run again. Compute it in ctx.step"
            )
    return state


def note_tool_calls(caller: GraphCaller, opened: list[str], closed: list[str]) -> None:
    """Records which tool calls were emitted, and which of them have had their result emitted."""
    if opened or closed:
        caller.run.open_tool_calls.difference_update(closed)
        caller.run.open_tool_calls.update(opened)
        _add_effect(caller, ["tool calls", opened, closed])


def note_store_operations(store: InMemoryStore, operations: Iterable[Any]) -> None:
    """Records the writes to an InMemoryStore, which another process would not have."""
    puts = [one for one in operations if isinstance(one, PutOp)]
    times = _write_times.setdefault(store, {})
    for put in puts:
        item = put.namespace, put.key
        times[item] = max(clock.redis_now_ms(), times.get(item, 0) + 1)
    caller = current_caller()
    if caller is None or not puts:
        return
    step = caller.run.durable_run.steps.current
    if step is not None and not caller.is_in_tool:
        raise unsupported(
            f"Writing to an InMemoryStore in the step {step.key!r}",
            "A replay would skip the write. Use a store with a database, such as PostgresStore",
        )
    for put in puts:
        _add_effect(caller, ["put", times[put.namespace, put.key], put], store)


@dataclass(frozen=True)
class EmittingWriter:
    """The result of `get_stream_writer()`. It also passes each event to the task's output."""

    write: Callable[[Any], None]

    def __call__(self, event: Any) -> None:
        self.write(event)
        if (caller := current_caller()) is None:
            return
        event = to_jsonable_python(event, fallback=str)  # LangGraph accepts any object.
        if not is_on_handler_loop(caller.run.ctx):
            call_blocking(BlockingContext(caller.run.ctx).emit, event)
            return
        # This function cannot await, so the node or tool does that before it stores its record.
        owner = next(one for one in caller.self_and_outer_callers() if one.recording)
        owner.emitting.append(BackgroundTasks.start_awaited(caller.run.ctx.emit(event)))


async def finish_emitting(caller: GraphCaller) -> None:
    """Waits until the events of a node's or tool's stream writer are in the task's output."""
    if caller.emitting:
        await asyncio.gather(*caller.emitting)
        caller.emitting.clear()
