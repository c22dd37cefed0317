"""Checks of the fleet: workers, supervisors, read-only mode and the bus."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from coordq.base.durations import format_duration
from coordq.base.wording import join_names, pluralize
from coordq.fleet.bus.calls.queries import describe_lags
from coordq.interfaces.cli.doctor.finding import DoctorFinding, Grade, finding
from coordq.interfaces.text_format import one_line

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.fleet.supervisor.calls import Leader, SupervisorInfo

SKEW_MS: Final = 1000.0


def check_workers(client: Client) -> Iterator[DoctorFinding]:
    """Reports running workers, and workers that ended without notice."""
    from coordq.engine import keys

    key = keys.workers(keys.root(client.namespace, 0))
    known = {name.decode() for name in client.engine.execute(0, "ZRANGE", key, 0, -1)}
    workers = client.workers.list()
    alive = {worker.name for worker in workers}
    gone = sorted(known - alive)
    message = f"{pluralize(len(alive), 'worker')} running"
    if gone:
        message += f"; {len(gone)} ended without notice: {join_names(gone)}"
    grade: Grade = "ok" if alive else "info"
    if stalled := [worker.name for worker in workers if worker.info.get("state") == "stalled"]:
        message += f"; stalled: {join_names(stalled)}. Run: coordq fleet workers dump-stacks NAME"
        grade = "warn"
    yield finding("workers", grade, message, alive=len(alive), gone=gone)


def check_supervisors(client: Client) -> Iterator[DoctorFinding]:
    """Reports the leader and the supervisors on standby, their settings and their clocks."""
    from coordq.fleet.supervisor.calls import get_leader
    from coordq.fleet.supervisor.election_mode import get_binding

    status = client.engine.run(get_leader())
    leader = status.leader
    store = client.engine.run(get_binding()).url
    yield from _check_election(store, status.supervisors)
    if leader is None and store and status.supervisors:
        message = "none of them is elected, so schedules do not run. See: coordq consensus status"
        standby = [supervisor.name for supervisor in status.supervisors]
        yield finding("supervisors", "warn", message, leader=None, standby=standby)
        return
    if leader is None:
        message = (
            "none is running: tasks and schedules run, and workers take back expired claims; but "
            "partitions are not detected. Run: coordq supervisor"
        )
        yield finding("supervisors", "info", message, leader=None, standby=[])
        return
    others = [supervisor for supervisor in status.supervisors if supervisor.name != leader.name]
    standby = [supervisor.name for supervisor in others]
    message = f"{leader.name} leads with epoch {leader.epoch}; {len(standby)} on standby"
    if not standby:
        message += ": none can take over. Run a second one on another machine"
    yield finding("supervisors", "ok", message, leader=leader.name, standby=standby)
    yield from _check_settings(leader, others)
    yield from _check_clocks(status.supervisors)


def _check_election(store: str, supervisors: tuple[SupervisorInfo, ...]) -> Iterator[DoctorFinding]:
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


def _check_settings(leader: Leader, others: list[SupervisorInfo]) -> Iterator[DoctorFinding]:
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
                f"{supervisor.name} has other settings than the leader {leader.name}: {values}"
            )
            yield finding(
                "settings", "warn", one_line(message), supervisor=supervisor.name, differ=differ
            )


def _check_clocks(supervisors: tuple[SupervisorInfo, ...]) -> Iterator[DoctorFinding]:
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


def check_read_only(client: Client) -> Iterator[DoctorFinding]:
    """Reports whether the fleet is read-only."""
    mode = client.fleet.status().read_only
    if mode is None:
        yield finding("read-only", "ok", "no: tasks can be enqueued and started", read_only=False)
        return
    command = "Run: coordq fleet read-only off" if mode.by_operator else "See: coordq fleet status"
    reason = f" ({mode.reason})" if mode.reason else ""
    message = f"yes, by {mode.role}, {mode.who}{reason}: no task is enqueued or started. {command}"
    yield finding("read-only", "warn", one_line(message), read_only=True, **mode.to_json())


def check_full_channels(client: Client) -> Iterator[DoctorFinding]:
    """Warns about topics and mailboxes that are full, and names the group behind the first."""
    channels = client.bus.full_channels()
    if not channels:
        return
    first, *others = [channel.name for channel in channels]
    also = f" Also full: {join_names(others)}." if others else ""
    message = f"{first} is full: {describe_lags(channels[0].lags)}.{also} See: coordq bus groups"
    yield finding("topics", "warn", one_line(message), full=[first, *others])


def check_dead_messages(client: Client) -> Iterator[DoctorFinding]:
    """Mentions the newest dead letter of the bus, if there is one."""
    for letter in client.bus.dead_letters.list(limit=1):
        message = (
            f"there are dead letters, the newest on {letter.channel} ({letter.reason}). "
            "See: coordq bus dead-letter list"
        )
        yield finding("messages", "info", one_line(message))
