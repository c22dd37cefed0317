"""What a thread does differently from an event loop: sleep, limit a wait, run blocking code."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import CancelledError, Future
from contextlib import AbstractContextManager, nullcontext
from typing import Generic, Protocol, TypeVar

from coordq.errors import ClientClosed

R = TypeVar("R")
sleep = time.sleep
Lock = threading.Lock
lock_scope = os.getpid
"""Returns what a lock belongs to: in a forked process nobody would release it."""


class ClosableProtocol(Protocol):
    """Something that may be closed."""

    def close(self) -> None:
        """Releases what it holds."""


C = TypeVar("C", bound=ClosableProtocol)


class SharedValue(Generic[C]):
    """One value for all threads, where the async client has one for each event loop."""

    def __init__(self, make: Callable[[], C]) -> None:
        self._value = make()

    def get(self) -> C:
        """Returns the value."""
        return self._value

    def close(self) -> None:
        """Closes the value."""
        self._value.close()


per_loop = SharedValue


def time_limit(_seconds: float) -> AbstractContextManager[None]:
    """Does nothing: a blocking call ends by the timeout of the engine."""
    return nullcontext()


def run_in_thread(function: Callable[[], R]) -> R:
    """Calls the function in this thread, which may block."""
    return function()


def result_of(future: Future[R]) -> R:
    """Waits for work of another thread; Ctrl-C cancels it. Raises ClientClosed."""
    try:
        return future.result()
    except CancelledError:
        raise ClientClosed("The client was closed during the call.") from None
    finally:
        future.cancel()


class SingleFlight:
    """Lets each thread make its own request: threads are few, and a lock would outlive a fork."""

    def run(self, key: Hashable, request: Callable[[], R]) -> R:
        """Returns the result of `request`."""
        return request()

    def wait(self) -> None:
        """Does nothing: the requests belong to their threads."""
