"""Runs operations on an engine."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from coordq.client.operations.operation import Operation, RedisCommand, StoreCommand
from coordq.engine.call import Call
from coordq.errors import CoordqError

if TYPE_CHECKING:  # only for annotations
    from coordq.engine.async_engine import AsyncEngine
    from coordq.engine.sync_engine import Engine

R = TypeVar("R")


def run_operation(engine: Engine, operation: Operation[R]) -> R:
    """Runs an operation. Raises its errors and those of the engine."""

    def send(step: Call[Any] | RedisCommand | StoreCommand) -> Any:
        if isinstance(step, Call):
            return engine.run(step)
        if isinstance(step, StoreCommand):
            return step.run()
        return engine.execute(step.shard, *step.words, timeout_s=step.timeout_s)

    try:
        step = next(operation)
        while True:
            try:
                reply = send(step)
            except CoordqError as error:  # the operation may handle it
                step = operation.throw(error)
            else:
                step = operation.send(reply)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    finally:
        operation.close()


async def run_operation_async(engine: AsyncEngine, operation: Operation[R]) -> R:
    """Runs an operation on an event loop, like `run_operation`."""

    async def send(step: Call[Any] | RedisCommand | StoreCommand) -> Any:
        if isinstance(step, Call):
            return await engine.run(step)
        if isinstance(step, StoreCommand):
            return await step.run()
        return await engine.execute(step.shard, *step.words, timeout_s=step.timeout_s)

    try:
        step = next(operation)
        while True:
            try:
                reply = await send(step)
            except CoordqError as error:  # the operation may handle it
                step = operation.throw(error)
            else:
                step = operation.send(reply)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    finally:
        operation.close()
