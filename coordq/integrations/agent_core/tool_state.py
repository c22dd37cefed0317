"""Stores the changes that a tool makes to its context object, such as Pydantic AI's `deps`.

A replay creates a new context object and skips the tools that have finished. So their changes are
stored in their steps' results, and the replay applies them again.

Changes are found by comparing snapshots, which cannot tell which of several parallel tools made a
change. Parallel tools therefore share one log. When a tool ends, it adds a "patch" to the log, with
all changes since the previous patch.

Suppose that tools A and B run in parallel, and A ends first. A's patch may then contain changes
made by B. This has two consequences:

- B's step needs A's patch, but A's result may be stored later, or never if A is retried. So each
  step stores every patch that may not be stored yet, and a replay applies each patch only once.
- If B is interrupted and runs again, it may repeat a change that A's patch has already restored.
  The first change cannot be undone, because A may have read it. Instead, each patch lists the steps
  that were running, so that B can warn about the repeated change.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final
from uuid import uuid4
from weakref import WeakKeyDictionary, WeakValueDictionary, ref

from coordq.base.wording import warn_once
from coordq.errors import InvalidInput
from coordq.integrations.agent_core.agent_steps import unsupported, warn
from coordq.integrations.agent_core.snapshots import (
    ContextSnapshot,
    Path,
    apply_change,
    find_at,
    is_inspected,
    is_own_class,
    is_own_module,
)
from coordq.integrations.agent_core.stored_values import TypedValues, excluded_fields
from coordq.work.handlers.catalog_entry import module_of
from coordq.work.handlers.current import current_context
from coordq.work.handlers.replay.errors.stored_exceptions import ATTACHMENT
from coordq.work.handlers.replay.observer import observers
from coordq.work.handlers.replay.steps.steps import set_temporarily

_log: Final = logging.getLogger("coordq.worker")
_PATCHES: Final = "context_changes"
"""The key under which a step's result holds the tool's changes to its context.

It is omitted if there are none.
"""


class _PatchLog:
    """Tracks changes to one context object, for all the tools that use it in parallel."""

    def __init__(self, roots: dict[str, Any]) -> None:
        self.roots = roots
        # The lock is reentrant, because the garbage collector may run an abandoned tool call's
        # cleanup while this thread holds the lock.
        self.lock = threading.RLock()
        self.snapshot = ContextSnapshot({})
        self.running_steps: list[str] = []
        self.running_without_step = 0
        self.has_tool_without_step = False
        """Whether a non-durable tool (one not run as a step) ran during the current steps."""
        self.unstored: dict[str, Any] = {}
        """The context changes that may not have been stored in a step result yet, by patch ID.

        Each value holds the patch under "changes", and the steps that were running under "steps".
        """
        self.applied: set[str] = set()
        self.reported: set[str] = set()
        """The fields whose changes cannot be stored, and that a warning has already named."""
        self.task_id = current_context().task_id
        self.shared_ids = {id(root) for root in roots.values() if _was_in_other_run(root)}
        """The `id()` of each context object that other runs use too.

        Tools must not change these.
        """
        self._package = _package_of_task()

    def is_tracked(self, owner: object, member: object) -> bool:
        """Returns whether snapshots look into `member`, which is an item or attribute of `owner`.

        They look into the application's own objects too, but not into those that other tasks use.
        """
        is_data = is_inspected(member)
        if self._is_own(owner if is_data else member):
            return id(member) not in self._global_ids and not _was_in_other_run(member)
        return is_data

    def _is_own(self, value: object) -> bool:
        kind: type = type(value)
        return value is not self.roots["context"] and is_own_class(kind, self._package)

    @cached_property
    def _global_ids(self) -> set[int]:
        """The `id()` of each module-level object of the application."""
        modules = sys.modules.copy()
        own = [module for name, module in modules.items() if is_own_module(name, self._package)]
        return {id(value) for module in own for value in list(vars(module).values())}

    def is_in_own_object(self, path: Path) -> bool:
        """Returns whether `path` leads through an ordinary object of the application.

        Such an object may be a service, so a change that cannot be restored is no error there.
        """
        return any(self._is_own(find_at(self.roots, path[:end])) for end in range(2, len(path)))

    def is_ignored(self, path: Path) -> bool:
        """Returns whether `path` leads through such an object, and is not this run's own data."""
        if not self.is_in_own_object(path):
            return False
        owners = [find_at(self.roots, path[:end]) for end in range(1, len(path))]
        return self.is_shared(path) or not all(map(self.is_tracked, owners, owners[1:]))

    def find_shared_objects(self) -> None:
        """Finds context objects that are shared with other tasks, and adds them to `shared_ids`.

        Nested objects are found too, but only while a tool of the other task is running. For a
        context that tasks reuse one after another, see `_was_in_other_run`.
        """
        with _logs_lock:
            others = [log for log in _logs.values() if log.task_id != self.task_id]
        for other in others:
            common = self.snapshot.ids_in_common(other.snapshot)
            self.shared_ids |= common
            other.shared_ids |= common

    def is_excluded(self, path: Path) -> bool:
        """Returns whether the value at `path` is, or is inside, a field with `exclude=True`.

        Such pydantic fields may hold secrets, such as an API key.
        """
        return any(
            key in excluded_fields(find_at(self.roots, path[:length]))
            for length, key in enumerate(path)
        )

    def is_shared(self, path: Path) -> bool:
        """Returns whether the value at `path` is inside an object shared with other runs."""
        owners = (find_at(self.roots, path[:length]) for length in range(1, len(path)))
        return bool(self.shared_ids) and any(id(owner) in self.shared_ids for owner in owners)


class ValuesWithoutSecrets(TypedValues):
    """Rejects models that have a field with `exclude=True`."""

    def _describe(self, value: Any) -> tuple[str, Any]:
        # Fields with `exclude=True` may hold secrets, which must not be written to Redis.
        if excluded_fields(value):
            raise self._not_json(type(value).__name__, "It has a field with exclude=True")
        return super()._describe(value)


_logs: Final[WeakValueDictionary[object, _PatchLog]] = WeakValueDictionary()
_logs_lock: Final = threading.Lock()
_first_users: Final[dict[int, tuple[ref[Any], Callable[[], object]]]] = {}
"""Records which handler run first used each agent context object, keyed by the object's `id()`.

Each value holds weak references to the object and to that run's `ctx`.
"""
_restored_fields: Final[WeakKeyDictionary[Any, set[tuple[str, str]]]] = WeakKeyDictionary()
"""For each `ctx`, the context fields that a replay has restored, as (step ID, field) pairs.

This is used to warn about duplicate changes. The step in each pair was running when the field
originally changed, so it may have made that change. If it now runs again and changes the field, the
change may have been applied twice.
"""
_is_in_tool_without_step: Final = ContextVar("coordq_tool_without_step", default=False)


def _was_in_other_run(root: object) -> bool:
    """Returns whether another run has already used the context object `root`.

    This happens, for example, if the object is a module-level variable.
    """
    ctx = current_context()
    root_id = id(root)
    try:
        users = ref(root, lambda _: _first_users.pop(root_id, None)), ref(ctx)
    # Reuse cannot be tracked for objects that do not support weak references, such as plain dicts
    # and lists.
    except TypeError:
        return False
    if _first_users.setdefault(root_id, users)[1]() is ctx:
        return False
    # The first run may still be going on, and has to learn that the object is shared.
    _first_users[root_id] = users[0], lambda: None
    return True


def _package_of_task() -> str:
    handler = current_context()._handler  # noqa: SLF001 - internal API
    return module_of(handler).partition(".")[0] if handler else ""


def _log_of(context: object, others: Mapping[str, Any] | None, group: object) -> _PatchLog:
    roots = {
        name: one
        for name, one in (others or {}).items()
        if is_inspected(one) or is_own_class(one.__class__, _package_of_task())
    }
    roots["context"] = context
    # Keep a separate log of context changes for each enclosing step or section. A replay skips a
    # finished one, including any sub-agent that ran inside it. Changes by that sub-agent's tools
    # must therefore stay out of the outer agent's log.
    ctx = current_context()
    key = ctx.task_id, group or ctx._enclosing, *roots, *map(id, roots.values())  # noqa: SLF001 - internal API
    with _logs_lock:
        return _logs.get(key) or _logs.setdefault(key, _PatchLog(roots))


@contextmanager
def allowing_changes(
    context: object, others: Mapping[str, Any] | None = None, group: object = None
) -> Iterator[None]:
    """Wraps the call of a tool that is not a step, so that it may change the agent's context.

    Tools that are steps record how the context object changed while they ran. Without this wrapper,
    such a tool running in parallel would record the wrapped tool's changes as its own.
    """
    log = _log_of(context, others, group)
    with log.lock:
        log.running_without_step += 1
        log.has_tool_without_step = True
    try:
        with set_temporarily(_is_in_tool_without_step, value=True):
            yield
    finally:
        with log.lock:
            log.running_without_step -= 1


class ToolChanges:
    """Records how a tool call changes its context object, so that a replay can repeat the changes.

    Use it as `await changes.restore(ctx.step(key, changes.record, call))`.

    Args:
        context: The object that the framework passes to each tool.
        place: How error messages refer to the tool, such as "the tool 'search'".
        workaround: Advice for error messages on how to run the tool outside a step.
        others: Further values that the tool can change, keyed by name.
        group: Identifies the calls that may run in parallel, and so share a log. By default, these
            are the calls in the same step or section.
    """

    def __init__(
        self,
        context: object,
        place: str,
        workaround: str,
        others: Mapping[str, Any] | None = None,
        group: object = None,
    ) -> None:
        self._log = _log_of(context, others, group)
        self._place = place
        self._workaround = workaround
        self._values = ValuesWithoutSecrets(place)
        self._is_in_sub_agent = _is_in_tool_without_step.get()
        self._restored_fields = _restored_fields.setdefault(current_context(), set())
        self._step_id = ""

    async def record(self, call: Callable[[], Awaitable[Any]]) -> Any:
        """Calls the tool inside its step, and adds the tool's context changes to the result dict.

        Raises:
            Refused: A new value cannot be stored (`no-durable-context`).
        """
        with self.watching():
            try:
                result = await call()
            except Exception as error:
                # Store the tool's context changes with the error. The agent may catch the error and
                # continue, so a replay needs those changes too.
                vars(error)[ATTACHMENT] = self.add_patch()
                raise
            patches = self.add_patch()
        return {**result, _PATCHES: patches} if patches else result

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Looks for changes while the current step or section runs. Call `add_patch` at its end."""
        log = self._log
        outer: Any = current_context()._enclosing  # noqa: SLF001 - internal API
        self._step_id = outer.id
        with log.lock:
            if not log.running_steps:
                log.snapshot = ContextSnapshot(log.roots, log.is_tracked)
                log.has_tool_without_step = log.running_without_step > 0
                log.find_shared_objects()
            log.running_steps.append(outer.id)
        try:
            yield
        finally:
            with log.lock:
                log.running_steps.remove(outer.id)

    async def restore(self, step: Awaitable[Any]) -> Any:
        """Awaits the step and returns the tool's result. In a replay, applies stored changes."""
        try:
            result = dict(await step)
        except Exception as error:
            self.apply(vars(error).pop(ATTACHMENT, ()))
            raise
        self.apply(result.pop(_PATCHES, ()))
        return result

    def add_patch(self) -> list[Any]:
        """Records the context changes since the last snapshot as a patch (a list of changes).

        Returns the patches to store with the step's result.
        """
        log = self._log
        with log.lock:
            snapshot = ContextSnapshot(log.roots, log.is_tracked)
            patch = []
            for action, path, value in snapshot.changes_since(log.snapshot):
                if log.is_ignored(path):
                    continue
                self._check_owner(path)
                self._warn_if_repeated(_field_of(action, path))
                if log.is_excluded(path):
                    self._reject(path, value)
                    continue
                try:
                    patch.append(self._values.dump([action, list(path), value]))
                except (InvalidInput, RecursionError):
                    self._reject(path, value)
                    continue
                for observer in observers:
                    observer.on_value_stored(value, find_at(log.roots, path[:-1]), path[-1])
            if patch and log.has_tool_without_step and not self._is_in_sub_agent:
                raise unsupported(
                    f"Changing the context while {self._place} runs beside a non-durable tool",
                    "A replay could make the change twice. Turn off parallel tool calls, or make "
                    "both tools steps",
                )
            # After an error, keep the old snapshot, or a parallel call would miss its own changes.
            log.snapshot = snapshot
            if patch:
                patch_id = uuid4().hex
                log.unstored[patch_id] = {"changes": patch, "steps": log.running_steps.copy()}
                log.applied.add(patch_id)
            return [[patch_id, patch] for patch_id, patch in log.unstored.items()]

    def apply(self, patches: Any) -> None:
        """Applies stored patches, unless this run has already made their changes."""
        log = self._log
        with log.lock:
            for patch_id, patch in patches:
                log.unstored.pop(patch_id, None)
                if patch_id not in log.applied:
                    log.applied.add(patch_id)
                    for action, path, value in self._values.load(patch["changes"]):
                        self._apply_change(action, path, value)
                        field = _field_of(action, path)
                        self._restored_fields.update((step, field) for step in patch["steps"])

    def _warn_if_repeated(self, field: str) -> None:
        if (self._step_id, field) not in self._restored_fields:
            return
        self._restored_fields.remove((self._step_id, field))
        warning = (
            f"{self._place} was repeated and may have changed {field} twice, because a parallel "
            "tool stored that field during the first attempt. Ignore this warning if the tool "
            "changes its context last, after any call that can be slow or fail"
        )
        warn(current_context(), warning)

    def _apply_change(self, action: str, path: Path, value: Any) -> None:
        try:
            if not self._log.is_in_own_object(path):
                self._check_owner(path)
                apply_change(self._log.roots, action, path, value)
                return
            # The path may lead through a value that could not be stored, such as a client.
            with suppress(LookupError, AttributeError, TypeError):
                if not self._log.is_ignored(path):
                    apply_change(self._log.roots, action, path, value)
        except (LookupError, AttributeError, TypeError) as error:
            raise unsupported(
                f"A context that no longer has the {_name_of(path)} that {self._place} has changed",
                "Create the context with the same content in each attempt",
            ) from error

    def _check_owner(self, path: Path) -> None:
        if self._log.is_shared(path):
            raise self._refuse(
                f"Changing {_name_of(path)}, which other runs share, during {self._place}",
                "Create the context inside the handler. If it needs a shared cache, begin the name "
                "of that field with an underscore",
            )

    def _refuse(self, what: str, advice: str) -> Exception:
        """Returns the error for a change that cannot be stored."""
        return unsupported(what, advice)

    def _reject(self, path: Path, value: object) -> None:
        if self._log.is_in_own_object(path):
            if self._log.is_excluded(path):
                warning = f"a replay loses changes in {_name_of(path[:2])} that have exclude=True"
                warn_once(_log, warning)
            elif (name := _name_of(path)) not in self._log.reported:
                self._log.reported.add(name)
                problem = f"{self._place} has changed {name}, which a replay cannot restore"
                advice = "Keep plain data there, or begin the field's name with an underscore"
                warn(current_context(), f"{problem}. {advice} if its value may be lost")
            return
        what = f"Storing the {type(value).__name__} at {_name_of(path)} in {self._place}"
        advice = (
            "A replay can restore only plain data, dataclasses and pydantic models, without "
            "secrets. Create such an object before the run, or begin the name of its field with "
            f"an underscore if it may be lost. Or else {self._workaround}: the whole tool then "
            "runs again in each replay, and repeats every request, download or payment that is "
            "not inside a ctx.step"
        )
        if not self._log.has_tool_without_step:
            raise self._refuse(what, advice) from None
        warn_once(_log, f"{what} is not safe, unless a parallel non-durable tool did it. {advice}")


def _field_of(action: str, path: Path) -> str:
    """Returns the dotted name of a changed field.

    For an item that was inserted into a list, this is the name of the list.
    """
    return _name_of(path[:-1] if action.startswith("insert") else path)


def _name_of(path: Path) -> str:
    return ".".join(map(str, path))
