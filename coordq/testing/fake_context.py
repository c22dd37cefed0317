"""A context for calling handlers in unit tests, without a worker and without Redis."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar

from coordq.base.ids import child_id, new_id
from coordq.base.json_fields import read_json
from coordq.errors import CoordqError, Refused
from coordq.work.handlers import run_control
from coordq.work.handlers.context import Context, sending_method
from coordq.work.handlers.context_protocols import SpawnRequest
from coordq.work.handlers.handler import Handler
from coordq.work.handlers.wait_state import Approval, SavedState
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.steps import StoredStep
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.progress import Progress
from coordq.work.tasks.result_refs import ParentOutcome
from coordq.work.tasks.spec import TaskSpec

T = TypeVar("T")
_NOT_GIVEN: Final = object()


class FakeContext(Context[Any]):
    """The `ctx` of a handler that a test calls: `assert resize(FakeContext(), "a.png") == 3`.

    It records what the handler reports, spawns and publishes. `ctx.sleep` returns at once, and a
    wait whose answer is not given raises coordq.Suspended. Use a new one for each call.

    Args:
        attempt: What the handler reads as `ctx.attempt`. Defaults to 1.
        headers: What it reads as `ctx.headers`.
        state: The checkpoint of an earlier run.
        approval: What `wait_approval` returns: a coordq.Approval, or its value. An exception is
            raised.
        signals: What `wait_signal` returns or raises, by the signal's name.
        results: What `wait_for` returns for spawned tasks, by their key or else their name; an
            exception makes the task a failed one.
        client: `ctx.client`, such as `coordq.connect("fake://")`. Without it that raises
            CoordqError.
    """

    def __init__(
        self,
        *,
        attempt: int = 1,
        headers: Mapping[str, str] | None = None,
        state: Any = None,
        approval: Any = _NOT_GIVEN,
        signals: Mapping[str, Any] | None = None,
        results: Mapping[str, Any] | None = None,
        client: Any = None,
    ) -> None:
        task_id = new_id(0)
        recorder = _Recorder(results or {})
        self._first_claim = Claim(
            id=task_id,
            fence=attempt,
            version=attempt,
            attempt=attempt,
            crashes=0,
            spec=TaskSpec("default", "test", headers=dict(headers or {})),
            args=b"{}",
            key=f"{task_id}|{attempt}",
            saved_state=SavedState(state),
        )
        super().__init__(
            self._first_claim, reporter=recorder, backend=recorder, client_provider=_no_client
        )
        self._client = client
        self._handler: Handler | None = None
        self._approval = approval
        self._signals = signals or {}
        self.reports: list[Progress] = recorder.reports
        """Each call of `progress`."""
        self.logs: list[str] = recorder.logs
        """Each line of `log`."""
        self.spawned: list[tuple[str, dict[str, Any]]] = recorder.spawned
        """Name and arguments of each `spawn`."""
        self.steps: list[tuple[str, Any]] = recorder.steps
        """Key and result, as plain JSON, of each `step`."""
        self.emitted: list[Any] = recorder.emitted
        """Each chunk of `emit`, as plain JSON, including those of steps that failed."""
        self.published: list[tuple[str, Any]] = []
        """Topic and body of each `publish`; the topic of `send` is `@<agent>`."""

    def _on_direct_call(self, handler: Handler, call: Callable[[], Any]) -> Any:
        """Takes name, queue, agent and attempts from the first task that gets this context."""
        if self._handler is not None:
            return call()
        self._handler = handler
        spec = replace(self._first_claim.spec, name=handler.name, queue=handler.options.queue)
        self._claim = replace(self._first_claim, spec=spec)
        self.agent = handler.agent.name
        self.persona = handler.agent.metadata.persona
        self.max_attempts = handler.options.max_attempts or self.max_attempts
        return self._run_and_check(call) if handler.is_async else call()

    async def _run_and_check(self, call: Callable[[], Any]) -> Any:
        result = await call()
        await run_control.check_all_awaited(self)
        return result

    def publish(self, topic: str, body: Any, /, *, key: str = "", **options: Any) -> Any:
        """Adds the message to `published`; nothing is sent."""
        self._envelope(topic, options)

        async def record(_: object) -> None:
            self.published.append((topic, body))

        return self._run_on_backend(sending_method(topic), record)

    def _wait_until(self, wait: Suspended) -> Any:
        signal = self._signals.get(wait.name, _NOT_GIVEN)
        prepared = {"time": None, "approval": self._approval, "signal": signal}[wait.kind]
        if prepared is _NOT_GIVEN:
            return super()._wait_until(wait)

        async def answer(_: object) -> Any:
            if isinstance(prepared, Exception):
                raise prepared
            is_value = wait.kind == "approval" and not isinstance(prepared, Approval)
            return Approval(value=prepared) if is_value else prepared

        method = "sleep" if wait.kind == "time" else f"wait_{wait.kind}"
        return self._run_on_backend(method, answer)

    def _is_awaited(self) -> bool:
        # A listener is a plain function, so only its caller shows whether it is async.
        self._asynchronous = self._handler.is_async if self._handler else _on_event_loop()
        return super()._is_awaited()


class _Recorder:
    """The reporter and the backend of a FakeContext."""

    def __init__(self, results: Mapping[str, Any]) -> None:
        self._results = results
        self._results_by_id: dict[str, Any] = dict(results)
        self.reports: list[Progress] = []
        self.logs: list[str] = []
        self.spawned: list[tuple[str, dict[str, Any]]] = []
        self.steps: list[tuple[str, Any]] = []
        self.emitted: list[Any] = []

    def progress(self, claim: Any, progress: Progress, /) -> None:
        self.reports.append(progress)

    def log(self, claim: Any, line: str, /) -> None:
        self.logs.append(line)

    async def checkpoint(self, claim: Any, body: bytes, /, *, forget_steps: bool = False) -> None:
        """Does nothing: the context keeps its state itself."""

    async def load_steps(self, claim: Any, /) -> Sequence[StoredStep]:
        return ()

    async def load_blob(self, text: bytes, /) -> bytes:
        return text

    async def store_step(self, claim: Any, step: StoredStep, /) -> None:
        self.steps.append((step.key, read_json(step.body)))

    async def book_spending(self, claim: Any, /) -> None:
        """Does nothing: the context keeps the sum itself."""

    async def check_budget(self, claim: Any, what: str, /) -> None:
        """Does nothing: it has no budget."""

    async def emit(self, claim: Any, serial: int, step: str, index: int, chunk: bytes, /) -> None:
        if chunk:
            self.emitted.append(read_json(chunk))

    def cancel_branches(self, claim: Any, /) -> None:
        """Does nothing: the test gets the exception."""

    async def run_in_thread(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        return await asyncio.to_thread(fn, *args, **kwargs)

    async def spawn(self, claim: Any, child: SpawnRequest, /) -> str:
        name = child.task
        args = dict(child.args or {})
        if not isinstance(name, str):
            name, args, _ = name.flow_item(args)
        task_id = child_id(claim.id, child.key)
        results = self._results
        self.spawned.append((name, args))
        self._results_by_id[task_id] = results.get(child.key, results.get(name, _NOT_GIVEN))
        return task_id

    async def add_tasks(self, claim: Any, nodes: Sequence[Any], edges: Sequence[Any], /) -> None:
        raise Refused(
            "A FakeContext has no flow: use a worker.", code="no-durable-context", what="add_tasks"
        )

    async def keep_tasks(self, claim: Any, ids: Sequence[str], /) -> None:
        """Does nothing: the given results never expire."""

    async def get_outcomes(self, ids: Sequence[str], /) -> dict[str, tuple[str, ParentOutcome]]:
        return {
            task_id: (task_id, _outcome(self._results_by_id.get(task_id, _NOT_GIVEN)))
            for task_id in ids
        }

    def run_blocking(self, work: Coroutine[Any, Any, T], /) -> T:
        """Runs a coroutine without an event loop; none of this class ever waits."""
        try:
            while work.send(None) is None:  # asyncio.sleep(0)
                pass
        except StopIteration as end:
            result: T = end.value
            return result
        raise AssertionError("a coroutine of FakeContext has waited")


def _outcome(result: Any) -> ParentOutcome:
    if result is _NOT_GIVEN:
        return ParentOutcome("ready")
    if isinstance(result, Exception):
        return ParentOutcome(
            "failed", error={"type": type(result).__name__, "message": str(result)}
        )
    return ParentOutcome("succeeded", result)


def _on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _no_client(_: object, /) -> Any:
    raise CoordqError(
        "This FakeContext has no client: pass one, as in "
        'FakeContext(client=coordq.connect("fake://")). An async handler needs an async client.'
    )
