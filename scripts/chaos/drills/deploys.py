"""Deploy, roll back and deploy again while hundreds of tasks wait, and check what each has done.

The tasks are refunds, with a child, parallel approvals and a sleep. Some share an ordered key. The
second release adds a review at their start, without ctx.patched, so each release must hold the
refunds that the other has begun. Refunds arrive, and reviewers answer, during each switch. After
the second deploy both releases stay alive, and a worker is killed.

Then agents of each integration run through many deploys; see agent_deploys.py.

The exit code is 1 if a refund is lost, wrong, or stays held although its release is alive, or if an
agent repeats a call.
"""

from __future__ import annotations

import argparse
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import coordq
from benchmarks.processes import (
    BenchmarkProcess,
    ProcessGroup,
    end_on_signals,
    require_modules,
    wait_until,
)
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import Figure, print_verdicts
from chaos.drills.agent_deploys import NO_HAND_OVER, run_agents
from chaos.planted_bugs import PlantedBug, copy_code
from coordq.base import clock
from coordq.errors import Conflict

FIRST: Final = "first"
SECOND: Final = "second"
REJECTS_EVERY: Final = {"review": 3, "finance": 7, "legal": 11}
"""Each reviewer rejects the refunds whose numbers are multiples of this."""
ORDERED_SHARE: Final = 0.3
REFUNDS_PER_ACCOUNT: Final = 3
PATIENCE_S: Final = 180
WORKER_OPTIONS: Final = ("--concurrency", "32", "--lease", "5s", "--heartbeat-interval", "0.5s")
NO_CHECK: Final = PlantedBug(
    "coordq/work/replay/order/handler_order.py",
    "super().__init__(self._read_expected(), ",
    "super().__init__([], ",
    frozenset(),
)
BUGS: Final = {"no-replay-check": NO_CHECK, "no-hand-over": NO_HAND_OVER}
APP: Final = """
import asyncio
from coordq import Agent, Context
from coordq.errors import ApprovalRejected

agent = Agent("drill")

async def note(ctx: Context, number: int, what: str) -> None:
    with open({ledger!r}, "a") as ledger:
        ledger.write(f"{{number}} {{what}} {{ctx.idempotency_key}}\\n")
    await asyncio.sleep(0.05)  # for the kill to come between an effect and its entry

@agent.task(max_attempts=10)
async def check(ctx: Context, number: int) -> None:
    await note(ctx, number, "check")

@agent.task(max_attempts=10)
async def refund(ctx: Context, number: int) -> str:
    await ctx.step("quote", note, ctx, number, "quote")
    try:
        if {has_review}:
            await ctx.wait_approval("review")
        await ctx.wait_for(await ctx.spawn(check, {{"number": number}}))
        await asyncio.gather(ctx.wait_approval("finance"), ctx.wait_approval("legal"))
    except ApprovalRejected:
        await ctx.step("decline", note, ctx, number, "decline")
        return "decline"
    await ctx.sleep(0.3)
    await ctx.step("pay", note, ctx, number, "pay")
    return "pay"
"""


@dataclass(slots=True)
class Refund:
    """A task, and what the reviewers have said about it."""

    number: int
    task_id: str
    account: int | None
    """Its ordered key, if it has one."""
    previous: Refund | None
    """The one before it with that key."""
    answers: dict[str, bool] = field(default_factory=dict)
    """Whether each approval that has been answered was given."""
    has_ended: bool = False
    was_held: bool = False

    @property
    def release(self) -> str:
        """The one whose code fits its journal, once it is past the place of the review."""
        return SECOND if "review" in self.answers else FIRST

    @property
    def is_rejected(self) -> bool:
        """Whether a reviewer has said no."""
        return not all(self.answers.values())

    def expected_effects(self) -> list[str]:
        """Returns what it must have done in the end. The last is also its result."""
        if self.answers.get("review") is False:
            return ["quote", "decline"]
        if self.is_rejected:
            return ["quote", "check", "decline"]
        is_approved = {"finance", "legal"} <= self.answers.keys()
        return ["quote", "check", "pay" if is_approved else "nothing yet"]


class DeployDrill:
    """The workers of two releases, and the refunds that they have been given."""

    def __init__(
        self, client: coordq.Client, url: str, processes: ProcessGroup, *, wave: int
    ) -> None:
        self._client = client
        self._url = url
        self._processes = processes
        self._wave = wave
        self._ledger = processes.folder / "ledger"
        self._began_s = clock.monotonic()
        self._worker_numbers = itertools.count(1)
        self._workers: dict[str, BenchmarkProcess] = {}
        """By release."""
        self._refunds: list[Refund] = []
        self._most_waiting = 0
        self._switches_without_holds = 0

    # -- the course ----------------------------------------------------------------------------

    def run(self, rounds: int) -> None:
        """Goes through the rounds. Raises TimeoutError if a refund does not go on."""
        self._ledger.touch()
        for release in (FIRST, SECOND):
            text = APP.format(ledger=str(self._ledger), has_review=release == SECOND)
            self._processes.write(f"{release}.py", text)
        self._client.limits.set("account", ordered=True)
        self._start(FIRST)
        for number in range(1, rounds + 1):
            self._enqueue()
            self._settle(f"round {number} begins with the first release")
            self._switch(FIRST, SECOND, "deployed")
            self._switch(SECOND, FIRST, "rolled back")
            self._start(SECOND)
            self._enqueue()
            self._kill(SECOND if number % 2 else FIRST)
            self._settle("deployed again, beside the first release", answering=self._unfinished())
            self._workers.pop(SECOND).end()

    def _switch(self, old: str, new: str, what: str) -> None:
        """Replaces a release under load, and then answers all requests of some older refunds."""
        older = self._unfinished()
        self._start(new)
        self._enqueue()
        self._answer([refund for refund in older if refund.number % 4 == 0])
        self._workers.pop(old).end()
        self._enqueue()
        held_count = self._settle(what, answering=[one for one in older if one.number % 2])
        self._switches_without_holds += held_count == 0

    def _kill(self, release: str) -> None:
        """Kills a worker while refunds are running, and starts another."""
        self._answer(self._unfinished()[::2])
        size = self._ledger.stat().st_size
        self._enqueue()
        self._wait(lambda: self._ledger.stat().st_size > size, "a step runs")
        self._workers[release].kill()
        self._say(f"killed the worker of the {release} release")
        self._start(release)

    def _settle(self, what: str, *, answering: Collection[Refund] = ()) -> int:
        """Waits until no refund can go on. Returns how many are held."""
        answered_ids = {refund.task_id for refund in answering}
        moving = self._unfinished()

        def is_settled() -> bool:
            self._answer(answering)
            asking = {request.task_id for request in self._client.tasks.approvals()} - answered_ids
            # In the order of their enqueueing, since a refund may wait for an earlier one.
            while moving and self._is_at_rest(moving[0], asking):
                del moving[0]
            return not moving

        try:
            self._wait(is_settled, what)
        except TimeoutError:
            print(self._client.tasks.why(moving[0].task_id))
            raise
        waiting_count = len(self._unfinished())
        held = [one for one in self._unfinished() if self._client.tasks.get(one.task_id).held]
        for refund in held:
            refund.was_held = True
        self._most_waiting = max(self._most_waiting, waiting_count)
        self._say(f"{what}: {waiting_count} refunds wait, and {len(held)} of them are held")
        return len(held)

    def _is_at_rest(self, refund: Refund, asking: set[str]) -> bool:
        """Returns whether a refund has ended, or needs an answer or a release that is not alive."""
        task = self._client.tasks.get(refund.task_id)
        refund.has_ended = task.state.ended
        if refund.has_ended or (refund.previous and not refund.previous.has_ended):
            return True
        if task.held:  # it keeps that mark while a worker tries it
            return task.state == "scheduled" and refund.release not in self._workers
        return task.state == "suspended" and refund.task_id in asking

    # -- customers and reviewers ---------------------------------------------------------------

    def _enqueue(self) -> None:
        ordered_count = int(self._wave * ORDERED_SHARE)
        for position in range(self._wave):
            number = len(self._refunds)
            account = previous = None
            if position < ordered_count:
                place = position % REFUNDS_PER_ACCOUNT
                account = number - place
                previous = self._refunds[-1] if place else None
            limits = [] if account is None else [f"account:{account}"]
            handle = self._client.tasks.enqueue("refund", {"number": number}, limits=limits)
            self._refunds.append(Refund(number, handle.id, account, previous))

    def _answer(self, refunds: Collection[Refund]) -> None:
        """Answers the requests that some refunds have now, also those of held ones."""
        by_id = {refund.task_id: refund for refund in refunds}
        tasks = self._client.tasks
        for request in tasks.approvals():
            refund = by_id.get(request.task_id)
            if refund is None:
                continue
            is_approved = refund.number % REJECTS_EVERY[request.key] > 0
            answer = tasks.approve if is_approved else tasks.reject
            with suppress(Conflict):  # the other reviewer has rejected it
                answer(request.task_id, request=request.id)
                refund.answers[request.key] = is_approved

    def _unfinished(self) -> list[Refund]:
        return [refund for refund in self._refunds if not refund.has_ended]

    # -- the workers ---------------------------------------------------------------------------

    def _start(self, release: str) -> None:
        name = f"{release}-{next(self._worker_numbers)}"
        options = ("--release", release, *WORKER_OPTIONS)
        self._workers[release] = self._processes.worker(name, self._url, f"{release}.py", *options)

        def is_serving() -> bool:
            views = self._client.workers.list()
            return any(view.name.startswith(f"{name}.") and view.info["agents"] for view in views)

        self._wait(is_serving, f"{name} serves")

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        def watch() -> bool:
            time.sleep(0.05)  # the workers need the processor more
            return condition()

        wait_until(watch, what, within_s=PATIENCE_S)

    def _say(self, text: str) -> None:
        print(f"{clock.monotonic() - self._began_s:5.0f} s  {text}", flush=True)

    # -- the result ----------------------------------------------------------------------------

    def _effects(self) -> list[tuple[Refund, str]]:
        """Returns the effects in their order.

        A step that the kill has interrupted runs again with its idempotency key, and counts once.
        """
        *complete_lines, _ = self._ledger.read_text().split("\n")
        rows = (line.split() for line in dict.fromkeys(complete_lines))
        return [(self._refunds[int(number)], what) for number, what, _ in rows]

    def figures(self) -> list[Figure]:
        """Returns what has happened to the refunds."""
        done: dict[int, list[str]] = defaultdict(list)
        turns: dict[int, list[int]] = defaultdict(list)
        for refund, what in self._effects():
            done[refund.number].append(what)
            if refund.account is not None:
                turns[refund.account].append(refund.number)
        refunds = self._refunds
        tasks = [self._client.tasks.get(refund.task_id) for refund in refunds]
        wrong_count = 0
        for refund, task in zip(refunds, tasks, strict=True):
            expected = refund.expected_effects()
            is_right = done[refund.number] == expected and task.result == expected[-1]
            wrong_count += task.state == "succeeded" and not is_right
        rejected = [refund for refund in refunds if refund.is_rejected]
        events = [event.kind for event in self._client.events(after="0")]
        return [
            Figure("refunds", len(refunds)),
            Figure("most that waited at once", self._most_waiting),
            Figure("rejected", len(rejected)),
            Figure("held while their release was gone", sum(one.was_held for one in refunds)),
            Figure("runs that ended in a hold", events.count("held")),
            Figure("runs interrupted by the kill", events.count("lease-expired")),
            Figure("switches after which none was held", self._switches_without_holds, 0),
            Figure("left held", sum(task.held for task in tasks), 0),
            Figure("lost", sum(task.state != "succeeded" for task in tasks), 0),
            Figure("wrong", wrong_count, 0),
            Figure("paid twice", sum(one.count("pay") > 1 for one in done.values()), 0),
            Figure("paid after a rejection", sum("pay" in done[one.number] for one in rejected), 0),
            Figure("accounts out of order", sum(one != sorted(one) for one in turns.values()), 0),
        ]


def main() -> int:
    """Runs the drill; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--wave", type=int, default=100, help="how many refunds arrive at once")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--agents", type=int, default=200, help="how many agents run")
    parser.add_argument("--plant-bug", choices=BUGS, help="check that the drill notices it")
    options = parser.parse_args()
    if options.agents:
        require_modules("agents", "langchain", "langchain_openai", "pydantic_ai")
    end_on_signals()
    has_finished = True
    with (
        BenchmarkServer() as server,
        coordq.connect(server.url, redis_timeout=60) as client,
        ProcessGroup() as processes,
    ):
        if options.plant_bug:
            processes.env = copy_code(BUGS[options.plant_bug], processes.folder / "planted")
        drill = DeployDrill(client, server.url, processes, wave=options.wave)
        try:
            drill.run(options.rounds)
        except TimeoutError as error:
            has_finished = False
            print(f"FAILED: {error}")
            for log in sorted(processes.folder.glob("*.log")):
                print(f"{log.name}:\n{log.read_text()[-2000:]}")
        figures = drill.figures()
        processes.kill_all()
        if options.agents:
            figures += run_agents(client, server.url, processes, options.agents)
    has_passed = print_verdicts(figures)
    return 0 if has_passed and has_finished else 1
