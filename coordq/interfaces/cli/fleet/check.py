"""`coordq fleet check`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from statistics import median
from typing import TYPE_CHECKING, Final

import click

from coordq.base import clock, tracing
from coordq.base.durations import format_duration
from coordq.base.untrusted_data import has_shape
from coordq.base.wording import join_names, pluralize
from coordq.errors import CoordqError, RedisUnreachable
from coordq.fleet.bus.calls.queries import deletion_hint, describe_lags
from coordq.fleet.supervisor.spawner_registry import list_spawners
from coordq.fleet.topology.validate import find_problems
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.doctor.fleet_checks import check_full_channels
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.views.table import Cell, print_fields, print_json

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.fleet.agents.ping import AgentPing

TOPIC: Final = "coordq-check"
"""Always the same, since each topic is a channel and a label of metrics."""
MESSAGES: Final = 5
FLOWS_MAX: Final = 10_000
CONSUMER_SILENT_MS: Final = 60_000
"""After this long without a call a consumer counts as dead, as in lua/bus/cleanup.lua."""

CheckResult = tuple[bool, str]
"""Whether a check has passed, and what it found."""


@click.command("check", cls=CLICommand)
@option("--agents N", "How many agents must be online.", type=click.IntRange(0), default=1)
@option("--max-latency", "How long a message may take.", type=DURATION, default="50ms")
@option("--timeout", "How long to wait for answers.", type=DURATION, default="2s")
def check_command(cli: GlobalOptions, *, agents: int, max_latency: float, timeout: float) -> None:
    """Check that the fleet is ready for work, such as after a deploy.

    The fleet must not be read-only, the topology must be valid, all registered agents must answer,
    a message must arrive in time, no topic or mailbox may be full, nothing may be deadlocked, and
    enough agents must be online. The agents of a group that `coordq fleet up` has scaled to zero
    count as online. The exit code is 1 if one of these checks fails.
    """
    client = cli.client
    tracing.tracer = None  # or each of its messages would be a trace
    pings = client.fleet.ping(timeout)
    on_demand = _agents_on_demand(client) - {ping.name for ping in pings if _answers(ping)}
    pings = tuple(ping for ping in pings if ping.name not in on_demand)
    results = {
        "writable": _run(partial(_check_writable, client)),
        "topology": _run(partial(_check_topology, client, pings, on_demand)),
        "agents": _check_answers(pings),
        "latency": _run(partial(_check_latency, client, max_latency, timeout)),
        "topics": _run(partial(_check_topics, client)),
        "deadlocks": _run(partial(_check_deadlocks, client)),
        "size": _check_size(pings, on_demand, agents),
    }
    is_ok = all(passed for passed, _ in results.values())
    if cli.json:
        checks = [{"check": name, "ok": ok, "message": why} for name, (ok, why) in results.items()]
        print_json({"ok": is_ok, "checks": checks})
    else:
        print_fields(
            (f"{'ok' if ok else 'FAIL':<4} {name}", Cell(why, "green" if ok else "bold red"))
            for name, (ok, why) in results.items()
        )
    if not is_ok:
        raise click.exceptions.Exit(1)


def _run(check: Callable[[], CheckResult]) -> CheckResult:
    """Runs a check. An error fails only that one, unless Redis is unreachable."""
    try:
        return check()
    except RedisUnreachable:
        raise
    except CoordqError as error:
        return False, str(error)


def _agents_on_demand(client: Client) -> set[str]:
    """Returns the agents of groups that have scaled to zero, and start when there is work."""
    names: set[str] = set()
    for spawner in client.engine.run(list_spawners()):
        if has_shape(spawner, {"groups": [{"agents_on_demand": [str]}]}):
            names.update(name for group in spawner["groups"] for name in group["agents_on_demand"])
    return names


def _check_writable(client: Client) -> CheckResult:
    mode = client.fleet.status().read_only
    if mode is None:
        return True, "the fleet is not read-only"
    reason = f" ({mode.reason})" if mode.reason else ""
    advice = "run `coordq fleet read-only off`" if mode.by_operator else "see `coordq fleet status`"
    return False, f"{mode.role}, {mode.who}, has made the fleet read-only{reason}; {advice}"


def _check_topology(
    client: Client, pings: tuple[AgentPing, ...], on_demand: set[str]
) -> CheckResult:
    topology = client.topology.get().topology
    if topology is None:
        return True, "none is set, so every agent may send to every other"
    if problems := find_problems(topology):
        return False, problems[0].message
    if missing := sorted(set(topology.members) - {ping.name for ping in pings} - on_demand):
        return False, f"members that are not registered: {join_names(missing)}"
    return True, f"a {topology.kind} of {pluralize(len(topology.members), 'agent')}"


def _answers(ping: AgentPing) -> bool:
    """Returns an agent outside of workers cannot be asked; its heartbeats count as its answer."""
    return ping.ok or ping.state == "external"


def _check_answers(pings: tuple[AgentPing, ...]) -> CheckResult:
    if silent := [ping.name for ping in pings if not _answers(ping)]:
        advice = "see `coordq fleet ping`"
        if any(ping.state == "offline" for ping in pings):
            advice += ". If one will not return, run `coordq agent unregister --forget NAME`"
        return False, f"no answer from {join_names(silent)}; {advice}"
    return True, f"{len(pings)} of {len(pings)} registered agents answer"


def _check_size(pings: tuple[AgentPing, ...], on_demand: set[str], wanted: int) -> CheckResult:
    online = sum(ping.replies > 0 or ping.state == "external" for ping in pings)
    found = f"{pluralize(online, 'agent')} online"
    if on_demand:
        found += f", {len(on_demand)} scaled to zero"
    return online + len(on_demand) >= wanted, f"{found}, {wanted} expected"


def _check_latency(client: Client, limit_s: float, timeout_s: float) -> CheckResult:
    """Sends a few messages through the bus to this process, and takes the median."""
    took_s = []
    with client.bus.subscribe(TOPIC) as subscription:
        for _ in range(MESSAGES):
            began = clock.monotonic()
            sent = client.bus.publish(TOPIC, None, on_full="reject")
            while (delivery := subscription.receive(timeout_s)) and delivery.message.id != sent.id:
                delivery.ack()  # that of another check
            if delivery is None:
                return False, f"a message did not arrive within {format_duration(timeout_s * 1000)}"
            took_s.append(clock.monotonic() - began)
            delivery.ack()
    message = f"a message took {median(took_s) * 1000:.1f} ms, and may take {limit_s * 1000:g} ms"
    return median(took_s) < limit_s, message


def _check_topics(client: Client) -> CheckResult:
    """Fails on a full topic, and names the groups that will fill theirs since nobody reads them."""
    silent_ms = clock.redis_now_ms() - CONSUMER_SILENT_MS
    unread = {
        view.name: view.lag
        for view in sorted(client.bus.groups(), key=lambda view: -view.lag)
        if view.lag and max(view.consumers.values(), default=0) < silent_ms
    }
    # It is no failure, because their agents may be down or scaled to zero.
    note = ""
    if unread:
        note = f". Without a consumer, {describe_lags(unread)}.{deletion_hint(unread)}"
    for full in check_full_channels(client):
        return False, full.message + note
    return True, "no topic or mailbox is full" + note


def _check_deadlocks(client: Client) -> CheckResult:
    """Looks for stalled workers, tasks that wait for each other, and stuck flows."""
    stalled = [
        worker.name for worker in client.workers.list() if worker.info.get("state") == "stalled"
    ]
    if stalled:
        return False, f"the event loop of {join_names(stalled)} is blocked"
    if deadlocks := client.tasks.deadlocks():
        amount = pluralize(len(deadlocks), "deadlock")
        return False, f"{amount}, such as: {deadlocks[0].description}"
    flows = client.flows.list(state="running", limit=FLOWS_MAX)
    if stuck := [flow for flow in flows if flow.stuck_reason]:
        first = f"{stuck[0].id}: {stuck[0].stuck_reason}"
        return False, f"{pluralize(len(stuck), 'flow')} stuck, such as {first}"
    return True, "no worker is stalled, no task is deadlocked, and no flow is stuck"
