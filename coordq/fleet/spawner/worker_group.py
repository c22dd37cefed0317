"""Keeps the desired number of a group's processes running, and restarts crashed processes.

A group has one *position* for each desired process, numbered from 1. When a process exits
unexpectedly, its claims are released immediately and a new process takes its position. Scaling in
removes the positions of the least busy processes.

Restarts use exponential backoff with jitter, so that a broken worker does not keep the machine busy
and workers that crashed together do not restart together. A position that exceeds the restart limit
is *given up*: it stays empty until the next scale or restart command.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

from coordq.base import clock
from coordq.base.durations import format_duration
from coordq.base.untrusted_data import read_as
from coordq.base.wording import pluralize
from coordq.errors import CoordqError
from coordq.fleet.demand.model import Demand
from coordq.fleet.spawner.autoscaler import Autoscaler, ScalingInput
from coordq.fleet.spawner.declaration_loader import store_declarations
from coordq.fleet.spawner.launch_spec import LaunchSpec
from coordq.fleet.spawner.managed_process import ManagedProcess, ProcessPhase
from coordq.fleet.spawner.redis_gateway import RedisGateway
from coordq.work.process.logs import Format
from coordq.work.tasks.queues.calls import NamespaceStats
from coordq.work.tasks.queues.worker_info import AgentInfo
from coordq.work.worker.child.claiming.claim_filter import DEFAULT_QUEUE
from coordq.work.worker.child_process import describe_exit

_log = logging.getLogger("coordq.spawner")


@dataclass(slots=True)
class WorkerPosition:
    """The restart state for one process number in a group, such as worker 2.

    The state carries over from a process to its replacement.
    """

    number: int
    deaths: list[float] = field(default_factory=list)
    """The monotonic times of the recent crashes of processes with this number."""
    restarts: int = 0
    waiting: asyncio.TimerHandle | None = None
    """The timer of the pending restart, if any."""
    failure: str = ""
    """How the last process exited, if the restart limit was exceeded. Otherwise ""."""


class WorkerGroup:
    """Starts, restarts and scales the processes of one group in the fleet file."""

    def __init__(
        self, spec: LaunchSpec, *, redis: RedisGateway, changes: ChangeNotifier, form: Format
    ) -> None:
        self.spec = spec
        self.name = spec.group
        self.wanted = 0
        self.processes: list[ManagedProcess] = []
        self.positions: dict[int, WorkerPosition] = {}
        self.last_exit = ""
        """A description of the last unexpected process exit."""
        self.restarts = 0
        self.gave_up = False
        """Whether a process exceeded the restart limit since the last scale or restart command."""
        self.drained = False
        """Whether a drain command has suspended autoscaling until the next scale command."""
        self.operation = ""
        """The operation in progress on this group, such as "restarting", or ""."""
        self.queues = set(spec.queues) or {DEFAULT_QUEUE}
        self.agents: list[AgentInfo] | None = None
        """The agents in the group's code, or None until a process has loaded the code."""
        self._is_declaring = spec.size == 0
        """Whether a subprocess is still loading the group's code to store its declarations.

        This only applies to a group that starts with no workers. See `declaration_loader.py`.
        """
        self._redis = redis
        self._changes = changes
        self._form = form
        self._autoscaler = Autoscaler(spec.scaling_rule) if spec.scaling_rule else None
        self._runs_ended = 0

    # -- Resizing the worker group -----------------------------------------------------------------

    def resize(self, size: int) -> None:
        """Sets the group's size. When scaling in, the least busy processes finish and exit."""
        self.wanted = size
        while len(self.positions) > size:
            number = min(self.positions, key=self._importance)
            self._remove_position(number)
            if process := self._current(number):
                process.finish()
        while len(self.positions) < size:
            number = self._resume_one() or next(
                one for one in count(1) if one not in self.positions
            )
            self.positions[number] = WorkerPosition(number)
        self._fill()
        self._changes.notify()

    def drain(self) -> None:
        """Tells all processes to exit. Their running tasks have until the drain timeout to end."""
        for process in self.processes:
            process.drain()
        self.resize(0)

    def _importance(self, number: int) -> tuple[bool, bool, int, int]:
        """Returns a sort key for scaling in. The process with the lowest key is removed first."""
        process = self._current(number)
        if process is None:
            return False, False, 0, -number
        return True, process.phase is ProcessPhase.SERVING, process.running, -number

    def _resume_one(self) -> int | None:
        """Reuses a process that was told to exit when the group shrank, but is still running.

        Returns the process's number, or None if there is no such process. A growing group tries
        this before it starts a new process, because the old and the new process together could
        exceed the group's maximum size.
        """
        process = max(self.finishing, key=lambda process: process.running, default=None)
        if process is None:
            return None
        process.resume()
        return process.number

    def _remove_position(self, number: int) -> None:
        position = self.positions.pop(number)
        if position.waiting is not None:
            position.waiting.cancel()

    def reset_given_up(self) -> None:
        """Allows processes to start again after a drain command or an exceeded restart limit."""
        self.gave_up = self.drained = False
        for position in self.given_up:
            self._remove_position(position.number)

    def _fill(self) -> None:
        """Starts each missing process, unless it is in backoff or has hit the restart limit."""
        for position in self.positions.values():
            may_start = position.waiting is None and not position.failure
            if may_start and self._current(position.number) is None:
                self._start(position)

    def _current(self, number: int) -> ManagedProcess | None:
        """Returns the group's active process with this number, or None.

        Draining processes are ignored, and so are replacements that have not taken over yet.
        """
        for process in self.processes:
            if process.number == number and not process.draining and not process.trial:
                return process
        return None

    def _start(self, position: WorkerPosition) -> None:
        try:
            self.start_process(position.number)
        except OSError as error:
            self._schedule_restart(position, f"could not be started: {error.strerror or error}")

    def start_process(self, number: int, *, trial: bool = False) -> ManagedProcess:
        """Starts the group's process with this number. Raises OSError.

        `trial` marks a replacement in a rolling restart, which takes over only once it is ready.
        """
        process = ManagedProcess.start(self.spec, number, form=self._form)
        process.trial = trial
        self.processes.append(process)
        self._redis.background.start(self._wait_for_exit(process))
        return process

    def promote(self, process: ManagedProcess) -> None:
        """Lets a ready replacement take over in a rolling restart, and drains the old process."""
        position = self.positions.setdefault(process.number, WorkerPosition(process.number))
        if position.waiting is not None:
            position.waiting.cancel()
            position.waiting = None
        process.trial = False
        for other in self.processes:
            if other.number == process.number and other is not process:
                other.drain()

    # -- Process exits and restarts ----------------------------------------------------------------

    async def _wait_for_exit(self, process: ManagedProcess) -> None:
        """Waits until a process exits.

        After a crash, restarts the process if needed. Releases the process's claims after a crash
        or any non-zero exit code.
        """
        code = await process.wait()
        self.processes.remove(process)
        exit_text = describe_exit(code)
        was_resumed_too_late = process.was_resumed and code == 0
        has_crashed = not process.draining and not was_resumed_too_late
        if has_crashed:
            self.last_exit = exit_text
            _log.warning("%s (pid %d) %s", process.shown, process.pid, exit_text)
            # Schedule a restart, unless the process has already been replaced.
            position = self.positions.get(process.number)
            if position and not process.trial and self._current(process.number) is None:
                self._schedule_restart(position, exit_text)
        else:
            _log.info("%s has ended", process.shown)
        if was_resumed_too_late and not process.draining:
            self._fill()
        if code != 0 or has_crashed:
            self._redis.background.start(self._release_claims(process, exit_text, code))
        self._changes.notify()

    async def _release_claims(self, process: ManagedProcess, exit_text: str, code: int) -> None:
        """Releases the claims of an exited process, and records an event if it crashed."""
        where = f"group {self.name}, pid {process.pid}: {exit_text}"
        blameless = code == 0 or process.killed
        amount = 0
        if self.spec.is_worker and await self._find_name(process):
            reason = "shutdown" if blameless else "crash"
            amount = await self._redis.release_worker_claims(process.worker, reason=reason)
        if not process.draining:
            tasks = f"; {pluralize(amount, 'task')} given back" if amount else ""
            is_crash = self.spec.is_worker and not blameless
            self._redis.record_event(
                process.shown, "process-exited", where + tasks, is_crash=is_crash
            )

    async def _find_name(self, process: ManagedProcess) -> bool:
        """Looks for a process in the registry of workers.

        Returns False if it has never registered.
        """
        if not process.worker:
            while (stats := await self._redis.read_stats()) is None:  # noqa: ASYNC110 - a retry
                await asyncio.sleep(random.uniform(0.2, 0.5))
            names = (view.name for view in stats.workers)
            process.worker = next(filter(process.has_name, names), "")
        return bool(process.worker)

    def _schedule_restart(self, position: WorkerPosition, exit_text: str) -> None:
        """Records a crash and schedules a restart, unless the restart limit is exceeded."""
        now = clock.monotonic()
        policy = self.spec.restart_policy
        position.deaths = [*policy.recent(position.deaths, now=now), now]
        wait_s = policy.wait_s(position.deaths, now=now, chance=random.random())
        if wait_s is None:
            position.failure = exit_text
            self.gave_up = True
            window = format_duration(policy.window * 1000)
            detail = f"worker {position.number}: ended {len(position.deaths)} times within {window}"
            detail += f", the last one {exit_text}"
            _log.error("%s gives up %s", self.name, detail)
            self._redis.record_event(self.name, "restart-limit-reached", detail)
            self._changes.notify()
            return
        position.restarts += 1
        self.restarts += 1
        wait = format_duration(wait_s * 1000)
        _log.info("%s.%d starts again in %s", self.name, position.number, wait)
        position.waiting = asyncio.get_running_loop().call_later(wait_s, self._restart, position)

    def _restart(self, position: WorkerPosition) -> None:
        position.waiting = None
        self._fill()
        self._changes.notify()

    # -- Tracking the state of the group's workers -------------------------------------------------

    def update(self, stats: NamespaceStats) -> None:
        """Updates the group's processes from the worker registry."""
        for process in self.processes:
            if self.spec.is_judge:
                self._update(process, process.read_readiness)
            for view in stats.workers:
                if process.has_name(view.name):
                    self._update(process, partial(process.update, view))
                    if process.phase is ProcessPhase.SERVING:
                        self._record_declarations(view.typed_info.agents, view.typed_info.queues)
        if self.finishing:
            # Wake any fleet command that waits to see whether the exiting workers are still busy.
            self._changes.notify()

    def _record_declarations(self, agents: list[AgentInfo], queues: list[str]) -> None:
        """Records the agents and queues reported by a process that has loaded the group's code."""
        if agents:
            self.agents = agents
            self.queues = set(queues)

    def update_supervisors(self, names: list[str]) -> None:
        """Marks processes as serving if they appear among these registered supervisor names."""
        for process in self.processes:
            for name in filter(process.has_name, names):
                self._update(process, partial(process.mark_serving, name))

    def _update(self, process: ManagedProcess, update: Callable[[], None]) -> None:
        """Calls `update`, and records an event if the process became ready as a result."""
        before = process.phase
        update()
        if before is ProcessPhase.STARTING and process.phase is ProcessPhase.SERVING:
            _log.info("%s serves", process.shown)
            detail = f"group {self.name}, pid {process.pid}"
            self._redis.record_event(process.shown, "process-started", detail)
            self._changes.notify()

    # -- Autoscaling the worker group --------------------------------------------------------------

    @property
    def scales_now(self) -> bool:
        """Whether autoscaling is configured and not currently suspended."""
        is_held = self.operation or self.drained or self._is_declaring
        return self._autoscaler is not None and not is_held

    def scale(self, demand: Demand) -> None:
        """Resizes the group to match the demand, if autoscaling is active."""
        if self._autoscaler is None or not self.scales_now:
            return
        # Count only the work running in this group. Work that is already running elsewhere needs no
        # slot here.
        running_here = sum(process.running for process in self.serving)
        load = demand.waiting + running_here
        runs_ended = sum(process.ended for process in self.serving)
        group = ScalingInput(
            size=self.wanted,
            serving=len(self.serving),
            load=load,
            waiting=demand.waiting,
            has_worked=runs_ended > self._runs_ended,
        )
        self._runs_ended = runs_ended
        size = self._autoscaler.decide(group, now_s=clock.monotonic())
        if size != self.wanted:
            detail = f"{self.wanted} -> {size}: load {load}, of which {demand.waiting} waiting"
            _log.info("%s scales %s", self.name, detail)
            self._redis.record_event(self.name, "group-scaled", detail)
            self.resize(size)

    async def declare_without_workers(self) -> bool:
        """Stores the declared tasks, schedules and listeners of a group without workers.

        Workers normally store these declarations. The autoscaler needs them to recognize new work
        for a group that has scaled to zero. Returns False if the group has not scaled to zero.
        Raises CoordqError if its code cannot be loaded.
        """
        if self._autoscaler is None or self.wanted or self.drained:
            self._is_declaring = False
            return False
        try:
            facts = await store_declarations(self.spec)
            agents = read_as(list[AgentInfo], facts.get("agents", []))
            self._record_declarations(agents, facts.get("queues", []))
        except CoordqError:
            self.agents = None
            raise
        finally:
            self._is_declaring = False
            self._changes.notify()
        if listeners := facts.get("passive_listeners"):
            _log.warning(
                "%s has no worker, and fan-out messages and coordq's events do not start one. "
                "Set min = 1 if these listeners must always run: %s",
                self.name,
                ", ".join(listeners),
            )
        return True

    # -- The worker group's status -----------------------------------------------------------------

    @property
    def serving(self) -> list[ManagedProcess]:
        """The processes that are ready and have not been told to exit."""
        return [process for process in self.processes if process.phase is ProcessPhase.SERVING]

    @property
    def finishing(self) -> list[ManagedProcess]:
        """The processes that were scaled in but have not exited yet."""
        return [process for process in self.processes if process.phase is ProcessPhase.FINISHING]

    @property
    def has_starting(self) -> bool:
        """Whether a process is starting."""
        return any(process.phase is ProcessPhase.STARTING for process in self.processes)

    @property
    def given_up(self) -> list[WorkerPosition]:
        """The entries of `positions` whose processes exceeded the restart limit and stay down."""
        return [position for position in self.positions.values() if position.failure]

    @property
    def settled(self) -> bool:
        """Whether the group has reached its desired size.

        This ignores processes that are missing because they exceeded the restart limit. It also
        ignores surplus workers that are still finishing tasks.
        """
        complete = len(self.serving) + len(self.given_up) >= self.wanted
        busy = [process for process in self.finishing if process.running]
        return complete and len(self.processes) - len(busy) <= self.wanted

    @property
    def has_failed(self) -> bool:
        """Whether all of the group's processes have hit the restart limit and exited."""
        return not self.processes and 0 < self.wanted <= len(self.given_up)

    def state(self) -> str:
        """Returns the state of the group in one word."""
        if self.given_up:
            return "broken"
        if self.operation:
            return self.operation
        if self.wanted:
            return "running" if len(self.serving) >= self.wanted else "starting"
        if self.processes:
            return "draining"
        return "drained" if self.drained else "idle"

    def _agents_on_demand(self) -> list[str]:
        """Returns the names of the agents for which this group would start a worker on demand.

        The list is empty unless autoscaling is active and the group has scaled to zero.
        """
        is_asleep = self.scales_now and not self.wanted
        return [agent.name for agent in self.agents or ()] if is_asleep else []

    def _queues_on_demand(self) -> list[str]:
        """Returns the queues for which this group would start a worker after scaling to zero.

        The list is empty if the group cannot scale to zero, was drained, or has hit its restart
        limit.
        """
        rule = self.spec.scaling_rule
        if rule is None or rule.min_workers or self.drained or self.given_up:
            return []
        return sorted(self.queues)

    def status(self) -> dict[str, Any]:
        """Returns the group's entry in the fleet status."""
        rule = self.spec.scaling_rule
        restarts = {position.number: position.restarts for position in self.positions.values()}
        workers = [
            {**process.status(), "restarts": restarts.get(process.number, 0)}
            for process in sorted(
                self.processes, key=lambda process: (process.number, process.since_ms)
            )
        ]
        for position in self.positions.values():
            if self._current(position.number) is None:
                state = "broken" if position.failure else "waiting"
                name = f"{self.spec.name}.{position.number}"
                status = {"worker": name, "pid": None, "state": state, "since_ms": None}
                workers.append({**status, "restarts": position.restarts})
        return {
            "name": self.name,
            "state": self.state(),
            "wanted": self.wanted,
            "min": rule.min_workers if rule else None,
            "max": rule.max_workers if rule else None,
            "workers": workers,
            "agents_on_demand": self._agents_on_demand(),
            "queues_on_demand": self._queues_on_demand(),
            "restarts": self.restarts,
            "last_exit": self.last_exit or None,
        }


class ChangeNotifier:
    """Lets a spawner and its commands wait until any of its groups changes."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    def notify(self) -> None:
        """Wakes all waiters."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait(self) -> None:
        """Waits until something changes."""
        await self._changed.wait()

    async def wait_until(
        self, condition: Callable[[], bool], *, timeout_s: float | None = None
    ) -> None:
        """Waits until `condition` is true or the timeout expires."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    # Get the event before calling `condition`, so that we also see a change that
                    # `condition` itself signals.
                    changed = self._changed
                    if condition():
                        return
                    await changed.wait()
