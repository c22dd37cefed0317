"""Waits for the ends of tasks and flows, for code that blocks."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Generic, TypeVar
from uuid import uuid4

from coordq.base import features
from coordq.base.blocking_waits import check_may_wait, current_claims, waiting
from coordq.base.clock import monotonic
from coordq.base.ids import shard_of
from coordq.base.untrusted_data import read_each
from coordq.engine import keys
from coordq.engine.call import BLOCK_S, blocking
from coordq.engine.sync_engine import Engine
from coordq.work.tasks.results.completion import CompletionKind

T = TypeVar("T")


class CompletionWaiter(Generic[T]):
    """Reads a mailbox of the calling thread. A task that ends leaves its record there."""

    def __init__(self, engine: Engine, kind: CompletionKind[T]) -> None:
        self._engine = engine
        self._kind = kind
        self._name = uuid4().hex[:12]

    @property
    def mailbox(self) -> str:
        """One for each thread, also in a forked child: no thread reads another's messages."""
        return f"{self._name}.{threading.get_native_id():x}"

    def wait(self, subject: str, timeout: float | None) -> T:
        """Returns how a task or flow ends, or has ended. Raises NotFound, WaitTimeout."""
        (ended,) = self._engine.run(self._kind.watch([subject], self.mailbox))
        if ended is None and (timeout is None or timeout > 0):
            check_may_wait(self._engine.namespace, self._kind.noun, subject)
        return self._receive(subject, timeout) if ended is None else ended

    @contextmanager
    def expect(self, subject: str) -> Iterator[Callable[[float | None], T]]:
        """Yields the function that waits for an end that Redis reports to the mailbox."""
        yield partial(self._receive, subject)

    @waiting()
    def _receive(self, subject: str, timeout: float | None) -> T:
        deadline = None if timeout is None else monotonic() + timeout
        shard, mailbox = shard_of(subject), self.mailbox
        key = keys.mailbox(keys.root(self._engine.namespace, shard), mailbox)
        detector = None
        if current_claims.get():
            detector = features.load_operation("cycle_detector")(self._engine, "")
        while True:
            left_s = BLOCK_S if deadline is None else deadline - monotonic()
            if left_s <= 0:
                raise self._kind.too_late(subject, timeout or 0)
            block_s = detector.block_s(left_s) if detector else min(left_s, BLOCK_S)
            reply = self._engine.execute(shard, "BLPOP", key, blocking(block_s), timeout_s=block_s)
            if reply and (ends := read_each("completion", self._kind.read, [reply[1:]])):
                about, ended = ends[0]
                if about == subject:
                    return ended
                continue
            (found,) = self._engine.run(self._kind.watch([subject], mailbox))
            if found is not None:  # the message was lost with a server
                known: T = found
                return known
            if detector:
                detector.check([subject])

    def close(self) -> None:
        """Does nothing: each thread has stopped reading when its wait ends."""
