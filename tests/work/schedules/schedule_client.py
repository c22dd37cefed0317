"""All operations on schedules of a shard, one method each, for tests."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.work.schedules import calls
from coordq.work.schedules._sync import operations as plans
from coordq.work.schedules.calls import FireResult, ScheduleView
from coordq.work.schedules.declared import build_schedule
from coordq.work.schedules.occurrences import next_occurrence
from tests.work.shard_client import ShardClient

HOUR_MS = 3_600_000


class ScheduleClient:
    """The operations on schedules of one shard."""

    def __init__(self, shard: ShardClient) -> None:
        self.shard = shard
        self.epoch = 1

    def add(self, name: str = "s", *, paused: bool = False, **given: Any) -> ScheduleView:
        """Add a schedule of the task `job`, by default every hour."""
        task, args = given.pop("task", "job"), given.pop("args", None)
        replace = given.pop("replace", False)
        if "every" not in given and "cron" not in given:
            given["every"] = 3600
        made = build_schedule(name, task, args, given)
        return plans.add(self.shard.engine, made, paused=paused, may_replace=replace)

    def view(self, name: str = "s") -> ScheduleView:
        """Read a schedule."""
        (found,) = self.shard.run(calls.get_schedule(0, name)).schedules
        assert isinstance(found, ScheduleView)
        return found

    def make_due(self, name: str = "s", *, ago_ms: int = 10) -> ScheduleView:
        """Let the next occurrence have been `ago_ms` ago."""
        due_ms = self.shard.now_ms() - ago_ms
        self.shard.execute("ZADD", self.shard.key("schedules"), due_ms, name)
        # The anchor is the whole second before `add`. If that is after `due_ms`, it would be a
        # second occurrence that is due.
        view = self.view(name)
        if view.schedule.start_ms is None and view.anchor_ms > due_ms:
            self.shard.execute("HSET", self.shard.key(f"schedule:{name}"), "anchor", due_ms)
        return self.view(name)

    def fire_call(self, view: ScheduleView, **changes: Any) -> Call[FireResult]:
        """The call of a leader that has read `view` and found it due."""
        assert view.next_ms is not None
        occurrence = changes.pop("occurrence_ms", view.next_ms)
        next_ms = next_occurrence(
            view.schedule,
            anchor_ms=view.anchor_ms,
            after_ms=max(occurrence or 0, self.shard.now_ms()),
        )
        arguments = {"epoch": self.epoch, "skipped": 0, "next_ms": next_ms, **changes}
        return calls.fire_schedule(view, shard=0, occurrence_ms=occurrence, **arguments)

    def fire(self, name: str = "s", **how: Any) -> FireResult:
        """Let the next occurrence be due, and enqueue its task."""
        result = self.shard.run(self.fire_call(self.make_due(name), **how))
        assert isinstance(result, FireResult)
        return result

    def dump(self) -> dict[str, Any]:
        """All keys with their contents; the fields of a large HASH have no order."""
        return {
            name: sorted(self.shard.execute("HGETALL", name)) if ":schedule:" in name else dump
            for name, dump in self.shard.dump().items()
        }

    def events(self, *kinds: str) -> list[tuple[str, str]]:
        """Kinds and details of the events of schedules."""
        kinds = kinds or ("schedule-fired", "schedule-skipped")
        return [(e.kind, e.detail) for e in self.shard.events() if e.kind in kinds]
