"""Knows which attempt has started which subprocess, so that an interrupted one can end its own.

Python keeps no such record, so `track` wraps the calls that start processes and threads. A process
belongs to an attempt if that has started it or one of its ancestors. When a shell exits before its
commands, this chain breaks. Linux then still shows the environment variable that they inherited.

A program whose stdin is still an open pipe is a *helper*, such as a browser or an MCP server. Other
tasks may be using it, so it outlives the attempt that has started it.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, cached_property, wraps
from typing import Any, Final
from weakref import WeakSet, WeakValueDictionary

from coordq.base import clock, settings
from coordq.base.blocking_waits import current_claims, current_owner, owner_of_caller, thread_owners
from coordq.base.import_hooks import when_imported
from coordq.base.process_table import ProcessEntry, in_session, signal_each, with_descendants

VARIABLE: Final = "_COORDQ_OWNER"
TERM_S: Final = 1.0
"""How long a process may take to exit after SIGTERM."""
KILL_S: Final = 5.0
"""How long it is waited for after SIGKILL. It may be another user's, or hang in the kernel."""
POLL_S: Final = 0.02
_BEFORE_ENV: Final = 10
"""How many parameters `Popen` has before `env`."""
_POOL_MODULES: Final = ("multiprocessing.", "concurrent.futures.", "joblib.", "loky.")
"""The processes that run their functions are pools and managers, which tasks may share."""

_ended: Final[WeakSet[object]] = WeakSet()
"""The processes that their owner has ended."""
_being_fed: Final[WeakSet[object]] = WeakSet()
"""The processes that were given to `communicate`, which closes stdin after the last input."""
_pollers: Final[WeakValueDictionary[int, _ProcessPoller]] = WeakValueDictionary()
"""By session, while somebody waits."""
_numbers: Final = itertools.count(1)
_log: Final = logging.getLogger("coordq.worker")


class _PopenHandle:
    """A process of `subprocess`. Python keeps its `Popen` while it runs, and we keep no output."""

    def __init__(self, process: subprocess.Popen[Any], marker: str) -> None:
        self._process = weakref.ref(process)
        self.marker = marker

    def is_helper(self) -> bool:
        process = self._process()
        if process is None or process.stdin is None or process in _being_fed:
            return False
        return not process.stdin.closed and not self.was_reaped()

    def was_reaped(self) -> bool:
        process = self._process()
        return process is None or process.returncode is not None

    def interrupt_waits(self) -> None:
        if process := self._process():
            _ended.add(process)

    def release(self) -> None:
        """Frees its zombie and its pipes, since nobody may wait for it any more."""
        process = self._process()
        if process is not None and process.poll() is not None:
            # Python keeps a forgotten `Popen` in this list until the next process starts.
            with suppress(ValueError):
                getattr(subprocess, "_active", []).remove(process)


class _MultiprocessingHandle:
    """A `multiprocessing.Process`, which that module keeps until it has reaped it."""

    marker = ""

    def __init__(self, process: Any) -> None:
        self._process = weakref.ref(process)

    def is_helper(self) -> bool:
        return False

    def was_reaped(self) -> bool:
        # `exitcode` would reap it, and so confuse a `join` in the handler's thread.
        popen = getattr(self._process(), "_popen", None)
        return popen is None or popen.returncode is not None

    def interrupt_waits(self) -> None:
        if process := self._process():
            _ended.add(process)

    def release(self) -> None:
        """Does nothing, since `multiprocessing` reaps it when it starts the next one."""


class _TransportHandle:
    """A process of asyncio or uvloop."""

    def __init__(self, transport: asyncio.SubprocessTransport, marker: str) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self.marker = marker

    def is_helper(self) -> bool:
        stdin = self._transport.get_pipe_transport(0)
        return stdin is not None and not stdin.is_closing() and not self.was_reaped()

    def was_reaped(self) -> bool:
        return self._transport.get_returncode() is not None

    def interrupt_waits(self) -> None:
        """Does nothing, since a coroutine is cancelled instead."""

    def release(self) -> None:
        """Closes its pipes, which stay open while they have unread output."""
        with suppress(RuntimeError):  # a sync handler's own loop may be closed
            self._loop.call_soon_threadsafe(self._transport.close)


_Handle = _PopenHandle | _MultiprocessingHandle | _TransportHandle
"""A process that has started. Its `marker` is the value of `VARIABLE` in its environment."""


class SubprocessOwner:
    """The subprocesses of one attempt of a task or a step. Its methods cost nothing without any."""

    outer: SubprocessOwner | None = None
    """The attempt around a step, which also owns the step's processes."""
    claims: Sequence[Any] = ()
    """The claims of its attempt, by which a call in a thread pool finds its tenant."""
    has_started_any = False
    has_ended_any = False
    has_timed_out = False
    """Whether its handler has failed with a timeout of its own; see `is_own_timeout`."""
    is_abandoned = False
    """Whether its step was interrupted. `thread` then may start processes only to clean up."""
    thread: threading.Thread | None = None

    def __init__(self) -> None:
        self._number = next(_numbers)
        self._handles: dict[int, _Handle] = {}
        """By pid. Any thread may change it."""
        self._helper_markers: frozenset[str] = frozenset()

    @classmethod
    def inside_current(cls) -> SubprocessOwner:
        """Returns an owner for a step of the caller's attempt."""
        owner = cls()
        owner.outer = owner_of_caller()
        owner.claims = current_claims.get()
        return owner

    @cached_property
    def label(self) -> str:
        """A path below that of the outer owner. `VARIABLE` adds a number for each start."""
        prefix = self.outer.label if self.outer else f"{os.getpid()}/"
        return f"{prefix}{self._number}/"

    def _with_outer(self) -> Iterator[SubprocessOwner]:
        yield self
        if self.outer is not None:
            yield from self.outer._with_outer()  # noqa: SLF001 - the same class

    def refuses_caller(self) -> bool:
        """Returns whether the caller goes on with the work of a step that was interrupted."""
        is_step = self.thread is threading.current_thread()
        return self.is_abandoned and is_step and sys.exception() is None

    def before_start(self, environment: Any) -> dict[Any, Any]:
        """Returns the environment for a new process. Raises CancelledError if none may start."""
        for owner in self._with_outer():
            owner.has_started_any = True
        if self.refuses_caller():
            raise asyncio.CancelledError
        inherited = settings.variables() if environment is None else environment
        return {**inherited, VARIABLE: f"{self.label}{next(_numbers)}"}

    def add(self, pid: int, handle: _Handle) -> None:
        """Notes a process that has started, and forgets those that have ended."""
        for old_pid, old in self._handles.copy().items():
            if old.was_reaped():
                self._handles.pop(old_pid, None)
        self._handles[pid] = handle
        if self.outer is not None:
            self.outer.add(pid, handle)

    def marker_of(self, pid: int) -> str:
        """Returns the value of `VARIABLE` for one of its running processes, or ""."""
        handle = self._handles.get(pid)
        return "" if handle is None or handle.was_reaped() else handle.marker

    async def end(self) -> None:
        """Ends its processes and all below them, except helpers. Returns when they have exited."""
        if not self.has_started_any:
            return
        self._disown_helpers()
        handles = self._handles.copy()
        # The pid of a process that was reaped may be another one's by now.
        pids = {pid for pid, handle in handles.items() if not handle.was_reaped()}
        # The parent of these may be a fork server.
        forks = {pid for pid in pids if isinstance(handles[pid], _MultiprocessingHandle)}
        first_spared = next(_numbers)  # what starts from now on is the handler's clean-up

        def matches(process: ProcessEntry) -> bool:
            if process.pid in forks or (process.pid in pids and process.parent == os.getpid()):
                return True
            path = process.variable(VARIABLE)
            if path in self._helper_markers:
                return False
            number = path.rpartition("/")[2]
            return path.startswith(self.label) and number.isdecimal() and int(number) < first_spared

        try:
            if running := with_descendants(in_session(os.getsid(0)), matches):
                _log.info(
                    "ending the subprocesses of an interrupted attempt (pids %s). If other tasks "
                    'need one, start it in a dependency with scope="worker"',
                    ", ".join(map(str, running)),
                )
                self._note_end()
                await _end_processes(os.getsid(0), running, matches, grace_s=TERM_S)
        except OSError as error:  # as when no file descriptor is left
            _log.error("only the direct subprocesses of a task can be ended: %s", error)
            self._note_end()
            signal_each(pids, signal.SIGKILL)
        for handle in handles.values():
            handle.release()

    def _disown_helpers(self) -> None:
        """Excludes helpers and their subprocesses from `end`. They end with the child process."""
        helpers = {pid: one for pid, one in self._handles.copy().items() if one.is_helper()}
        if not helpers:
            return
        _log.info(
            "these subprocesses outlive their interrupted attempt, since their stdin is an open "
            "pipe (pids %s). If no other task needs one, end it in a `finally` block",
            ", ".join(map(str, helpers)),
        )
        for pid, handle in helpers.items():
            self._handles.pop(pid, None)
            self._helper_markers |= {handle.marker}

    def _note_end(self) -> None:
        self.has_ended_any = True
        for handle in self._handles.copy().values():
            handle.interrupt_waits()


def is_own_timeout(error: BaseException) -> bool:
    """Returns whether a handler has interrupted itself, with a timeout of asyncio or `subprocess`.

    Neither ends the program that was waited for, or at least not the commands of a shell.
    """
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_own_timeout, error.exceptions))
    if isinstance(error, TimeoutError):
        return isinstance(error.__context__, asyncio.CancelledError)
    return isinstance(error, subprocess.TimeoutExpired)


async def kill_left_by(pid: int) -> None:
    """Kills all that a process of our session has started, and returns when that has exited."""

    def matches(process: ProcessEntry) -> bool:
        is_related = pid in {process.group, process.parent} and process.pid != pid
        # Some programs, such as `timeout`, make a process group of their own.
        return is_related or process.variable(VARIABLE).startswith(f"{pid}/")

    await _kill(os.getsid(0), matches)


async def kill_session(leader: int) -> None:
    """Kills all processes in the session of `leader`, and returns when they have exited."""
    await _kill(leader, lambda _: True)


async def _kill(session: int, matches: Callable[[ProcessEntry], bool]) -> None:
    try:
        pids = with_descendants(in_session(session), matches)
        await _end_processes(session, pids, matches, grace_s=0)
    except OSError as error:  # as when no file descriptor is left; the claims must still be freed
        _log.error("the subprocesses of tasks could not be listed, and may go on: %s", error)


class _ProcessPoller:
    """Lists the processes of a POSIX session for all who wait for them.

    When a hundred attempts time out together, a listing for each would block the event loop.
    """

    def __init__(self, session: int) -> None:
        self._session = session
        self._listing: list[ProcessEntry] = []

    async def next_listing(self) -> list[ProcessEntry]:
        """Pauses, and returns a listing that is newer than this call."""
        previous = self._listing
        await asyncio.sleep(POLL_S)
        if self._listing is previous:
            self._listing = in_session(self._session)
        return self._listing


async def _end_processes(
    session: int, pids: list[int], matches: Callable[[ProcessEntry], bool], *, grace_s: float
) -> None:
    poller = _pollers.setdefault(session, _ProcessPoller(session))

    def remains(process: ProcessEntry) -> bool:
        return process.pid in pids or matches(process)  # it may have lost its parent meanwhile

    async def wait(seconds: float, number: int) -> None:
        deadline = clock.monotonic() + seconds
        while pids and clock.monotonic() < deadline:
            signal_each(pids, number)
            pids[:] = with_descendants(await poller.next_listing(), remains)

    try:
        if grace_s:
            signal_each(pids, signal.SIGTERM)
            await wait(grace_s, 0)  # only once: to many programs a second signal means to abort
        await wait(KILL_S, signal.SIGKILL)
    except asyncio.CancelledError:
        signal_each(pids, signal.SIGKILL)
        raise
    if pids:
        _log.error("subprocesses of a task go on after SIGKILL: end the pids %s by hand", pids)


# -- the wrappers ----------------------------------------------------------------------------------


def track() -> None:
    """Attributes the subprocesses that start from now on. Outside of tasks nothing changes."""
    if getattr(subprocess.Popen, "__module__", "") == "subprocess":  # a test may have mocked it
        _wrap(subprocess.Popen, "__init__", _start_process)
        _wrap(subprocess.Popen, "wait", _wait_for_process)
        _wrap(subprocess.Popen, "communicate", _communicate)
    when_imported("multiprocessing.process", _track_multiprocessing)
    _disown_forks()
    _wrap(threading.Thread, "start", _start_thread)
    _wrap(ThreadPoolExecutor, "submit", _submit)
    loops = [asyncio.BaseEventLoop]
    if uvloop := sys.modules.get("uvloop"):
        loops.append(uvloop.Loop)
    for loop in loops:
        _wrap(loop, "subprocess_exec", _start_transport)
        _wrap(loop, "subprocess_shell", _start_transport)


def _track_multiprocessing(module: Any) -> None:
    _wrap(module.BaseProcess, "start", _start_multiprocessing)
    _wrap(module.BaseProcess, "join", _wait_for_process)


@cache
def _disown_forks() -> None:
    """A process pool forks in the attempt that uses it first, and then works for all tasks."""
    os.register_at_fork(after_in_child=lambda: current_owner.set(None))


@cache
def _wrap(cls: type, name: str, wrapper: Callable[..., Any]) -> None:
    original = getattr(cls, name)

    @wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(cls, name, method)


def _start_process(start: Callable[..., None], process: Any, /, *args: Any, **kwargs: Any) -> None:
    owner = owner_of_caller()
    if owner is None or kwargs.get("start_new_session"):
        start(process, *args, **kwargs)
        return
    environment = owner.before_start(kwargs.get("env"))
    if len(args) <= _BEFORE_ENV:
        kwargs["env"] = environment
    start(process, *args, **kwargs)
    owner.add(process.pid, _PopenHandle(process, environment[VARIABLE]))
    if owner.refuses_caller():  # it was interrupted just now, and may have missed this process
        with process:
            process.kill()
        raise asyncio.CancelledError


def _start_multiprocessing(start: Callable[..., None], process: Any, /) -> None:
    owner = owner_of_caller()
    target = getattr(process, "_target", None)
    if owner is None or str(getattr(target, "__module__", "")).startswith(_POOL_MODULES):
        start(process)
        return
    owner.before_start({})
    start(process)
    owner.add(process.pid, _MultiprocessingHandle(process))


async def _start_transport(start: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    owner = owner_of_caller()
    if owner is None or kwargs.get("start_new_session"):
        return await start(*args, **kwargs)
    kwargs["env"] = owner.before_start(kwargs.get("env"))
    transport, protocol = await start(*args, **kwargs)
    pid = transport.get_pid()
    # Unlike uvloop, asyncio starts the process with `Popen`, whose wrapper replaces the marker.
    marker = owner.marker_of(pid) or kwargs["env"][VARIABLE]
    owner.add(pid, _TransportHandle(transport, marker))
    return transport, protocol


def _wait_for_process(wait: Callable[..., Any], process: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Interrupts a thread whose process is ended, or it would go on with half of the output."""
    had_ended = process in _ended
    result = wait(process, *args, **kwargs)
    if process in _ended and not had_ended and owner_of_caller() and sys.exception() is None:
        raise asyncio.CancelledError
    return result


def _communicate(call: Callable[..., Any], process: Any, /, *args: Any, **kwargs: Any) -> Any:
    _being_fed.add(process)
    return _wait_for_process(call, process, *args, **kwargs)


def _start_thread(start: Callable[..., None], thread: threading.Thread, /) -> None:
    if owner := owner_of_caller():
        thread_owners[thread] = owner
    start(thread)


def _submit(submit: Callable[..., Any], pool: Any, fn: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Passes the owner on with each call, since tasks may share the threads of a pool."""
    if type(pool).__name__ == "InterpreterPoolExecutor":  # it pickles its calls
        return submit(pool, fn, *args, **kwargs)
    return submit(pool, _call_as, owner_of_caller(), fn, *args, **kwargs)


def _call_as(owner: SubprocessOwner | None, fn: Any, /, *args: Any, **kwargs: Any) -> Any:
    current_owner.set(owner)
    return fn(*args, **kwargs)
