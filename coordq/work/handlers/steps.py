"""Runs the steps of a handler: each function once, with its result stored for later runs."""

from __future__ import annotations

import asyncio
import inspect
import operator
import threading
import typing
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import lru_cache, partial, reduce
from itertools import takewhile
from types import UnionType
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.base.json_fields import read_json
from coordq.errors import InvalidInput
from coordq.work.handlers.identity import Occurrences, ambiguous_key, running_task
from coordq.work.handlers.spawn import value_digest
from coordq.work.tasks import type_codec
from coordq.work.tasks.calls.steps import StoredStep

if TYPE_CHECKING:
    from coordq.work.handlers.context_protocols import ContextBackendProtocol
    from coordq.work.handlers.output import OutputWriter
    from coordq.work.handlers.wait_state import Waits

_AFTER_FAILURE: Final = "for different calls, after a step has failed"
_OTHER_KEY: Final = "~"
_current: Final[ContextVar[StepCall | None]] = ContextVar("coordq_step", default=None)


@dataclass(slots=True, eq=False)
class StepCall:
    """One call of `ctx.step`."""

    key: str
    call: tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]
    """The function and its arguments."""
    parent: StepCall | None
    """The step inside which it was called."""
    name: str
    """Its key, after the id of its parent if it has one."""
    occurrence: int = 0
    check: str = ""
    """A digest of its arguments, if an earlier step has failed; after "~" if that had another key,
    and after its id if it was the call just before. It may succeed in the next run and lead the
    handler elsewhere. The check shows most such cases, but not all."""
    caller: object = None
    was_passed: bool = False
    """Whether its caller went on to other steps after it had failed."""
    copies: dict[int, str] = field(default_factory=dict)
    """Further occurrences that get its result, with their checks. A retry that comes after other
    steps may be made again in the next run, as when a stored answer of a model asks for it."""
    cost: float = 0
    began: float = 0
    occurrences: Occurrences = field(default_factory=Occurrences)
    """Of the steps and spawns inside it, which later runs skip together with it."""
    published: dict[tuple[str, str], str] = field(default_factory=dict)
    """Likewise of its messages, see `Waits.next_message`."""
    failed: list[StepCall] = field(default_factory=list)
    """The steps inside it that have failed."""
    failed_with: str = ""
    """A digest of its arguments when it failed, as the handler may change them afterwards."""

    @property
    def id(self) -> str:
        """What identifies it within its task."""
        return f"{self.name}#{self.occurrence}"


class Steps:
    """The steps of one run. Its coroutines run on the worker's event loop."""

    def __init__(
        self,
        claim: Any,
        backend: ContextBackendProtocol,
        waits: Waits,
        output: Callable[[], OutputWriter],
    ) -> None:
        self._output = output
        self._claim = claim
        self._backend = backend
        self._waits = waits
        self._stored: dict[str, StoredStep] | None = None
        self._loading = asyncio.Lock()
        self._running: set[StepCall] = set()
        self._idle = asyncio.Event()
        self._failed: list[StepCall] = []
        self._replayed: set[str] = set()
        self._last: StepCall | None = None
        self._closed = False

    @property
    def current(self) -> StepCall | None:
        """The step inside which the caller runs."""
        step = _current.get()
        return step if step in self._running else None

    @property
    def any_running(self) -> bool:
        """Whether a step has begun and is not stored yet."""
        return bool(self._running)

    def identify(self, key: str, fn: Any, args: Any, kwargs: Any) -> StepCall:
        """Gives a call its identity. Repeating a call that has failed is a retry of that step."""
        while isinstance(fn, partial):  # no two of these are equal
            fn, args, kwargs = fn.func, fn.args + args, fn.keywords | kwargs
        parent, call = self.current, (fn, args, kwargs)
        step = StepCall(key, call, parent, f"{parent.id}/{key}" if parent else key)
        step.caller = running_task() or threading.current_thread()
        before, self._last = self._last, step
        count = partial(self._waits.count, f"step {key}", "step", key, inside=parent)
        if failed := parent.failed if parent else self._failed:
            step.check = value_digest(call[1:])
            for one in failed:
                if (one.key, one.failed_with) == (key, step.check) and _is_equal(one.call, call):
                    failed.remove(one)
                    is_new_call = one.was_passed and one.caller is step.caller
                    step.copies = one.copies | ({count(): step.check} if is_new_call else {})
                    step.occurrence, step.check = one.occurrence, one.check
                    return step
            for one in failed:
                one.was_passed |= one.key != key and one.caller is step.caller
            if all(one.key != key for one in failed):
                replaces = f"{before.id} " if before and before in failed else ""
                step.check = _OTHER_KEY + replaces + step.check
            elif not any(call[1:]):  # a lambda, whose arguments cannot be compared
                raise ambiguous_key("step", key, _AFTER_FAILURE, or_else=", or pass it arguments")
        step.occurrence = count()
        return step

    async def run(self, step: StepCall) -> Any:
        """Returns the result of a step of an async handler."""
        fn, args, kwargs = step.call
        if (body := await self._begin(step)) is None:
            try:
                with set_temporarily(_current, step):
                    if inspect.iscoroutinefunction(fn):
                        value = fn(*args, **kwargs)
                    else:
                        value = await self._backend.run_in_thread(fn, *args, **kwargs)
                    value = await value if inspect.isawaitable(value) else value
                body = _dump(step, value)
            finally:
                await self._end(step, body)
        return _load(step, body)

    def run_blocking(self, step: StepCall) -> Any:
        """Returns the result of a step of a sync handler."""
        fn, args, kwargs = step.call
        if (body := self._backend.run_blocking(self._begin(step))) is None:
            try:
                with set_temporarily(_current, step):
                    value = fn(*args, **kwargs)
                body = _dump(step, value)
            finally:
                self._backend.run_blocking(self._end(step, body))
        return _load(step, body)

    async def close(self, *, reopen: bool = False) -> None:
        """Lets no more steps begin, and waits until the running ones are stored or have failed."""
        self._closed = True
        while self._running:
            self._idle.clear()
            await self._idle.wait()
        if reopen:
            self._closed = False

    async def _begin(self, step: StepCall) -> bytes | None:
        """Returns the stored result, or None if the step has to run now."""
        if self._closed and step.parent not in self._running:
            await self.close()  # a TaskGroup would answer the exception by cancelling the others
            raise self._waits.suspended_by or asyncio.CancelledError
        self._running.add(step)
        try:
            if (body := await self._stored_result(step)) is None:
                await self._backend.check_budget(self._claim, f"Step {step.key!r}")
                if self._waits.emitters:
                    await self._output().restart(step.id, self._stored or ())
        except BaseException:
            await self._end(step, None)
            raise
        if body is not None:
            self._completed(step)
            self._leave(step)
        step.began = clock.monotonic()
        return body

    async def _stored_result(self, step: StepCall) -> bytes | None:
        async with self._loading:
            if self._stored is None:
                self._stored = {one.id: one for one in await self._backend.load_steps(self._claim)}
        if (stored := self._stored.get(step.id)) is None:
            return None
        if stored.check and not stored.check.endswith(value_digest(step.call[1:])):
            # With another key, other arguments are to be expected. But if the run has not come to
            # the next call of the key that failed, a loop is in another round than it was.
            earlier = takewhile(lambda one: one is not stored, self._stored.values())
            skipped = [one for one in (*earlier, stored) if one.id not in self._replayed]
            # So it is if this was the fallback of one step, and is now that of another.
            then, now = (one.check.rpartition(" ")[0] for one in (stored, step))
            has_moved = then and now and then != now
            if has_moved or any(one.check[:1] not in {"", _OTHER_KEY} for one in skipped):
                raise ambiguous_key("step", step.key, _AFTER_FAILURE)
        self._replayed.add(step.id)
        return await self._backend.load_blob(stored.body)

    async def _end(self, step: StepCall, body: bytes | None) -> None:
        """Stores a result. None: the step has failed."""
        has_failed = True
        try:
            if body is not None:
                took_ms = round((clock.monotonic() - step.began) * 1000, 3)
                facts = self._claim.attempt, took_ms, step.cost, step.check
                stored = StoredStep(step.name, step.occurrence, *facts, body, clock.redis_now_ms())
                copy = partial(stored._replace, duration_ms=0, cost=0)
                for one in stored, *(copy(occurrence=n, check=c) for n, c in step.copies.items()):
                    await self._backend.store_step(self._claim, one)
                    if step.parent and self._stored is not None:  # for a retry of the parent
                        self._stored[one.id] = one
                has_failed = False
                self._completed(step)
            elif step.cost:
                await self._backend.book_spending(self._claim)
        finally:
            self._leave(step)
            if has_failed:
                step.failed_with = value_digest(step.call[1:])
                (step.parent.failed if step.parent else self._failed).append(step)

    def _completed(self, step: StepCall) -> None:
        self._waits.completed(f"step {step.name}")
        self._waits.emitters.discard(step.id)  # each step that begins searches them

    def _leave(self, step: StepCall) -> None:
        self._running.discard(step)
        self._idle.set()


@contextmanager
def set_temporarily(variable: ContextVar[Any], value: object) -> Iterator[None]:
    """Sets a context variable until the end of the block."""
    token = variable.set(value)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector closes a run in another context
            variable.reset(token)


def _is_equal(one: object, other: object) -> bool:
    try:
        return one == other
    except Exception:  # noqa: BLE001 - arrays, for example, have no plain equality
        return False


def _dump(step: StepCall, value: Any) -> bytes:
    """The result of a step as JSON. Raises InvalidInput (result-not-json)."""
    if inspect.iscoroutine(value):
        value.close()
        raise _not_json(step, "it is a coroutine. A sync handler takes only sync functions")
    try:
        if codec := _codec_of(step.call[0]):
            body = codec.dump(value)
            codec.load(read_json(body))
        else:
            type_codec.check_json(value, exact=True)
            body = type_codec.dump_plain(value)
        type_codec.check_result(body)
    except (TypeError, ValueError, RecursionError) as error:
        advice = (
            "Annotate the step's function with exactly the type that it returns, or call a "
            'function of your own that returns plain JSON, such as result.model_dump(mode="json")'
        )
        raise _not_json(step, f"{type_codec.first_line(error)}. {advice}") from error
    return body


def _load(step: StepCall, body: bytes) -> Any:
    """The value that all runs get, including the first."""
    codec = _codec_of(step.call[0])
    try:
        return codec.load(read_json(body)) if codec else read_json(body)
    except ValueError as error:
        advice = "If that type has changed, give the step a new key"
        raise _not_json(step, f"it does not fit the function's return type. {advice}") from error


def _not_json(step: StepCall, why: str) -> InvalidInput:
    message = f"The result of step {step.key!r} cannot be stored and read back: {why}."
    return InvalidInput(message, code="result-not-json", key=step.key)


def _codec_of(fn: Any) -> type_codec.ResultCodec | None:
    """The codec for a function's return type; None if it has no usable one, or it is plain JSON."""
    try:
        fn = inspect.unwrap(fn)
        fn = fn if inspect.isroutine(fn) else inspect.unwrap(type(fn).__call__)
        hint = fn.__annotations__["return"]
        return _compile(hint, fn.__module__)
    except Exception:  # noqa: BLE001 - plain values need no type, and others are refused
        return None


@lru_cache(maxsize=1024)
def _compile(hint: Any, module: str) -> type_codec.ResultCodec | None:
    """Only the return type is resolved, since those of parameters may be unknown at run time."""
    holder = type("Step", (), {"__annotations__": {"result": hint}, "__module__": module})
    hint = typing.get_type_hints(holder, include_extras=True)["result"]
    if typing.get_origin(hint) in {Awaitable, Coroutine}:
        hint = typing.get_args(hint)[-1]
    if typing.get_origin(hint) in {typing.Union, UnionType}:  # SDKs write `Message | Stream`
        hint = reduce(operator.or_, filter(type_codec.is_usable, typing.get_args(hint)))
    return None if type_codec.simple_schema(hint) else type_codec.compile_result("step", hint)
