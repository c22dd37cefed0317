"""The failure detector's in-memory member list, and its changes that are not yet stored."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from coordq.fleet.supervisor.membership.failure_classification import SilentWorker
from coordq.fleet.supervisor.membership.member_list import Member, MemberChange, Verb, WorkerHealth
from coordq.fleet.supervisor.membership.phi_accrual import FlapDamper, HeartbeatStats


class TrackedWorker:
    """A worker with its heartbeat statistics."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.last_seen_ms = member.last_beat_ms
        """The time of the worker's last heartbeat."""
        self.silence_from_ms = 0
        """The earliest time from which the worker's silence is measured.

        It is moved forward after a Redis outage, for example, so that the outage does not count
        against the worker.
        """
        self.judge_from_ms = 0
        """The worker cannot be suspected or declared dead before this time."""
        self.heartbeats = HeartbeatStats(member.beat_ms)
        self.flap_damper = FlapDamper(
            member.penalty, member.since_ms, flapping=member.health is WorkerHealth.FLAPPING
        )

    def silence_ms(self, now_ms: int) -> int:
        """Returns the time since the last heartbeat or `silence_from_ms`, whichever is later."""
        return now_ms - max(self.last_seen_ms, self.silence_from_ms)

    @property
    def limits(self) -> tuple[float, float]:
        """The timeouts in ms after which the worker is suspected and declared dead."""
        stats = self.heartbeats
        if self.flap_damper.flapping:
            return stats.suspect_latest_ms, stats.dead_latest_ms
        return stats.suspect_ms, stats.dead_ms

    def set_health(self, health: WorkerHealth, now_ms: int) -> None:
        """Sets the worker's health, and records the time of the change."""
        self.member = replace(
            self.member,
            health=health,
            since_ms=now_ms,
            penalty=round(self.flap_damper.penalty(now_ms), 2),
        )

    @property
    def health_while_beating(self) -> WorkerHealth:
        """The worker's health, assuming that its heartbeats arrive: either flapping or healthy."""
        return WorkerHealth.FLAPPING if self.flap_damper.flapping else WorkerHealth.HEALTHY

    def to_silent_worker(self, now_ms: int) -> SilentWorker:
        """Describes the worker's current silence as input for `classify`."""
        silence_ms = self.silence_ms(now_ms)
        _, dead_ms = self.limits
        return SilentWorker(
            name=self.member.name,
            zone=self.member.zone,
            last_seen_ms=self.last_seen_ms,
            silence_ms=silence_ms,
            beat_ms=self.heartbeats.beat_ms,
            dead=silence_ms >= dead_ms,
            overdue=silence_ms >= self.heartbeats.dead_latest_ms,
        )


class TrackedWorkers:
    """The leader's copy of the member list. Changes are buffered until Redis has stored them."""

    def __init__(self) -> None:
        self.members: dict[str, TrackedWorker] = {}
        self._stored: set[str] = set()
        self._changes: dict[str, tuple[Verb, Member]] = {}

    @property
    def stored(self) -> int:
        """The number of members that Redis should have stored.

        A different number in Redis means that another process has changed the member list.
        """
        return len(self._stored)

    @property
    def reachable(self) -> list[TrackedWorker]:
        """Workers that are neither dead nor cut off."""
        return [worker for worker in self.members.values() if worker.member.health.reachable]

    def load(self, members: Mapping[str, Member], names: Iterable[str]) -> list[str]:
        """Merges the stored member list into the tracked members.

        Returns the members that are no longer stored.

        Args:
            names: The names of all stored entries, including malformed entries.
        """
        self._stored = set(names)
        gone = []
        for name in list(self.members):
            verb, _ = self._changes.get(name, ("", None))
            if name not in self._stored and verb != "add":
                gone.append(name)
                del self.members[name]
                self._changes.pop(name, None)
        for name, member in members.items():
            self.members.setdefault(name, TrackedWorker(member))
        return gone

    def is_new(self, name: str) -> bool:
        """Returns whether a worker is not stored as a member yet."""
        return name not in self._stored

    def add(self, member: Member) -> None:
        """Adds a member."""
        self.members[member.name] = TrackedWorker(member)
        self._changes[member.name] = ("add", member)

    def put(
        self, worker: TrackedWorker, health: WorkerHealth, now_ms: int, *, verb: Verb = "set"
    ) -> None:
        """Changes the health of a worker."""
        worker.set_health(health, now_ms)
        self.members[worker.member.name] = worker
        planned, _ = self._changes.get(worker.member.name, ("", None))
        # Only one change per worker is queued for Redis, so this change replaces any earlier one.
        # Keep an earlier "add" or "dead" operation, which would be lost otherwise.
        if planned == "add" and verb == "set":
            verb = "add"
        elif planned == "dead" and not health.reachable:
            # Keep the pending "dead" operation, because storing it is what unregisters the worker.
            verb = "dead"
        self._changes[worker.member.name] = (verb, worker.member)

    def remove(self, name: str) -> None:
        """Removes a member."""
        self._changes[name] = ("drop", self.members.pop(name).member)

    def changes(self) -> list[MemberChange]:
        """Changes that are not stored yet."""
        return [MemberChange(verb, member) for verb, member in self._changes.values()]

    def confirm(self, answers: Mapping[str, str]) -> tuple[list[str], list[str]]:
        """Updates the members from Redis's replies to the pending changes (see `changes`).

        Returns two lists of worker names: workers that were declared dead but turned out to be
        alive, and workers that another process has removed from the member list.
        """
        alive = []
        unknown = []
        for name, answer in answers.items():
            verb, _ = self._changes.pop(name)
            if answer == "alive":
                alive.append(name)
            elif answer == "unknown":
                self._stored.discard(name)
                self.members.pop(name, None)
                unknown.append(name)
            elif verb == "drop":
                self._stored.discard(name)
            elif verb == "add":
                self._stored.add(name)
        return alive, unknown
