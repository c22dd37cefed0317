"""The parent's handle for a child: its process, socket, claim table and status."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from enum import StrEnum

from coordq.base import clock, settings
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.subprocesses import kill_left_by, kill_session
from coordq.engine.call import Call
from coordq.engine.redis_url import parse
from coordq.work.process.main_process import UNKNOWN_EXIT, awaited_pids, kill_group
from coordq.work.tasks.queues.worker_info import AgentInfo, ChildInfo
from coordq.work.worker.ipc import (
    ChildEvent,
    IPCConnection,
    ParentCommand,
    SlotsEvent,
    StartCommand,
)
from coordq.work.worker.recycling import resident_bytes
from coordq.work.worker.settings import WorkerSettings
from coordq.work.worker.shared_claim_table import (
    ClaimPhase,
    ClaimRecord,
    CounterField,
    SharedClaimTable,
)

MODULE = "coordq.work.worker.child.main"
RQ_MODULE = "coordq.integrations.rq.worker.child_main"


class ChildPhase(StrEnum):
    """The phases of a child process's life."""

    STARTING = "starting"
    SERVING = "serving"
    DRAINING = "draining"
    EXITED = "exited"


class ChildProcess:
    """One child process, started by `spawn`. Its claim table can be read until `close`."""

    def __init__(
        self, *, worker: str, index: int, generation: int, claim_table: SharedClaimTable
    ) -> None:
        self.index = index
        self.generation = generation
        self.name = f"{worker}/{index}.{generation}"
        self.log_name = f"{worker}/{index}"
        self.consumer = claim_table.consumer_name(self.log_name)
        self.claim_table = claim_table
        self.phase = ChildPhase.STARTING
        self.prefetched_at = 0.0
        """When the child last said that it prefetches, in monotonic seconds."""
        self.prefetch_watch: asyncio.Task[None] | None = None
        self.started_at = clock.monotonic()
        self.code_version = ""
        self.release = ""
        self.agents: list[AgentInfo] = []
        self.queues: list[str] = []
        self.stalled = False
        self.memory_mb = 0.0
        """The memory use that the child last reported.

        Children report it only if the worker's `health_port` is set.
        """
        self.replaced = False
        """Whether the child needs no restart, because it was replaced or is no longer needed."""
        self.load_error = ""
        """Why the child could not load the application, or ""."""
        self.blamed: frozenset[str] | None = None
        """The keys of the claims that made the parent kill the child, or None if unknown."""
        self.timed_out: frozenset[str] = frozenset()
        """The keys of the claims that were past their timeout when the parent killed the child."""
        self.retry_rules: dict[str, dict[str, str]] = {}
        """How the child's tasks are retried after a timeout. See `blocked_timeouts.py`."""
        self.stuck_since = 0.0
        """When the child first reported an unstoppable run while its other runs were healthy.

        The unit is monotonic seconds.
        """
        self.exit_announced = False
        """Whether the child has sent "bye", which shows that an exit code of 0 is intentional."""
        self.cancels_sent: set[tuple[str, str]] = set()
        """The (reason, claim key) of each cancellation that was sent to the child."""
        self.slots_report: SlotsEvent | None = None
        """The child's last "slots" message, sent when it is being replaced or has a stuck run."""
        self.isolated_pids: set[int] = set()
        """The PIDs of the child's isolated task processes. Each is a session leader."""
        self.calls_after_exit: list[Call[None]] = []
        """Redis calls that store the outcomes of stuck runs, to be sent after the child exits."""
        self._process: subprocess.Popen[bytes]
        self._ipc: IPCConnection[ParentCommand, ChildEvent] | None = None

    @classmethod
    async def spawn(
        cls,
        settings: WorkerSettings,
        *,
        worker: str,
        index: int,
        generation: int,
        claim_table: SharedClaimTable,
    ) -> ChildProcess:
        """Starts a child in a fresh Python interpreter.

        Forking is avoided, because the child would inherit the parent's sockets and thread state.
        """
        child = cls(worker=worker, index=index, generation=generation, claim_table=claim_table)
        ours, theirs = socket.socketpair()
        inherited = (theirs.fileno(), claim_table.fd)
        module = MODULE if settings.rq is None else RQ_MODULE
        command = [sys.executable, "-P", "-m", module, child.name, *map(str, inherited)]
        child._process = start_process(command, inherited, settings)
        theirs.close()
        child._ipc = IPCConnection(ours)
        child.send(start_command(settings, child.log_name))
        return child

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    @property
    def label(self) -> str:
        """How the parent's log refers to the child."""
        return f"child {self.index} (pid {self.pid})"

    @property
    def alive(self) -> bool:
        """Whether the child is starting or serving."""
        return self.phase in {ChildPhase.STARTING, ChildPhase.SERVING}

    @property
    def neighbours(self) -> dict[str, str]:
        """The other runs that a child with a stuck run waits for, as names by ID."""
        return self.slots_report.get("neighbours", {}) if self.slots_report else {}

    def send(self, message: ParentCommand) -> None:
        """Sends the child a message, unless it has exited."""
        if self._ipc is not None and self.phase is not ChildPhase.EXITED:
            self._ipc.send(message)

    def messages(self) -> AsyncIterator[ChildEvent]:
        """Yields the child's messages until its socket is closed."""
        assert self._ipc is not None
        return self._ipc.messages("event")

    def end_messages(self) -> None:
        """Ends the `messages` iterator after the child has exited.

        End-of-file may never arrive, because a process that the child forked may hold the socket
        open.
        """
        assert self._ipc is not None
        self._ipc.end_messages()

    def cancel(self, claim: ClaimRecord, reason: str) -> None:
        """Tells the child to stop a claim's handler. Each reason is sent only once.

        Does nothing if the child no longer holds the claim, or has exited. Stop requests come from
        heartbeat replies, which may arrive after the exit.
        """
        if self.phase is ChildPhase.EXITED:
            return
        key = (reason, claim.member)
        if key not in self.cancels_sent and self.claim_table.contains(claim):
            self.cancels_sent.add(key)
            self.send({"do": "cancel", "member": claim.member, "reason": reason})

    def claims(self) -> list[ClaimRecord]:
        """Returns the child's claims, or an empty list once it has exited."""
        return [] if self.phase is ChildPhase.EXITED else self.claim_table.claims()

    def tick_age_s(self) -> float:
        """Returns the seconds since the child's event loop last ran, or 0 before it has begun."""
        last_tick_ns = self.claim_table.get(CounterField.TICK)
        return clock.monotonic() - last_tick_ns / 1e9 if last_tick_ns else 0.0

    def signal(self, number: int) -> None:
        """Sends a signal to the child, unless it has exited."""
        if self.phase is not ChildPhase.EXITED:
            self._process.send_signal(number)

    def kill(self, blamed: frozenset[str] | None = None) -> None:
        """Kills the child.

        Args:
            blamed: The keys of the claims to count a crash for. If None, `crash_suspects` chooses
                them from the claim table.
        """
        self.blamed = blamed
        self.signal(signal.SIGKILL)

    def crash_suspects(self, claims: list[ClaimRecord], exit_code: int) -> set[str]:
        """Returns the keys of the claims that are blamed for the child's exit.

        These are all running tasks, unless the cause is known or a suspect message ran alone.
        """
        if self.blamed is not None:
            return set(self.blamed)
        if exit_code == 0 and self.exit_announced:
            return set()
        if self.claim_table.get(CounterField.SUSPECT_MESSAGE):
            return set()
        return {claim.member for claim in claims if claim.phase is ClaimPhase.RUNNING}

    async def wait(self) -> int:
        """Waits for the child to exit. Returns the exit code, which is negative for a signal."""
        return await wait_for_exit(self._process)

    async def kill_subprocesses(self) -> None:
        """Kills the processes that an exited child has left behind, and waits for them to end."""
        await kill_left_by(self.pid)
        # Kill the child's isolated processes too. They normally exit when the child dies, but
        # cannot do so while a handler holds the GIL.
        for pid in self.isolated_pids:
            await kill_session(pid)

    def close(self) -> None:
        """Frees the process group, socket and claim table of a child that has exited."""
        self.phase = ChildPhase.EXITED
        if group := self.claim_table.get(CounterField.PROCESS_GROUP):
            kill_group(group)
        if self._ipc is not None:
            self._ipc.close()
        self.claim_table.close()

    def _memory_bytes(self) -> int:
        """Returns the child's memory use. Prefers /proc, since a blocked child cannot report."""
        return resident_bytes(self.pid) or round(self.memory_mb * 2**20)

    def status(self) -> ChildInfo:
        """Returns the child's status, for lists and health checks."""
        has_exited = self.phase is ChildPhase.EXITED
        running = 0 if has_exited else self.claim_table.get(CounterField.RUNNING)
        report = self.slots_report
        return ChildInfo(
            index=self.index,
            generation=self.generation,
            pid=self.pid,
            state="stalled" if self.stalled else str(self.phase),
            running=running,
            memory_bytes=0 if has_exited else self._memory_bytes(),
            stuck=report["stuck"] if report else None,
            neighbours=self.neighbours or None,
        )


def _environment(worker: WorkerSettings) -> dict[str, str]:
    """Returns a child's environment, which points its subprocesses at the worker's Redis."""
    if worker.rq is not None and worker.rq.django:
        # Do not override the Redis address for an RQ worker in a Django project. The project may
        # use different Redis servers for coordq tasks and RQ queues.
        return settings.environment()
    values = parse(worker.url, namespace=worker.namespace).as_settings()
    return settings.environment(**settings.override_variables(values))


def start_command(settings: WorkerSettings, log_name: str) -> StartCommand:
    """Returns the first message to a process that `start_process` has started."""
    return {
        "do": "start",
        "settings": settings.to_dict(),
        "log_name": log_name,
        "parent_pid": os.getpid(),
    }


def start_process(
    command: list[str], inherited: tuple[int, ...], worker: WorkerSettings
) -> subprocess.Popen[bytes]:
    """Starts a process with `subprocess.Popen`.

    asyncio's subprocess API is avoided, because the way it detects exits differs between Python
    versions and event loops.
    """
    return subprocess.Popen(command, pass_fds=inherited, env=_environment(worker), process_group=0)


async def wait_for_exit(process: subprocess.Popen[bytes]) -> int:
    """Waits until a process has exited; returns the exit code, negative for a signal."""
    awaited_pids.add(process.pid)
    try:
        await _wait_readable(os.pidfd_open(process.pid))
    except AttributeError, OSError:  # `pidfd_open` needs Linux 5.3 or later.
        await _wait_in_thread(process)
    code = process.wait()
    awaited_pids.discard(process.pid)
    return code


async def _wait_readable(fd: int) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(fd, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(fd)
        os.close(fd)


async def _wait_in_thread(process: subprocess.Popen[bytes]) -> None:
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def wait() -> None:
        process.wait()
        loop.call_soon_threadsafe(ended.set)

    BackgroundTasks.start_thread(wait)
    await ended.wait()


def describe_exit(exit_code: int) -> str:
    """Describes how a process ended, such as "exited with 1" or "was killed by SIGKILL"."""
    if exit_code == UNKNOWN_EXIT:
        return "has ended"
    if exit_code >= 0:
        return f"exited with {exit_code}"
    try:
        return f"was killed by {signal.Signals(-exit_code).name}"
    except ValueError:  # most real-time signals have no name
        return f"was killed by signal {-exit_code}"
