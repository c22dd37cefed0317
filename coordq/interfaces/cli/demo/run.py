"""Runs the audit demo: a worker, a flow, a killed process, and a report."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import coordq
from coordq.base import clock, settings
from coordq.base.background_tasks import BackgroundTasks
from coordq.errors import CoordqError, FlowFailed, InvalidSetting
from coordq.interfaces.cli.background_commands import relay, running_dashboard
from coordq.interfaces.cli.demo.flow import audit_flow, find_sources
from coordq.interfaces.cli.demo.screen import Screen, show_report
from coordq.interfaces.cli.demo.task_history import TaskHistory
from coordq.interfaces.cli.views.table import print_json, print_text
from coordq.work.flows._sync.api import FlowHandle
from coordq.work.worker.executor.loader import builtin_workers

if TYPE_CHECKING:
    from coordq._sync.client import Client

STALL_S: Final = 30.0
"""When no task has ended for this time, the remaining ones are lost."""
SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
START_S: Final = 120.0
"""Time limit for the start of the worker."""
POLL_S: Final = 0.1
CONCURRENCY: Final = 4
"""Low, because parsing uses the processor and does not wait."""


def run_demo(
    path: Path | None = None,
    *,
    processes: int = 4,
    kill: bool = True,
    limit: int | None = None,
    keep_open: bool = False,
    json: bool = False,
    url: str | None = None,
) -> int:
    """Runs the demo and prints its report.

    Args:
        path: A Python file or a folder. By default, Python's standard library.
        processes: The number of the worker's child processes.
        kill: Whether a child process is killed halfway.
        limit: The maximum number of files.
        keep_open: Serve the dashboard after the report, until Ctrl-C.
        json: Print only the report, as JSON.
        url: The Redis to use. By default, an embedded one in a temporary folder.

    Returns:
        The exit code: 0 if each task ended once, 130 after an early Ctrl-C, and otherwise 1.
    """
    files = find_sources(path, limit)
    screen = Screen(quiet=json)
    try:
        with ExitStack() as stack:
            for number in SIGNALS:
                before = signal.signal(number, signal.default_int_handler)
                stack.callback(signal.signal, number, before or signal.SIG_DFL)
            demo = _DemoRun(stack, screen, files, url, processes)
            link = demo.serve_dashboard(stack, required=keep_open) if keep_open or not json else ""
            for number in SIGNALS:  # the cleanup is not interrupted
                stack.callback(signal.signal, number, signal.SIG_IGN)
            report = demo.run(kill=kill)
            screen.close()
            if json:
                print_json(report)
            else:
                show_report(report)
            if keep_open:
                with suppress(KeyboardInterrupt):
                    print_text(f"the dashboard stays open until Ctrl-C: {link}", err=True)
                    while True:
                        time.sleep(POLL_S)
    except KeyboardInterrupt:
        screen.close()
        screen.say("interrupted; all processes of the demo have ended")
        return 130
    return 0 if report["ok"] else 1


class _DemoRun:
    """The processes and connections of one run; `stack` closes them."""

    def __init__(
        self, stack: ExitStack, screen: Screen, files: list[Path], url: str | None, processes: int
    ) -> None:
        self.screen = screen
        self.files = files
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coordq-demo-")))
        stack.callback(_wait_gone, folder / "redis" / "start.lock")
        url = url or f"embedded://{folder / 'redis'}"
        namespace = f"demo-{os.getpid()}"
        screen.say(f"starting a worker with {processes} child processes")
        self.client = stack.enter_context(coordq.connect(url, namespace=namespace))
        self.url = url
        self.worker = DemoWorker(url, namespace, folder, processes)
        stack.callback(self.worker.end)
        self.history = TaskHistory(frozenset())
        self.cursor = "0"
        self.killed_ms = 0

    def serve_dashboard(self, stack: ExitStack, *, required: bool) -> str:
        """Print and return the link to the flows. Raises InvalidSetting if a required one fails."""
        environment = settings.environment(COORDQ_URL=self.url)
        namespace = self.client.namespace
        process, url_or_reason = stack.enter_context(
            running_dashboard(environment, "--namespace", namespace)
        )
        if process is None:
            if required:
                raise InvalidSetting(url_or_reason)
            self.screen.say(url_or_reason)
            return ""
        BackgroundTasks.start_thread(relay, process, self.screen.say)
        address, slash, query = url_or_reason.rpartition("/")
        link = f"{address}{slash}flows{query}"
        self.screen.say(f"watch the flow in the dashboard: {link}")
        return link

    def run(self, *, kill: bool) -> dict[str, Any]:
        """Run the flow, kill a process halfway, and return the report."""
        self.worker.wait_ready(self.client)
        start = clock.monotonic()
        compiled = audit_flow(self.files).compile()
        self.history = TaskHistory(frozenset(node.id for node in compiled.nodes))
        audits = [node.id for node in compiled.nodes if node.template.spec.name == "audit_file"]
        flow = self.client.flows.run(compiled)
        self._watch(frozenset(audits) if kill else frozenset())
        complete = len(self.history.ends) == len(self.history.ids)
        totals = self._totals(flow) if complete else None
        self._read_events("0")  # again from the start, because events of some shards may be missing
        delivery = self.history.report(self.killed_ms)
        return {
            "ok": delivery["lost"] == 0 and delivery["executed_twice"] == 0,
            "flow": {"id": flow.id, "state": flow.summary().state},
            "delivery": delivery,
            "totals": totals,
            "dead_letters": self._dead_letters(),
            "graph": self.client.flows.graph(flow.id),
            "seconds": round(clock.monotonic() - start, 2),
            "folder": os.path.commonpath([file.parent for file in self.files]),
            "conditions": f"Python {sys.version.split()[0]}, {self.worker.processes} processes on"
            f" {os.cpu_count()} processors, {CONCURRENCY} files each",
        }

    def _watch(self, audits: frozenset[str]) -> None:
        """Follow the events until all tasks have ended, or none has ended for STALL_S.

        When half of the tasks in `audits` have ended, a child process is killed.
        """
        ended = 0
        since = clock.monotonic()
        total = len(self.history.ids)
        while ended < total and clock.monotonic() - since < STALL_S:
            time.sleep(POLL_S)
            self._read_events()
            if len(self.history.ends) != ended:
                ended = len(self.history.ends)
                since = clock.monotonic()
                self.screen.update(ended, total)
            done = sum(task_id in audits for task_id in self.history.ends)
            if audits and not self.killed_ms and done >= len(audits) // 2:
                self.killed_ms = clock.now_ms()
                pid = self.worker.kill_one(self.client)
                self.screen.say(f"killed the child process {pid} of the worker")

    def _totals(self, flow: FlowHandle) -> dict[str, Any] | None:
        """Returns the result of the last task of the flow; None if it failed."""
        try:
            return dict(flow.result(timeout=START_S)["report"])
        except FlowFailed as error:
            self.screen.say(str(error))
            return None

    def _read_events(self, after: str | None = None) -> None:
        """Read the new events, or all events after `after`."""
        for event in self.client.events(after=after or self.cursor):
            self.history.add(event)
            self.cursor = event.at

    def _dead_letters(self) -> list[str]:
        """Returns the error messages of the dead letters; each starts with the path of the file."""
        errors = [
            self.client.tasks.get(task_id).error or {} for task_id in self.history.ended("failed")
        ]
        return sorted(str(error.get("message", "no message")) for error in errors)


def _wait_gone(lock: Path) -> None:
    """Wait for the embedded Redis to end, one second after its last connection."""
    deadline = clock.monotonic() + START_S
    while lock.exists() and clock.monotonic() < deadline:
        time.sleep(POLL_S)


class DemoWorker:
    """A process of `coordq worker` that runs workers/audit.py."""

    def __init__(self, url: str, namespace: str, folder: Path, processes: int) -> None:
        self.processes = processes
        self._output = folder / "worker.log"
        home = Path(coordq.__path__[0]).resolve().parent
        command = [sys.executable, "-m", "coordq", "worker", str(builtin_workers() / "audit.py")]
        command += ["--url", url, "--namespace", namespace, "--queues", "default"]
        command += ["--processes", str(processes), "--concurrency", str(CONCURRENCY)]
        with self._output.open("wb") as output:
            self._process = subprocess.Popen(
                command,
                # Not the current folder, whose files could hide libraries.
                cwd=folder if home.name in {"site-packages", "dist-packages"} else home,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C only reaches the demo, which ends the worker
            )

    def children(self, client: Client) -> list[dict[str, Any]]:
        """Returns the info of the child processes that run tasks: pid, running and others."""
        for view in client.workers.list():
            if view.info.get("pid") == self._process.pid:
                return [child for child in view.info["children"] if child["state"] == "serving"]
        return []

    def wait_ready(self, client: Client) -> None:
        """Wait until all child processes run. Raises CoordqError if they do not start."""
        deadline = clock.monotonic() + START_S
        while len(self.children(client)) < self.processes:
            if self._process.poll() is not None or clock.monotonic() > deadline:
                output = self._output.read_text(errors="replace")[-2000:].strip()
                raise CoordqError(f"The worker did not start. Its output:\n{output or '(none)'}")
            time.sleep(POLL_S)

    def kill_one(self, client: Client) -> int | None:
        """Kill the child process with most running tasks. Returns its pid; None without one."""
        running = {int(child["pid"]): int(child["running"]) for child in self.children(client)}
        pid = max(running, key=lambda child_pid: running[child_pid], default=None)
        if pid is not None:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return pid

    def end(self) -> None:
        """End the worker and its child processes."""
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
            with suppress(subprocess.TimeoutExpired):
                self._process.send_signal(number)
                self._process.wait(5.0)
                break
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)  # the remaining processes of its session
