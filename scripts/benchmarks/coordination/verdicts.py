"""Measures verdicts: their rate, a view change, ten faulty judges of 31, and their traffic.

Each judge is a process with its own Redis user and a journal that it syncs to disk. A rate counts
whole tasks, from enqueueing until the caller has verified the certificate. Handlers do no work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from statistics import median
from typing import Final, Literal

import coordq
from benchmarks.coordination.judge_group import JudgeGroup
from benchmarks.redis_server import BenchmarkServer
from coordq import Quorum
from coordq.base import clock
from coordq.coordination.verdicts import keys
from coordq.coordination.verdicts.protocol.messages import decision_id_of

FORMS: Final[tuple[Literal["equal", "judge"], ...]] = ("equal", "judge")
TEXT: Final = "x" * 100
VIEW_TIMEOUT_S: Final = 0.3


def verdicts(server: BenchmarkServer) -> dict[str, float]:
    """Returns all figures."""
    server.flush()
    with JudgeGroup(f"{server.url}?ns=four") as group:
        figures = rates(group, seconds=4) | view_change(group, rounds=15)
    with JudgeGroup(f"{server.url}?ns=many", 31) as group:
        for faults in (1, 2, 5, 10):
            figures |= traffic(group, faults, count=4)
        return figures | with_faulty_judges(group, seconds=6)


def rates(group: JudgeGroup, *, seconds: float) -> dict[str, float]:
    """Returns the rates of four healthy judges."""
    group.client.verdicts.enqueue("shout", {"text": TEXT}, quorum=Quorum()).result(90)
    return {
        f"verdicts, n=4, {form}, {callers} at once /s": _rate(
            group, Quorum(agree=form), callers=callers, seconds=seconds
        )
        for form in FORMS
        for callers in (1, 16)
    }


def _rate(
    group: JudgeGroup, quorum: Quorum, *, callers: int, seconds: float, liars: Sequence[str] = ()
) -> float:
    async def call(client: coordq.AsyncClient, until: float) -> int:
        count = 0
        while not count or clock.monotonic() < until:
            args = {"text": TEXT, "liars": list(liars)}
            verdict = await (await client.verdicts.enqueue("shout", args, quorum=quorum)).result(
                120
            )
            if verdict.value != TEXT.upper():
                raise AssertionError(f"the liars bent a verdict: {verdict.value!r}")
            count += 1
        return count

    async def measure() -> float:
        async with coordq.connect_async(group.url) as client:
            began = clock.monotonic()
            counts = await asyncio.gather(*(call(client, began + seconds) for _ in range(callers)))
            return sum(counts) / (clock.monotonic() - began)

    return asyncio.run(measure())


def view_change(group: JudgeGroup, *, rounds: int) -> dict[str, float]:
    """Kills the first primary. The time is from request to certificate, less one time-out."""
    group.judges[group.names[0]].kill()
    quorum = Quorum(agree="judge", view_timeout=VIEW_TIMEOUT_S)
    times_ms = []
    for _ in range(rounds):
        decision = group.decision("shout", {"text": TEXT}, quorum)
        began = clock.monotonic()
        if group.ask(decision).outcome != "decided":
            raise AssertionError("three honest judges did not decide")
        times_ms.append(1000 * (clock.monotonic() - began - VIEW_TIMEOUT_S))
    return {"verdicts, n=4: primary's time-out to decision, p50, ms": median(times_ms)}


def traffic(group: JudgeGroup, faults: int, *, count: int) -> dict[str, float]:
    """Counts what healthy judges write for an answer of 100 bytes. All others read each message."""
    figures = {}
    for form in FORMS:
        quorum = Quorum(faults=faults, agree=form, grace=60)
        runs = [
            group.client.verdicts.enqueue("shout", {"text": TEXT}, quorum=quorum).result(90)
            for _ in range(count + 1)
        ]
        # judges may still be writing about the last one
        ids = {verdict.certificate.decision.id for verdict in runs[:-1]}
        sent = [
            message
            for name in group.names
            for message in group.messages(name)
            if decision_id_of(message) in ids
        ]
        title = f"verdicts, n={3 * faults + 1}, {form}"
        figures[f"{title}: messages written, each read n times"] = len(sent) / count
        figures[f"{title}: bytes written"] = sum(map(len, sent)) / count
    return figures


def with_faulty_judges(group: JudgeGroup, *, seconds: float) -> dict[str, float]:
    """Returns the rates while f of 3f+1 judges lie together, and then while they are dead.

    Views time out after 2 s. The records, by which faulty primaries are avoided, begin empty.
    """
    faulty = group.names[1::3]
    figures = {}
    for fault in ("lying", "silent"):
        for name in faulty if fault == "silent" else ():
            group.judges[name].kill()
        for form in reversed(FORMS):
            group.client.engine.execute(0, "DEL", keys.judge_records(group.root, "default"))
            quorum = Quorum(faults=len(faulty), agree=form, view_timeout=2)
            title = f"verdicts, n={len(group.names)}, {len(faulty)} {fault}, {form}, 4 at once /s"
            figures[title] = _rate(group, quorum, callers=4, seconds=seconds, liars=faulty)
    return figures
