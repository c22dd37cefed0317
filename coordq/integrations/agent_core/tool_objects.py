"""Stores all that a tool changes apart from its result, so that a replay can skip the tool.

`ToolState` combines the changes to the run's context, to the objects that the tool reaches through
`self` or its closure, and to variables that outlive the task. Each of those objects has a log of
its own, which it shares with the parallel tools that reach it too. See `tool_state.py`.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import starmap
from types import ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple
from uuid import uuid4

from coordq.base.handler_state import owner_of_caller
from coordq.integrations.agent_core.lifetimes import Lifetimes, was_in_other_run
from coordq.integrations.agent_core.snapshots import CELL, Path, is_container, is_own_object
from coordq.integrations.agent_core.stored_values import looks_secret
from coordq.integrations.agent_core.tool_code import Reach
from coordq.integrations.agent_core.tool_source import Names
from coordq.integrations.agent_core.tool_state import (
    SUBPROCESS,
    PatchLog,
    ToolChanges,
    ValuesWithoutSecrets,
    hold_if_lost,
)
from coordq.integrations.agent_core.tool_variables import (
    ToolVariables,
    is_cache,
    is_exempt,
    process_id,
)
from coordq.work.replay.current import current_context
from coordq.work.replay.errors.stored_exceptions import ATTACHMENT
from coordq.work.values.blob_reference import INLINE_MAX

# ruff: noqa: SLF001 - `Context` has no public names for its run and its sections

PATCHES: Final = "context_changes"
"""The key under which a step's result holds the tool's changes. It is omitted if there are none."""
LEFT_RUNNING: Final = "left_running"
"""The key for the ID of the worker's process, if the tool has left a subprocess running there."""


class OwnChanges(NamedTuple):
    """What one tool call has changed beside its context."""

    outer_id: str
    """The ID of the section or step that has called the tool."""
    place: str
    owners: dict[str, Any]
    patch: dict[str, Any]


class ToolState:
    """Records what a tool call changes, so that a replay can repeat the changes.

    Use it as `await state.restore(ctx, ctx.step(key, state.record, call))`.

    Args:
        context: The object that the framework passes to each tool.
        place: How error messages refer to the tool, such as "the tool 'search'".
        workaround: Advice for error messages on how to run the tool outside a step.
        code: The tool's functions and bound methods, or what they can change.
        others: Further values that the tool can change, keyed by name.
        group: Identifies the calls that may run in parallel. See `ToolChanges`.
    """

    def __init__(
        self,
        context: object,
        place: str,
        workaround: str,
        code: Iterable[object] | Reach = (),
        *,
        others: Mapping[str, Any] | None = None,
        group: object = None,
    ) -> None:
        self._place = place
        self._context = None
        if context is not None or others:
            self._context = ToolChanges(context, place, workaround, others, group)
        self._reach = code if isinstance(code, Reach) else Reach(code, context)
        self._variables = ToolVariables(self._reach, place)
        self._objects = {
            name: _ObjectChanges(None, place, "", {name.rstrip("'"): owner}, group)
            for name, owner in self._reach.owners.items()
            if not _is_known_to_be_shared(owner, self._reach.lifetimes)
        }

    async def record(self, call: Callable[[], Awaitable[Any]]) -> Any:
        """Calls the tool inside its step, and adds the tool's changes to the result dict.

        Raises:
            Refused: A new value in the context cannot be stored, or another task has set the same
                variable (`no-durable-context`).
        """
        with ExitStack() as stack:
            for part in filter(None, [self._variables, self._context]):
                stack.enter_context(part.watching())
            for name, changes in self._objects.items():
                stack.enter_context(changes.watching_attributes(*self._reach.used_of(name)))
            try:
                result = await call()
            except Exception as error:
                # The agent may catch the error and continue, so a replay needs the changes too.
                vars(error)[ATTACHMENT] = self._add_patches({})
                raise
            patches = self._add_patches(result)
        return {**result, PATCHES: patches} if patches else result

    def _add_patches(self, result: object) -> list[Any]:
        own: dict[str, Any] = {
            "variables": self._variables.changes(),
            "objects": {
                name: got for name, one in self._objects.items() if (got := one.add_patch())
            },
        }
        if (subprocesses := owner_of_caller()) and subprocesses.has_running():
            own[LEFT_RUNNING] = process_id()
        patches = self._context.add_patch() if self._context else []
        if not any(own.values()):
            return patches
        # A result that is too large by itself needs a blob store anyway.
        if _size(own) > INLINE_MAX - _size([result, patches]) > 0:
            for stored in own["objects"].values():
                stored[:] = [[patch_id, _as_lost(patch)] for patch_id, patch in stored]
        # To an older reader, this is a patch without changes.
        return [[uuid4().hex, {"changes": [], "steps": [], **own}], *patches]

    async def restore(self, ctx: Any, step: Awaitable[Any]) -> Any:
        """Awaits the step and returns the tool's result. In a replay, applies the stored changes.

        Holds the task if a change cannot be applied. `ctx` is a result of `awaitable_context`.
        """
        try:
            result = await step
        except Exception as error:
            await self._apply(ctx, vars(error).pop(ATTACHMENT, []))
            raise
        if isinstance(result, dict) and PATCHES in result:
            result = dict(result)
            await self._apply(ctx, result.pop(PATCHES))
        return result

    async def _apply(self, ctx: Any, patches: list[Any]) -> None:
        lost = []
        if patches and "objects" in patches[0][1]:
            (_, own), *patches = patches
            lost += self.apply_own(own)
        if patches:
            lost += (self._context or ToolChanges(None, self._place, "")).apply(patches)
        await hold_if_lost(ctx, self._place, lost)

    def apply_own(self, patch: dict[str, Any]) -> list[str]:
        """Applies the changes beside the context. Returns the names of those that are lost."""
        ctx: Any = current_context()
        if ctx._enclosing is not None:
            owners = self._reach.owners | self._reach.module_objects
            ctx._run.kept_alive.append(OwnChanges(ctx._enclosing.id, self._place, owners, patch))
        lost = self._variables.apply(patch["variables"])
        if patch.get(LEFT_RUNNING, process_id()) != process_id():
            lost.append(SUBPROCESS)
        for name, stored in patch["objects"].items():
            lost += (self._objects.get(name) or _ObjectChanges(None, self._place, "")).apply(stored)
        return lost


def changes_inside(section_id: str) -> list[OwnChanges]:
    """Returns what the tools at any depth of a section have changed in this run, in order."""
    kept = current_context()._create_run().kept_alive.copy()
    changes = [one for one in kept if type(one) is OwnChanges]
    return [one for one in changes if f"{one.outer_id}/".startswith(f"{section_id}/")]


def _size(value: object) -> int:
    """Returns at least the size of a value in a step's result."""
    return len(json.dumps(value, default=str)) + 100


def _as_lost(patch: dict[str, Any]) -> dict[str, Any]:
    """Returns a patch that only names the attributes that `patch` changes, apart from caches."""
    paths = ([key for key in path if key != CELL] for _, path, _ in patch["changes"])
    names = {".".join(key for key in path[:2] if str(key).isidentifier()) for path in paths}
    lost = {name for name in names if not is_cache(name)}
    return patch | {"changes": [], "lost": sorted({*patch["lost"], *lost})}


def _is_known_to_be_shared(owner: object, run: Lifetimes) -> bool:
    """Returns whether snapshots are needless. A search for the other cases waits for a change."""
    if run.is_isolated:
        return False
    return type(owner) is ModuleType or id(owner) in run.global_ids or was_in_other_run(owner)


class _ObjectLog(PatchLog):
    """Tracks one object of a tool. The objects of libraries in it change on their own."""

    @staticmethod
    def accepts_root(value: object) -> bool:  # noqa: ARG004
        return True

    def is_tracked(self, owner: object, member: object) -> bool:
        if is_container(member) or type(member) is SimpleNamespace:
            return self._run.is_isolated or id(member) not in self._run.global_ids
        is_own = is_own_object(member, self._run.package)
        return is_own and not _is_known_to_be_shared(member, self._run)

    def is_in_own_object(self, path: Path) -> bool:
        return True

    def is_ignored(self, path: Path) -> bool:
        if self._run.is_isolated:
            return any(map(is_exempt, path[1:])) and self.outlives_run(path)
        return self.is_shared(path) or self.outlives_run(path)

    def is_excluded(self, path: Path, value: object) -> bool:
        return any(looks_secret(key, value) for key in path) or super().is_excluded(path, value)


class _ObjectValues(ValuesWithoutSecrets):
    """Also rejects values with private fields, and with fields that are named like secrets."""

    def dump(self, value: Any) -> Any:
        fields = dataclasses.fields(value) if dataclasses.is_dataclass(type(value)) else ()
        if any(field.name.startswith("_") for field in fields):
            raise self._not_json(type(value).__name__, "It has a private field")
        members = value.items() if isinstance(value, dict) else [("", value)]
        if any(starmap(looks_secret, members)):
            raise self._not_json("secret", "Keep it in a private attribute")
        return super().dump(value)


class _ObjectChanges(ToolChanges):
    log_class = _ObjectLog
    values_class = _ObjectValues

    @contextmanager
    def watching_attributes(self, owner: object, names: Names) -> Iterator[None]:
        """Like `watching`, for the attributes of `owner` that this tool or a parallel one uses."""
        log = self._log
        with log.lock:
            known = log.attributes.get(id(owner), names)
            wider = None if known is None or names is None else known | names
            is_changed_in_use = bool(log.running_steps) and wider != log.attributes.get(id(owner))
            if is_changed_in_use:
                self.add_patch()  # The next snapshot has other attributes than the last.
            log.attributes[id(owner)] = wider
            if is_changed_in_use:
                log.snapshot = log.take_snapshot()
        with self.watching():
            yield
