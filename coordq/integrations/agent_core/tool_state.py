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

A replay gets the steps' results in their stored order, but one thread may overtake another before
it applies the changes. So a patch names the previous one, and a thread waits for that.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import pairwise, starmap
from typing import Any, Final
from uuid import uuid4
from weakref import WeakKeyDictionary, WeakValueDictionary

from coordq.base.wording import join_names, warn_once
from coordq.errors import InvalidInput
from coordq.integrations.agent_core.agent_steps import unsupported, warn
from coordq.integrations.agent_core.bridge import on_worker_loop
from coordq.integrations.agent_core.lifetimes import lifetimes, was_in_other_run
from coordq.integrations.agent_core.snapshots import (
    CELL,
    ContextSnapshot,
    Path,
    apply_change,
    find_at,
    is_container,
    is_inspected,
    is_own_class,
    is_own_object,
)
from coordq.integrations.agent_core.stored_values import TypedValues, excluded_fields
from coordq.integrations.agent_core.tool_variables import is_cache, process_id
from coordq.work.replay.current import current_context
from coordq.work.replay.identity import running_task
from coordq.work.replay.observer import observers
from coordq.work.replay.order.outcome_order import PATIENCE_S
from coordq.work.replay.steps.steps import set_temporarily

_log: Final = logging.getLogger("coordq.worker")
_ADVICE: Final = (
    "Keep plain data without secrets there, in a public attribute of an object that the handler "
    "creates, and add at most 1 MiB in one call. If the value may be lost, as a client's may, put "
    '"cache" in its name. A variable of a module needs isolation="process" and a name without an '
    "underscore"
)
SUBPROCESS: Final = "a running subprocess"
_ADVICE_ON_PROCESS: Final = (
    "Start such a process in the handler, outside steps, or use and end it in one call of a tool"
)


class PatchLog:
    """Tracks changes to one context object, for all the tools that use it in parallel."""

    def __init__(self, roots: dict[str, Any]) -> None:
        self.roots = roots
        # The lock is reentrant, because the garbage collector may run an abandoned tool call's
        # cleanup while this thread holds the lock.
        self.lock = threading.RLock()
        self.snapshot = ContextSnapshot({})
        self.attributes: dict[int, frozenset[str] | None] = {}
        """The attributes that the tools use, for the objects of which they may not use all."""
        self.running_steps: list[str] = []
        self.running_without_step = 0
        self.has_tool_without_step = False
        """Whether a non-durable tool (one not run as a step) ran during the current steps."""
        self.unstored: dict[str, Any] = {}
        """The context changes that may not have been stored in a step result yet, by patch ID.

        Each value holds the patch under "changes", and the steps that were running under "steps".
        """
        self.applied: set[str] = set()
        self.last_applied = ""
        self.warned_of: set[str] = set()
        self.task_id = current_context().task_id
        self.shared_ids = {id(root) for root in roots.values() if was_in_other_run(root)}
        """The `id()` of each context object that other runs use too.

        Tools must not change these.
        """
        self._run = lifetimes()

    def take_snapshot(self) -> ContextSnapshot:
        """Returns a record of the tracked objects as they are now."""
        return ContextSnapshot(self.roots, self.is_tracked, self.attributes)

    def is_tracked(self, owner: object, member: object) -> bool:
        """Returns whether snapshots look into `member`, which is an item or attribute of `owner`.

        They look into the application's own objects too, but not into those that other tasks use.
        """
        is_data = is_inspected(member)
        if self._is_own(owner if is_data else member):
            return id(member) not in self._run.global_ids and not was_in_other_run(member)
        return is_data

    def _is_own(self, value: object) -> bool:
        kind: type = type(value)
        return value is not self.roots["context"] and is_own_class(kind, self._run.package)

    @staticmethod
    def accepts_root(value: object) -> bool:
        """Returns whether a value beside the context can be tracked."""
        return is_inspected(value) or is_own_object(value, lifetimes().package)

    def outlives_run(self, path: Path) -> bool:
        """Returns whether the value at `path` is inside an object that outlives the run."""
        owners = (find_at(self.roots, path[:end]) for end in range(1, len(path)))
        return any(map(lifetimes().outlives_run, owners))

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
        return self.is_shared(path) or not all(starmap(self.is_tracked, pairwise(owners)))

    def find_shared_objects(self) -> None:
        """Finds context objects that are shared with other tasks, and adds them to `shared_ids`.

        Nested objects are found too, but only while a tool of the other task is running. For a
        context that tasks reuse one after another, see `was_in_other_run`.
        """
        with _logs_lock:
            others = [log for log in _logs.values() if log.task_id != self.task_id]
        for other in others:
            common = self.snapshot.ids_in_common(other.snapshot)
            self.shared_ids |= common
            other.shared_ids |= common

    def is_excluded(self, path: Path, value: object) -> bool:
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


_logs: Final[WeakValueDictionary[object, PatchLog]] = WeakValueDictionary()
_logs_lock: Final = threading.Lock()
_restored_fields: Final[WeakKeyDictionary[Any, set[tuple[str, str]]]] = WeakKeyDictionary()
"""For each `ctx`, the context fields that a replay has restored, as (step ID, field) pairs.

This is used to warn about duplicate changes. The step in each pair was running when the field
originally changed, so it may have made that change. If it now runs again and changes the field, the
change may have been applied twice.
"""
_known_patches: Final[WeakKeyDictionary[Any, set[str]]] = WeakKeyDictionary()
"""For each `ctx`, the IDs of the patches that its run has made or applied, in any log."""
_patch_became_known: Final = threading.Condition()
_is_in_tool_without_step: Final = ContextVar("coordq_tool_without_step", default=False)


def _log_of(
    log_class: type[PatchLog], context: object, others: Mapping[str, Any] | None, group: object
) -> PatchLog:
    roots = {name: one for name, one in (others or {}).items() if log_class.accepts_root(one)}
    roots["context"] = context
    # Keep a separate log of context changes for each enclosing step or section. A replay skips a
    # finished one, including any sub-agent that ran inside it. Changes by that sub-agent's tools
    # must therefore stay out of the outer agent's log.
    ctx = current_context()
    key = log_class, ctx.task_id, group or ctx._enclosing, *roots, *map(id, roots.values())  # noqa: SLF001 - internal API
    with _logs_lock:
        return _logs.get(key) or _logs.setdefault(key, log_class(roots))


async def hold_if_lost(ctx: Any, place: str, names: list[str]) -> None:
    """Holds a replay that lacks these changes. `ctx` is a result of `awaitable_context`."""
    run = ctx._run  # noqa: SLF001 - internal API
    markers = {name: f"state {name}" for name in names}
    lost = [name for name, marker in markers.items() if marker not in run.journal.passed_over]
    # The clean-up steps of a cancelled task still have to run.
    if not lost or run.dry_replay is not None or run.claim.stop_reason:
        return
    step = run.steps.current

    async def hold() -> None:
        is_process = lost == [SUBPROCESS]
        verb, advice = ("started", _ADVICE_ON_PROCESS) if is_process else ("changed", _ADVICE)
        problem = f"A replay cannot restore {join_names(lost, 3)}, which {place} has {verb}"
        pass_over: dict[str, object] = {"calls": [markers[name] for name in lost]}
        mismatch = run.order.hold("state-lost", problem, advice, pass_over)
        raise await (step.inner_scope if step else run.scope).end_with(mismatch)

    await on_worker_loop(ctx, hold())


@contextmanager
def allowing_changes(
    context: object, others: Mapping[str, Any] | None = None, group: object = None
) -> Iterator[None]:
    """Wraps the call of a tool that is not a step, so that it may change the agent's context.

    Tools that are steps record how the context object changed while they ran. Without this wrapper,
    such a tool running in parallel would record the wrapped tool's changes as its own.
    """
    log = _log_of(PatchLog, context, others, group)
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

    Args:
        context: The object that the framework passes to each tool.
        place: How error messages refer to the tool, such as "the tool 'search'".
        workaround: Advice for error messages on how to run the tool outside a step.
        others: Further values that the tool can change, keyed by name.
        group: Identifies the calls that may run in parallel, and so share a log. By default, these
            are the calls in the same step or section.
    """

    log_class = PatchLog
    values_class = ValuesWithoutSecrets

    def __init__(
        self,
        context: object,
        place: str,
        workaround: str,
        others: Mapping[str, Any] | None = None,
        group: object = None,
    ) -> None:
        self._log = _log_of(self.log_class, context, others, group)
        self._place = place
        self._workaround = workaround
        self._values = self.values_class(place)
        self._is_in_sub_agent = _is_in_tool_without_step.get()
        self._restored_fields = _restored_fields.setdefault(current_context(), set())
        self._known_patches = _known_patches.setdefault(current_context(), set())
        self._step_id = ""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Looks for changes while the current step or section runs. Call `add_patch` at its end."""
        log = self._log
        outer: Any = current_context()._enclosing  # noqa: SLF001 - internal API
        self._step_id = outer.id
        with log.lock:
            if not log.running_steps:
                log.snapshot = log.take_snapshot()
                log.has_tool_without_step = log.running_without_step > 0
                log.find_shared_objects()
            log.running_steps.append(outer.id)
        try:
            yield
        finally:
            with log.lock:
                log.running_steps.remove(outer.id)

    def add_patch(self) -> list[Any]:
        """Records the context changes since the last snapshot as a patch (a list of changes).

        Returns the patches to store with the step's result.
        """
        log = self._log
        with log.lock:
            snapshot = log.take_snapshot()
            patch = []
            lost: list[str] = []
            for action, path, value in snapshot.changes_since(log.snapshot):
                if log.is_ignored(path):
                    continue
                self._check_owner(path)
                self._warn_if_repeated(_field_of(action, path))
                if log.is_excluded(path, value):
                    lost += self._reject(path, value)
                    continue
                try:
                    patch.append(self._values.dump([action, list(path), value]))
                except InvalidInput, RecursionError:
                    lost += self._reject(path, value)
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
            self._warn_of_lost(lost)
            if patch or lost:
                patch_id = uuid4().hex
                facts = {"steps": log.running_steps.copy(), "process": process_id()}
                facts["after"] = log.last_applied
                log.unstored[patch_id] = {"changes": patch, "lost": sorted(set(lost)), **facts}
                self._note_applied(patch_id)
            return [[patch_id, patch] for patch_id, patch in log.unstored.items()]

    def apply(self, patches: Any) -> list[str]:
        """Applies stored patches, unless this run has already made their changes.

        Returns the names of the fields whose changes are lost.
        """
        log = self._log
        lost = []
        if patches:
            self._wait_for_patch(patches[0][1].get("after"))
        with log.lock:
            for patch_id, patch in patches:
                log.unstored.pop(patch_id, None)
                if patch_id not in log.applied:
                    self._note_applied(patch_id)
                    lost += patch.get("lost", ())
                    for action, path, value in self._values.load(patch["changes"]):
                        is_applied = self._apply_change(action, path, value, patch)
                        if not is_applied and not is_cache(_name_of(path)):
                            lost.append(_name_of(path))
                        field = _field_of(action, path)
                        self._restored_fields.update((step, field) for step in patch["steps"])
        return lost

    def _note_applied(self, patch_id: str) -> None:
        self._log.applied.add(patch_id)
        self._log.last_applied = patch_id
        with _patch_became_known:
            self._known_patches.add(patch_id)
            _patch_became_known.notify_all()

    def _wait_for_patch(self, patch_id: str | None) -> None:
        """Waits until another thread has begun to apply a patch, for which it holds the log's lock.

        The tasks of an event loop keep their order by themselves. The wait has a limit, because the
        step with that patch may have been removed.
        """
        if patch_id and running_task() is None:
            with _patch_became_known:
                _patch_became_known.wait_for(lambda: patch_id in self._known_patches, PATIENCE_S)

    def _warn_of_lost(self, lost: list[str]) -> None:
        if names := sorted(set(lost) - self._log.warned_of):
            self._log.warned_of.update(names)
            problem = f"{self._place} has changed {join_names(names, 3)}, which is not stored"
            warn(current_context(), f"{problem}, so a replay will be held. {_ADVICE}")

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

    def _apply_change(self, action: str, path: Path, value: Any, patch: Any) -> bool:
        """Returns False if the change is lost."""
        log = self._log
        is_in_own_object = False
        try:
            is_in_own_object = log.is_in_own_object(path)
            if is_in_own_object and log.is_ignored(path):
                # Tasks share the object. It still has the change in the process that has made it,
                # and a dict counts as a cache.
                is_same_process = patch.get("process", process_id()) == process_id()
                return is_same_process or isinstance(find_at(log.roots, path[:-1]), dict)
            self._check_owner(path)
            apply_change(log.roots, action, path, value)
        except (LookupError, AttributeError, TypeError) as error:
            if is_in_own_object:
                # The path may lead through a value that could not be stored. The runs of release
                # 0.5.0, which names no process, continue without such changes.
                return "process" not in patch
            raise unsupported(
                f"A context that no longer has the {_name_of(path)} that {self._place} has changed",
                "Create the context with the same content in each attempt",
            ) from error
        return True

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

    def _reject(self, path: Path, value: object) -> list[str]:
        """Raises for a value that cannot be stored, or returns the field that a replay lacks."""
        log = self._log
        if log.is_in_own_object(path):
            # Leave out the keys of containers, which are data and may be secret.
            ends = range(1, len(path))
            end = next((n for n in ends if is_container(find_at(log.roots, path[:n]))), len(path))
            name = _name_of(path[:end])
            return [] if log.outlives_run(path) or is_cache(name) else [name]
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
        return []


def _field_of(action: str, path: Path) -> str:
    """Returns the dotted name of a changed field.

    For an item that was inserted into a list, this is the name of the list.
    """
    return _name_of(path[:-1] if action.startswith("insert") else path)


def _name_of(path: Path) -> str:
    return ".".join(str(key) for key in path if key != CELL)
