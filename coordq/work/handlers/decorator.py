"""The types of functions that were decorated with `@agent.task`, for type checkers."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, overload

from coordq.work.handlers.context import Context
from coordq.work.handlers.task_function import TaskFunction

P = ParamSpec("P")
R = TypeVar("R")
A = TypeVar("A")


class TaskDecorator(Protocol):
    """The result of `@agent.task(...)`: it removes the context and async from the signature."""

    @overload
    def __call__(
        self, fn: Callable[Concatenate[Context[Any], P], Coroutine[Any, Any, R]], /
    ) -> TaskFunction[P, R]: ...
    @overload
    def __call__(self, fn: Callable[P, Coroutine[Any, Any, R]], /) -> TaskFunction[P, R]: ...
    @overload
    def __call__(self, fn: Callable[Concatenate[Context[Any], P], R], /) -> TaskFunction[P, R]: ...
    @overload
    def __call__(self, fn: Callable[P, R], /) -> TaskFunction[P, R]: ...


class BatchDecorator(Protocol):
    """The result of `@agent.task(batch=...)`: a producer passes and gets single entries."""

    @overload
    def __call__(
        self, fn: Callable[[Context[Any], list[A]], Coroutine[Any, Any, None]], /
    ) -> TaskFunction[[A], None]: ...
    @overload
    def __call__(
        self, fn: Callable[[list[A]], Coroutine[Any, Any, None]], /
    ) -> TaskFunction[[A], None]: ...
    @overload
    def __call__(
        self, fn: Callable[[Context[Any], list[A]], Coroutine[Any, Any, list[R] | None]], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__(
        self, fn: Callable[[list[A]], Coroutine[Any, Any, list[R] | None]], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__(
        self, fn: Callable[[Context[Any], list[A]], None], /
    ) -> TaskFunction[[A], None]: ...
    @overload
    def __call__(self, fn: Callable[[list[A]], None], /) -> TaskFunction[[A], None]: ...
    @overload
    def __call__(
        self, fn: Callable[[Context[Any], list[A]], list[R] | None], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__(self, fn: Callable[[list[A]], list[R] | None], /) -> TaskFunction[[A], R]: ...
    @overload
    def __call__(self, fn: Callable[..., Any], /) -> TaskFunction[..., Any]: ...
