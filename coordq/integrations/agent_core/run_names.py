"""Gives each run of an agent a name that is the same in every replay, for its step keys.

The runs that the handler itself awaits have a fixed order, so they are numbered: `reader`,
`reader#2`. A run in a branch (another asyncio task or thread) may start in another order in a
replay. It is named after a hash of its input: `reader[3f2a9c41d07b]`.

A branch may also be the only one that runs its agent, as under `asyncio.wait_for`. Its input may
then change in a replay, for example because it holds the time, and its runs keep their earlier
names. To recognize that case, each run in a branch begins with a step that records its start.
"""

# ruff: noqa: SLF001 - it uses the internal API of the context

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from pydantic import BaseModel

from coordq.base.json_fields import read_json
from coordq.errors import InvalidInput
from coordq.integrations.agent_core.agent_steps import name_run, parallel_runs_error, short_key
from coordq.integrations.agent_core.step_summaries import with_summary
from coordq.work.handlers.context import Context
from coordq.work.journal.model import STEP, SUCCEEDED
from coordq.work.journal.summary import RECORD
from coordq.work.replay.identity import running_task, sequential_caller
from coordq.work.replay.run import DurableRun
from coordq.work.replay.spawn_calls import value_digest

_START: Final = "start of "
_changed_inputs: Final[WeakKeyDictionary[DurableRun, set[tuple[str, str]]]] = WeakKeyDictionary()
"""The agents that a replay has given another input, each after the ID of its step or section."""


async def start_run(
    ctx: Context, name: str, prompt: object, *, example: str, run_id: str | None = None
) -> str:
    """Returns the prefix for the step keys of a new run of the agent `name`.

    Args:
        ctx: The task's context, from `bridge.awaitable_context`.
        name: The agent's name, which must include `run_id` if there is one.
        prompt: The run's input. The IDs and timestamps of its messages are ignored.
        example: Sample code for the error message. See `name_run`.
        run_id: The run ID that the user passed.

    Raises:
        InvalidInput: Parallel runs have equal or changing inputs (`ambiguous-key`).
    """
    step = ctx._step
    main_callers = {ctx._main_task, ctx._main_thread, step and step.task} - {None}
    if run_id is not None or main_callers & {running_task(), sequential_caller()}:
        return name_run(ctx, name, example=example, run_id=run_id)

    run = ctx._run or ctx._durable_run("step")
    outer = run.enclosing
    place = outer.id if outer else "", name
    changed = _changed_inputs.setdefault(run, set())
    start = {"agent": name, "input": _hash_of(prompt), "is_parallel": False}
    try:
        number = run.checkpoints.count(f"branch {name}", "step", name, inside=outer)
    except InvalidInput:
        start["is_parallel"] = True
        if place in changed:
            # The first branch was not alone after all, so it may have taken this run's name.
            raise parallel_runs_error(ctx, name, example=example) from None
    else:
        stored = _stored_starts(run, name)
        is_known = any(one["input"] == start["input"] for one in stored)
        was_alone = not any(one["is_parallel"] for one in stored)
        if was_alone and not is_known and number <= len(stored):
            start = stored[number - 1]
            changed.add(place)

    async def record() -> Any:
        return start

    name = name_run(ctx, f"{name}[{start['input']}]", example=example)
    await with_summary(ctx.step, RECORD)(short_key(_START + name), record)
    return name


def _stored_starts(run: DurableRun, name: str) -> list[dict[str, Any]]:
    """Returns the stored starts of an agent for the current step, section or handler."""
    outer = run.enclosing
    prefix = f"{STEP} {outer.id}/{_START}" if outer else f"{STEP} {_START}"
    entries = [one for call, one in list(run.journal.outcomes.items()) if call.startswith(prefix)]
    current = (one for one in entries if one.number > run.skipped_until())
    starts = [read_json(one.body) for one in current if one.status == SUCCEEDED]
    return [one for one in starts if isinstance(one, dict) and one.get("agent") == name]


def _hash_of(prompt: object) -> str:
    with suppress(RecursionError):
        prompt = _without_ids(prompt)
    return value_digest(prompt)[:12]


def _without_ids(value: Any) -> Any:
    """Returns an input without the IDs and timestamps of its messages, which differ in a replay."""
    if isinstance(value, BaseModel):
        value = dict(value)
    elif dataclasses.is_dataclass(type(value)):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        is_message = "content" in value and not {"role", "type", "part_kind"}.isdisjoint(value)
        ignored = ("id", "timestamp") if is_message else ()
        return {key: _without_ids(item) for key, item in value.items() if key not in ignored}
    return list(map(_without_ids, value)) if isinstance(value, list | tuple) else value
