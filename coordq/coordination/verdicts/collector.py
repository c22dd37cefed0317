"""The built-in task `coordq.verdict`, which sends a request to the judges and collects their votes.

The worker that runs this task does not have to be trusted. It has no signing key, so it cannot
forge a vote, and the caller verifies the judges' signatures.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks, wait_for_event
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.coordination.verdicts.calls import KEEP_S, record_decision
from coordq.coordination.verdicts.model import Verdict, VerdictRequest, to_dissent_views
from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.judge_list import JudgeList
from coordq.coordination.verdicts.protocol.judge_record import JudgeRecord, choose_judges
from coordq.coordination.verdicts.protocol.messages import decision_id_of
from coordq.coordination.verdicts.protocol.vote_tally import VoteTally
from coordq.coordination.verdicts.streams import (
    CLOSE,
    OPEN,
    WORKERS,
    BatchSender,
    JudgeStreams,
    read_or_pause,
)
from coordq.engine import keys
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError, NoAgreement, UnrecognizedData
from coordq.work.handlers.context import Context

if TYPE_CHECKING:
    from coordq.client import AsyncClient

REPEAT_S: Final = 1.0
REPEAT_MAX_S: Final = 4.0
RECORD_EVERY_S: Final = 0.25
TRIM_EVERY_S: Final = 2.0
ENDED_MAX: Final = 500
"""The maximum number of finished decisions that keep waiting for late votes."""


async def collect_verdict(
    ctx: Context, args: Mapping[str, Any], collectors: dict[str, VerdictCollector]
) -> dict[str, Any]:
    """Returns the verdict that a task asks for, as JSON.

    It begins a new decision whenever the list of judges changes before there is a verdict.

    Args:
        ctx: The context of the task `coordq.verdict`.
        args: The arguments for the judges' task.
        collectors: This worker's collectors by group. A missing collector is added.
    """
    request = VerdictRequest.of(ctx.headers, args)
    group = request.quorum.group
    while True:
        judge_list = await ctx.client.verdicts.trusted_list(group)
        if group not in collectors:
            # The collector outlives this task, so it must not inherit the task's logging context.
            collectors[group] = contextvars.Context().run(VerdictCollector, ctx.client, group)
        if verdict := await collectors[group].collect(ctx, request, judge_list):
            return verdict.to_json()


class _CollectedDecision:
    """A decision whose votes this worker counts."""

    def __init__(self, decision: Decision) -> None:
        self.tally = VoteTally(decision)
        self.decided = asyncio.Event()
        self.all_voted = asyncio.Event()
        self.record_at = math.inf
        """The monotonic time at which to stop waiting for late votes.

        It is infinite while the decision is open.
        """


class VerdictCollector:
    """Collects a worker's verdicts for one group. It makes no Redis calls while idle."""

    def __init__(self, client: AsyncClient, group: str) -> None:
        self._client = client
        self._engine = client.engine
        self._root = keys.root(client.namespace, 0)
        self._group = group
        self._streams = JudgeStreams(client.engine, group)
        self._sender = BatchSender(self._streams, WORKERS)
        self._decisions: dict[str, _CollectedDecision] = {}
        self._busy = asyncio.Event()
        self._records: Mapping[str, JudgeRecord] = {}
        self._records_read_at = -math.inf
        self._tasks = BackgroundTasks()
        for loop in (self._sender.run, self._read, self._keep_records, self._keep_trimming):
            self._tasks.keep_running(loop)

    async def collect(
        self, ctx: Context, request: VerdictRequest, judge_list: JudgeList
    ) -> Verdict | None:
        """Returns the verdict, or None if the judge list changes first. Raises NoAgreement."""
        key = verdict_keys.verdict_decision(self._root, ctx.task_id, judge_list.version)
        decision = await self._choose_decision(key, ctx.task_id, request, judge_list)
        if not self._busy.is_set():
            self._streams.skip_to_now()
        self._streams.follow(judge.name for judge in judge_list.active)
        collected = self._decisions[decision.id] = _CollectedDecision(decision)
        self._busy.set()
        tally = collected.tally
        try:
            if not await self._wait_for_end(ctx, collected):
                await self._engine.run(record_decision(tally, abandoned=True))
                return None
            if tally.outcome == "decided" and request.quorum.grace:
                await wait_for_event(collected.all_voted, request.quorum.grace)
            collected.record_at = clock.monotonic()
            # Keep listening for a while, so that slower judges are recorded as late rather than as
            # having missed the decision.
            if tally.outcome:
                collected.record_at += request.quorum.view_timeout
        finally:
            # This worker abandoned the decision before it ended. Close it now, so that it does not
            # count against the judges that have not voted yet.
            if collected.record_at == math.inf:
                self._close(collected)
        if tally.certificate and tally.outcome == "decided":
            return Verdict.of(tally.certificate, to_dissent_views(tally.dissent()))
        # Forget the chosen judges, so that a manual retry of the task starts a new decision.
        await self._engine.execute(0, "DEL", key)
        if tally.outcome:
            problem = "cannot agree"
        else:
            problem = f"did not decide in {request.quorum.timeout:g} s"
        raise NoAgreement(f"The judges of {request.task!r} {problem}. {_describe(tally)}")

    async def _choose_decision(
        self, key: str, task_id: str, request: VerdictRequest, judge_list: JudgeList
    ) -> Decision:
        """Chooses judges, or continues the decision that an earlier attempt has begun."""
        if clock.monotonic() - self._records_read_at > 1:
            self._records_read_at = clock.monotonic()
            with suppress(UnrecognizedData):
                self._records = await self._client.verdicts.records(self._group)
        judges = choose_judges(
            judge_list, self._records, request_id=task_id, faults=request.quorum.faults
        )
        timeout_ms = round(request.quorum.timeout * 1000)
        expires_ms = clock.redis_now_ms() + timeout_ms
        choice = " ".join([str(expires_ms), *judges])
        is_new = await self._engine.execute(0, "SET", key, choice, "NX", "PX", timeout_ms)
        if not is_new:
            with suppress(ValueError, UnrecognizedData):
                stored = await self._engine.execute(0, "GET", key) or b""
                expiry, *names = stored.decode().split()
                return request.decision(task_id, judge_list, names, min(int(expiry), expires_ms))
        return request.decision(task_id, judge_list, judges, expires_ms)

    async def _wait_for_end(self, ctx: Context, collected: _CollectedDecision) -> bool:
        """Resends the request to the judges until they reach a decision or the decision expires.

        Returns False if the wait was cut short because the list of judges has changed.
        """
        tally = collected.tally
        pause_s = REPEAT_S
        decision = tally.decision
        while (left_ms := decision.expires_at_ms - clock.redis_now_ms()) > 0:
            self._sender.send(OPEN, decision.encode())
            if await wait_for_event(collected.decided, min(pause_s, left_ms / 1000)):
                break
            pause_s = min(1.5 * pause_s, REPEAT_MAX_S)
            heard = sum(not record.missed for record in tally.records().values())
            ctx.progress(heard, len(decision.judges), _describe(tally), unit="judges")
            with suppress(CoordqError):  # Keep waiting for votes even if these calls fail.
                await self._store_evidence(tally)
                latest = await self._client.verdicts.trusted_list(self._group)
                if latest.version != decision.judge_list.version and not tally.outcome:
                    return False
        return True

    def _close(self, collected: _CollectedDecision) -> None:
        decision_id = collected.tally.decision.id
        if self._decisions.get(decision_id) is collected:
            del self._decisions[decision_id]
            self._sender.send(CLOSE, decision_id.encode())
        if not self._decisions:
            self._busy.clear()

    async def _read(self) -> None:
        while await self._busy.wait():
            for sender, _, message in await read_or_pause(self._streams):
                if collected := self._decisions.get(decision_id_of(message) or ""):
                    collected.tally.receive(message, sender)
                    if collected.tally.outcome:
                        collected.decided.set()
                    if collected.tally.all_voted:
                        collected.all_voted.set()

    async def _keep_trimming(self) -> None:
        while await self._busy.wait():
            await asyncio.sleep(TRIM_EVERY_S)
            await self._streams.trim()

    async def _keep_records(self) -> None:
        while await self._busy.wait():
            await asyncio.sleep(RECORD_EVERY_S)
            await self._record_ended(may_wait=ENDED_MAX)

    async def _record_ended(self, *, may_wait: int) -> None:
        """Adds finished decisions to the judges' track records.

        Args:
            may_wait: How many of the newest decisions may be postponed to wait for late votes.
        """
        ended = [
            collected for collected in self._decisions.values() if collected.record_at != math.inf
        ]
        now = clock.monotonic()
        due = [
            collected
            for position, collected in enumerate(reversed(ended))
            if collected.tally.all_voted or collected.record_at <= now or position >= may_wait
        ]
        for collected in due:
            self._close(collected)
            await self._store_evidence(collected.tally)
        await self._engine.run_many(record_decision(collected.tally) for collected in due)

    async def _store_evidence(self, tally: VoteTally) -> None:
        key = verdict_keys.judge_evidence(self._root, self._group)
        for judge, evidence in list(tally.evidence.items()):
            try:
                await self._engine.execute(0, "HSET", key, judge, evidence.encode())
            except UnrecognizedData:
                await self._engine.execute(0, "UNLINK", key)
                await self._engine.execute(0, "HSET", key, judge, evidence.encode())
            await self._engine.execute(0, "EXPIRE", key, KEEP_S)

    async def close(self) -> None:
        """Spends up to two seconds recording finished decisions, and then stops."""
        with suppress(CoordqError, TimeoutError), skip_replica_wait():
            async with asyncio.timeout(2):
                await self._record_ended(may_wait=0)
                await self._streams.trim()
        await self._tasks.close()


def _describe(tally: VoteTally) -> str:
    """Explains why a decision has no verdict, and what the user can do about it."""
    decision = tally.decision
    view = f", now in view {tally.quorum_view}" if decision.mode == "judge" else ""
    parts = [f"{decision.quorum} of {len(decision.judges)} must agree{view}."]
    silent = sorted(name for name, record in tally.records().items() if record.missed)
    if silent and not tally.outcome:
        parts.append(
            f"Nothing came from {', '.join(silent)}: unless they are still at work, check that "
            f"`coordq judges run` runs there, with list version {decision.judge_list.version}."
        )
    dissenting_values = {
        (dissent.judge, dissent.kind): dissent.value for dissent in tally.dissent()
    }
    for (judge, kind), value in sorted(dissenting_values.items()):
        shown = f" {value[:40].decode(errors='replace')}" if value else ", see its log"
        parts.append(f"{judge} {kind}{shown}.")
    if tally.outcome and not dissenting_values:
        parts.append(
            "No judge answered in time. Their logs say why: an unknown task, wrong arguments, or "
            "a handler that fails or takes longer than view_timeout."
        )
    return " ".join(parts)
