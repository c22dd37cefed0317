"""Lines above live views: the leader, health of the workers, throughput and load."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.base.durations import format_duration
from coordq.interfaces.cli.views.table import Cell
from coordq.interfaces.text_format import format_age, format_number, one_line

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.fleet.supervisor.membership.status import FleetStatus

NO_SUPERVISOR: Final = (
    "no supervisor runs, so rates are not measured; tasks still run. Start one: `coordq supervisor`"
)


def fleet_lines(status: FleetStatus) -> list[Cell]:
    """Returns summary lines about the leader, read-only mode, worker health and throughput."""
    lines = [_leader_line(status)]
    if status.read_only is not None:
        reason = f": {status.read_only.reason}" if status.read_only.reason else ""
        text = f"READ-ONLY by {status.read_only.who}{reason}; no task is enqueued or started"
        lines.append(Cell(one_line(text), "bold red"))
    if status.workers:
        lines.append(_health_line(status))
    return lines + [Cell(line) for line in rate_lines(status.rates)]


def replica_warnings(client: Client) -> list[Cell]:
    """Returns a warning if calls are failing because no Redis replica confirms them."""
    from coordq.engine._sync.durability_setting import read_status
    from coordq.interfaces.checks.durability_checks import describe_durability

    grade, text = describe_durability(read_status(client.engine))
    return [Cell(f"durability is {text}", "bold red")] if grade == "bad" else []


def _leader_line(status: FleetStatus) -> Cell:
    leader = status.leader
    if leader is None:
        return Cell(NO_SUPERVISOR, "yellow")
    standby = len(status.standby)
    more = f"; {format_number(standby)} on standby" if standby else ""
    since = format_age(leader.since_ms, status.now_ms)
    return Cell(f"leader: {leader.name} for {since}{more}")


def _health_line(status: FleetStatus) -> Cell:
    """Summarizes worker health, as in `workers: 1 dead, 3 healthy (zone a: ...; zone b: ...)`."""
    totals: Counter[str] = Counter()
    for counts in status.zones.values():
        totals.update(counts)
    zones = [f"zone {zone}: {health_text(counts)}" for zone, counts in status.zones.items()]
    failed = totals.keys() & {"partitioned", "dead", "cut-off"}
    doubtful = totals.keys() & {"suspect", "flapping"}
    style = ""
    if failed:
        style = "bold red"
    elif doubtful:
        style = "yellow"
    return Cell(one_line(f"workers: {health_text(totals)} ({'; '.join(zones)})"), style)


def health_text(counts: Mapping[str, int]) -> str:
    """Formats the number of workers in each health state, worst first: `1 dead, 3 healthy`."""
    from coordq.fleet.supervisor.membership.status import WORST_FIRST

    return ", ".join(f"{counts[health]} {health}" for health in WORST_FIRST if health in counts)


def rate_lines(rates: Mapping[str, Any]) -> list[str]:
    """Formats the rates that the leader measured in the last minute, if there are any."""
    if not rates:
        return []
    names = ("enqueued", "ended", "failed", "retried")
    moved = ", ".join(f"{rate_text(_number(rates, f'{name}_s'))} {name}" for name in names)
    busy = format_number(_number(rates, "busy"))
    slots = format_number(_number(rates, "slots"))
    worked = percent_text(rates.get("worked_percent"))
    overhead = percent_text(rates.get("overhead_percent"))
    return [
        f"last minute: {moved}, {rate_text(_number(rates, 'reclaimed_s'))} leases expired",
        f"{busy} of {slots} slots busy, {worked} at work, overhead {overhead}",
        f"wait {_percentiles(rates.get('wait_ms'))}; run {_percentiles(rates.get('run_ms'))}",
    ]


def _number(rates: Mapping[str, Any], name: str) -> float:
    value = rates.get(name)
    return value if isinstance(value, int | float) else 0


def rate_text(per_second: float) -> str:
    """Returns a rate: `12/s`, `0.4/s`."""
    if per_second >= 10 or not per_second:  # noqa: PLR2004 - two digits
        return f"{format_number(per_second)}/s"
    return f"{per_second:.2g}/s"


def percent_text(value: Any) -> str:
    """Returns a percentage; "-" when it is unknown."""
    return f"{value:.1f} %" if isinstance(value, int | float) else "-"


def duration_text(ms: Any) -> str:
    """Returns a duration; "-" when it is unknown."""
    return format_duration(ms) if isinstance(ms, int | float) else "-"


def _percentiles(times: Any) -> str:
    """Formats percentiles, as in `p50 2ms p95 10ms p99 40ms`."""
    known = times if isinstance(times, dict) else {}
    return " ".join(f"{name} {duration_text(known.get(name))}" for name in ("p50", "p95", "p99"))


def worker_notes(status: FleetStatus) -> dict[str, tuple[str, str]]:
    """Maps each worker's name to its formatted health and overhead.

    Overhead is the share of time in which a slot held a task but ran no handler.
    """
    measured = status.rates.get("workers")
    by_worker = measured if isinstance(measured, dict) else {}
    return {
        worker.name: (worker.condition, _overhead(by_worker.get(worker.name)))
        for worker in status.workers
    }


def _overhead(rates: Any) -> str:
    return percent_text(rates.get("overhead_percent")) if isinstance(rates, dict) else "-"
