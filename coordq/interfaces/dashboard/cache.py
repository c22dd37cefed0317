"""Caches recent Redis reads, so that all open browser tabs can share them."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from math import inf
from threading import Lock, Semaphore
from typing import Any, Final, cast

from coordq.base.clock import monotonic

KEEP_MAX_S: Final = 5.0
SEARCH_REST_FACTOR: Final = 30
SEARCH_REST_MAX_S: Final = 60.0
PENDING_MAX: Final = 64
"""The maximum number of running or queued reads. Each distinct URL counts as one read."""


@dataclass(slots=True)
class _SharedRead:
    future: Future[Any] = field(default_factory=Future)
    expires_at: float = inf


class ReadCache:
    """Merges concurrent identical reads into one, and caches the result or error briefly."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, _SharedRead] = {}
        self._lock = Lock()
        self._pending = Semaphore(PENDING_MAX)
        self._latest: dict[Hashable, Any] = {}
        self._background = ThreadPoolExecutor(1, "coordq-dashboard-search")

    def get[T](
        self, key: Hashable, read: Callable[[], T], keep_s: float, executor: Executor | None = None
    ) -> Future[T]:
        """Returns a future for the cached result of `read`, and calls `read` on a cache miss.

        `read` runs in `executor` if one is given, and otherwise in this thread. Its result or error
        is cached for at least `keep_s`.

        To limit the load on Redis, a slow read is cached for three times its duration, up to
        `KEEP_MAX_S`. The cap exists because a very slow read has probably just waited out a Redis
        outage.
        """
        with self._lock:
            now = monotonic()
            self._entries = {
                read_key: shared
                for read_key, shared in self._entries.items()
                if shared.expires_at > now
            }
            if key in self._entries:
                return self._entries[key].future
            entry = _SharedRead()
            # Mark the future as running, so that a caller that times out cannot cancel it.
            entry.future.set_running_or_notify_cancel()
            if executor and not self._pending.acquire(blocking=False):
                # Too many reads are pending. This future never completes, so the request times out
                # and the browser tries again.
                return entry.future
            self._entries[key] = entry

        def fill() -> None:
            began = monotonic()
            try:
                entry.future.set_result(read())
            except Exception as error:  # noqa: BLE001 - raised to those who wait
                entry.future.set_exception(error)
            pause_s = min(3 * (monotonic() - began), KEEP_MAX_S)
            entry.expires_at = monotonic() + max(keep_s, pause_s)

        if executor is None:
            fill()
        else:
            executor.submit(fill).add_done_callback(lambda _: self._pending.release())
        return entry.future

    def latest[T](self, key: Hashable, search: Callable[[], T], *, wait_s: float) -> T | None:
        """Returns the latest result of the slow function `search`, or None if there is none yet.

        `search` runs in the background. The call that starts it waits for up to `wait_s`, and other
        calls return immediately. After each search there is a pause of `SEARCH_REST_FACTOR` times
        its duration, so a large namespace is searched less often.
        """
        entry = _SharedRead()

        def fill() -> None:
            began = monotonic()
            rest_s = 0.0  # A failed search is retried without a pause.
            try:
                self._latest[key] = search()
                rest_s = min(SEARCH_REST_FACTOR * (monotonic() - began), SEARCH_REST_MAX_S)
            except Exception as error:  # noqa: BLE001 - raised to those who ask
                self._latest[key] = error
            entry.expires_at = monotonic() + rest_s

        with self._lock:
            is_due = key not in self._entries or self._entries[key].expires_at <= monotonic()
            if is_due:
                self._entries[key] = entry
        if is_due:
            wait([self._background.submit(fill)], wait_s)
        outcome = self._latest.get(key)
        if isinstance(outcome, Exception):
            raise outcome
        return cast("T | None", outcome)

    def clear(self) -> None:
        """Expires all cached reads, so that the effect of an action is visible immediately."""
        with self._lock:
            self._entries = {}
