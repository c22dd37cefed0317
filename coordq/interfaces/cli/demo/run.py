"""The demo's steps. Each step disturbs the fleet, and waits for the fleet to react."""

from __future__ import annotations

import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import coordq
from coordq.base import clock, settings
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.wording import pluralize
from coordq.errors import FlowFailed, InvalidSetting, NotFound
from coordq.interfaces.cli.background_commands import relay, running_dashboard
from coordq.interfaces.cli.demo.consumer import TOPIC, SlowConsumer
from coordq.interfaces.cli.demo.fleet import SUPERVISORS, ZONES, DemoFleet
from coordq.interfaces.cli.demo.flow import PUBLISHER, audit_flow, find_sources
from coordq.interfaces.cli.demo.report import DemoReport, count_lines, make_report, print_report
from coordq.interfaces.cli.demo.state import DemoState
from coordq.interfaces.cli.views.table import print_json, print_text

if TYPE_CHECKING:
    from coordq._sync.client import Client

POLL_S: Final = 0.05
PATIENCE_S: Final = 120.0
"""The demo fails if it waits this long without any task ending."""
SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


class DemoTerminal:
    """Prints lines with the elapsed time, unless `quiet` is set, and detects Ctrl-C."""

    def __init__(self, *, quiet: bool) -> None:
        self._quiet = quiet
        self._began = clock.monotonic()
        self._is_interrupted = False

    def say(self, line: str) -> None:
        """Prints one line."""
        if not self._quiet:
            print_text(f"{clock.monotonic() - self._began:5.1f}s  {line}")

    def interrupt(self, *_: object) -> None:
        """Records that an OS signal arrived, so that `pause` can raise KeyboardInterrupt later.

        Raising directly from this signal handler could orphan a subprocess that is being started.
        """
        self._is_interrupted = True

    def pause(self) -> None:
        """Sleeps briefly. Raises KeyboardInterrupt if a signal has arrived."""
        time.sleep(POLL_S)
        if self._is_interrupted:
            raise KeyboardInterrupt


class Demo:
    """One run of the demo."""

    def __init__(
        self, client: Client, fleet: DemoFleet, files: list[Path], terminal: DemoTerminal
    ) -> None:
        self._client = client
        self._fleet = fleet
        self._files = files
        self._terminal = terminal
        self._say = terminal.say
        self._consumer = SlowConsumer(client, len(files))
        self._flow = audit_flow(files).compile()
        self._publishers = {
            node.id for node in self._flow.nodes if node.template.spec.name == PUBLISHER
        }
        self._state = DemoState()

    def run(self, *, processes: int, faults: bool) -> DemoReport:
        """Goes through all steps, and returns the report."""
        missed = ""
        totals = None
        try:
            self._start_fleet(processes)
            self._fill_topic()
            if faults:
                other_zone = self._kill_worker()
                self._kill_leader()
                self._freeze(other_zone)
                self._speed_up()  # Let the fleet work off its backlog while the partition heals.
                self._wait_for_report("partition-healed", other_zone)
            else:
                self._speed_up()
            totals = self._finish()
        except _NotObserved as error:
            missed = str(error)
        return make_report(
            self._state,
            task_ids=[node.id for node in self._flow.nodes],
            findings=self._consumer.findings,
            totals=totals,
            lines=count_lines(self._files),
            missed=missed,
        )

    # -- The stages of the demo --------------------------------------------------------------------

    def _start_fleet(self, processes: int) -> None:
        self._say("Starting two supervisors and four workers.")
        self._fleet.start(processes)
        self._wait_for("the fleet to start", self._is_fleet_ready)
        self._say("The fleet is ready, with two workers in zone east and two in zone west.")

    def _fill_topic(self) -> None:
        self._client.flows.run(self._flow)
        self._consumer.read_up_to(0.1)
        self._say(f"The agents measure {len(self._files):,} files, and publish a finding for each.")
        self._wait_for("backpressure", self._has_publisher_waited)
        capacity = pluralize(self._consumer.capacity, "finding")
        self._say(f"The topic is full at {capacity}, so the agents wait for the slow consumer.")

    def _kill_worker(self) -> str:
        """Kills the busiest worker, and returns the zone that still has all its workers."""
        state = self._state
        self._wait_for("a worker with unfinished tasks", self._are_publishers_blocked)
        workers = state.running.values()
        worker = max(workers, key=lambda name: len(state.tasks_of(name) & self._publishers))
        self._fleet.kill(worker)
        self._say(f"Killed worker {worker} with SIGKILL.")
        self._consumer.read_up_to(0.4)
        self._wait_for_report("worker-dead", worker)
        self._wait_for(f"the tasks of {worker}", lambda: not state.tasks_of(worker))
        return next(zone for zone, members in ZONES.items() if worker not in members)

    def _kill_leader(self) -> None:
        leader = self._state.leader
        self._fleet.kill(leader)
        self._say(f"Killed the leader, {leader}, with SIGKILL.")
        self._wait_for("a new leader", lambda: self._state.leader != leader)

    def _freeze(self, zone: str) -> None:
        workers = ZONES[zone]
        # Wait until the zone is healthy before freezing it. On an overloaded machine, one of its
        # workers may already be considered dead.
        self._wait_for(f"a healthy zone {zone}", lambda: self._is_healthy(zone))
        for worker in workers:
            self._fleet.send(worker, signal.SIGSTOP)
        self._say(f"Froze both workers of zone {zone} with SIGSTOP.")
        self._consumer.read_up_to(0.8)
        self._wait_for_report("partition-detected", zone)
        self._wait_for(f"the tasks of zone {zone}", lambda: not self._state.tasks_of(*workers))
        for worker in workers:
            self._fleet.send(worker, signal.SIGCONT)
        self._say(f"Resumed zone {zone} with SIGCONT.")

    def _speed_up(self) -> None:
        self._consumer.catch_up()
        self._say(f"The consumer speeds up, after {len(self._consumer.findings):,} findings.")

    def _finish(self) -> dict[str, Any] | None:
        """Lets the fleet finish its work, and returns the result of the flow if it has one."""
        tasks = len(self._flow.nodes)
        self._wait_for("all tasks to end", lambda: len(self._state.outcomes) == tasks)
        self._wait_for("the last findings", lambda: not self._client.bus.channel(TOPIC).entries)
        self._say(f"All tasks have ended, and {len(self._consumer.findings):,} findings arrived.")
        with suppress(FlowFailed):
            return dict(self._client.flows.result(self._flow.id, timeout=PATIENCE_S)["report"])
        return None

    # -- Observing the demo's fleet ----------------------------------------------------------------

    def _is_fleet_ready(self) -> bool:
        serving = [
            worker
            for worker in self._client.workers.list()
            if any(child.state == "serving" for child in worker.typed_info.children)
        ]
        has_workers = len(serving) == sum(map(len, ZONES.values()))
        has_supervisors = len(self._client.fleet.status().supervisors) == len(SUPERVISORS)
        return has_workers and has_supervisors and bool(self._state.leader)

    def _is_healthy(self, zone: str) -> bool:
        workers = self._client.fleet.status().workers
        return all(worker.health.reachable for worker in workers if worker.zone == zone)

    def _has_publisher_waited(self) -> bool:
        with suppress(NotFound):  # The topic does not exist until its first message.
            return self._client.bus.channel(TOPIC).full_ms > 0
        return False

    def _are_publishers_blocked(self) -> bool:
        """Returns whether running tasks cannot publish their findings, as the topic is full."""
        published = len(self._state.succeeded() & self._publishers)
        unread = published - len(self._consumer.findings)
        is_stuck = self._consumer.is_paused and unread >= self._consumer.capacity
        return is_stuck and not self._publishers.isdisjoint(self._state.running)

    def _wait_for_report(self, kind: str, subject: str) -> None:
        event = f"the event {kind} about {subject}"
        self._wait_for(event, lambda: self._state.last_reports.get(subject) == kind)

    def _wait_for(self, what: str, has_happened: Callable[[], bool]) -> None:
        """Prints events and lets the consumer read, until a condition holds."""
        deadline = clock.monotonic() + PATIENCE_S
        while not has_happened():
            if clock.monotonic() > deadline:
                raise _NotObserved(what)
            self._terminal.pause()
            self._fleet.check()
            self._consumer.read()
            ended_before = len(self._state.outcomes)
            for event in self._client.events(after=self._state.position):
                for line in self._state.add(event):
                    self._say(line)
            if len(self._state.outcomes) > ended_before:
                deadline = clock.monotonic() + PATIENCE_S


class _NotObserved(Exception):
    """Raised when the demo times out waiting for the fleet to react."""


def run_demo(
    path: Path | None = None,
    *,
    processes: int = 1,
    kill: bool = True,
    limit: int | None = None,
    keep_open: bool = False,
    json: bool = False,
    url: str | None = None,
) -> int:
    """Runs the demo and prints its report.

    Args:
        path: A folder with Python files. By default, Python's standard library.
        processes: The number of child processes of each worker.
        kill: Whether processes are killed and frozen.
        limit: The maximum number of files.
        keep_open: Serve the dashboard after the report, until Ctrl-C.
        json: Print only the report, as JSON.
        url: The Redis to use. By default, an embedded one in a temporary folder.

    Returns:
        The exit code: 0 if the report has no problem, 130 after an early Ctrl-C, and otherwise 1.
    """
    files = find_sources(path, limit)
    terminal = DemoTerminal(quiet=json)
    namespace = f"demo-{clock.now_ms()}"
    try:
        with ExitStack() as stack:
            for number in SIGNALS:
                before = signal.signal(number, terminal.interrupt)
                stack.callback(signal.signal, number, before or signal.SIG_DFL)
            folder = stack.enter_context(_temporary_folder())
            url = url or f"embedded://{folder / 'redis'}"
            client = stack.enter_context(coordq.connect(url, namespace=namespace))
            link = ""
            if keep_open or not json:
                link = stack.enter_context(_dashboard(url, namespace, terminal, required=keep_open))
            fleet = stack.enter_context(closing(DemoFleet(url, namespace, folder)))
            report = Demo(client, fleet, files, terminal).run(processes=processes, faults=kill)
            if json:
                print_json(report)
            else:
                print_report(report)
            if keep_open:
                print_text(f"The dashboard stays open until Ctrl-C: {link}", err=True)
                with suppress(KeyboardInterrupt):
                    while True:
                        terminal.pause()
    except KeyboardInterrupt:
        terminal.say("The demo was interrupted, and all its processes have ended.")
        return 130
    return 0 if report.ok else 1


@contextmanager
def _temporary_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="coordq-demo-") as name:
        try:
            yield Path(name)
        finally:
            # Wait for the embedded Redis to stop before deleting its folder. It stops one second
            # after its last connection closes.
            deadline = clock.monotonic() + PATIENCE_S
            while Path(name, "redis", "start.lock").exists() and clock.monotonic() < deadline:
                time.sleep(POLL_S)


@contextmanager
def _dashboard(
    url: str, namespace: str, terminal: DemoTerminal, *, required: bool
) -> Iterator[str]:
    """Runs the dashboard and yields its link, or the reason why it could not start.

    Raises InvalidSetting if the dashboard is `required` and cannot start.
    """
    environment = settings.environment(COORDQ_URL=url)
    with running_dashboard(environment, "--namespace", namespace) as (process, link_or_reason):
        if process is not None:
            BackgroundTasks.start_thread(relay, process, terminal.say)
            terminal.say(f"Watch the fleet in the dashboard: {link_or_reason}")
        elif required:
            raise InvalidSetting(link_or_reason)
        else:
            terminal.say(link_or_reason)
        yield link_or_reason
