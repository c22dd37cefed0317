"""Keeps as many processes of a group running as are wanted, and restarts those that exit.

The processes are numbered from 1. When one exits without having been told to, its claims are
released at once, since nothing of it can run any more, and another one of its number is started, as
long as the restart policy allows it.

Each number of a group may have so many restarts within so long. The first one waits a moment, each
further one twice as long, so a worker that cannot run does not keep the machine busy by starting.
The waits are shortened a little at random, so that workers that died together start one by one.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from coordq.base import clock
from coordq.base.durations import format_duration
from coordq.fleet.spawner.autoscaler import ScalingInput, decide, too_large
from coordq.fleet.spawner.declaration_loader import store_declarations
from coordq.fleet.spawner.launch_spec import LaunchSpec
from coordq.fleet.spawner.managed_process import ManagedProcess, ProcessPhase
from coordq.fleet.spawner.redis_gateway import RedisGateway
from coordq.work.process.logs import Format
from coordq.work.tasks.queues.calls import NamespaceStats
from coordq.work.worker.child_process import describe_exit

_log = logging.getLogger("coordq.spawner")


@dataclass(slots=True)
class WorkerSlot:
    """One number of a group, and the history of its processes."""

    number: int
    deaths: list[float] = field(default_factory=list)
    """When its recent processes have died, in monotonic seconds."""
    restarts: int = 0
    waiting: asyncio.TimerHandle | None = None
    """The timer of the next start."""
    failure: str = ""
    """How its last process ended, once no other is started."""


class WorkerGroup:
    """The processes of one launch spec."""

    def __init__(
        self, spec: LaunchSpec, *, redis: RedisGateway, changes: ChangeNotifier, form: Format
    ) -> None:
        self.spec = spec
        self.name = spec.group
        self.wanted = 0
        self.processes: list[ManagedProcess] = []
        self.slots: dict[int, WorkerSlot] = {}
        self.last_exit = ""
        """How the last process ended that was not told to."""
        self.restarts = 0
        self.gave_up = False
        """Whether a slot was given up, and no command has reset that."""
        self.drained = False
        """A command has drained it: it does not scale by itself until one scales it."""
        self.operation = ""
        """What a command does to it, such as "restarting"."""
        self._redis = redis
        self._changes = changes
        self._form = form
        self._queues = set(spec.queues)
        self._too_large_since: float | None = None

    # -- size ----------------------------------------------------------------------------------

    def resize(self, size: int) -> None:
        """Starts what is missing, and drains what is too many."""
        self.wanted = size
        for number in [number for number in self.slots if number > size]:
            self._remove_slot(number)
        for process in self.processes:
            if process.number > size:
                process.drain()
        self._fill()
        self._changes.notify()

    def _remove_slot(self, number: int) -> None:
        slot = self.slots.pop(number)
        if slot.waiting is not None:
            slot.waiting.cancel()

    def reset_given_up(self) -> None:
        """Forgets that slots were given up, and that the group was drained."""
        self.gave_up = self.drained = False
        for slot in self.given_up:
            self._remove_slot(slot.number)

    def _fill(self) -> None:
        """Starts a process in each empty slot that neither waits to restart nor was given up."""
        for number in range(1, self.wanted + 1):
            slot = self.slots.setdefault(number, WorkerSlot(number))
            if slot.waiting is None and not slot.failure and self._current(number) is None:
                self._start(slot)

    def _current(self, number: int) -> ManagedProcess | None:
        """Returns the process in a slot, unless it is draining."""
        for process in self.processes:
            if process.number == number and not process.draining and not process.trial:
                return process
        return None

    def _start(self, slot: WorkerSlot) -> None:
        try:
            self.start_process(slot.number)
        except OSError as error:
            self._schedule_restart(slot, f"could not be started: {error.strerror or error}")

    def start_process(self, number: int, *, trial: bool = False) -> ManagedProcess:
        """Starts a process of a number. Raises OSError."""
        process = ManagedProcess.start(self.spec, number, form=self._form)
        process.trial = trial
        self.processes.append(process)
        self._redis.background.start(self._wait_for_exit(process))
        return process

    def promote(self, process: ManagedProcess) -> None:
        """Gives a process on trial its slot, because it serves, and drains the former one."""
        slot = self.slots.setdefault(process.number, WorkerSlot(process.number))
        if slot.waiting is not None:
            slot.waiting.cancel()
            slot.waiting = None
        process.trial = False
        for other in self.processes:
            if other.number == process.number and other is not process:
                other.drain()

    # -- exits and restarts --------------------------------------------------------------------

    async def _wait_for_exit(self, process: ManagedProcess) -> None:
        """Waits until a process exits, then restarts it and releases its claims if needed."""
        code = await process.wait()
        self.processes.remove(process)
        exit_text = describe_exit(code)
        if not process.draining:
            self._on_crash(process, exit_text)
        else:
            _log.info("%s has ended", process.shown)
        if code != 0 or not process.draining:
            self._redis.background.start(self._release_claims(process, exit_text, code))
        self._changes.notify()

    def _on_crash(self, process: ManagedProcess, exit_text: str) -> None:
        """Restarts a process that has exited by itself, unless its slot has another one."""
        self.last_exit = exit_text
        _log.warning("%s (pid %d) %s", process.shown, process.pid, exit_text)
        slot = self.slots.get(process.number)
        if slot and not process.trial and self._current(process.number) is None:
            self._schedule_restart(slot, exit_text)

    async def _release_claims(self, process: ManagedProcess, exit_text: str, code: int) -> None:
        """Releases the claims of a process that has exited: nothing of it can run any more."""
        where = f"group {self.name}, pid {process.pid}: {exit_text}"
        amount = 0
        if not self.spec.is_supervisor and await self._find_name(process):
            blameless = code == 0 or process.killed
            reason = "shutdown" if blameless else "crash"
            amount = await self._redis.release_worker_claims(process.worker, reason=reason)
        if not process.draining:
            noun = "task" if amount == 1 else "tasks"
            tasks = f"; {amount} {noun} given back" if amount else ""
            self._redis.record_event(process.shown, "process-exited", where + tasks)

    async def _find_name(self, process: ManagedProcess) -> bool:
        """Looks for a process in the registry of workers.

        Returns False if it has never registered.
        """
        while not process.worker:
            stats = await self._redis.read_stats()
            if stats is None:
                await asyncio.sleep(random.uniform(0.2, 0.5))
                continue
            for view in stats.workers:
                if process.has_name(view.name):
                    process.worker = view.name
                    return True
            return False
        return True

    def _schedule_restart(self, slot: WorkerSlot, exit_text: str) -> None:
        """Counts a death, and starts the slot's restart timer or gives the slot up."""
        now = clock.monotonic()
        policy = self.spec.restart_policy
        slot.deaths = [*policy.recent(slot.deaths, now=now), now]
        wait_s = policy.wait_s(slot.deaths, now=now, chance=random.random())
        if wait_s is None:
            self._give_up(slot, exit_text)
            return
        slot.restarts += 1
        self.restarts += 1
        wait = format_duration(wait_s * 1000)
        _log.info("%s.%d starts again in %s", self.name, slot.number, wait)
        slot.waiting = asyncio.get_running_loop().call_later(wait_s, self._restart, slot)

    def _restart(self, slot: WorkerSlot) -> None:
        slot.waiting = None
        self._fill()
        self._changes.notify()

    def _give_up(self, slot: WorkerSlot, exit_text: str) -> None:
        slot.failure = exit_text
        self.gave_up = True
        window = format_duration(self.spec.restart_policy.window * 1000)
        detail = f"worker {slot.number}: ended {len(slot.deaths)} times within {window}"
        _log.error("%s gives up %s, the last one %s", self.name, detail, exit_text)
        self._redis.record_event(
            self.name, "restart-limit-reached", f"{detail}, the last one {exit_text}"
        )
        self._changes.notify()

    # -- the state of its workers --------------------------------------------------------------

    def update(self, stats: NamespaceStats) -> None:
        """Takes over what the registry of workers says of the processes."""
        for process in self.processes:
            for view in stats.workers:
                if process.has_name(view.name):
                    self._update(process, partial(process.update, view))
                    self._queues |= set(view.info.get("queues") or ())

    def update_supervisors(self, names: list[str]) -> None:
        """Notes which processes are among the supervisors of these names."""
        for process in self.processes:
            for name in names:
                if process.has_name(name):
                    self._update(process, partial(process.mark_serving, name))

    def _update(self, process: ManagedProcess, update: Callable[[], None]) -> None:
        """Calls `update`, and reports it if the process has thereby begun to serve."""
        before = process.phase
        update()
        if before is ProcessPhase.STARTING and process.phase is ProcessPhase.SERVING:
            _log.info("%s serves", process.shown)
            detail = f"group {self.name}, pid {process.pid}"
            self._redis.record_event(process.shown, "process-started", detail)
            self._changes.notify()

    def scale(self, stats: NamespaceStats) -> None:
        """Grows or shrinks, if the group scales by itself."""
        rule = self.spec.scaling_rule
        if rule is None or self.operation or self.drained:
            return
        load = self._load(stats)
        if not too_large(load, rule):
            self._too_large_since = None
        elif self._too_large_since is None:
            self._too_large_since = clock.monotonic()
        size = decide(load, rule)
        if size != self.wanted:
            age = format_duration((load.backlog_age_s or 0) * 1000)
            used = load.utilisation
            detail = f"{self.wanted} -> {size}: tasks wait {age}, {used:.0%} busy"
            _log.info("%s scales %s", self.name, detail)
            self._redis.record_event(self.name, "group-scaled", detail)
            self._too_large_since = None
            self.resize(size)

    async def declare_without_workers(self) -> None:
        """Stores the tasks and schedules if it has scaled to zero, so that they can wake it."""
        if self.spec.scaling_rule is not None and not self.wanted and not self.drained:
            await store_declarations(self.spec)

    def _load(self, stats: NamespaceStats) -> ScalingInput:
        """Returns what the autoscaler needs to know of this group's workers and queues."""
        ours = {process.worker for process in self.serving}
        infos = [view.info for view in stats.workers if view.name in ours]
        slots = sum(int(info.get("slots", 0)) for info in infos)
        running = sum(int(info.get("running", 0)) for info in infos)
        ages = [
            queue.oldest_ready_ms
            for queue in stats.queues
            if queue.name in self._queues and not queue.paused and queue.oldest_ready_ms is not None
        ]
        return ScalingInput(
            size=self.wanted,
            backlog_age_s=max(ages) / 1000 if ages else None,
            utilisation=min(1.0, running / slots) if slots else 0.0,
            serving=len(infos),
            idle_s=0
            if self._too_large_since is None
            else clock.monotonic() - self._too_large_since,
        )

    # -- status --------------------------------------------------------------------------------

    @property
    def serving(self) -> list[ManagedProcess]:
        """The processes that serve."""
        return [process for process in self.processes if process.phase is ProcessPhase.SERVING]

    @property
    def has_starting(self) -> bool:
        """Whether a process is starting."""
        return any(process.phase is ProcessPhase.STARTING for process in self.processes)

    @property
    def given_up(self) -> list[WorkerSlot]:
        """The slots whose processes are not restarted any more."""
        return [slot for slot in self.slots.values() if slot.failure]

    @property
    def settled(self) -> bool:
        """Whether it has the wanted size, except for what was given up."""
        complete = len(self.serving) + len(self.given_up) >= self.wanted
        return complete and len(self.processes) <= self.wanted

    @property
    def has_failed(self) -> bool:
        """Whether processes are wanted, none runs, and none will be started."""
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

    def status(self) -> dict[str, Any]:
        """Returns its part of the fleet's status."""
        rule = self.spec.scaling_rule
        restarts = {slot.number: slot.restarts for slot in self.slots.values()}
        workers = [
            {**process.status(), "restarts": restarts.get(process.number, 0)}
            for process in sorted(
                self.processes, key=lambda process: (process.number, process.since_ms)
            )
        ]
        for slot in self.slots.values():
            if self._current(slot.number) is None:
                state = "broken" if slot.failure else "waiting"
                name = f"{self.spec.name}.{slot.number}"
                status = {"worker": name, "pid": None, "state": state, "since_ms": None}
                workers.append({**status, "restarts": slot.restarts})
        return {
            "name": self.name,
            "state": self.state(),
            "wanted": self.wanted,
            "min": rule.min_workers if rule else None,
            "max": rule.max_workers if rule else None,
            "workers": workers,
            "restarts": self.restarts,
            "last_exit": self.last_exit or None,
        }


class ChangeNotifier:
    """Lets a spawner and its commands wait until any of its groups changes."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()

    def notify(self) -> None:
        """Wakes all who wait, because something has changed."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait(self) -> None:
        """Waits until something changes."""
        await self._changed.wait()

    async def wait_until(
        self, condition: Callable[[], bool], *, timeout_s: float | None = None
    ) -> bool:
        """Waits until a condition is true. Returns False if it was not in time."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    changed = self._changed  # taken first: the condition itself may notify
                    if condition():
                        return True
                    await changed.wait()
        except TimeoutError:
            return condition()
