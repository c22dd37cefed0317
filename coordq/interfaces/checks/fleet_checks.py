"""Checks of the fleet: workers, supervisors and read-only mode."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from coordq.base.durations import format_duration
from coordq.base.wording import join_names, pluralize
from coordq.interfaces.checks.finding import CheckFinding, Grade, finding
from coordq.interfaces.text_format import one_line

if TYPE_CHECKING:
    from coordq.fleet.supervisor.calls import Leader, SupervisorInfo
    from coordq.interfaces.checks.inspection import Inspection

SKEW_MS: Final = 1000.0


def check_workers(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports workers that run, are stalled, miss heartbeats, or ended without notice."""
    from coordq.engine import keys

    client = inspection.client
    key = keys.workers(keys.root(client.namespace, 0))
    known = {name.decode() for name in client.engine.execute(0, "ZRANGE", key, 0, -1)}
    workers = inspection.stats.workers
    alive = {worker.name for worker in workers}
    gone = sorted(known - alive)
    message = f"{pluralize(len(alive), 'worker')} running"
    if gone:
        message += f"; {len(gone)} ended without notice: {join_names(gone)}"
    grade: Grade = "ok" if alive else "info"
    title = ""
    if stalled := [worker.name for worker in workers if worker.info.get("state") == "stalled"]:
        message += (
            f"; stalled: {join_names(stalled)}, whose event loop is blocked. "
            "Run `coordq fleet workers dump-stacks NAME`"
        )
        grade = "bad"
        title = pluralize(len(stalled), "stalled worker")
    found = finding("workers", grade, message, alive=len(alive), gone=gone)
    yield found.with_title(title).with_link("See the workers", "/workers") if stalled else found

    members = inspection.read(client.fleet.status).workers
    if silent := [member.name for member in members if member.health != "healthy"]:
        message = f"heartbeats are missing from {join_names(silent)}. See `coordq fleet status`"
        found = finding("heartbeats", "warn", one_line(message), workers=silent)
        found = found.with_title(f"{pluralize(len(silent), 'worker')} with missing heartbeats")
        yield found.with_link("See the workers", "/workers")


def check_supervisors(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports the leader and the supervisors on standby, their settings and their clocks."""
    client = inspection.client
    status = inspection.read(client.fleet.status)
    leader = status.leader
    store = status.consensus or ""
    yield from _check_election(store, status.supervisors)
    if leader is None and store and status.supervisors:
        message = "none of them is elected, so schedules do not run. See `coordq consensus status`"
        standby = [supervisor.name for supervisor in status.supervisors]
        yield finding("supervisors", "warn", message, leader=None, standby=standby)
        return
    if leader is None:
        message = (
            "none is running: tasks and schedules run, and workers take back expired claims; but "
            "partitions are not detected. Run `coordq supervisor`"
        )
        yield finding("supervisors", "info", message, leader=None, standby=[])
        return
    others = [supervisor for supervisor in status.supervisors if supervisor.name != leader.name]
    standby = [supervisor.name for supervisor in others]
    message = f"{leader.name} leads; {len(standby)} on standby"
    if not standby:
        message += ": none can take over. Run a second one on another machine"
    yield finding(
        "supervisors", "ok", message, leader=leader.name, epoch=leader.epoch, standby=standby
    )
    yield from _check_settings(leader, others)
    yield from _check_clocks(status.supervisors)


def _check_election(store: str, supervisors: tuple[SupervisorInfo, ...]) -> Iterator[CheckFinding]:
    """Reports how leaders are elected, and supervisors that cannot take part."""
    problems = {
        supervisor.name: supervisor.info["problem"]
        for supervisor in supervisors
        if supervisor.info.get("problem")
    }
    if not store and not problems:
        return
    message = f"through the consensus store {store}" if store else "in lease mode"
    if problems:
        details = ", ".join(f"{name} ({code})" for name, code in problems.items())
        message += f"; these cannot lead: {details}. Check their --consensus, and see their logs"
    grade: Grade = "warn" if problems else "ok"
    yield finding("election", grade, one_line(message), consensus=store or None, problems=problems)


def _check_settings(leader: Leader, others: list[SupervisorInfo]) -> Iterator[CheckFinding]:
    """Reports supervisors on standby whose settings differ from those of the leader."""
    for supervisor in others:
        settings = supervisor.info.get("settings")
        if not isinstance(settings, dict):
            continue
        differ = sorted(
            name
            for name, value in leader.settings.items()
            if name in settings and settings[name] != value
        )
        if differ:
            values = ", ".join(
                f"{name} {settings[name]}, not {leader.settings[name]}" for name in differ
            )
            message = (
                f"the supervisor {supervisor.name} has other settings than the leader "
                f"{leader.name}: {values}"
            )
            yield finding(
                "settings", "warn", one_line(message), supervisor=supervisor.name, differ=differ
            )


def _check_clocks(supervisors: tuple[SupervisorInfo, ...]) -> Iterator[CheckFinding]:
    """Reports supervisors whose clock differs from that of Redis."""
    skews = {
        supervisor.name: clock_ms - supervisor.last_seen_ms
        for supervisor in supervisors
        if isinstance(clock_ms := supervisor.info.get("clock_ms"), int)
    }
    wrong = {name: skew for name, skew in skews.items() if abs(skew) > SKEW_MS}
    if wrong:
        details = ", ".join(
            f"{name} {format_duration(abs(skew))} {'ahead' if skew > 0 else 'behind'}"
            for name, skew in wrong.items()
        )
        message = (
            f"different from Redis: {details}. "
            "Tasks are safe, but logs are hard to compare. Use NTP"
        )
        yield finding("supervisor clocks", "warn", one_line(message), skew_ms=wrong)


def check_read_only(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports whether the fleet is read-only."""
    client = inspection.client
    mode = inspection.read(client.fleet.status).read_only
    if mode is None:
        yield finding("read-only", "ok", "no: tasks can be enqueued and started", read_only=False)
        return
    command = (
        "Run `coordq fleet read-only off`" if mode.by_operator else "See `coordq fleet status`"
    )
    reason = f" ({mode.reason})" if mode.reason else ""
    message = (
        f"{mode.role}, {mode.who}, has made the fleet read-only{reason}: "
        f"no task is enqueued or started. {command}"
    )
    found = finding("read-only", "bad", one_line(message), read_only=True, **mode.to_json())
    yield found.with_title("The fleet is read-only").with_link("See the fleet", "/workers")
