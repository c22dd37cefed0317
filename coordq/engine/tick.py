"""Batches the periodic Redis requests of a worker or a supervisor.

These processes run several polling loops, whose requests are called *checks*. Each loop rounds its
sleep with `until_tick`, so that the loops wake at the same moment of a second, called a *tick*.
`TickEngine` then sends their checks in one request. Each loop still has its own interval and
receives its own errors.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any, Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine import scripts
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Argument, Call, next_page
from coordq.engine.deadline import Deadline
from coordq.engine.durability import skip_replica_wait
from coordq.engine.redis_url import RedisURL, parse
from coordq.engine.wire import read_reply
from coordq.errors import CoordqError, RedisUnreachable

Check = tuple[Argument, ...]
"""A periodic request: the name of a script or Redis command, followed by its arguments."""

TICK_S: Final = 1.0
COLLECT_S: Final = 0.005
"""How long the first request of a batch waits for other requests to join it."""
EARLY_S: Final = 0.01
"""The tolerance for timers that fire slightly before the time that `until_tick` aimed at."""
SCRIPT: Final = "engine/tick"
COMMANDS: Final = frozenset({"EXISTS", "INFO", "SSCAN", "TIME", "ZRANGE", "ZRANGEBYSCORE", "ZSCAN"})
"""The Redis commands that `TickEngine` may batch. lua/engine/tick.lua lists the scripts."""

_OFFSET_S: Final = random.uniform(0, 2 * TICK_S)
"""A random offset, so that a machine's processes do not all poll Redis at the same moment."""


def _last_tick() -> int:
    return math.floor((clock.monotonic() - _OFFSET_S + EARLY_S) / TICK_S)


def until_tick(pause_s: float) -> float:
    """Shortens a pause so that it ends on a tick, when all periodic loops of the process wake.

    Ticks are TICK_S apart. A pause shorter than TICK_S is returned unchanged.
    """
    ticks = int(pause_s / TICK_S)
    if ticks < 1:
        return pause_s
    end = _last_tick() + ticks
    if ticks % 2 == 0:
        # If the pause is an even number of ticks, end it on an even tick. Two loops that pause for
        # 2 ticks then wake together and share a batch, instead of alternating.
        end -= end % 2
    return end * TICK_S + _OFFSET_S - clock.monotonic()


def run_checks(shard: int, checks: Sequence[Check]) -> Call[list[list[Any]]]:
    """Returns one call that runs several periodic requests, in order.

    For each request, its result has `[raw reply]` if it succeeded or `[]` if it failed.
    """
    args = tuple(word for check in checks for word in (len(check), *check))
    return Call(SCRIPT, shard, args, list, raw=True)


@dataclass(frozen=True, slots=True)
class _WaitingCheck:
    words: Check
    reply: asyncio.Future[list[Any]]


class TickEngine(AsyncEngine):
    """An engine that batches a process's periodic requests, once a second for each shard.

    It must be used from a single event loop.
    """

    def __init__(self, address: RedisURL, *, redis_timeout_s: float | None, name: str) -> None:
        super().__init__(address, redis_timeout_s=redis_timeout_s, name=name)
        self._check_names = COMMANDS | scripts.load(SCRIPT).embedded
        self._collecting: dict[int, list[_WaitingCheck]] = {}
        self._collected_at: dict[int, int] = {}
        """For each shard, the number of the last tick (see `until_tick`) that started a batch."""
        self._tick_senders = BackgroundTasks()

    async def run[T](self, call: Call[T], deadline: Deadline | None = None) -> T:
        """Runs one script call, batched with other periodic requests where possible."""
        shared = [] if deadline else await self._join_tick(call.shard, (call.script, *call.args))
        if not shared:
            return await super().run(call, deadline)
        (reply,) = shared
        while call.paged and reply[0]:
            reply = await super().run(next_page(call, reply))
        return read_reply(call, reply)

    async def execute(self, shard: int, *command: Argument, timeout_s: float = 0.0) -> Any:
        """Runs a plain Redis command, batched with other periodic requests where possible."""
        if shared := await self._join_tick(shard, command):
            return shared[0]
        return await super().execute(shard, *command, timeout_s=timeout_s)

    async def close(self) -> None:
        """Closes all connections. Closing twice is fine."""
        await self._tick_senders.close()
        while self._collecting:  # Wake the callers whose batch was cancelled before it was sent.
            _shard, collected = self._collecting.popitem()
            _send_alone(collected)
        await super().close()

    async def _join_tick(self, shard: int, words: Check) -> list[Any]:
        """Sends a request as part of the current batch, and returns `[raw reply]`.

        Returns `[]` if the caller must send the request separately.
        """
        name = str(words[0])
        # Send a request separately if it waits for replicas, since it would delay the whole batch.
        if name not in self._check_names or self.durability.will_wait(name, shard):
            return []
        if shard not in self._collecting:
            if self._collected_at.get(shard) == _last_tick():
                # This second's batch was already sent. [] tells the caller to send the request
                # itself.
                return []
            self._collected_at[shard] = _last_tick()
            self._collecting[shard] = []
            self._tick_senders.start(self._collect_and_send(shard))
        check = _WaitingCheck(words, asyncio.get_running_loop().create_future())
        self._collecting[shard].append(check)
        reply = await check.reply
        # The batch's reply may have revealed that calls must now wait for replicas. This request
        # should then have waited too, which batches never do. Return [] to make the caller
        # send it again on its own.
        return [] if self.durability.will_wait(name, shard) else reply

    async def _collect_and_send(self, shard: int) -> None:
        collected = self._collecting[shard]
        clock.keep_timers_running(asyncio.get_running_loop())
        try:
            await asyncio.sleep(COLLECT_S)
            del self._collecting[shard]
            checks = _unanswered(collected)
            if len(checks) > 1:
                await self._send_checks(shard, checks)
        except CoordqError as error:
            # If Redis was unreachable, the requests have used up their timeout, so they all fail.
            # After any other error, each request is retried separately.
            if isinstance(error, RedisUnreachable):
                for check in _unanswered(collected):
                    check.reply.set_exception(copy(error))
        finally:
            _send_alone(collected)

    async def _send_checks(self, shard: int, checks: list[_WaitingCheck]) -> None:
        asked_at = clock.monotonic()
        requests = [check.words for check in checks]
        # Also find out whether calls must wait for replicas, which saves them a request.
        prepare = self.durability.prepare_wait(shard)
        if self.address.can_have_replicas:
            requests.append((prepare.script, *prepare.args))
        with skip_replica_wait():
            replies = await super().run(run_checks(shard, requests))
        if self.address.can_have_replicas and (plan := replies.pop()):
            self.durability.note_plan(shard, prepare.parse(plan[0]), asked_at=asked_at)
        for check, reply in zip(checks, replies, strict=True):
            if not check.reply.cancelled():
                check.reply.set_result(reply)


def _send_alone(checks: list[_WaitingCheck]) -> None:
    """Tells each caller that has no reply yet to send its request separately, outside the batch."""
    for check in _unanswered(checks):
        check.reply.set_result([])


def _unanswered(checks: list[_WaitingCheck]) -> list[_WaitingCheck]:
    """Returns the batched requests whose callers are still waiting for a reply."""
    return [check for check in checks if not check.reply.done()]


async def open_tick_engine(url: str | None, *, namespace: str | None, name: str) -> AsyncEngine:
    """Opens a `TickEngine` for a worker's main process or a supervisor.

    Raises the same errors as `open_engine`.
    """
    address = parse(url, namespace=namespace)
    return await TickEngine(address, redis_timeout_s=10.0, name=name).start()
