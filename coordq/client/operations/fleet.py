"""Operations on the fleet, shared by both clients."""

from __future__ import annotations

from dataclasses import replace

from coordq.client.claims.external_agents import external_holders
from coordq.client.consensus import fleet_settings
from coordq.client.consensus.fleet_store import FleetStore
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.durations import format_duration
from coordq.engine import agent_keys, keys
from coordq.errors import InvalidOption, NotFound, Refused
from coordq.fleet import read_only as fleet_read_only
from coordq.fleet import spawner_registry
from coordq.fleet.agents import stats as agent_statistics
from coordq.fleet.agents.stats import AgentStats
from coordq.fleet.agents.totals import read_totals
from coordq.fleet.election import LeadershipStatus, get_leader
from coordq.fleet.leader_events import add_leader_events
from coordq.fleet.leader_reports import get_leader_reports
from coordq.fleet.membership import member_list
from coordq.fleet.membership import status as membership_status
from coordq.fleet.membership.status import FleetData, FleetStatus
from coordq.fleet.store_binding import StoreBinding, get_binding, still_leads, unbind
from coordq.names import check_name
from coordq.number_validation import is_whole
from coordq.phi_accrual import SUSPECT_BEATS
from coordq.wording import join_names
from coordq.work.heartbeat import ReleasedPage, release_worker_claims

EXPECTED_MAX = 1_000_000


def status() -> Operation[FleetStatus]:
    """Reads leader, workers and health."""
    view: FleetData = yield membership_status.get_members()
    leadership: LeadershipStatus = yield get_leader()
    reports: dict[str, dict[str, object]] = yield get_leader_reports("fleet", "rates")
    groups: list[dict[str, object]] = yield spawner_registry.list_spawners()
    binding: StoreBinding = yield get_binding()
    found = membership_status.build_status(view, leadership, groups=tuple(groups), reports=reports)
    return replace(found, consensus=binding.url or None)


def agent_stats(namespace: str, shards: int) -> Operation[tuple[AgentStats, ...]]:
    """Reads the statistics of all agents."""
    infos: list[dict[str, object]] = yield agent_statistics.get_worker_infos()
    reports: dict[str, dict[str, object]] = yield get_leader_reports("rates")
    stored = yield RedisCommand(0, ("HGETALL", agent_keys.agent_totals(keys.root(namespace, 0))))
    holders = yield from external_holders(shards)
    return agent_statistics.summarize(infos, reports.get("rates"), read_totals(stored), holders)


def forget_worker(shards: int, worker: str, *, by: str) -> Operation[int]:
    """Removes a silent worker and releases its claims. Returns their number.

    Raises NotFound (worker-not-found), and Refused for a worker that sends heartbeats.
    """
    check_name("worker", worker)
    view: FleetData = yield membership_status.get_members()
    member = view.member_list.members.get(worker)
    worker_info = view.worker_infos.get(worker)
    if member is None and worker_info is None and worker not in view.beats:
        names = join_names(sorted({*view.member_list.members, *view.beats})) or "none"
        raise NotFound(
            f"No worker {worker!r} is in the fleet; there are: {names}.",
            code="worker-not-found",
            worker=worker,
        )
    known = member or member_list.new_member(
        worker, worker_info or member_list.WorkerInfo(), now_ms=view.now_ms, last_beat_ms=0
    )
    silence_ms = int(SUSPECT_BEATS[0] * known.beat_ms)
    for shard in range(shards):
        verdict: str = yield member_list.forget_worker(shard, worker, silence_ms)
        if verdict == "alive":
            raise Refused(
                f"Worker {worker!r} sent a heartbeat within {format_duration(silence_ms)}. "
                f"To end it, use `coordq fleet workers stop {worker}`.",
                worker=worker,
            )
    given_back = yield from _release_claims(shards, worker)
    claims = "1 claim" if given_back == 1 else f"{given_back} claims"
    yield add_leader_events(
        0, None, [("worker-forgotten", worker, f"by {by}, who declared it dead; {claims} released")]
    )
    return given_back


def _release_claims(shards: int, worker: str) -> Operation[int]:
    given_back = 0
    for shard in range(shards):
        cursor: int | None = 0
        while cursor is not None:
            released: ReleasedPage = yield release_worker_claims(shard, worker, cursor=cursor)
            given_back += released.count
            cursor = released.cursor or None
    return given_back


def set_expected_size(store: FleetStore | None, amount: int | None) -> Operation[None]:
    """Sets how many workers the fleet has; None: count them. Raises InvalidOption."""
    if amount is not None and not is_whole(amount, 1, EXPECTED_MAX):
        raise InvalidOption(
            f"amount={amount!r}: give a whole number from 1 to {EXPECTED_MAX:,}, or None to count.",
            option="amount",
        )
    yield from fleet_settings.set_expected_size(store, amount or 0)


def use_lease_mode(shards: int) -> Operation[bool]:
    """Ends the binding to a consensus store. Returns whether there was one. Raises Refused."""
    leadership: LeadershipStatus = yield get_leader()
    if leadership.leader and (yield get_binding()).store_id:
        raise still_leads(leadership.leader.name)
    changed = False
    # Shard 0 comes last: it would elect leaders that a shard which is still bound deposes.
    for shard in reversed(range(shards)):
        changed |= yield from fleet_settings.write_in_lease_mode(unbind(shard))
    return changed


def set_read_only(shards: int, *, on: bool, reason: str, by: str) -> Operation[bool]:
    """Stops all new work, or allows it again. Returns whether that changed anything.

    Raises InvalidOption.
    """
    if not isinstance(on, bool):
        raise InvalidOption(f"on={on!r}: say True or False.", option="on")
    for option, text in (("reason", reason), ("by", by)):
        if not isinstance(text, str):
            raise InvalidOption(f"{option}={text!r} is not text.", option=option)
    # first the leader has to know that it must not do otherwise
    yield member_list.set_fleet_policy("writable", 0 if on else 1)
    changed = False
    for shard in range(shards):
        done: bool = yield (
            fleet_read_only.set_read_only(shard, by=by, reason=reason)
            if on
            else fleet_read_only.end_read_only(shard)
        )
        changed = changed or done
    if changed:
        why = f": {reason}" if reason else ""
        yield add_leader_events(
            0, None, [("read-only" if on else "writable", "fleet", f"by {by}{why}")]
        )
    return changed
