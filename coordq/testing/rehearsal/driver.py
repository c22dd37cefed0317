"""`rehearse`: starts the application, answers its waits, and decides whether it may be replayed."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from coordq._sync.client import Client
from coordq.base import clock, settings
from coordq.base.wording import did_you_mean
from coordq.connection import connect
from coordq.engine.embedded.data_dir import temporary_url
from coordq.errors import InvalidInput, NotFound, invalid_agent
from coordq.testing.inline_hooks import lift_unset_limits
from coordq.testing.inline_timers import Timers
from coordq.testing.rehearsal.channel import Channel
from coordq.testing.rehearsal.model import OUTSIDE_A_STEP, Finding, Rehearsal
from coordq.work.replay.effects.call_stack import ACCEPTING_COMMENT
from coordq.work.replay.waits.waits import Approval
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.model import Task, TaskState

if TYPE_CHECKING:
    from coordq.work.tasks.calls.approvals_and_signals import ApprovalRequest

POLL_S: Final = 0.05
SKIPS_MAX: Final = 20
"""How many sleeps and delays are skipped. Without a limit, a loop could pay for calls forever."""
LISTENERS_MAX_S: Final = 120.0
"""How long listeners may work while no task changes. They may be waiting for a task."""
STALLED_AFTER_S: Final = 15.0
"""How long the driver waits while no task runs, as when no loaded agent can run a child task."""
EXIT_S: Final = 1.0
"""How long the application may take to exit. After Ctrl-C, its task runs on until then."""
_STOPPED: Final = "It stopped where a wait or a retry would have run a handler again."
_RESULT_UNCHECKED: Final = (
    "The replay stopped before the last effect, so its result was not checked."
)


def rehearse(
    target: str | os.PathLike[str],
    task: str,
    args: Mapping[str, Any] | None = None,
    /,
    *,
    approve: Callable[[ApprovalRequest], bool | Approval | None] | None = None,
    signals: Iterable[tuple[str, Any]] = (),
) -> Rehearsal:
    """Runs a task once on a private Redis, and reports what a crash would do to it.

        report = rehearse("app.py", "support", {"question": "Where is my order?"})
        assert report.ok, report

    The task and its children really run, with their model calls and tools. They run in a new
    process, so the test's mocks do not apply to them, but its environment variables do. Sleeps and
    delays are skipped. `coordq rehearse` makes the same checks.

    To use a scripted model, set the provider's address in the environment, or rehearse a small file
    that imports your application and replaces the model. Redis and the blob store are private,
    whatever `COORDQ_URL`, `coordq.configure` or `coordq.connect` say, but your own databases and
    services are the real ones.

    Sleeps, delays and the pauses before retries are skipped up to twenty times. A task that never
    ends, such as a chat, is checked up to the wait at which the rehearsal stops, and counts as
    unfinished. Tasks run one at a time. One with `isolation="process"` runs in a thread, where it
    cannot install signal handlers. Plain listeners run, but are not checked.

    **Effects outside steps** are faults if a step, a wait, a retry or another effect follows them.
    In a LangGraph node, an effect is a fault if the same node goes on to a model, a tool or
    `interrupt`. Call `coordq.current_context().step` there, or move the effect into a node of its
    own. These effects are seen:

    - POST, PUT, PATCH and DELETE in httpx, aiohttp, and whatever uses `http.client`, such as
      requests, urllib, httplib2 and boto3.
    - SQL that changes data in sqlite3, aiosqlite, psycopg 3, asyncpg and PyMySQL, and in any driver
      under SQLAlchemy or Django.
    - Mail through smtplib.
    - Commands of `subprocess`, asyncio and `os.system`.
    - Files that are opened with the mode "a".

    Calls that are usually safe to repeat are not reported: requests with an idempotency key,
    searches, GraphQL queries, requests for a token, upserts, commands such as `git status`, and
    commands such as `git clone` that fill a workspace. The rehearsal repeats them when it replays,
    as a worker does, so put a search that you pay for into a step. Logging, telemetry and imports
    are not reported either, and a library's own appends and SQLite files are notes. A rehearsal
    cannot tell which code `ctx.checkpoint` lets a handler skip, so accept the effects in that code
    with `# coordq: replay-safe`. That comment also accepts files.

    **Files outside the workspace.** For a command, the rehearsal looks for changed files in the
    command's folder and in the current folder, so do not let other programs write there meanwhile.
    It ignores logs and caches, and temporary files unless later code reads them. With
    `check_files=False`, the files are notes.

    **Lost state.** The rehearsal reports the first line that reads a global variable, attribute,
    list or dict which a finished step has changed. That includes the variables of code that a tool
    runs with `exec` or IPython. Return the value from the step, or keep it where an adapter
    restores it, or in a shared database. With `durable_models`, you can decorate only the effect,
    so that a replay sets the state again. To accept the finding, put the comment on the line that
    reads or on the line that writes. A function that tests a value before it assigns it counts as a
    cache or a lazy client, and counters that nothing reads are ignored. A step that leaves a
    subprocess running, such as a development server, is a fault.

    **The replay in a new process** comes at the end, for each task that has steps and has not
    failed. No step runs there, apart from a node or tool whose result could not be stored. As on a
    worker, it writes the files outside steps again, and runs your module-level code again,
    including any model calls there. If a handler ends with an effect, its replay stops before that
    effect.

    It is a fault if the replay is held, raises an error, or returns another result. A result that
    differs only in timestamps and durations is a note. If the replay has read a file that the first
    run wrote later, the fault names that line. It is also a fault if the handler reads a table or a
    URL outside steps, a step writes to it, and more steps follow. A chat that loads its history and
    then stores the new question does that.

    **When the rehearsal stops early.** A step that fails is retried, but the rehearsal stops before
    the retry would repeat SQL or a request that writes, such as a model call. After it has found an
    effect outside steps, it stops at the next wait or retry, and leaves out the last replay. If the
    handler sends data in a protocol that coordq does not know, such as IMAP or Redis, the line is
    reported, and the command asks before it replays. The same applies to psycopg2, to MCP tools
    outside steps, and to rows that a library inserts into SQLite. Without a terminal, the rehearsal
    stops there, unless you accept the line.

    **What a rehearsal cannot see.**

    - Clients whose networking is not written in Python, such as gRPC, pycurl, curl_cffi,
      mysqlclient and confluent-kafka. It really repeats their effects outside steps. The same is
      true for a GET request that changes something, for aiohttp's WebSockets, for unknown protocols
      on uvloop, and for the pools of `multiprocessing`.
    - A file or a psycopg2 connection that was opened before the task began, a `sqlite3` connection
      with its own `factory`, and files that a library writes in C or Rust, as some vector stores
      do.
    - State inside a library's objects, such as a browser's open page, and processes that a shell or
      a library leaves running.
    - A value that changes slowly, such as today's date in a prompt.
    - A store that looks like a cache, if only the function that fills it reads it.
    - After a wait, a plain list or dict that the handler has passed to an earlier step.

    Args:
        target: The file, folder or module that defines the task, as for `coordq worker`.
        task: The name of the task.
        args: Its arguments, by name.
        approve: Called with each approval request. It returns True to approve, False to reject, an
            `Approval` to approve with a value, or None to leave the request open. The rehearsal
            stops at a request that stays open, which by default all do.
        signals: Pairs of a name and a value. Each is sent once, when a task waits for that name.
            The rehearsal stops at a wait for any other signal.

    Raises:
        InvalidInput: The target cannot be loaded (`invalid-agent`).
        NotFound: The target has no such task.
    """
    return run_rehearsal(os.fspath(target), task, args or {}, {}, Answers(approve, signals))


class Answers:
    """Answers the questions of a rehearsal with what the caller has supplied."""

    HOW_TO_ANSWER = "Pass approve= or signals=."

    def __init__(
        self,
        approve: Callable[[ApprovalRequest], bool | Approval | None] | None,
        signals: Iterable[tuple[str, Any]],
    ) -> None:
        self.approve = approve or (lambda _: None)
        self._signals = list(signals.items() if isinstance(signals, Mapping) else signals)

    def take_signal(self, names: list[str]) -> tuple[str, Any] | None:
        """Returns the name and value of a signal that a task waits for, or None."""
        found = next((one for one in self._signals if one[0] in names), None)
        if found is not None:
            self._signals.remove(found)
        return found

    def allows_replay(self, connection: Finding) -> bool:
        """Returns whether a replay may use a connection again whose protocol is unknown."""
        return False


def run_rehearsal(
    target: str, task: str, args: Mapping[str, Any], options: Mapping[str, Any], answers: Answers
) -> Rehearsal:
    """Does the work of `rehearse`. `options` are those of `client.tasks.enqueue`."""
    with (
        tempfile.TemporaryDirectory(
            prefix="coordq-rehearsal-", ignore_cleanup_errors=True
        ) as folder,
        settings.overridden(dict.fromkeys(settings.OTHER_SERVERS)),
        connect(temporary_url(folder), namespace="rehearsal") as client,
    ):
        lift_unset_limits(client)
        return _Driver(client, target, answers).run(task, args, options)


class _Driver:
    """One rehearsal."""

    def __init__(self, client: Client, target: str, answers: Answers) -> None:
        self._client = client
        self._target = target
        self._answers = answers
        self._findings: dict[object, Finding] = {}
        self._tasks_with_effects: set[str] = set()
        self._may_repeat: dict[Finding, bool] = {}
        """The user's decision about each unknown connection."""
        self._signal_names: dict[str, list[str]] = {}
        """The signals that each task waits for, by its ID."""
        self._timers = Timers()
        self._skips = 0
        self._definitions: dict[str, tuple[str, int]] = {}
        """The file and line of each task's handler, by the task's name."""

    def run(self, name: str, args: Mapping[str, Any], options: Mapping[str, Any]) -> Rehearsal:
        """Runs the task and its replays."""
        api = self._client.tasks
        with self._process("serve") as channel:
            self._wait_until_ready(channel, name)
            task_id = api.enqueue(name, args, **options).id
            unfinished = self._follow(channel)
        tasks = [task for task in self._tasks() if not task.expired]
        main = next((api.get(task.id) for task in tasks if task.id == task_id), None)
        if main and main.state is TaskState.CANCELLED:
            unfinished = "The task was cancelled."
        elif main and main.state is TaskState.FAILED:
            error = main.error or {}
            unfinished = f"The task failed with {error.get('type')}: {error.get('message')}"
        for task in tasks:
            self._add_warnings_of(task)
            if task.id != task_id and task.state is TaskState.FAILED:
                self._add_note(task, f"the task {task.name!r} has failed, and was not replayed")
        unchecked = []
        refusal = self._reason_not_to_replay()
        if obstacle := refusal or self._replay(tasks):
            unchecked.append(f"The replay in a new process was not checked. {obstacle}")
        elif self._tasks_with_effects:
            unchecked.append(_RESULT_UNCHECKED)
        faults = [finding for finding in self._findings.values() if finding.is_fault]
        notes = [finding for finding in self._findings.values() if not finding.is_fault]
        # A replay that stops at the handler's last effect has gone as far as it safely can.
        if not faults and (refusal or (obstacle and not self._tasks_with_effects)):
            unfinished = unfinished or "The task was not replayed."
        return Rehearsal(faults, notes, unfinished, unchecked, main.result if main else None)

    def _wait_until_ready(self, channel: Channel, name: str) -> None:
        event, *values = self._receive(channel, None)
        if event == "error":
            raise InvalidInput(values[0], code=values[1])
        if event != "ready":
            raise invalid_agent(f"cannot load {self._target!r}: its process has exited.")
        (self._definitions,) = values
        if name not in self._definitions:
            hint = did_you_mean(name, self._definitions) or "."
            raise NotFound(f"{self._target} has no task {name!r}{hint}")

    def _add_warnings_of(self, task: Task) -> None:
        for line in self._client.tasks.logs(task.id):
            if warning := line.partition("warning: ")[2]:
                self._add_note(task, warning.removesuffix("."))

    def _add_note(self, task: Task, message: str) -> None:
        if definition := self._definitions.get(task.name):
            self._add(task.id, Finding("other", *definition, f"{message}.", is_fault=False))

    def _follow(self, channel: Channel) -> str:
        """Keeps the tasks going. Returns "" when all have ended, or else why they have not."""
        # Start with None, since {} would equal a list that has just missed the only task.
        versions: dict[str, int] | None = None
        changed_at = clock.monotonic()
        waits_for_listeners = False
        while (event := self._receive(channel, POLL_S)) in ([], ["again"]):
            if event:
                if self._reason_not_to_replay():
                    return _STOPPED
                channel.send("continue")
                continue
            tasks = self._tasks()
            states = {task.state for task in tasks}
            # A list of tasks is not a snapshot, so act only if two lists in a row are the same.
            previous, versions = versions, {task.id: task.version for task in tasks}
            if versions != previous or TaskState.RUNNING in states:
                changed_at = clock.monotonic()
                waits_for_listeners = False
            elif all(state.ended for state in states):
                return ""
            elif waits_for_listeners and self._are_listeners_busy(changed_at):
                continue
            elif TaskState.READY not in states or clock.monotonic() - changed_at > STALLED_AFTER_S:
                reason = self._end_a_wait([task for task in tasks if not task.state.ended])
                # A listener may yet send what the tasks wait for.
                waits_for_listeners = bool(reason) and self._are_listeners_busy(changed_at)
                if waits_for_listeners:
                    continue
                # A short delay may have ended by itself meanwhile.
                if reason and versions == {task.id: task.version for task in self._tasks()}:
                    return reason
                versions = None
        if event == ["closed"]:
            return "The process that ran the task has exited."
        running = [task for task in self._tasks() if task.state is TaskState.RUNNING]
        steps = [step for task in running for step in self._client.tasks.steps(task.id)]
        errors = [f"{one['type']}: {one['message']}" for step in steps for one in step.errors]
        return " ".join([event[1], *errors[-1:]])

    def _are_listeners_busy(self, since: float) -> bool:
        """Returns whether deliveries are open, unless that has lasted too long."""
        if clock.monotonic() - since > LISTENERS_MAX_S:
            return False
        return any(group.lag and group.consumers for group in self._client.bus.groups())

    def _end_a_wait(self, waiting: list[Task]) -> str:
        """Answers an approval, sends a signal or skips a sleep. Returns why not, if it cannot."""
        if self._reason_not_to_replay():
            return _STOPPED
        requests = self._client.tasks.approvals()
        names = sorted({name for task in waiting for name in self._signal_names.get(task.id, ())})
        if any(map(self._answer, requests)) or self._send_signal(names) or self._skip_time():
            return ""
        if requests or names:
            missing = f"answered the approval {requests[0].key!r}" if requests else ""
            missing = missing or f"sent the signal {names[0]!r}"
            return f"Nobody {missing}. {self._answers.HOW_TO_ANSWER}"
        if self._skips == SKIPS_MAX:
            return f"It stopped after skipping {SKIPS_MAX} sleeps and delays."
        stuck = min(waiting, key=lambda task: task.state != TaskState.READY)
        return self._client.tasks.why(stuck.id)

    def _skip_time(self) -> bool:
        """Ends the next sleep or delay. Returns False if there is none, or enough were skipped."""
        engine = self._client.engine
        if self._skips == SKIPS_MAX:
            return False
        has_skipped = self._timers.skip_to_next(engine, with_timeouts=False)
        self._skips += has_skipped
        engine.run(promote_due(0))  # The worker may not know yet that a timer is due.
        return has_skipped

    def _answer(self, request: ApprovalRequest) -> bool:
        """Approves or rejects a request. Returns False if the caller leaves it open."""
        answer = self._answers.approve(request)
        if answer is None:
            return False
        if answer:
            given = asdict(answer) if isinstance(answer, Approval) else {}
            self._client.tasks.approve(request.task_id, request=request.id, **given)
        else:
            self._client.tasks.reject(request.task_id, request=request.id)
        return True

    def _send_signal(self, names: list[str]) -> bool:
        if found := self._answers.take_signal(names):
            self._client.tasks.signal(*found, ttl=0)
        return found is not None

    def _reason_not_to_replay(self) -> str:
        """Returns why no handler may run again, or "". It may ask the user."""
        findings = list(self._findings.values())
        if any(finding.kind == "effect" and finding.is_fault for finding in findings):
            return "A replay would repeat an effect."
        for finding in (one for one in findings if one.kind == "connection"):
            if finding not in self._may_repeat:
                self._may_repeat[finding] = self._answers.allows_replay(finding)
            if not self._may_repeat[finding]:
                advice = f"If that is safe, add `{ACCEPTING_COMMENT}` to the line"
                return f"A replay would repeat the call at {finding.file}:{finding.line}. {advice}."
        return ""

    def _replay(self, tasks: list[Task]) -> str:
        """Replays the tasks in a new process. Returns "", or why the check has not ended."""
        states = TaskState.SUCCEEDED, TaskState.SUSPENDED
        ids = [task.id for task in tasks if task.state in states]
        if not ids:
            return ""
        with self._process("replay") as channel:
            channel.send("tasks", ids, list(self._tasks_with_effects))
            event, *reason = self._receive(channel, None)
        return "Its process has exited." if event == "closed" else "".join(reason[:1])

    def _receive(self, channel: Channel, timeout_s: float | None) -> list[Any]:
        """Records findings and waits, and returns the first event of another kind."""
        while True:
            match channel.receive(timeout_s):
                case ["finding", task_id, fields]:
                    self._add(task_id, Finding(**fields))
                case ["waits", task_id, waits]:
                    self._signal_names[task_id] = [name for kind, name in waits if kind == "signal"]
                    self._timers.sleeping.discard(task_id)
                    if any(kind == "time" for kind, _ in waits):
                        self._timers.sleeping.add(task_id)
                case event:
                    return event

    def _add(self, task_id: str, finding: Finding) -> None:
        if finding.kind == "effect":
            self._tasks_with_effects.add(task_id)
        # Report each line once. A line may have an effect for each of its callers.
        action = finding.message.partition(OUTSIDE_A_STEP)[0]
        detail = action if finding.kind in {"effect", "other"} else ""
        key = finding.kind, finding.file, finding.line, detail
        if key not in self._findings or (finding.is_fault and not self._findings[key].is_fault):
            self._findings[key] = finding

    def _tasks(self) -> list[Task]:
        page = self._client.tasks.list(large_results=False)
        tasks = list(page)
        while page.cursor:
            page = self._client.tasks.list(cursor=page.cursor, large_results=False)
            tasks += page
        return tasks

    @contextmanager
    def _process(self, mode: str) -> Iterator[Channel]:
        """Starts `process.py`. At the end, also kills what the application has left running."""
        ours, theirs = socket.socketpair()
        channel = Channel(ours.detach())
        module = "coordq.testing.rehearsal.process"
        command = [sys.executable, "-P", "-m", module, mode, self._target, str(theirs.fileno())]
        with theirs, settings.for_children(self._client.engine.address.as_settings()):
            # The application's output goes to stderr, so that stdout has only the report.
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=2,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        try:
            yield channel
        finally:
            channel.close()
            with suppress(subprocess.TimeoutExpired, KeyboardInterrupt):
                process.wait(EXIT_S)
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
