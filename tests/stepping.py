"""Engines that let a test act between the calls of an operation, which all reach a real server."""

from __future__ import annotations

from collections.abc import Callable, Generator
from types import coroutine
from typing import Any, cast

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Argument, Call
from coordq.engine.sync_engine import Engine

Step = Call[Any] | tuple[Any, ...]
"""A script call, or the shard and the words of a plain command."""


def run_step(engine: Engine, step: Step) -> Any:
    """Sends one step to Redis, and returns its reply."""
    return engine.run(step) if isinstance(step, Call) else engine.execute(*step)


class _SteppedEngine:
    def __init__(self, engine: Engine) -> None:
        self.namespace, self.shards, self.address = engine.namespace, engine.shards, engine.address

    @coroutine
    def run(self, call: Call[Any]) -> Generator[Step, Any, Any]:
        return (yield call)

    @coroutine
    def execute(self, shard: int, *words: Argument) -> Generator[Step, Any, Any]:
        return (yield (shard, *words))


def stepped(engine: Engine) -> AsyncEngine:
    """An engine for async code that stops before each step.

    `send` on the coroutine takes the reply to the last step, and returns the next step.
    """
    return cast("AsyncEngine", _SteppedEngine(engine))


class _ObservedEngine:
    def __init__(self, engine: Engine, before: Callable[[Step], object]) -> None:
        self.namespace, self.shards, self.address = engine.namespace, engine.shards, engine.address
        self._engine, self._before = engine, before

    def run(self, call: Call[Any]) -> Any:
        self._before(call)
        return self._engine.run(call)

    def execute(self, shard: int, *words: Argument, timeout_s: float = 0.0) -> Any:
        self._before((shard, *words))
        return self._engine.execute(shard, *words, timeout_s=timeout_s)


def observed(engine: Engine, before: Callable[[Step], object]) -> Engine:
    """An engine for sync code that calls `before` with each step, and then sends it."""
    return cast("Engine", _ObservedEngine(engine, before))
