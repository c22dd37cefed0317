# Generated from ../api.py by scripts/generate: do not edit.
"""`client.fleet`: a namespace's workers, its leader, and its read-only mode."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Self

from coordq.base import features
from coordq.base.durations import Duration, format_duration
from coordq.base.names import check_is_text, check_name
from coordq.base.number_validation import is_whole
from coordq.base.wording import join_names, pluralize
from coordq.engine._sync.api_base import APIBase
from coordq.engine.data_loss import DataLoss
from coordq.engine.sync_engine import Engine
from coordq.errors import InvalidOption, NotFound, Refused
from coordq.fleet.supervisor.calls import add_leader_events, get_leader, get_leader_reports
from coordq.fleet.supervisor.election_mode import get_binding, still_leads, unbind
from coordq.fleet.supervisor.membership import member_list, status
from coordq.fleet.supervisor.membership.phi_accrual import DEFAULT_BEAT_MS, SUSPECT_BEATS
from coordq.fleet.supervisor.membership.status import FleetStatus
from coordq.fleet.supervisor.spawner_registry import list_spawners
from coordq.fleet.supervisor.stored_settings import StoredSettings
from coordq.work.tasks.calls import read_only
from coordq.work.tasks.calls.heartbeat import release_worker_claims
from coordq.work.tasks.queues.worker_info import WorkerInfo

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.coordination.consensus._sync.fleet_store import FleetStore
    from coordq.fleet.agents.ping import AgentPing

EXPECTED_MAX = 1_000_000


class FleetAPI(APIBase):
    """The workers of a namespace and the supervisor that leads them."""

    def __init__(self, engine: Engine, store: FleetStore | None = None) -> None:
        super().__init__(engine)
        self._store = store

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client.engine, client._fleet_store())  # noqa: SLF001 - not for users

    def status(self) -> FleetStatus:
        """Returns the leader, the workers and their health, and whether the fleet is read-only.

        If there is no leader, the client applies the leader's rules to assess worker health.
        """
        view = self._engine.run(status.get_members())
        leadership = self._engine.run(get_leader())
        reports = self._engine.run(get_leader_reports("rates"))
        groups = self._engine.run(list_spawners())
        binding = self._engine.run(get_binding())
        fleet_status = status.build_status(
            view, leadership, groups=tuple(groups), rates=reports.get("rates")
        )
        return replace(fleet_status, consensus=binding.url or None)

    def data_losses(self) -> list[DataLoss]:
        """Returns the periods in which Redis lost or may have lost writes, newest first.

        A report is kept for seven days, and each shard keeps at most 50.

        Each shard has one report for a loss, however many processes notice it. A loss is also
        reported in these places:

        - In the log of one worker or supervisor, and of a client that noticed it first.
        - As the event `data-loss` or `possible-data-loss`.
        - For an hour, by the alert CoordqDataLoss or CoordqPossibleDataLoss.
        - For a day, on the dashboard's overview. A certain loss fails `coordq doctor --strict` for
          as long.
        - For seven days, in the metrics and as a note of `coordq doctor`. TaskNotFound and
          FlowNotFound then name the period, in their message and as `data_loss`, if the ID is from
          that time.

        A lost enqueue frees its task ID and unique key. A lost outcome, step, acknowledgement or
        scheduled run happens again. A running plan restarts the items whose tasks were lost. An
        item's task keeps its `ctx.idempotency_key`, unless the item itself was lost and is added
        again.

        Calls that are waiting behave like this after a loss:

        - A wait for a lost task or flow raises TaskNotFound or FlowNotFound. So does a wait for a
          flow whose start was lost, or for one of its tasks, once the flow is ten seconds old.
        - Streamed output yields drops for the task's chunks, and reads them again. A reader that
          began at a cursor raises `output-lost`.
        - The turns of a session continue after the last turn that is still stored, so a number can
          occur twice.
        - If a consumer group was lost, a listener or an unnamed subscription joins again. A named
          subscription raises `group-not-found`.
        - A wait for the answer to a lost question raises WaitTimeout after its timeout.
        - A wait for a task on another shard asks that shard again every 30 seconds.
        - Events continue by time. If the new server's clock is behind, events are skipped until
          that clock has caught up.
        """
        losses: list[DataLoss] = []
        for shard in range(self._engine.shards):
            self._engine.check_data_loss(shard)
            losses += self._engine.loss_detector.losses(shard)
        return sorted(losses, key=lambda loss: loss.until_ms, reverse=True)

    def ping(self, timeout: Duration = 2.0) -> tuple[AgentPing, ...]:
        """Pings each agent through its workers. Returns the results sorted by agent name.

        Args:
            timeout: How long to wait, up to a minute. An agent that has not answered by then is
                reported as silent. Outside agents are not pinged, and their state comes from
                heartbeats. Defaults to 2 seconds.

        Raises:
            InvalidOption: An argument is not valid.
        """
        with features.loading:
            from coordq.fleet.agents._sync.selection import ping_agents
        return ping_agents(self._engine, timeout)

    def forget(self, worker: str, *, by: str = "an operator") -> int:
        """Removes a worker that will not come back. Returns the number of claims released.

        Raises:
            NotFound: There is no such worker (`worker-not-found`).
            Refused: The worker still sends heartbeats.
        """
        check_name("worker", worker)
        view = self._engine.run(status.get_members())
        member = view.member_list.members.get(worker)
        worker_info = view.worker_infos.get(worker)
        if member is None and worker_info is None and worker not in view.beats:
            names = join_names(sorted({*view.member_list.members, *view.beats})) or "none"
            raise NotFound(
                f"No worker {worker!r} is in the fleet; there are: {names}.",
                code="worker-not-found",
                worker=worker,
            )
        known = member or worker_info or WorkerInfo()
        earliest_suspicion_beats, _ = SUSPECT_BEATS
        silence_ms = int(earliest_suspicion_beats * (known.beat_ms or DEFAULT_BEAT_MS))
        for shard in range(self._shards):
            outcome = self._engine.run(member_list.forget_worker(shard, worker, silence_ms))
            if outcome == "alive":
                raise Refused(
                    f"Worker {worker!r} sent a heartbeat within {format_duration(silence_ms)}. "
                    f"To end it, use `coordq fleet workers stop {worker}`.",
                    worker=worker,
                )
        given_back = sum(self._engine.run_on_shards(release_worker_claims, worker))
        detail = f"by {by}, who declared it dead; {pluralize(given_back, 'claim')} released"
        self._engine.run(add_leader_events(0, None, [("worker-forgotten", worker, detail)]))
        return given_back

    def set_expected_size(self, size: int | None) -> None:
        """Sets the fleet's expected number of workers. With None, the known workers are counted.

        This matters in a network partition. With an expected size of 10, a group of 3 workers still
        counts as a minority after the other 7 have been removed from the member list.

        Raises:
            InvalidOption: An argument is not valid.
            NoMajority: The consensus store has no majority.
            WrongConsensusStore: The consensus store is not the fleet's own.
        """
        if size is not None and not is_whole(size, 1, EXPECTED_MAX):
            raise InvalidOption(
                f"size={size!r}: give a whole number from 1 to {EXPECTED_MAX:,}, or None to count.",
                option="size",
            )

        def edit(settings: StoredSettings) -> StoredSettings:
            return replace(settings, expected_size=size or 0)

        is_in_store = self._store is not None and self._store.change(edit)
        if not is_in_store:  # Without a consensus store, the settings are stored only in Redis.
            self._engine.run(member_list.set_fleet_policy("expect", size or 0))

    def use_lease_mode(self) -> bool:
        """Lets Redis elect the leaders again, in place of a consensus store.

        The store need not be reachable. The fleet keeps the topology, expected size and overrides
        that are stored in Redis. Returns whether the fleet used a store.

        Raises:
            Refused: A supervisor still leads through the store.
        """
        leadership = self._engine.run(get_leader())
        if leadership.leader and (self._engine.run(get_binding())).store_id:
            raise still_leads(leadership.leader.name)
        changed = False
        # Switch shard 0 last, because Redis-based elections take place there. If shard 0 went
        # first, a leader could be elected while the other shards still accept only the consensus
        # store's leader.
        for shard in reversed(range(self._shards)):
            changed |= self._engine.run(unbind(shard))
        return changed

    def set_read_only(self, on: bool, reason: str = "", *, by: str = "operator") -> bool:  # noqa: FBT001 - there is nothing else to say
        """Switches the fleet's read-only mode on or off. Returns whether the mode changed.

        Read-only mode stops all new work. The leader also switches the mode automatically, but this
        method overrides the leader. If you switch the mode on, the leader never switches it off. If
        you switch it off, automatic switching is paused until a majority of the workers is
        reachable and no zone is cut off.
        """
        if not isinstance(on, bool):
            raise InvalidOption(f"on={on!r}: use True or False.", option="on")
        by = check_is_text("by", by)
        reason = check_is_text("reason", reason)
        # Store the operator's override first. When read-only mode is switched off below, the
        # override keeps the leader from switching it straight back on.
        self._engine.run(member_list.set_fleet_policy("writable", 0 if on else 1))
        if on:
            changes = self._engine.run_on_shards(read_only.set_read_only, by=by, reason=reason)
        else:
            changes = self._engine.run_on_shards(read_only.end_read_only)
        if any(changes):
            kind = "read-only" if on else "writable"
            detail = f"by {by}: {reason}" if reason else f"by {by}"
            self._engine.run(add_leader_events(0, None, [(kind, "fleet", detail)]))
        return any(changes)
