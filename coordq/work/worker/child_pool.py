"""Keeps the configured number of child processes running, and cleans up after dead children.

When a child dies, the pool immediately releases the claims in its claim table. It also releases the
last claims that Redis granted to the child, whose reply may have been lost. This second release is
repeated shortly afterwards, in case the child's last request was still in flight.

Each child has an *index*, from 0 to `processes` - 1. A replacement gets the index of its
*predecessor*, which may still be draining. A child is also replaced if one of its runs is *stuck*,
that is, cannot be stopped; see `child/containment/stuck_runs.py`.
"""

from __future__ import annotations

import asyncio
import logging
import random
import signal
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from operator import add
from typing import Any, Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.durations import format_duration
from coordq.base.ids import shard_of
from coordq.base.untrusted_data import read_as
from coordq.base.wording import join_names, pluralize
from coordq.engine import scripts
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE, Call, chunks
from coordq.work.process.redis_outages import call_until_answered
from coordq.work.tasks.calls.finish import finish
from coordq.work.tasks.calls.heartbeat import release
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.events.model import add_event
from coordq.work.tasks.queues.worker_info import AgentInfo
from coordq.work.worker import agent_counters
from coordq.work.worker.blocked_timeouts import timeout_outcome
from coordq.work.worker.child_process import ChildPhase, ChildProcess, describe_exit
from coordq.work.worker.ipc import ChildEvent, load_call
from coordq.work.worker.prefetch_watch import watch_prefetch
from coordq.work.worker.settings import WorkerSettings, claimant_names
from coordq.work.worker.shared_claim_table import (
    BUCKETS,
    SPARE_ROWS,
    ClaimPhase,
    ClaimRecord,
    CounterField,
    Histogram,
    SharedClaimTable,
)
from coordq.work.worker.suspect_turns import SuspectTurns

STABLE_S: Final = 10.0
"""How long a child must live for its restart backoff to be reset."""
RESTART_MAX_S: Final = 10.0
LATE_GRANTS_S: Final = 0.3
"""How long to allow for a request that a child sent just before dying to reach Redis."""
DUMP_TURN_S: Final = 0.25
"""The delay between the stack dumps of two children, so that their lines do not interleave."""
EARLY_DEATHS_MAX: Final = 4
"""How many times a child is restarted before the worker gives up.

This applies only while no child has ever started successfully.
"""
STUCK_CHILDREN_MAX: Final = 4
"""The maximum number of children that may stay alive with a run that cannot be stopped.

Such a child normally lets its other runs finish before it exits. Beyond this number, children
interrupt those runs instead. If the `processes` setting is larger, that is the maximum.
"""

_log = logging.getLogger("coordq.worker")

SpawnChild = Callable[..., Awaitable[ChildProcess]]
"""Starts a child as `ChildProcess.spawn` does; `coordq.testing` starts a thread instead."""


@dataclass(slots=True)
class ChildPoolTotals:
    """The counters of several child processes, added up."""

    succeeded: int = 0
    failed: int = 0
    messages_ended: int = 0
    held_ms: int = 0
    """The total time for which slots were occupied. See `TimeAccounting`."""
    worked_ms: int = 0
    waits: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    runs: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    by_agent: agent_counters.AgentSums = field(default_factory=dict)

    def add(self, child: ChildProcess, *, exited: bool = False) -> None:
        """Adds the counters of a child."""
        claim_table = child.claim_table
        self.succeeded += claim_table.get(CounterField.SUCCEEDED)
        self.failed += claim_table.get(CounterField.FAILED)
        self.messages_ended += claim_table.get(CounterField.MESSAGES_ENDED)
        self.held_ms += claim_table.get(CounterField.HELD_MS)
        self.worked_ms += claim_table.get(CounterField.WORKED_MS)
        self.waits = list(map(add, self.waits, claim_table.histogram(Histogram.WAITS), strict=True))
        self.runs = list(map(add, self.runs, claim_table.histogram(Histogram.RUNS), strict=True))
        agents = [agent.name for agent in child.agents]
        self.by_agent = agent_counters.read(claim_table, agents, exited=exited, plus=self.by_agent)


@dataclass(eq=False, repr=False)
class ChildPool:
    """The child processes of one worker.

    Args:
        on_message: Called with each message of a child, after the pool has handled it.
        on_change: Called when a child has exited, or the pool gives up starting one.
        on_failure: Called when a background task of the pool fails.
    """

    settings: WorkerSettings
    worker: str
    engine: AsyncEngine
    on_message: Callable[[ChildProcess, ChildEvent], None]
    on_change: Callable[[], None]
    on_failure: Callable[[BaseException], None] | None = None
    spawn: SpawnChild = ChildProcess.spawn

    def __post_init__(self) -> None:
        self._generation = 0
        self._deaths = [0] * self.settings.processes
        """For each child index, the number of consecutive deaths within `STABLE_S` of starting."""
        self._consumer_numbers = [0] * self.settings.processes
        self._confirmed = [0.0] * self.engine.shards
        """The last time passed to `confirm` for each shard, which a new child needs too."""
        self._background = BackgroundTasks(self.on_failure)
        self._restarts = BackgroundTasks(self.on_failure)
        self.children: list[ChildProcess] = []
        self._end: Callable[[ChildProcess], None] | None = None
        """The function that drains, stops or kills a child. None unless the pool is closing."""
        self.ever_served = False
        self.failure = ""
        """The most recent reason why a child could not start, or ""."""
        self._exited = ChildPoolTotals()
        """The total counters of all children that have exited."""
        self._suspect_turns = SuspectTurns(slots=self.settings.slots, tasks=self._background)

    # -- Starting child processes ------------------------------------------------------------------

    async def start(self) -> None:
        """Starts all children."""
        for index in range(self.settings.processes):
            await self._start_child(index)
        # Link this script while the children start. It takes too long for a first revocation.
        scripts.load("tasks/finish")

    @property
    def serving(self) -> list[ChildProcess]:
        """The children that have loaded the application and are not draining."""
        return [child for child in self.children if child.phase is ChildPhase.SERVING]

    @property
    def closing(self) -> bool:
        """Whether the pool has stopped replacing children that exit."""
        return self._end is not None

    @property
    def is_shutting_down(self) -> bool:
        """Whether the pool is closing permanently.

        A call to `finish` does not count, because `resume` can undo it.
        """
        return self._end in (_drain, _stop, _kill)

    async def _start_child(self, index: int) -> None:
        if self.closing:
            return
        rows = 3 * self.settings.concurrency + SPARE_ROWS
        claim_table = SharedClaimTable.create(rows=rows, shards=self.engine.shards)
        for shard, sent_at in enumerate(self._confirmed):
            claim_table.confirm(shard, sent_at)
        claim_table.put(CounterField.CONSUMER, self._consumer_number(index))
        child = await self.spawn(
            self.settings,
            worker=self.worker,
            index=index,
            generation=self._generation,
            claim_table=claim_table,
        )
        self._generation += 1
        self.children.append(child)
        if any(other.slots_report for other in self.children):
            self._reserve_slots(index)
        self._background.start(self._watch(child))
        if self._end is not None:  # the pool was closed while the process was being started
            self._end(child)

    def _consumer_number(self, index: int) -> int:
        """Returns the numeric suffix for a new child's consumer name on the message bus.

        If the child that is being replaced has exited, the new child reuses its number, and so
        takes over its pending messages. If the old child is still running, the new child gets an
        unused number.
        """
        predecessors = [child for child in self.children if child.index == index]
        in_use = {child.claim_table.get(CounterField.CONSUMER) for child in predecessors}
        if self._consumer_numbers[index] in in_use:
            unused = set(range(len(in_use) + 1)) - in_use
            self._consumer_numbers[index] = min(unused)
        return self._consumer_numbers[index]

    async def _watch(self, child: ChildProcess) -> None:
        listening = self._background.start(self._listen(child))
        code = await child.wait()
        # Let `_listen` finish instead of cancelling it, because it may be starting the child's
        # replacement.
        child.end_messages()
        await asyncio.wait({listening})
        # Kill the subprocesses before the child's tasks are released to run again.
        await child.kill_subprocesses()
        self._suspect_turns.forget(child.send)
        await self._on_child_exit(child, code)

    async def _listen(self, child: ChildProcess) -> None:
        async for message in child.messages():
            match message["event"]:
                case "ready":
                    child.agents = read_as(list[AgentInfo], message["agents"])
                    child.queues = message["queues"]
                    child.code_version = message.get("code_version", "")
                    child.release = message["release"]
                    child.retry_rules = message.get("retry_rules", {})
                    if child.phase is ChildPhase.STARTING:
                        child.phase = ChildPhase.SERVING
                    self.ever_served = True
                case "broken":
                    child.load_error = message["message"]
                case "bye":
                    child.exit_announced = True
                case "retiring":
                    _log.info("child %d is replaced: %s", child.index, message["reason"])
                    await self.replace(child)
                case "slots":
                    child.slots_report = message
                    self._reserve_slots(child.index)
                    self._limit_stuck_children()
                case "prefetching":
                    self._watch_prefetch(child)
                case "isolated":
                    child.isolated_pids.add(message["pid"])
                case "isolated-ended":
                    child.isolated_pids.discard(message["pid"])
                case "call-after-exit":
                    child.calls_after_exit.append(load_call(message["call"]))
            self._suspect_turns.handle(child.send, message)
            self.on_message(child, message)

    def _watch_prefetch(self, child: ChildProcess) -> None:
        child.prefetched_at = clock.monotonic()
        if child.prefetch_watch is None or child.prefetch_watch.done():
            child.prefetch_watch = self._background.start(watch_prefetch(self.engine, child))

    def _reserve_slots(self, index: int) -> None:
        """Tells the child at `index` how many of its slots it cannot use yet.

        Those slots are still occupied in the draining children that it replaces.
        """
        children = [child for child in self.children if child.index == index]
        reports = [child.slots_report for child in children if child.slots_report]
        tasks = sum(report["tasks"] for report in reports)
        listeners: Counter[str] = Counter()
        for report in reports:
            listeners.update(report["listeners"])
        for child in children:
            if not child.slots_report:
                child.send({"do": "reserve", "tasks": tasks, "listeners": listeners})

    def _limit_stuck_children(self) -> None:
        """Stops children that have a stuck run, if keeping them alive would do harm.

        A run is stuck if it cannot be stopped. Its child normally stays alive until its other runs
        have finished. There are two exceptions:

        - If there are too many such children, those that became stuck most recently are stopped.
        - If stuck runs fill all of the worker's slots, no new work can start. A handler that waits
          for other work could then wait forever, so its child is stopped.
        """
        reports = {child: child.slots_report for child in self.children if child.slots_report}
        lingering = [child for child in reports if child.neighbours]
        for child in lingering:
            child.stuck_since = child.stuck_since or clock.monotonic()
        # Stop the most recently stuck children, so that the older ones can finish their long tasks.
        # Stopping the oldest would interrupt every long task if hangs are frequent.
        lingering.sort(key=lambda child: child.stuck_since)
        most = max(STUCK_CHILDREN_MAX, self.settings.processes)
        for child in lingering[most:]:
            reason = f"the worker had {most} such processes already"
            child.send({"do": "end-stuck", "reason": reason})
        tasks = sum(len(report["stuck"]) for report in reports.values())
        messages = sum(report.get("stuck_messages", 0) for report in reports.values())
        if max(tasks, messages) >= self.settings.slots:
            reason = "no slot was left for the work that another handler waited for"
            for child in lingering:
                if reports[child]["has_waits"]:
                    child.send({"do": "end-stuck", "reason": reason})

    # -- Handling the exit of a child process ------------------------------------------------------

    async def _on_child_exit(self, child: ChildProcess, code: int) -> None:
        """Stores the outcomes that a child has left, releases its claims, and replaces it."""
        claims = child.claim_table.claims()
        suspects = child.crash_suspects(claims, code)
        is_clean_exit = code == 0 and child.exit_announced and not claims
        runs = sum(claim.phase is ClaimPhase.RUNNING for claim in claims)
        runs += child.claim_table.get(CounterField.MESSAGES_RUNNING)
        self._exited.add(child, exited=True)
        child.close()
        self.children.remove(child)
        if self.closing:
            # Notify the worker of the exit before releasing the child's claims, because the release
            # blocks for as long as Redis is down.
            self.on_change()
        for call in child.calls_after_exit:
            await self.call_until_answered(call)
        suspects -= await self._end_timed_out(child, ran_alone=runs == 1)
        if not is_clean_exit and not child.load_error:
            how = describe_exit(code)
            tasks = pluralize(len(claims), "task")
            # Name the tasks that are blamed for the crash, because they may now become dead
            # letters.
            if suspects:
                ids = sorted(member.partition("|")[0] for member in suspects)
                tasks += f", with a crash counted for {join_names(ids)}"
            _log.warning("%s %s: releasing %s", child.label, how, tasks)
            self._background.start(self._release_late_grants(child))
            await self._release(child, claims, suspects, ran_alone=runs == 1)
            # Record the death of a child, unless it was killed for a timeout or a shutdown.
            # A draining child exits by itself if it cannot interrupt a sync task.
            has_drained = self.closing and code == 0 and child.exit_announced
            if child.blamed is None and not has_drained:
                event = add_event(0, child.name, "child-crashed", how, is_crash=True)
                self._background.start(self.call_until_answered(event))
        if child.slots_report:
            self._reserve_slots(child.index)
        if child.load_error:
            self.failure = child.load_error
        self.on_change()
        never_loaded = child.load_error and not self.ever_served
        if not child.replaced and not self.closing and not never_loaded:
            self._restarts.start(self._restart(child))

    async def _end_timed_out(self, child: ChildProcess, *, ran_alone: bool) -> set[str]:
        """Stores outcomes for the timed-out tasks of a killed child. Returns their claim keys."""
        ended = set()
        for member in child.timed_out:
            task_id, _, fence = member.partition("|")
            details = await call_until_answered(self.engine, get_task(task_id), log=_log)
            if details is None or details.task.fence != int(fence):
                continue
            task = details.task
            if outcome := timeout_outcome(task, child, ran_alone=ran_alone):
                consequence = "it is retried" if outcome.kind == "retry" else "no retry"
                _log.error("task %s (%s) has timed out, %s", task_id, task.name, consequence)
                call = finish(shard_of(task_id), [outcome], release=child.release)
                await self.call_until_answered(call)
                ended.add(member)
        return ended

    async def _release(
        self, child: ChildProcess, claims: list[ClaimRecord], suspects: set[str], *, ran_alone: bool
    ) -> None:
        """Releases a dead child's claims, and counts a crash for the claim keys in `suspects`.

        The suspects must be released first. Releasing the other claims also releases the claims
        that Redis most recently granted to the child, without counting a crash. A suspect could be
        among those.
        """
        claimants = claimant_names(child.name)
        reason = "lone-crash" if ran_alone else "crash"
        for shard in range(self.engine.shards):
            on_shard = [claim.member for claim in claims if shard_of(claim.member) == shard]
            blamed = [member for member in on_shard if member in suspects]
            for page in chunks(blamed, SMALL_PAGE):
                await self.call_until_answered(release(shard, page, reason=reason))
            others = [member for member in on_shard if member not in suspects]
            # Call `release` at least once, even with an empty list. Redis may have granted claims
            # whose reply never reached the child, and those must be released too.
            pages = list(chunks(others, SMALL_PAGE)) or [[]]
            for page in pages:
                await self.call_until_answered(release(shard, page, claimants=claimants))

    async def _release_late_grants(self, child: ChildProcess) -> None:
        await asyncio.sleep(LATE_GRANTS_S)
        await self._release(child, claims=[], suspects=set(), ran_alone=False)

    async def _restart(self, child: ChildProcess) -> None:
        """Replaces a dead child, with exponential backoff if children keep dying early."""
        if clock.monotonic() - child.started_at > STABLE_S:
            self._deaths[child.index] = 0
        deaths = self._deaths[child.index]
        self._deaths[child.index] += 1
        if deaths >= EARLY_DEATHS_MAX and not self.ever_served:
            self.failure = f"no child became ready; child {child.index} died {deaths + 1} times"
            self.on_change()
            return
        if deaths:
            wait_s = min(RESTART_MAX_S, 0.25 * 2**deaths) * random.uniform(0.8, 1.0)
            wait = format_duration(wait_s * 1000)
            _log.info("child %d starts again in %s", child.index, wait)
            await asyncio.sleep(wait_s)
        while not any(other.index == child.index and other.alive for other in self.children):
            try:
                await self._start_child(child.index)
            except OSError as error:
                _log.error("child %d cannot be started: %s", child.index, error)
                await asyncio.sleep(RESTART_MAX_S)

    async def call_until_answered(self, call: Call[Any]) -> None:
        """Repeats a call until Redis has answered, however long that takes."""
        await call_until_answered(self.engine, call, log=_log)

    # -- Replacing, draining and stopping child processes ------------------------------------------

    async def replace(self, child: ChildProcess) -> None:
        """Drains a child, and starts its replacement immediately."""
        if child.replaced or self.closing:
            return
        child.replaced = True
        child.phase = ChildPhase.DRAINING
        child.send({"do": "drain"})
        await self._start_child(child.index)

    async def replace_all(self) -> None:
        """Replaces every child, and starts any missing children."""
        for child in list(self.children):
            await self.replace(child)
        alive_indexes = {child.index for child in self.children if child.alive}
        for index in range(self.settings.processes):
            if index not in alive_indexes:
                await self._start_child(index)

    def drain(self) -> None:
        """Tells all children to finish their running tasks and exit, without being replaced."""
        self._close(_drain)

    def finish(self) -> None:
        """Drains all children in a way that `resume` can reverse."""
        self._close(_finish)

    def resume(self) -> None:
        """Undoes `finish` by starting new children, which get slots as the old children drain."""
        self._end = None
        self._restarts.start(self.start())

    def stop(self) -> None:
        """Tells all children to cancel their running tasks, release the claims and exit."""
        self._close(_stop)

    def kill(self) -> None:
        """Kills all children, without counting a crash for their tasks."""
        self._close(_kill)

    def _close(self, end: Callable[[ChildProcess], None]) -> None:
        self._end = end
        self._restarts.cancel()
        for child in self.children:
            end(child)

    def dump(self) -> None:
        """Tells the children to dump their stacks to stderr, one at a time to keep lines apart."""
        for turn, child in enumerate(self.children):
            asyncio.get_running_loop().call_later(turn * DUMP_TURN_S, _dump, child)

    def confirm(self, shard: int, sent_at: float) -> None:
        """Tells all children that a shard answered a heartbeat. See `SharedClaimTable.confirm`."""
        self._confirmed[shard] = sent_at
        for child in self.children:
            child.claim_table.confirm(shard, sent_at)

    def claims(self, shard: int) -> dict[str, tuple[ChildProcess, ClaimRecord]]:
        """Returns the children's claims on a shard, each with its child, by claim key."""
        return {
            claim.member: (child, claim)
            for child in self.children
            for claim in child.claims()
            if shard_of(claim.member) == shard
        }

    async def wait_until_released(self, timeout_s: float) -> None:
        """Waits until the claims of dead children are released, at most `timeout_s`."""
        await self._background.wait(timeout_s)

    def running(self) -> int:
        """Returns how many tasks the children hold."""
        return sum(child.claim_table.get(CounterField.RUNNING) for child in self.children)

    def messages_running(self) -> int:
        """Returns how many messages the children's listeners are handling."""
        return sum(child.claim_table.get(CounterField.MESSAGES_RUNNING) for child in self.children)

    def totals(self) -> ChildPoolTotals:
        """Returns the summed counters of all children, including those that have exited."""
        totals = replace(self._exited)
        for child in self.children:
            totals.add(child)
        return totals


def _drain(child: ChildProcess, *, has_deadline: bool = True) -> None:
    if child.alive:
        child.phase = ChildPhase.DRAINING
    child.send({"do": "drain", "whole_worker": True, "has_deadline": has_deadline})


def _finish(child: ChildProcess) -> None:
    # Mark this child as replaced, so that its exit never triggers a restart. If the pool is resumed
    # later, `ChildPool.resume` starts the new children itself.
    child.replaced = True
    child.send({"do": "drain", "share_slots": True})
    _drain(child, has_deadline=False)


def _stop(child: ChildProcess) -> None:
    _drain(child)
    child.send({"do": "stop"})


def _kill(child: ChildProcess) -> None:
    child.kill(frozenset())


def _dump(child: ChildProcess) -> None:
    if child.phase is ChildPhase.SERVING:
        _log.info("%s writes its stacks", child.label)
        child.signal(signal.SIGUSR1)
        child.send({"do": "dump"})
