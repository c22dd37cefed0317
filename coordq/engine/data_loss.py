"""Detects that Redis has lost data, is evicting keys, or has had a clock jump.

Each shard stores *marks*, which are timestamps that processes write periodically. A process
remembers the last mark that it saw, and later checks that the mark still exists.
lua/engine/check_data_loss.lua does the comparison, and stores one report for the whole fleet.

Workers and supervisors check regularly. A client checks only at its first call on a shard, after a
lost connection, and when a task, a flow or the namespace's stored shard count is missing.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from coordq.base import clock
from coordq.base.ids import allow_earlier_ids, created_ms, is_id, shard_of
from coordq.base.json_fields import JSONFields
from coordq.engine.call import Call
from coordq.engine.codes import CLOCK, LOSS
from coordq.errors import FlowNotFound, NotFound

RECENT_MS: Final = 24 * 3600 * 1000
"""How long `doctor` and the dashboard keep warning about a data loss."""
SENDING_MS: Final = 1000
"""The assumed maximum time between creating a task's ID and storing the task.

The time in a missing task's ID shows whether the task was stored during a period of lost data. An
ID created up to this long before that period also counts, as the task may have been stored later.
"""
ADVICE: Final = (
    "Enqueue missing tasks again, and repeat the approvals, signals and cancellations from that "
    "period. Tasks that ran during it may run again."
)

_log = logging.getLogger("coordq")


@dataclass(frozen=True, slots=True)
class DataLoss(JSONFields):
    """A period whose writes Redis has lost or may have lost. `str()` describes it in a sentence.

    Workers and supervisors write a mark to each shard about once a second, and a client does so at
    its first call. If a mark that a process has seen disappears, the loss is certain. In an idle
    fleet, the lost writes may have been only marks and heartbeats, which is usual after the crash
    of a Redis that has only snapshots. Without workers and supervisors there are few marks, and the
    period may be much longer than the loss.

    Every other restart or failover is a possible loss, which becomes certain if another process
    finds that its mark is gone. These changes are not reported, unless a mark is missing:

    - A failover while calls waited for all connected replicas, or with `durability=replicas`, to a
      server that was already running at the last mark.
    - A restart of the embedded server, unless a power loss has damaged its file.
    - The move of a shard to another node of a Cluster.
    - A restart after the workers and supervisors were stopped, as by `docker compose down`, if the
      data ends with their stop.
    - A restart within 15 seconds, if the process that wrote the last mark finds it there within 10
      more seconds.
    - A restart from the append-only file within 15 seconds of the last mark, while no worker or
      supervisor was running.

    A longer outage while the fleet is running is reported as a possible loss. So is the restart of
    a server that is known to have taken part in replication.

    Two losses look like a clean restart, and raise no alert. One is the return to a snapshot that
    was taken while the fleet was stopped, if no process remembers a later mark. The other is the
    loss of less than a second by a Redis that is killed right after a snapshot, or while its disk
    is stalled. TaskNotFound and FlowNotFound still name the restart.

    Only a process that was connected beforehand notices an emptied Redis, an embedded server with
    older data, or the promotion of a replica that was cut off. A client notices a loss at its next
    enqueue, or when it cannot find a task. A Redis user who only reads sees a loss, but cannot
    store the report for others.

    If a `maxmemory-policy` that evicts is set later, running processes report a possible loss for
    as long as it stays, and a certain loss once Redis has evicted a key. That key may have belonged
    to another application. Set the policy back to `noeviction`, and enqueue again what is missing.
    """

    shard: int
    since_ms: int
    """The start of the period whose writes may be lost, in Unix milliseconds.

    0 if all data was lost.
    """
    until_ms: int
    """The end of the period whose writes may be lost, in Unix milliseconds."""
    certain: bool
    """Whether data is known to be lost.

    False means that a loss is only possible, because Redis was restarted, replaced or configured to
    evict keys.
    """
    eviction: bool = False
    """Whether the cause is that Redis evicted keys, or was configured to evict them.

    Eviction can also lose data that was written before `since_ms`.
    """

    @property
    def is_recent(self) -> bool:
        """Whether the data loss happened less than a day ago."""
        return clock.redis_now_ms() - self.until_ms < RECENT_MS

    def __str__(self) -> str:
        until = _format_time(self.until_ms + 999)  # rounded up, to include the whole period
        if self.eviction:
            verb = "has evicted" if self.certain else "was set to evict"
            return (
                f"The Redis of shard {self.shard} {verb} keys between "
                f"{_format_time(self.since_ms)} and {until}, so tasks of any age may be lost "
                "(set its maxmemory-policy to noeviction)"
            )
        if not self.since_ms:
            return f"Redis has lost all data that was written to shard {self.shard} before {until}"
        period = f"to shard {self.shard} between {_format_time(self.since_ms)} and {until}"
        if self.certain:
            return f"Redis has lost writes that were made {period}"
        return f"Redis was restarted or replaced, and may have lost writes that were made {period}"


def _format_time(ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(ms // 1000))


class ClockStep(NamedTuple):
    """A jump of a shard's clock for which timers have not been adjusted yet."""

    from_ms: int
    """The last known time before the jump."""
    step_ms: int
    """The size of the jump, which is negative if the clock went backwards."""


def adopt_redis_time(offset_ms: int) -> None:
    """Sets coordq's clock in this process to Redis's time.

    `offset_ms` is Redis's time minus the local monotonic time, in milliseconds.
    """
    if clock.sync_with_redis(int(clock.monotonic() * 1000) + offset_ms, asked_ms=clock.now_ms()):
        allow_earlier_ids()


class ClockWatch:
    """Detects jumps of each shard's clock by comparing it with the local monotonic clock."""

    def __init__(self) -> None:
        self.ahead_ms: dict[int, int] = {}
        """How far each shard's clock has jumped forward, until the jump is reported to Redis."""
        self.steps: dict[int, ClockStep] = {}
        self.on_new_time: Callable[[int], None] = lambda _offset_ms: None
        """Called with the new offset when this process resynchronizes with Redis's clock.

        The callback forwards the offset to other local processes.
        """
        self._offsets_ms: dict[int, float] = {}
        """How far each shard's clock was ahead of our monotonic clock at the last check, at most.

        If this offset suddenly grows, Redis's clock has jumped forward.
        """

    def record_time(self, shard: int, now_ms: int, *, sent_s: float) -> None:
        """Checks whether a shard's clock has jumped, given the time `now_ms` in a reply from Redis.

        `sent_s` is when the request was sent. The round-trip time is subtracted from the apparent
        jump, so that a slow reply is never mistaken for a jump.
        """
        took_ms = round((clock.lease_time() - sent_s) * 1000)
        offset_ms = now_ms - sent_s * 1000
        ahead_ms = offset_ms - took_ms - self._offsets_ms.get(shard, offset_ms)
        self._offsets_ms[shard] = offset_ms
        if ahead_ms > CLOCK.STEP_MIN_MS:
            self.ahead_ms[shard] = int(ahead_ms)
        error_ms = abs(clock.redis_now_ms() - now_ms) - took_ms
        if shard == 0 and error_ms > CLOCK.STEP_MIN_MS:
            least_offset_ms = now_ms - int(clock.monotonic() * 1000)
            adopt_redis_time(least_offset_ms)
            self.on_new_time(least_offset_ms)

    def record_step(self, shard: int, from_ms: int, step_ms: int, status: str) -> None:
        """Records a clock jump that Redis reported.

        The jump is logged only by the process that detected it.
        """
        self.steps[shard] = ClockStep(from_ms, step_ms)
        if status == "new":
            _log.warning(
                "the clock of Redis has stepped %s by about %d s on shard %d, from %s. Leases are "
                "moved with it. Check the time synchronization of Redis's machines.",
                "forward" if step_ms > 0 else "back",
                round(abs(step_ms) / 1000),
                shard,
                _format_time(from_ms),
            )


class LossDetector:
    """Detects data loss by checking that timestamps (*marks*) seen in Redis earlier still exist.

    Args:
        kind: The `RedisURL.kind` of the engine's address.
        directory: The data directory, if the server is embedded.
    """

    def __init__(self, kind: str, directory: str = "") -> None:
        self.checked: set[int] = set()
        """The shards that were checked for data loss since the engine last lost a connection."""
        self.process_name = ""
        """The name of this worker or supervisor, or "" in a client.

        lua/engine/check_data_loss.lua uses these names to pick one process to log each data loss.
        """
        self.clock = ClockWatch()
        self._kind = kind
        self._directory = directory
        self._watched_shards = 0
        self._marks: dict[int, int] = {}
        self._losses: dict[int, tuple[DataLoss, ...]] = {}
        self._restarts: dict[int, tuple[DataLoss, ...]] = {}
        """For each shard, the Redis restarts after which no data loss was detected.

        If a task turns out to be missing, such a restart is offered as a possible cause.
        """
        self._logged: set[tuple[int, int, str]] = set()

    def start_watching(self, shards: int) -> None:
        """Enables data loss checks. Each shard is first checked at the engine's next call to it."""
        self._watched_shards = shards
        self.checked.clear()

    def watches(self, shard: int) -> bool:
        """Returns whether a shard is checked for data loss.

        The result is False for a nonexistent shard, which an invalid task ID may refer to.
        """
        return shard < self._watched_shards

    def losses(self, shard: int) -> tuple[DataLoss, ...]:
        """Returns the losses of a shard as of its last check, oldest first."""
        return self._losses.get(shard, ())

    def last_lost_writes_ms(self, shard: int) -> int:
        """Returns the time of the shard's latest possible loss of recent writes, or 0 if none."""
        reports = self.losses(shard) + self._restarts.get(shard, ())
        return max((report.until_ms for report in reports if not report.eviction), default=0)

    def check(
        self,
        shard: int,
        *,
        durable: bool,
        marking: bool = False,
        confirmed: bool = False,
        is_last: bool = False,
    ) -> Call[bool]:
        """Returns the call that checks a shard for data loss.

        The call's result says whether it stored a new *mark*, a timestamp that later checks look
        for.

        Args:
            durable: Whether to assume `durability=replicas` if Redis has lost the setting.
            marking: Whether to add a mark, unless there is a recent one.
            confirmed: Whether this call will wait for the replicas.
            is_last: Whether this is the last call of a worker or a supervisor.
        """
        known = self._marks.get(shard, 0)
        ahead_ms = self.clock.ahead_ms.get(shard, 0)
        sent_s = clock.lease_time()

        def read(reply: Any) -> bool:
            first, last, added, missing, is_durable, now_ms, step, reports = reply
            if ahead_ms:
                self.clock.ahead_ms.pop(shard, None)
            if self.process_name:
                self.clock.record_time(shard, now_ms, sent_s=sent_s)
            if step:
                self.clock.record_step(shard, *step)
            self._record_reports(shard, reports)
            if missing and not added:
                # Data was lost, but no report was stored, because this Redis user is read-only.
                # Leave the missing timestamp in `_marks`, so that the next check detects the loss
                # again.
                return False
            if confirmed or not is_durable:
                self._marks[shard] = last
            elif missing or not known:
                # The next check reports a data loss if the timestamp chosen here has disappeared.
                # Choose the oldest one, because the newest may not be replicated yet. A failover
                # could drop the newest without losing any acknowledged write, which would cause a
                # false alarm.
                self._marks[shard] = first
            return bool(added)

        mode = "last" if is_last else int(marking)
        repaired_ms = self._repaired_ms()
        args = (known, mode, self._kind, int(durable), self.process_name, repaired_ms, ahead_ms)
        return Call("engine/check_data_loss", shard, args, read)

    def _repaired_ms(self) -> int:
        if self._kind != "embedded":
            return 0
        from coordq.engine.embedded.data_dir import last_loss_ms

        return last_loss_ms(Path(self._directory))

    def _record_reports(self, shard: int, reports: list[Any]) -> None:
        losses = []
        restarts = []
        for since_ms, until_ms, kind, logger, is_new in reports:
            certain = kind in {LOSS.CERTAIN, LOSS.EVICTED}
            eviction = kind in {LOSS.MAY_EVICT, LOSS.EVICTED}
            loss = DataLoss(shard, since_ms, until_ms, certain, eviction)
            if kind in {LOSS.RESTART, LOSS.UNCONFIRMED_RESTART}:
                restarts.append(loss)
                continue
            losses.append(loss)
            # Avoid having every process log the same loss. A worker or supervisor logs it only if
            # the script chose that process (`logger`). A client logs it if the client was the first
            # to detect it, because there may be no worker to do so.
            is_ours = logger == self.process_name if self.process_name else is_new
            # Identify each loss, so that it is logged only once. Use its start time, because its
            # end time may still change. Every loss of all data has the start time 0, so use the end
            # time for those.
            identity = (shard, since_ms or until_ms, kind)
            is_repeat = identity in self._logged and not (is_new and certain)
            if is_ours and not is_repeat:
                self._logged.add(identity)
                _log.log(logging.ERROR if certain else logging.WARNING, "%s. %s", loss, ADVICE)
        self._losses[shard] = tuple(losses)
        self._restarts[shard] = tuple(restarts)

    def explain(self, error: NotFound) -> NotFound:
        """Returns `error`, extended with any data loss that may explain the missing object."""
        missing_id = error.facts.get("id")
        if not isinstance(missing_id, str) or not is_id(missing_id):
            return error
        noun = "flow" if isinstance(error, FlowNotFound) else "task"
        shard = shard_of(missing_id)
        losses = self.losses(shard) + self._restarts.get(shard, ())
        for loss in sorted(losses, key=lambda loss: not loss.certain):
            oldest_ms = 0 if loss.eviction else loss.since_ms - SENDING_MS
            link = "may be among them" if loss.eviction else "is from that time"
            if oldest_ms <= created_ms(missing_id) <= loss.until_ms:
                facts: dict[str, Any] = {**error.facts, "data_loss": loss.to_json()}
                return type(error)(
                    f"There is no {noun} {missing_id}. {loss}, and the {noun} {link}. "
                    "Submit it again if it is still needed; it may have run already.",
                    **facts,
                )
        return error
