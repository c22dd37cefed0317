"""Blocking versions of `async_concurrency.py`, for the sync code generated from async code."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import CancelledError, Future, wait
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

from coordq.errors import ClientClosed

sleep = time.sleep
Lock = threading.Lock
lock_scope = os.getpid
"""Returns the process ID, so that callers can keep a separate `Lock` for each process.

A forked child must not use its parent's lock, which may have been held at the time of the fork.
"""


class ClosableProtocol(Protocol):
    """An object with a `close` method."""

    def close(self) -> None:
        """Releases the object's resources."""


class SharedValue[C: ClosableProtocol]:
    """Holds one value for all threads. This is the sync counterpart of `LoopLocal`."""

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
    """Does nothing, because sync calls are limited by the engine's own timeout."""
    return nullcontext()


def run_in_thread[R](function: Callable[[], R]) -> R:
    """Calls `function` directly. Sync code is allowed to block, so no other thread is needed."""
    return function()


def wait_until_done(future: Future[None], timeout_s: float) -> None:
    """Waits a limited time for another thread's future, and ignores its outcome."""
    wait([future], timeout_s)


def result_of[R](future: Future[R]) -> R:
    """Waits for another thread's future, and cancels it on Ctrl-C.

    Raises ClientClosed if the future was cancelled.
    """
    try:
        return future.result()
    except CancelledError:
        raise ClientClosed("The client was closed during the call.") from None
    finally:
        future.cancel()


class SingleFlight:
    """The sync counterpart of `AsyncSingleFlight`, which merges identical concurrent requests.

    This version merges nothing: each thread makes its own request. Merging would save little, and
    would need a lock that is unsafe across a fork.
    """

    def run[R](self, key: Hashable, request: Callable[[], R]) -> R:
        """Returns the result of `request`."""
        return request()

    def wait(self) -> None:
        """Does nothing, since each thread waits for its own request."""
