"""A worker or supervisor process that the spawner has started, with its child processes.

Each such process tree runs in its own POSIX session. `log_relay.py` passes on its output.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
from contextlib import suppress
from enum import StrEnum
from typing import Any, Final

from coordq.base import clock
from coordq.base.process_table import in_session, signal_session
from coordq.engine.codes import END_NOTICE
from coordq.fleet.spawner.launch_spec import LaunchSpec
from coordq.fleet.spawner.log_relay import LogRelay
from coordq.fleet.spawner.release_links import current_python
from coordq.work.process.logs import Format
from coordq.work.process.shutdown import STOP_S
from coordq.work.process.spawner_link import NEEDED, READY, SURPLUS
from coordq.work.tasks.queues.worker_info import AgentCounts, WorkerInfo, WorkerView
from coordq.work.worker.agent_counters import BUILTIN
from coordq.work.worker.child_process import wait_for_exit

ORPHANS_S: Final = 2.0
"""How long orphaned child processes get to release their claims and exit."""
KILLED_S: Final = 1.0
"""How long the kernel may take to remove killed processes."""
LATE_S: Final = 5.0
"""The grace period after a process's exit deadline, before the process is killed."""
POLL_S: Final = 0.02


class ProcessPhase(StrEnum):
    """The phases of a process."""

    STARTING = "starting"
    SERVING = "serving"
    FINISHING = "finishing"
    """The group has shrunk, so the process exits once its tasks end. It has no deadline."""
    DRAINING = "draining"


class ManagedProcess:
    """A running process tree. Create it with `start`, and await `wait` exactly once."""

    def __init__(self, spec: LaunchSpec, number: int, process: subprocess.Popen[bytes]) -> None:
        self._spec = spec
        self._process = process
        self._lifeline: int
        """The spawner's end of the control pipe, which the process watches. See `SpawnerLink`."""
        self._log_relay: LogRelay
        self._killer: asyncio.TimerHandle | None = None
        self.number = number
        """The process's number within its group, from 1. A replacement gets the same number."""
        self.phase = ProcessPhase.STARTING
        self.since_ms = clock.redis_now_ms()
        """When the process entered its current phase."""
        self.worker = ""
        """The process's name in the worker registry, or "" until it has registered."""
        self.running = 0
        """The number of running tasks and messages at the worker's last heartbeat."""
        self.ended = 0
        """The number of tasks and messages that the worker had finished by its last heartbeat."""
        self.was_resumed = False
        self.trial = False
        """Whether this is a new process in a rolling restart that has not taken over yet."""
        self.killed = False
        """Whether the spawner killed the process.

        Such a kill is not counted as a crash of the tasks that the process was running.
        """

    @classmethod
    def start(cls, spec: LaunchSpec, number: int, *, form: Format) -> ManagedProcess:
        """Starts the process. Raises OSError."""
        # Judges are not in the worker registry, so they report readiness over the control pipe.
        link, lifeline = _two_way_pipe() if spec.is_judge else os.pipe()
        output_reader, output_writer = os.pipe()
        python, *arguments = spec.command
        command = [current_python(python), *arguments, "--name", f"{spec.name}.{number}"]
        try:
            process = subprocess.Popen(
                [*command, "--spawner-fds", f"{link},{output_reader}", *spec.command_tail],
                env=spec.current_environment(),
                cwd=spec.folder,
                stdin=subprocess.DEVNULL,
                stdout=output_writer,
                stderr=output_writer,
                pass_fds=(link, output_reader),
                start_new_session=True,
            )
        except BaseException:
            os.close(lifeline)
            os.close(output_reader)
            raise
        finally:
            os.close(link)
            os.close(output_writer)
        managed = cls(spec, number, process)
        managed._lifeline = lifeline
        managed._log_relay = LogRelay(output_reader, mark=f"{spec.group}.{number}", form=form)
        return managed

    @property
    def pid(self) -> int:
        """The PID of the main process."""
        return self._process.pid

    @property
    def draining(self) -> bool:
        """Whether the process was told to exit, with or without a deadline."""
        return self.phase in {ProcessPhase.FINISHING, ProcessPhase.DRAINING}

    @property
    def shown(self) -> str:
        """The process's name in logs and events."""
        return self.worker or f"{self._spec.name}.{self.number}.{self.pid}"

    @property
    def last_error(self) -> str:
        """The last error that the process logged, or an empty string."""
        return self._log_relay.last_error

    def has_name(self, name: str) -> bool:
        """Returns whether a registered worker or supervisor name belongs to this process."""
        return name.startswith(f"{self._spec.name}.{self.number}.{self.pid}-")

    def update(self, view: WorkerView) -> None:
        """Updates the process's counters and phase from its entry in the worker registry."""
        self.worker = view.name
        info = view.typed_info
        tasks = _count_tasks(info)
        self.running = tasks.running + info.messages_running
        self.ended = tasks.succeeded + tasks.failed + info.messages_ended
        ready = [child for child in info.children if child.state != "starting"]
        if info.agents and len(ready) >= self._spec.processes:
            self.mark_serving(view.name)

    def read_readiness(self) -> None:
        """Marks the process as serving if it has reported readiness over the control pipe."""
        with suppress(BlockingIOError):
            if os.read(self._lifeline, 1) == READY:
                self.mark_serving(self.shown)

    def mark_serving(self, name: str) -> None:
        """Records that the process is ready, and the name that it registered."""
        self.worker = name
        if self.phase is ProcessPhase.STARTING:
            self._enter(ProcessPhase.SERVING)

    def _enter(self, phase: ProcessPhase) -> None:
        self.phase = phase
        self.since_ms = clock.redis_now_ms()

    # -- Stopping the managed process --------------------------------------------------------------

    def finish(self) -> None:
        """Tells the process to stop claiming, and to exit when its tasks have ended."""
        if not self._spec.is_worker:
            self.drain()
        elif not self.draining:
            self._enter(ProcessPhase.FINISHING)
            self._tell(SURPLUS)

    def resume(self) -> None:
        """Undoes `finish`: tells the process to stay and to claim tasks again.

        The process may still exit if the message arrives too late.
        """
        self.was_resumed = True
        self._enter(ProcessPhase.STARTING)
        self._tell(NEEDED)

    def _tell(self, message: bytes) -> None:
        with suppress(BrokenPipeError):  # The process has just exited.
            os.write(self._lifeline, message)

    def drain(self) -> None:
        """Tells the process to finish its tasks and exit, and kills it after the deadline."""
        if self.phase is ProcessPhase.DRAINING:
            return
        self._enter(ProcessPhase.DRAINING)
        self._signal(signal.SIGTERM)
        limit_s = self._spec.drain_s + STOP_S + LATE_S
        self._killer = asyncio.get_running_loop().call_later(limit_s, self.kill)

    def stop(self) -> None:
        """Sends a second SIGTERM, which makes the process release its tasks and exit now."""
        self.drain()
        self._signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kills the whole process tree."""
        self.killed = True
        signal_session(self.pid, signal.SIGKILL)

    def _signal(self, number: int) -> None:
        with suppress(ProcessLookupError):
            self._process.send_signal(number)

    async def wait(self) -> int:
        """Waits until the whole tree has exited. Returns the exit code of its first process."""
        code = await wait_for_exit(self._process)
        if self._killer is not None:
            self._killer.cancel()
        await self._kill_rest()
        self._log_relay.close()
        os.close(self._lifeline)
        return code

    async def _kill_rest(self) -> None:
        """Waits briefly for orphaned child processes to exit, and kills any that remain."""
        for wait_s in (ORPHANS_S, KILLED_S):
            deadline = clock.monotonic() + wait_s
            while clock.monotonic() < deadline:
                if not in_session(self.pid):
                    return
                await asyncio.sleep(POLL_S)
            signal_session(self.pid, signal.SIGKILL)

    def status(self) -> dict[str, Any]:
        """Returns the process's entry in the fleet status."""
        return {
            "worker": self.shown,
            "pid": self.pid,
            "state": str(self.phase),
            "since_ms": self.since_ms,
        }


def _two_way_pipe() -> tuple[int, int]:
    """Returns two connected sockets as file descriptors.

    The first is for the child process. The second is for the spawner, and is non-blocking.
    """
    theirs, ours = (end.detach() for end in socket.socketpair())
    os.set_blocking(ours, False)
    return theirs, ours


def _count_tasks(info: WorkerInfo) -> AgentCounts:
    """Sums a worker's task counters, excluding `on_end` callbacks.

    A worker may run callbacks for the tasks of other worker groups. Counting those could make the
    worker look busy forever, so that the autoscaler would never remove it.
    """
    if END_NOTICE.QUEUE in info.queues:
        rows = [row for agent, row in info.by_agent.items() if agent != BUILTIN]
        return sum(rows, AgentCounts())
    return AgentCounts(succeeded=info.succeeded, failed=info.failed, running=info.running)
