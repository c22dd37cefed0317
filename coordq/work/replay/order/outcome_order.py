"""Delivers the outcomes of parallel calls to a handler one at a time, in journal order.

A handler may race two steps, and every replay must get the same winner. So in every run, including
the first, the handler gets one outcome and then time to react before the next. Each call reserves a
*turn* (a position in the delivery order) with the number of its journal entry, waits for the turn,
and releases it afterwards.

asyncio cannot report when a group of asyncio tasks is idle, so the time to react is a fixed number
of event loop iterations, called *rounds*. This makes the order independent of the machine's speed.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from coordq.work.journal.model import Entry
from coordq.work.replay.identity import running_task

if TYPE_CHECKING:
    from coordq.work.replay.scope import DurableCall

ROUNDS: Final = 20
"""How many event loop iterations the handler gets to react to an outcome before the next one.

An outcome needs two iterations to pass through each asyncio task that wraps the call.
"""
PATIENCE_S: Final = 3.0
"""How long a replay waits for the handler to repeat a call from the journal.

Later outcomes are held back meanwhile. The handler may simply be late because of work outside
steps. But a deploy may also have removed the call, so the replay cannot wait forever.
"""

_log: Final = logging.getLogger("coordq.worker")


@dataclass(slots=True, order=True)
class OutcomeTurn:
    """One outcome's position in the delivery order. Later outcomes wait until it is released."""

    number: int
    call: DurableCall | None = field(default=None, compare=False)
    task: object = field(default=None, compare=False)
    """The asyncio task that is waiting for this turn."""
    granted: asyncio.Future[None] | None = field(default=None, compare=False)
    """Resolved when the outcome may be delivered. None until the call starts waiting."""
    is_over: bool = field(default=False, compare=False)


class OutcomeOrder:
    """Orders the outcomes of calls inside one step. `HandlerOrder` extends it for top-level calls.

    Args:
        expected: The journal entries whose calls the handler is expected to repeat, in order.
        is_skipped: Returns whether the handler is known to skip the call of an entry.
    """

    def __init__(self, expected: Iterable[Entry], is_skipped: Callable[[Entry], bool]) -> None:
        self._expected = deque(expected)
        self._is_skipped = is_skipped
        self._asked: set[str] = set()
        self._turns: list[OutcomeTurn] = []
        """A heap of the reserved turns, ordered by entry number."""
        self._settling: list[asyncio.Future[None]] = []
        self._rounds_left = 0
        self._patience: asyncio.TimerHandle | None = None
        self.given_up = ""
        """The name of the stored call that the replay stopped waiting for, if any."""

    def note_call(self, call: DurableCall) -> None:
        """Records that the handler has reached a call, whether it is replayed or new."""
        if self._expected:
            self._asked.add(call.name)

    def reserve(self, number: int, call: DurableCall | None = None) -> OutcomeTurn:
        """Reserves a position in the delivery order for the journal entry with this number.

        The caller must always `release` the returned turn.
        """
        turn = OutcomeTurn(number, call)
        heapq.heappush(self._turns, turn)
        return turn

    def missing_before(self, turn: OutcomeTurn) -> Entry | None:
        """Returns a journal entry before `turn` whose call has not been replayed yet, or None."""
        while self._expected:
            entry = self._expected[0]
            if self._is_unread(entry):
                return entry if entry.number < turn.number else None
            self._expected.popleft()
        return None

    def _is_unread(self, entry: Entry) -> bool:
        return entry.call not in self._asked and not self._is_skipped(entry)

    async def wait(self, turn: OutcomeTurn) -> None:
        """Waits until the handler has received all earlier outcomes and had time to react."""
        turn.task = running_task()
        turn.granted = asyncio.get_running_loop().create_future()
        self._count_rounds()
        await turn.granted

    async def settle(self) -> None:
        """Waits `ROUNDS` event loop iterations, so that the handler's asyncio tasks can react."""
        has_settled = asyncio.get_running_loop().create_future()
        self._settling.append(has_settled)
        self._count_rounds()
        await has_settled

    def release(self, turn: OutcomeTurn) -> None:
        """Lets later outcomes be delivered, whether or not this turn's outcome was delivered."""
        turn.is_over = True
        while self._turns and self._turns[0].is_over:
            heapq.heappop(self._turns)
        if self._turns:
            self._count_rounds()
        else:
            self._stop_patience()

    def _count_rounds(self) -> None:
        if not self._rounds_left:
            asyncio.get_running_loop().call_soon(self._on_round)
        self._rounds_left = ROUNDS

    def _on_round(self) -> None:
        self._rounds_left -= 1
        if self._rounds_left:
            asyncio.get_running_loop().call_soon(self._on_round)
        elif self._settling:
            for has_settled in self._settling:
                if not has_settled.done():
                    has_settled.set_result(None)
            self._settling.clear()
            if self._turns:
                self._count_rounds()
        elif self._turns:
            self._give_turn(self._turns[0])

    def _give_turn(self, turn: OutcomeTurn) -> None:
        if turn.granted is None or turn.granted.done():
            # The call that is next in line is not waiting, so there is nothing to wake. Delivery
            # continues when that call invokes `wait` or `release`.
            return
        missing = self.missing_before(turn)
        if missing is None:
            self._stop_patience()
            turn.granted.set_result(None)
        else:
            self._wait_for_call(missing, turn)

    def _wait_for_call(self, missing: Entry, turn: OutcomeTurn) -> None:
        """Gives the handler `PATIENCE_S` to repeat a stored call that holds up later outcomes."""
        if self._patience is None:
            loop = asyncio.get_running_loop()
            self._patience = loop.call_later(PATIENCE_S, self._end_patience, missing, turn)

    def patience_s(self) -> float:
        """Returns `PATIENCE_S` while waiting for the handler to repeat a stored call, or else 0."""
        return 0.0 if self._patience is None else PATIENCE_S

    def _end_patience(self, missing: Entry, turn: OutcomeTurn) -> None:
        self._patience = None
        if not turn.is_over and self.missing_before(turn) is missing:
            self._give_up(missing, turn)
        self._count_rounds()

    def _give_up(self, missing: Entry, turn: OutcomeTurn) -> None:
        _log.warning(
            "the replay continues without the %s, since the handler did not reach it within %g s. "
            "That is expected if it handled an error, or if a step's body has changed. Otherwise "
            "move slow work into steps, and give asyncio.as_completed tasks, since it starts "
            "coroutines in a random order",
            missing.call,
            PATIENCE_S,
        )
        self.given_up = missing.call
        # Give up on all optional calls, not only this one. Otherwise the replay would wait another
        # `PATIENCE_S` for each call that was removed from the code.
        self._expected = deque(filter(self._is_required, self._expected))

    def _is_required(self, entry: Entry) -> bool:
        """Returns whether a replay must repeat this entry's call.

        Always False here, because this class orders the calls nested in a step, and each attempt of
        a step may make different calls. `HandlerOrder` overrides this.
        """
        return False

    def _stop_patience(self) -> None:
        if self._patience is not None:
            self._patience.cancel()
            self._patience = None
