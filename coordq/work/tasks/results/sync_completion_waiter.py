"""Waits for tasks and flows to end, in blocking code. A "subject" is a task ID or flow ID."""

from __future__ import annotations

import math
import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any
from uuid import uuid4

from coordq.base import inline
from coordq.base.clock import monotonic
from coordq.base.handler_state import blocking_call_hook, waiting
from coordq.base.ids import shard_of
from coordq.base.process_local import ProcessLocal
from coordq.base.untrusted_data import read_each
from coordq.engine import keys
from coordq.engine.call import BLOCK_S, blocking
from coordq.engine.sync_engine import Engine
from coordq.errors import NotFound
from coordq.work.tasks.results._sync.handler_waits import check_may_block, new_cycle_detector
from coordq.work.tasks.results.completion import CompletionKind, UnreadNotifications

type _Inbox = queue.SimpleQueue[Any]
"""The queue on which one caller receives its ended task or flow.

Putting None on the queue wakes the caller without a result.
"""


class _ReplyList:
    """A process's reply list, and the callers waiting for notifications on it."""

    def __init__(self) -> None:
        self.name = uuid4().hex[:12]
        # The lock is reentrant because a Unix signal handler may interrupt this thread and also
        # wait for a result.
        self.lock = threading.RLock()
        self.unread = UnreadNotifications()
        self.inboxes: dict[str, list[_Inbox]] = {}
        """The inboxes of the waiting callers, keyed by task or flow ID."""
        self.receivers: dict[int, dict[_Inbox, None]] = {}
        """For each shard, the inboxes of the waiting callers, oldest first.

        Only the first caller reads the reply list in Redis. It passes each notification on to the
        right inbox.
        """


class CompletionWaiter[T]:
    """Reads this client's reply list, onto which Redis pushes the records of ended tasks.

    All threads or greenlets that wait on the same shard share one connection. One of them reads the
    reply list, and passes each record to the threads that are waiting for it.
    """

    def __init__(self, engine: Engine, kind: CompletionKind[T]) -> None:
        self._engine = engine
        self._kind = kind
        self._reply_list = ProcessLocal(_ReplyList)

    @property
    def reply_to(self) -> str:
        """The name of the reply list. A forked process gets a new name."""
        return self._reply_list.get().name

    def subscription(self, task_id: str, *, is_new: bool) -> str:
        """Returns the reply list for the enqueue of a task, or "" if no wait is expected."""
        reply_list = self._reply_list.get()
        return reply_list.name if reply_list.unread.subscribe(task_id, is_new=is_new) else ""

    def wait(self, subject: str, timeout: float | None) -> T:
        """Waits until a task or flow has ended, and returns it. Raises NotFound or WaitTimeout."""
        if inline.runner is not None and timeout != 0:
            inline.runner.before_wait(self._engine, self._kind, subject, timeout)
        unread = self._reply_list.get().unread
        with self.expect(subject) as wait:
            # Ask only now that the inbox exists, so that no other thread can drop the notification.
            ended = None if unread.can_skip_look_up(subject, timeout) else self._look_up(subject)
            if ended is None and (timeout is None or timeout > 0):
                check_may_block(self._engine, self._kind.noun, subject)
                unread.note_wait(subject, timeout)
            return wait(timeout) if ended is None else ended

    @contextmanager
    def expect(self, subject: str) -> Iterator[Callable[[float | None], T]]:
        """Starts listening for a task or flow to end, and yields a function that waits for it."""
        reply_list = self._reply_list.get()
        inbox: _Inbox = queue.SimpleQueue()
        with reply_list.lock:
            reply_list.inboxes.setdefault(subject, []).append(inbox)
        receivers = reply_list.receivers.setdefault(shard_of(subject), {})
        try:
            yield partial(self._receive, subject, inbox, receivers)
        except BaseException:
            reply_list.unread.note_abandoned_wait()
            raise
        finally:
            with reply_list.lock:
                reply_list.inboxes[subject].remove(inbox)
                if not reply_list.inboxes[subject]:
                    del reply_list.inboxes[subject]
                receivers.pop(inbox, None)
                if receivers:
                    # Wake the next caller, which may have to take over reading the reply list.
                    next(iter(receivers)).put(None)

    @waiting()
    def _receive(
        self, subject: str, inbox: _Inbox, receivers: dict[_Inbox, None], timeout: float | None
    ) -> T:
        deadline = math.inf if timeout is None else monotonic() + timeout
        detector = new_cycle_detector(self._engine)
        while (left_s := deadline - monotonic()) > 0:
            block_s = detector.block_s(left_s) if detector else min(left_s, BLOCK_S)
            ended = self._next(shard_of(subject), inbox, receivers, monotonic() + block_s)
            if ended is None:  # Poll directly, because a failover may have lost the notification.
                ended = self._look_up(subject)
            elif self._reply_list.get().unread.may_include(subject):
                # Read the current record, because the notification may be left over from an
                # earlier wait, and the task may have been retried since. If the record has
                # expired, use the notification anyway.
                with suppress(NotFound):
                    ended = self._look_up(subject)
            if ended is not None:
                return ended
            if detector:
                detector.check([subject])
        raise self._kind.too_late(subject, timeout or 0)

    def _look_up(self, subject: str) -> T | None:
        """Returns a task or flow that has ended. Otherwise asks Redis for a notification."""
        (ended,) = self._engine.run(self._kind.watch([subject], self.reply_to))
        if ended is not None:
            self._reply_list.get().unread.note_direct_read(subject)
        return ended

    def _next(
        self, shard: int, inbox: _Inbox, receivers: dict[_Inbox, None], until: float
    ) -> T | None:
        """Waits for a notification in `inbox`. Returns None if none arrives by `until`."""
        reply_list = self._reply_list.get()
        ended = None
        key = keys.reply_list(keys.root(self._engine.namespace, shard), reply_list.name)
        while ended is None and (left_s := until - monotonic()) > 0:
            with reply_list.lock:
                receivers[inbox] = None
                must_read = next(iter(receivers)) is inbox
            if not inbox.empty():
                ended = inbox.get()
            elif must_read:
                reply = self._engine.execute(
                    shard, "BLPOP", key, blocking(left_s), timeout_s=left_s
                )
                ends = read_each("completion", self._kind.read, [reply[1:]] if reply else [])
                if not ends:
                    break
                subject, outcome = ends[0]
                with reply_list.lock:
                    reply_list.unread.note_notification(subject, outcome)
                    for waiting_inbox in reply_list.inboxes.get(subject, ()):
                        waiting_inbox.put(outcome)
            else:
                with suppress(queue.Empty), blocking_call_hook.get()():
                    ended = inbox.get(timeout=left_s)
        return ended

    def close(self) -> None:
        """Does nothing.

        Only the waiting threads read the reply list, so there is nothing to stop.
        """
