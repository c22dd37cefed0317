"""Checks of the fleet: workers, supervisors and read-only mode."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from coordq.base.durations import format_duration
from coordq.base.wording import join_names, pluralize
from coordq.engine import keys
from coordq.engine.call import chunks
from coordq.interfaces.checks.finding import CheckFinding, Grade, finding
from coordq.interfaces.text_format import format_whole_seconds, one_line

if TYPE_CHECKING:
    from coordq.fleet.supervisor.calls import Leader, SupervisorInfo
    from coordq.fleet.supervisor.membership.partition import Partition
    from coordq.fleet.supervisor.membership.status import FleetStatus
    from coordq.interfaces.checks.inspection import Inspection

SKEW_MS: Final = 1000.0
RECENT_MS: Final = 15 * 60_000
"""How long the checks keep reporting a crash."""


def check_workers(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports running workers, stalled workers, and workers that exited unexpectedly."""
    client = inspection.client
    key = keys.workers(keys.root(client.namespace, 0))
    known = set(client.engine.execute_text(0, "ZRANGE", key, 0, -1))
    workers = inspection.live_workers
    alive = {worker.name for worker in workers}
    gone = sorted(known - alive)
    message = f"{pluralize(len(alive), 'worker')} running"
    if gone:
        message += f"; {len(gone)} ended without notice: {join_names(gone)}"
    grade: Grade = "ok" if alive else "info"
    if stalled := [worker.name for worker in workers if worker.typed_info.state == "stalled"]:
        message += (
            f"; stalled: {join_names(stalled)}, whose event loop is blocked. "
            "Run `coordq fleet workers dump-stacks NAME`"
        )
        grade = "bad"
    found = finding("workers", grade, message, alive=len(alive), gone=gone)
    title = pluralize(len(stalled), "stalled worker")
    yield found.with_title(title).with_link("See the workers", "/workers") if stalled else found


def check_lost_workers(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports partitions, recent crashes, and any other workers whose heartbeats are missing."""
    fleet = inspection.fleet
    cut_off: set[str] = set()
    for partition in fleet.partitions:
        if partition.missing:
            cut_off |= partition.missing
            yield _describe_partition(partition, fleet)

    crashes = {name: ms for name, ms in _recent_crashes(inspection).items() if name not in cut_off}
    if crashes:
        names = sorted(crashes, key=lambda name: -crashes[name])
        with_times = [f"{name} ({_ago(crashes[name], fleet.now_ms)})" for name in names]
        message = (
            f"{pluralize(len(names), 'worker process')} crashed in the last {RECENT_MS // 60_000} "
            f"minutes: {join_names(with_times)}. Look for the cause in the logs"
        )
        found = finding("crashes", "warn", one_line(message), processes=names)
        yield found.with_title("Recent crashes").with_link("See the workers", "/workers")

    unhealthy = {worker.name for worker in fleet.workers if worker.health != "healthy"}
    if silent := sorted(unhealthy - cut_off - crashes.keys()):
        message = f"heartbeats are missing from {join_names(silent)}. See `coordq fleet status`"
        found = finding("heartbeats", "warn", one_line(message), workers=silent)
        found = found.with_title(f"{pluralize(len(silent), 'worker')} with missing heartbeats")
        yield found.with_link("See the workers", "/workers")


def _describe_partition(partition: Partition, fleet: FleetStatus) -> CheckFinding:
    zone = partition.zone
    missing = sorted(partition.missing)
    message = (
        f"the zone {zone} was cut off {_ago(partition.since_ms, fleet.now_ms)}, "
        f"with {pluralize(len(missing), 'worker')} still missing: {join_names(missing)}. "
        "Check the zone's network and machines. "
        "If a worker will not return, run `coordq fleet forget NAME`"
    )
    # Lower the grade to a warning if the zone has a healthy worker. Workers that are killed
    # together look like a network partition, and that partition is still reported after new workers
    # have replaced them.
    is_zone_working = "healthy" in fleet.zones.get(zone, {})
    grade: Grade = "warn" if is_zone_working else "bad"
    found = finding("partition", grade, one_line(message), zone=zone, workers=missing)
    found = found.with_title(f"Partition: the zone {zone} is cut off")
    return found.with_link("See the zone", "/workers", zone=zone)


def _recent_crashes(inspection: Inspection) -> dict[str, float]:
    """Maps the name of each recently crashed process to its crash time, in Unix milliseconds."""
    client = inspection.client
    fleet = inspection.fleet
    root = keys.root(client.namespace, 0)

    def read_times(key: str) -> dict[str, float]:
        # Ignore entries that are newer than the `fleet` snapshot. A worker that started since then
        # is missing from the snapshot, and would be mistaken for a crashed worker.
        period = (fleet.now_ms - RECENT_MS, f"({fleet.now_ms}")
        reply = client.engine.execute_text(0, "ZRANGEBYSCORE", key, *period, "WITHSCORES")
        return {name: float(ms) for name, ms in chunks(reply, 2)}

    # Also count workers that sent a recent heartbeat but are now dead or gone. If no supervisor is
    # running, that last heartbeat is the only trace of a worker's crash.
    not_dead = {worker.name for worker in fleet.workers if worker.health != "dead"}
    last_beats = read_times(keys.workers(root))
    vanished = {name: ms for name, ms in last_beats.items() if name not in not_dead}
    return read_times(keys.crashes(root)) | vanished


def _ago(then_ms: float, now_ms: int) -> str:
    return f"{format_whole_seconds(now_ms - then_ms)} ago"


def check_supervisors(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports the leader and the supervisors on standby, their settings and their clocks."""
    status = inspection.fleet
    leader = status.leader
    store = status.consensus or ""
    yield from _check_election(store, status.supervisors)
    yield from _check_standby(status)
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
    standby = [supervisor.name for supervisor in status.standby]
    message = f"{leader.name} leads; {len(standby)} on standby"
    if not standby:
        message += ": none can take over. Run a second one on another machine"
    yield finding(
        "supervisors", "ok", message, leader=leader.name, epoch=leader.epoch, standby=standby
    )
    yield from _check_settings(leader, status.standby)
    yield from _check_clocks(status.supervisors)


def _check_standby(status: FleetStatus) -> Iterator[CheckFinding]:
    """Warns if supervisors have died, and fewer than two are left.

    A fleet that has always had one supervisor, or none, is presumably meant to.
    """
    if not status.dead_supervisors or status.supervisors[1:]:
        return
    dead = {one.name: _ago(one.last_seen_ms, status.now_ms) for one in status.dead_supervisors}
    with_times = [f"{name} (last heard {ago})" for name, ago in dead.items()]
    message = f"dead: {join_names(with_times)}. Start another with `coordq supervisor`"
    title = "No supervisor is on standby" if status.supervisors else "No supervisor is left"
    found = finding("standby", "warn", one_line(message), dead=list(dead))
    yield found.with_title(title).with_link("See the supervisors", "/workers#supervisors")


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
    """Reports standby supervisors whose settings differ from the leader's."""
    for supervisor in others:
        settings = supervisor.info.get("settings")
        if not isinstance(settings, dict):
            continue
        differ = {
            name: f"{name} {settings[name]}, not {value}"
            for name, value in sorted(leader.settings.items())
            if name in settings and settings[name] != value
        }
        if differ:
            subject = f"the supervisor {supervisor.name} differs from the leader {leader.name}"
            text = one_line(f"{subject}: {', '.join(differ.values())}")
            yield finding("settings", "warn", text, supervisor=supervisor.name, differ=list(differ))


def _check_clocks(supervisors: tuple[SupervisorInfo, ...]) -> Iterator[CheckFinding]:
    """Reports supervisors whose clocks differ from the Redis clock."""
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
    mode = inspection.fleet.read_only
    if mode is None:
        yield finding("read-only", "ok", "no: tasks can be enqueued and started", read_only=False)
        return
    hint = "Run `coordq fleet read-only off`" if mode.by_operator else "See `coordq fleet status`"
    reason = f" ({mode.reason})" if mode.reason else ""
    message = (
        f"{mode.role}, {mode.who}, has made the fleet read-only{reason}: "
        f"no task is enqueued or started. {hint}"
    )
    found = finding("read-only", "bad", one_line(message), read_only=True, **mode.to_json())
    yield found.with_title("The fleet is read-only").with_link("See the fleet", "/workers")
