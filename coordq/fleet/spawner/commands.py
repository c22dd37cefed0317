"""Carries out the commands that a spawner gets through Redis, and answers them.

| command | means |
| --- | --- |
| `{"do": "scale", "sizes": {group: size}}` | set the number of workers |
| `{"do": "restart", "group": ..., "rolling": ...}` | restart processes (rolling: one by one) |
| `{"do": "drain", "group": ...}` | stop the workers until the group is scaled again |
| `{"do": "down"}` | drain all groups and exit |

An empty group name means all groups. The answers are stored under the `id` of the command:
`{"say": "progress", "text": ...}`, and finally `{"say": "done", "text": ...}` or
`{"say": "refused", "code": ..., "message": ...}`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.number_validation import is_whole
from coordq.base.wording import pluralize
from coordq.errors import Conflict, CoordqError, InvalidOption, NotFound
from coordq.fleet.spawner.fleet_file import WORKERS_MAX
from coordq.fleet.spawner.managed_process import LATE_S, ManagedProcess, ProcessPhase
from coordq.fleet.spawner.redis_gateway import RedisGateway
from coordq.fleet.spawner.worker_group import ChangeNotifier, WorkerGroup
from coordq.work.process.shutdown import STOP_S

KNOWN_MAX: Final = 200
"""How many command IDs are remembered, to detect a command that a client sends twice."""
GONE_S: Final = 10.0
"""How long a killed process may take to exit."""
FILE_EDITED: Final = (
    "the fleet file has changed, but a restart keeps the settings that the fleet was started with. "
    "To apply the new ones, run `coordq fleet down` and `coordq fleet up`"
)

_log = logging.getLogger("coordq.spawner")

Message = dict[str, Any]
ReportProgress = Callable[[str], Awaitable[None]]


@dataclass
class CommandHandler:
    """Carries out commands, one per group at a time."""

    groups: dict[str, WorkerGroup]
    redis: RedisGateway
    changes: ChangeNotifier
    end: Callable[[str], None]
    """Starts the fleet's shutdown. Its argument is the reason."""
    is_file_edited: Callable[[], bool]
    _known: deque[str] = field(default_factory=lambda: deque(maxlen=KNOWN_MAX))
    _running: dict[str, asyncio.Future[None]] = field(default_factory=dict)
    """The operation in progress for each group, by group name."""
    _closed: bool = False

    def close(self) -> None:
        """Cancels all operations and rejects new commands, because the fleet is shutting down."""
        self._closed = True
        for group in self.groups.values():
            self._interrupt(group)

    def handle(self, message: Message) -> None:
        """Starts to carry out a command. Never raises."""
        command_id = str(message.get("id", ""))
        if command_id in self._known:
            return
        self._known.append(command_id)
        self.redis.background.start(self._answer(command_id, message))

    async def _answer(self, command_id: str, message: Message) -> None:
        """Executes a command, and sends progress messages and a final reply."""

        async def report(text: str) -> None:
            await self.redis.answer(command_id, {"say": "progress", "text": text})

        try:
            text = await self._do(message, report)
            answer = {"say": "done", "text": text}
        except asyncio.CancelledError:
            text = "The command was interrupted by another command."
            answer = {"say": "refused", "code": Conflict.code, "message": text}
        except CoordqError as error:
            answer = {"say": "refused", "code": error.code, "message": str(error)}
        await self.redis.answer(command_id, answer)

    async def _do(self, message: Message, report: ReportProgress) -> str:
        """Runs the operation that a command names, and returns the text of its answer."""
        # Read how busy each worker is, since the spawner does not poll groups of fixed size.
        if message.get("do") == "scale" and (stats := await self.redis.read_stats()):
            for group in self.groups.values():
                group.update(stats)
        if self._closed and message.get("do") != "down":
            raise Conflict("The fleet is shutting down.")
        match message.get("do"):
            case "scale":
                return await self._scale(_sizes(message.get("sizes")), report)
            case "restart":
                rolling = message.get("rolling") is True
                return await self._restart(str(message.get("group", "")), report, rolling=rolling)
            case "drain":
                return await self._drain(str(message.get("group", "")), report)
            case "down":
                return await self._down(report)
        raise InvalidOption("Unknown command: use scale, restart, drain or down.")

    # -- Operations on worker groups ---------------------------------------------------------------

    def _chosen(self, name: str) -> list[WorkerGroup]:
        """Returns the named group, or all groups for "". Raises NotFound (fleet-not-found)."""
        if not name:
            return list(self.groups.values())
        if name not in self.groups:
            names = ", ".join(self.groups)
            raise NotFound(
                f"The fleet has no group {name!r}; it has: {names}.",
                code="fleet-not-found",
                group=name,
            )
        return [self.groups[name]]

    async def _run_exclusively(
        self, group: WorkerGroup, operation: str, work: Awaitable[None]
    ) -> None:
        """Runs `work` while keeping other commands from changing the group.

        Only a drain or a shutdown can interrupt the work.
        """
        task = BackgroundTasks.start_awaited(work)
        self._running[group.name] = task
        group.operation = operation
        self.changes.notify()
        try:
            await task
        finally:
            task.cancel()
            if self._running.get(group.name) is task:
                del self._running[group.name]
                group.operation = ""
            self.changes.notify()

    def _check_free(self, groups: list[WorkerGroup]) -> None:
        """Raises Conflict if a command is already changing one of the groups."""
        for group in groups:
            if group.name in self._running:
                raise Conflict(
                    f"Group {group.name} is {group.operation} already: wait until that is done, or "
                    f"drain it.",
                    group=group.name,
                )

    def _interrupt(self, group: WorkerGroup) -> None:
        """Cancels the operation that is changing a group, if there is one."""
        task = self._running.pop(group.name, None)
        if task is not None:
            task.cancel()
        group.operation = ""

    # -- Handlers of spawner commands --------------------------------------------------------------

    async def _scale(self, sizes: dict[str, int], report: ReportProgress) -> str:
        groups = [self._chosen(name)[0] for name in sizes]
        for group in groups:
            _check_size(group, sizes[group.name])
        self._check_free(groups)
        for group in groups:
            before = group.wanted
            group.reset_given_up()
            group.resize(sizes[group.name])
            detail = f"{before} -> {group.wanted}: by command"
            self.redis.record_event(group.name, "group-scaled", detail)
            await report(f"{group.name}: {detail}")
        for group in groups:
            await self._wait_until_settled(group, sizes[group.name])
        return ", ".join(map(_describe_size, groups))

    async def _wait_until_settled(self, group: WorkerGroup, size: int) -> None:
        """Waits until a group reaches `size`. Raises if it fails, times out or is resized again."""

        def done() -> bool:
            return group.wanted != size or group.settled or bool(group.given_up)

        await self.changes.wait_until(done, timeout_s=self._timeout_s(group))
        if group.given_up:
            failed = group.given_up[0]
            raise CoordqError(
                f"Group {group.name} gave up worker {failed.number}: the last one {failed.failure}."
            )
        if group.wanted != size:
            raise Conflict(f"Group {group.name} was resized to {group.wanted} in the meantime.")
        if not group.settled:
            raise CoordqError(f"Group {group.name} has not finished the change yet; it continues.")

    def _timeout_s(self, group: WorkerGroup) -> float:
        """Returns the longest time that a process may need to start or to end."""
        spec = group.spec
        return max(spec.start_s, spec.drain_s + STOP_S + LATE_S + GONE_S)

    async def _drain(self, name: str, report: ReportProgress) -> str:
        """Drains the named group, or all worker groups if `name` is empty."""
        groups = [group for group in self._chosen(name) if name or group.spec.is_worker]
        for group in groups:
            self._interrupt(group)
            group.drained = True
            group.drain()
            await report(_describe_stopping(group))
        for group in groups:
            await self._wait_until_settled(group, 0)
        return "drained: " + ", ".join(group.name for group in groups)

    async def _down(self, report: ReportProgress) -> str:
        self.end("requested through Redis")
        for group in self.groups.values():
            await report(_describe_stopping(group))
        groups = self.groups.values()
        await self.changes.wait_until(lambda: not any(group.processes for group in groups))
        return "down"

    async def _restart(self, name: str, report: ReportProgress, *, rolling: bool) -> str:
        groups = [group for group in self._chosen(name) if group.wanted]
        self._check_free(groups)
        if self.is_file_edited():
            _log.warning("%s", FILE_EDITED)
            await report(f"warning: {FILE_EDITED}")
        for group in self._chosen(name):
            for process in group.finishing:
                # This process is already finishing its tasks because the group shrank. Make its
                # exit final: it runs the old code, so it must not be reused if the group grows
                # again.
                process.drain()
        for group in groups:
            group.reset_given_up()
            one_by_one = rolling and not group.spec.exclusive
            work = self._restart_one_by_one if one_by_one else self._restart_all
            await self._run_exclusively(group, "restarting", work(group, report))
        for group in self._chosen(name):
            if await group.declare_without_workers():
                await report(f"{group.name}: its code loads, and its next worker will run it")
        return "restarted: " + (", ".join(group.name for group in groups) or "none has a worker")

    async def _restart_all(self, group: WorkerGroup, report: ReportProgress) -> None:
        """Drains all processes, then starts new ones."""
        old = list(group.processes)
        for process in old:
            process.drain()
        await report(_describe_stopping(group))
        await self._wait_for_exit(group, old)
        group.resize(group.wanted)
        await self._wait_until_settled(group, group.wanted)

    async def _restart_one_by_one(self, group: WorkerGroup, report: ReportProgress) -> None:
        """Performs a rolling restart. Each old process is drained once its replacement is ready."""
        running = [process for process in group.processes if not process.draining]
        group.resize(group.wanted)  # Also starts processes that had hit the restart limit.
        for old in sorted(running, key=lambda process: process.number):
            if old not in group.processes:
                # Skip a process that has already exited. Its automatic restart loads the new code
                # anyway.
                continue
            new = await self._start_replacement(group, old.number)
            await report(f"{group.name}.{old.number}: {new.shown} serves, {old.shown} drains")
            await self._wait_for_exit(group, [old])
        await self._wait_until_settled(group, group.wanted)

    async def _wait_for_exit(self, group: WorkerGroup, old: list[ManagedProcess]) -> None:
        await self.changes.wait_until(
            lambda: not any(process in group.processes for process in old),
            timeout_s=self._timeout_s(group),
        )

    async def _start_replacement(self, group: WorkerGroup, number: int) -> ManagedProcess:
        """Starts a replacement process, and drains the old process once the new one is ready."""
        try:
            new = group.start_process(number, trial=True)
        except OSError as error:
            raise CoordqError(f"{group.name}.{number} could not be started: {error}.") from error
        try:
            await self.changes.wait_until(
                lambda: new.phase is ProcessPhase.SERVING or new not in group.processes,
                timeout_s=group.spec.start_s,
            )
        finally:
            if new.phase is not ProcessPhase.SERVING:
                new.drain()
        if new.phase is not ProcessPhase.SERVING or new not in group.processes:
            why = "ended before it served" if new not in group.processes else "does not serve"
            cause = f" Its last error: {new.last_error.rstrip('.'):.500}." if new.last_error else ""
            raise CoordqError(
                f"The replacement of {group.name}.{number} {why}; the old process keeps running, "
                f"as do the others.{cause} The output of `coordq fleet up` has its log."
            )
        group.promote(new)
        return new


def _describe_size(group: WorkerGroup) -> str:
    text = f"{group.name} has {len(group.serving)}"
    return f"{text} ({len(group.finishing)} more finishing)" if group.finishing else text


def _sizes(sizes: Any) -> dict[str, int]:
    """Returns the sizes of a scale command, by group. Raises InvalidOption."""
    if not isinstance(sizes, dict) or not sizes:
        raise InvalidOption("Say how many workers a group should have, such as mail=4.")
    for name, size in sizes.items():
        if not is_whole(size, 0, WORKERS_MAX):
            raise InvalidOption(f"{name}={size!r}: use a whole number from 0 to {WORKERS_MAX}.")
    return sizes


def _check_size(group: WorkerGroup, size: int) -> None:
    rule = group.spec.scaling_rule
    if group.spec.is_supervisor and size > 1:
        raise InvalidOption("One supervisor is enough on one machine: use 0 or 1.")
    if group.spec.is_judge and size > 1:
        raise InvalidOption("Only one process may sign with a judge's key: use 0 or 1.")
    if rule is not None and size and not rule.min_workers <= size <= rule.max_workers:
        span = f"between {rule.min_workers} and {rule.max_workers}"
        raise InvalidOption(
            f"Group {group.name} autoscales {span}; {size} is outside. Change the fleet file "
            "to allow it.",
            group=group.name,
        )


def _describe_stopping(group: WorkerGroup) -> str:
    if not group.processes:
        return f"{group.name}: no process is running"
    return f"{group.name}: waiting for {pluralize(len(group.processes), 'process')} to stop"
