"""A judge: it connects the state machine of each decision to streams, handlers and its journal."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from coordq import clock
from coordq.background_tasks import BackgroundTasks
from coordq.consensus.byzantine.decision import Decision
from coordq.consensus.byzantine.judge_list import JudgeList
from coordq.consensus.byzantine.judge_machine import JudgeActions, JudgeMachine
from coordq.consensus.byzantine.messages import decision_id_of, digest_of
from coordq.consensus.byzantine.signing_key import SigningKey
from coordq.engine.verdicts.judge_streams import CLOSE, OPEN, SIGNED, WORKERS, JudgeStreams
from coordq.errors import CoordqError, InvalidInput, NotFound
from coordq.runtime.verdicts.judge_handlers import JudgeHandlers
from coordq.runtime.verdicts.judge_journal import JudgeJournal
from coordq.runtime.verdicts.stream_loops import BatchSender, read_or_pause
from coordq.work.verdicts.quorum import TIMEOUT_MAX_S

OPEN_MAX: Final = 10_000
OPEN_BYTES_MAX: Final = 256 * 1024 * 1024
"""The limit of the arguments of all open decisions together."""
RESULT_KEPT_MS: Final = TIMEOUT_MAX_S * 1000
LIST_EVERY_S: Final = 5.0
EXPIRY_MAX_MS: Final = (TIMEOUT_MAX_S + 3600) * 1000
UNWANTED_AFTER_S: Final = 120.0
"""A decision that no worker has asked for in this time is closed; the journal can restore it."""
_log: Final = logging.getLogger("coordq.verdicts")


class _OpenDecision:
    def __init__(self, machine: JudgeMachine) -> None:
        self.machine = machine
        self.asked_at = clock.monotonic()
        self.handlers = BackgroundTasks()
        self.timer: asyncio.TimerHandle | None = None
        self.wake_at_ms: int | None = None


class Judge:
    """Takes part in all decisions that name it.

    Raises NotFound (judge-not-found) if its key is not listed.
    """

    def __init__(
        self,
        key: SigningKey,
        judge_list: JudgeList,
        *,
        read_list: Callable[[], Awaitable[JudgeList]],
        streams: JudgeStreams,
        journal: JudgeJournal,
        handlers: JudgeHandlers,
    ) -> None:
        names = [one.name for one in judge_list.judges if one.public_key == key.public_key]
        if not names:
            raise NotFound(
                f"No judge of the group {judge_list.group!r} has the public key {key.public_key}. "
                "Ask its operator to run `coordq judges admit`.",
                code="judge-not-found",
            )
        self.name = names[0]
        self._key = key
        self._list = judge_list
        self._read_list = read_list
        self._list_is_old = asyncio.Event()
        self._streams = streams
        self._journal = journal
        self._handlers = handlers
        self._sender = BatchSender(streams, self.name)
        self._open: dict[str, _OpenDecision] = {}
        self._open_bytes = 0

    async def run(self) -> None:
        """Runs until it is cancelled. An error of the journal ends it."""
        await self._use_list(self._list)
        # No message leaves before the journal has it on disk.
        sending = self._sender.run(before_sending=self._journal.commit)
        loops = list(map(BackgroundTasks.start_awaited, (sending, self._read(), self._maintain())))
        try:
            await asyncio.gather(*loops)
        finally:
            for loop in loops:
                loop.cancel()
            for decision_id in list(self._open):
                self._close(decision_id)
            await asyncio.wait(loops)

    async def _use_list(self, judge_list: JudgeList) -> None:
        await self._journal.save_judge_list(judge_list.encode())
        self._list = judge_list
        active = [judge.name for judge in judge_list.active]
        self._streams.follow(name for name in active if name != self.name)
        state = "ready" if self.name in active else "not asked: it is excluded or removed"
        _log.info(
            "judge %s is %s, with version %d of the list", self.name, state, judge_list.version
        )

    async def _maintain(self) -> None:
        """Follows the list, and forgets the decisions that are over."""
        while True:
            await asyncio.sleep(0.2)
            with suppress(TimeoutError):
                async with asyncio.timeout(LIST_EVERY_S):
                    await self._list_is_old.wait()
            self._list_is_old.clear()
            try:
                latest = await self._read_list()
                latest.check_follows(self._list)
                if latest.version > self._list.version:
                    await self._use_list(latest)
            except CoordqError as error:
                _log.warning("version %d of the list stays in use: %s", self._list.version, error)
            now_ms, unwanted_at = clock.now_ms(), clock.monotonic() - UNWANTED_AFTER_S
            for decision_id, one in list(self._open.items()):
                if one.machine.decision.expires_at_ms <= now_ms or one.asked_at < unwanted_at:
                    self._close(decision_id)
            await self._journal.delete_expired(now_ms)

    async def _read(self) -> None:
        while True:
            for sender, kind, message in await read_or_pause(self._streams):
                try:
                    await self._receive(sender, kind, message)
                except CoordqError as error:
                    _log.warning("a request is ignored: %s", error)
                    if (error.facts.get("list_version") or 0) > self._list.version:
                        self._list_is_old.set()

    async def _receive(self, sender: str, kind: bytes, message: bytes) -> None:
        if sender != WORKERS:
            if one := self._open.get(decision_id_of(message) or ""):
                self._act(one, one.machine.receive(message, sender, clock.now_ms()))
        elif kind == OPEN:
            await self._take_request(message)
        elif kind == CLOSE:
            self._close(message.decode(errors="replace"))

    async def _take_request(self, message: bytes) -> None:
        decision = Decision.decode(message, self._list)
        if self.name not in decision.judges:
            return
        if decision.id not in self._open:
            records = await self._journal.read(decision.id)
            self._check_request(decision)  # after the read: records may be deleted during it
            self._open[decision.id] = _OpenDecision(JudgeMachine(decision, self._key, records))
            self._open_bytes += len(decision.arguments)
        one = self._open[decision.id]
        one.asked_at = clock.monotonic()
        self._act(one, one.machine.tick(clock.now_ms()))

    def _check_request(self, decision: Decision) -> None:
        now_ms = max(clock.now_ms(), self._journal.deleted_until_ms)
        if not now_ms < decision.expires_at_ms <= now_ms + EXPIRY_MAX_MS:
            raise InvalidInput(
                f"Task {decision.request_id} has expired, or does in more than a day. "
                "If that happens often, check the clock of this machine.",
                code="invalid-decision",
            )
        if len(self._open) >= OPEN_MAX or self._open_bytes >= OPEN_BYTES_MAX:
            raise InvalidInput(
                f"Task {decision.request_id} waits: {len(self._open)} are open.",
                code="invalid-decision",
            )

    def _act(self, one: _OpenDecision, actions: JudgeActions) -> None:
        decision = one.machine.decision
        if self._open.get(decision.id) is not one:
            return  # only one machine may speak in a decision
        for record in actions.persist:
            self._journal.add(decision.id, decision.expires_at_ms, record)
        for message in actions.send:
            self._sender.send(SIGNED, message)
        if actions.run_task:
            one.handlers.start(self._answer(one))
        if actions.judge_value is not None:
            one.handlers.start(self._judge(one, actions.judge_value))
        self._set_timer(one, one.machine.wake_at_ms)

    def _set_timer(self, one: _OpenDecision, wake_at_ms: int | None) -> None:
        if wake_at_ms == one.wake_at_ms:
            return
        if one.timer is not None:
            one.timer.cancel()
        one.wake_at_ms, one.timer = wake_at_ms, None
        if wake_at_ms is not None:
            delay_s = max(1, wake_at_ms - clock.now_ms()) / 1000
            one.timer = asyncio.get_running_loop().call_later(delay_s, self._tick, one)

    def _tick(self, one: _OpenDecision) -> None:
        one.wake_at_ms = None
        self._act(one, one.machine.tick(clock.now_ms()))

    async def _answer(self, one: _OpenDecision) -> None:
        value = await self._handlers.answer(one.machine.decision)
        if value is not None:
            value = await self._first_result(one.machine.decision, None, value)
        self._act(one, one.machine.answered(value, clock.now_ms()))

    async def _judge(self, one: _OpenDecision, value: bytes) -> None:
        accepted = await self._handlers.accepts(one.machine.decision, value)
        if accepted is not None:
            result = b"true" if accepted else b"false"
            accepted = await self._first_result(one.machine.decision, value, result) == b"true"
        self._act(one, one.machine.judged(value, bool(accepted), clock.now_ms()))

    async def _first_result(self, decision: Decision, judged: bytes | None, result: bytes) -> bytes:
        """Returns what the handler first said in any decision on this task.

        A worker can open many decisions on one task; it must not get a new chance with each.
        """
        inputs = digest_of(digest_of(judged) + decision.arguments).hex()
        question = f"{decision.request_id} {decision.task} {inputs}"
        return await self._journal.first_result(question, result, clock.now_ms() + RESULT_KEPT_MS)

    def _close(self, decision_id: str) -> None:
        if one := self._open.pop(decision_id, None):
            self._open_bytes -= len(one.machine.decision.arguments)
            self._set_timer(one, None)
            one.handlers.cancel()
            for name, evidence in one.machine.tally.evidence.items():
                # Workers store evidence too, but they could hide it.
                _log.warning("judge %s equivocated; evidence: %s", name, evidence.encode().decode())
