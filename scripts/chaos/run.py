"""Runs chaos once: starts the system, injects faults, and checks what was recorded."""

from __future__ import annotations

import heapq
import json
import os
import pickle
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from chaos.checks.checker import check
from chaos.fault_schedule import LONG_PAUSE, MAY_FAIL_OVER, Fault
from chaos.faults import InjectedFault, inject
from chaos.history.final_state import find_refused_flows, read_final_state, read_steps_in_limits
from chaos.history.history import read_history
from chaos.report import Report, make_report
from chaos.settings import ChaosSettings
from chaos.system.system_under_test import SystemUnderTest
from coordq.base import clock
from coordq.engine.durability import ALONE_VALID_S
from coordq.errors import CoordqError, InvalidOption
from coordq.work.replay.steps.step_limits import PARKED_MIN_S

TICK_S: Final = 0.05
RETRY_S: Final = 0.2
PROGRESS_EVERY_S: Final = 2.0
TIMES_EMPTY: Final = 2
"""One count is not enough: a task may resume between the calls that it takes."""
CLOCK_READINGS: Final = 9
"""The clocks are compared so often, because the machine may pause between two readings."""

Say = Callable[[str], None]


def run_chaos(settings: ChaosSettings, *, say: Say = lambda _: None) -> Report:
    """Starts a system, injects the faults, and checks what happened. `say` is told the progress.

    Call this from the main thread only. When it is interrupted it ends every process that it
    started, and then raises KeyboardInterrupt. Raises InvalidOption for settings that make no
    sense, and CoordqError when the system does not start.
    """
    settings.check()
    schedule = settings.schedule()
    folder = _make_folder(settings.folder or Path(tempfile.mkdtemp(prefix="coordq-chaos-")))
    began = clock.monotonic()
    say(
        f"seed {settings.seed}: {settings.tasks:,} tasks, {len(schedule)} faults; "
        f"journals in {folder}"
    )
    try:
        with _interruptible(), SystemUnderTest(settings, folder) as system:
            runner = _ScheduleRunner(system, schedule, say)
            runner.run()
            final_state = read_final_state(system.client.engine)
            refused = find_refused_flows(system.client, final_state.open_flows)
            final_state = replace(final_state, refused_flows=refused)
            live_pids = system.worker_pids()
            dropped_replies = system.dropped_replies()
            exits = system.unexpected_exits()
            failovers = system.redis.count_failovers()
            system.shut_down()
    except KeyboardInterrupt:
        if settings.folder is None and not settings.keep:
            shutil.rmtree(folder, ignore_errors=True)
        raise
    say("everything has ended; reading the journals")
    history = read_history(folder)
    history.final_state = final_state
    history.faults = [injection.span for injection in runner.injected]
    history.lease_s = settings.lease_s
    history.visibility_s = settings.visibility_s
    history.failovers = failovers
    history.live_pids = live_pids
    history.unexpected_exits = exits
    history.is_durable = settings.is_durable
    history.offset_ms = _clock_offset_ms()
    # together with the journals this is everything that the checks look at
    state = (final_state, live_pids, history.offset_ms, history.is_durable, history.faults)
    (folder / "final-state.pickle").write_bytes(pickle.dumps(state))
    report = make_report(
        settings,
        history,
        check(history),
        runner.injected,
        dropped_replies=dropped_replies,
        seconds=clock.monotonic() - began,
        folder=folder,
    )
    _keep_or_remove(report, folder, settings)
    return report


def _make_folder(folder: Path) -> Path:
    """Returns the folder, and makes it if needed. Raises InvalidOption when it is not empty."""
    folder = folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    if any(folder.iterdir()):
        raise InvalidOption(f"{folder} is not empty: name a new folder.", option="folder")
    return folder


_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextmanager
def _interruptible() -> Iterator[None]:
    """Treats SIGTERM and SIGHUP as Ctrl-C; a second signal does not interrupt the cleanup."""
    with ExitStack() as stack:
        for number in _SIGNALS:
            before = signal.signal(number, _interrupt)
            stack.callback(signal.signal, number, before or signal.SIG_DFL)
        yield


def _interrupt(_number: int, _frame: object) -> None:
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def _clock_offset_ms() -> int:
    """The wall clock minus the monotonic clock, from the reading of both that was quickest."""
    readings = []
    for _ in range(CLOCK_READINGS):
        before = clock.monotonic()
        now_ms = clock.now_ms()
        after = clock.monotonic()
        readings.append((after - before, now_ms - int(before * 1000)))
    return min(readings)[1]


def _keep_or_remove(report: Report, folder: Path, settings: ChaosSettings) -> None:
    """Keeps the journals if they are wanted, or are evidence of a violation."""
    if report.violations or settings.keep or settings.folder is not None:
        (folder / "report.json").write_text(json.dumps(report.to_json(), indent=2))
    else:
        shutil.rmtree(folder, ignore_errors=True)


class _ScheduleRunner:
    """Injects the faults of a schedule, in the thread that started the processes."""

    def __init__(self, system: SystemUnderTest, schedule: tuple[Fault, ...], say: Say) -> None:
        self.injected = list[InjectedFault]()
        self._system = system
        self._schedule = schedule
        self._say = say
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self._origin = 0.0
        """The moment from which the schedule counts. Each long pause moves it."""
        self._looked_at = 0.0
        self._progress = (-1, -1, -1)
        self._progress_at = 0.0
        self._times_empty = 0

    def run(self) -> None:
        """Injects all faults, then waits until all work has ended, or nothing ends any more."""
        self._system.start_producers()
        began = self._origin = clock.monotonic()
        for fault in self._schedule:
            self._call_at(began + fault.at_s, partial(self._begin, fault))
        while self._queue or clock.monotonic() < began + self._system.settings.total_s:
            self._tick()
        self._system.end_state_workload()
        self._progress_at = clock.monotonic()
        while self._times_empty < TIMES_EMPTY and not self._is_stalled():
            self._tick()

    def _call_at(self, moment: float, function: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (moment, next(self._numbers), function))

    def _tick(self) -> None:
        now = clock.monotonic()
        while self._queue and self._queue[0][0] <= now:
            heapq.heappop(self._queue)[2]()
        self._system.restart_exited()
        self._system.redis.archive_writes()
        if now - self._looked_at >= PROGRESS_EVERY_S:
            self._looked_at = now
            self._update_progress()
        until = self._queue[0][0] if self._queue else now + TICK_S
        time.sleep(max(0.0, min(TICK_S, until - clock.monotonic())))

    def _begin(self, fault: Fault) -> None:
        """Injects a fault, once the previous fault of its target has been undone.

        The schedule stands still during a long pause. Otherwise a fault would hit each worker
        meanwhile, and excuse whatever the pause does to its runs.
        """
        if (due := self._origin + fault.at_s) > clock.monotonic():
            self._call_at(due, partial(self._begin, fault))
            return
        if any(self._holds_up(earlier, fault) for earlier in self.injected):
            self._call_at(clock.monotonic() + RETRY_S, partial(self._begin, fault))
            return
        if fault.kind == LONG_PAUSE and any(one.pid and not one.undone_ms for one in self.injected):
            self._origin += RETRY_S  # until all workers can take the runs that outlast the pause
            self._call_at(clock.monotonic() + RETRY_S, partial(self._begin, fault))
            return
        if fault.kind == LONG_PAUSE:
            self._origin += fault.amount
        injected = inject(self._system, fault)
        self.injected.append(injected)
        self._call_at(clock.monotonic() + fault.hold_s, partial(self._end, injected))

    def _holds_up(self, earlier: InjectedFault, fault: Fault) -> bool:
        if (earlier.fault.kind, fault.kind) == ("kill-container", LONG_PAUSE):
            return not earlier.undone_ms  # its task kills one worker after another
        if earlier.fault.target != fault.target:
            return False
        # A new primary has no replica at first. By default, a process then takes a moment to notice
        # one, and a second failover in that moment loses writes.
        needs_rest = earlier.fault.kind in MAY_FAIL_OVER and self._system.settings.is_durable
        rest_ms = ALONE_VALID_S * 1000 if needs_rest else 0
        return not earlier.undone_ms or clock.now_ms() < earlier.undone_ms + rest_ms

    def _end(self, injected: InjectedFault) -> None:
        if not injected.end():
            self._call_at(clock.monotonic() + RETRY_S, partial(self._end, injected))

    def _update_progress(self) -> None:
        """Counts what has ended and what is left. Never waits for a Redis that is away."""
        if not self._system.redis_available:
            return
        try:
            queues = self._system.client.queues.list()
            open_messages, ended_messages = self._system.count_messages()
            left = self._system.count_waiting() + open_messages
            left += len(read_steps_in_limits(self._system.client.engine))
        except CoordqError:
            return
        ended = sum(queue.succeeded + queue.failed + queue.cancelled for queue in queues)
        enqueued = sum(queue.enqueued for queue in queues)
        if (enqueued, ended, ended_messages) != self._progress:
            self._progress = enqueued, ended, ended_messages
            self._progress_at = clock.monotonic()
        # not `enqueued - ended`: tasks that a flow skips have ended without being enqueued
        left += sum(queue.ready + queue.scheduled + queue.running for queue in queues)
        self._times_empty = self._times_empty + 1 if left <= 0 and self._system.all_produced else 0
        faults = f"{len(self.injected)} of {len(self._schedule)} faults"
        self._say(f"{ended:>9,} of {enqueued:,} ended, {faults}")

    def _is_stalled(self) -> bool:
        settings = self._system.settings
        patience_s = settings.stall_s + settings.lease_s
        if settings.has_replicas and not settings.is_durable:
            patience_s += PARKED_MIN_S  # a failover may lose the place of a parked step
        return clock.monotonic() - self._progress_at > patience_s


def new_seed() -> int:
    """Returns a random seed."""
    return int.from_bytes(os.urandom(3), "big")
