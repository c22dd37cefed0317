"""Delays a call's result until the replicas have all data that the call wrote or read.

Three commands are pipelined after each request:

1. The script `durability/prepare_wait` says which replicas are required.
2. WAIT blocks until that many replicas have confirmed.
3. INFO shows which replicas have confirmed. WAIT only counts them, so it might have counted a
   replica that has just joined in place of one that was promoted.

Together they form a *round*, which is repeated until all required replicas have confirmed. Reads
wait too, since they could return data that a failover would lose. On a shard whose calls have not
had to wait, the first round is only the script.

The wait is in the engine, so that no feature can forget it. In the mode `auto` it does not count
towards a call's timeout, because each short timeout would turn a replica's failure into errors.

This module contains the logic, and `protocol.py` does the I/O.
"""

from __future__ import annotations

import logging
import math
import re
from collections import Counter
from typing import Any, Final

from coordq.base.clock import monotonic
from coordq.base.wording import pluralize
from coordq.engine import dry_run
from coordq.engine.deadline import ANSWER_MIN_S, Deadline
from coordq.engine.durability import PREPARE_WAIT, Durability, Mode, WaitPlan, unsupported
from coordq.engine.durability_distance import NEAR_US
from coordq.engine.reconnect import is_deduplicated
from coordq.engine.redis_errors import NoScriptError, ignore_refused_command, translate
from coordq.engine.wire import pack
from coordq.errors import NotReplicated

HEALTH_VALID_S: Final = 2.0
"""How long replicas count as healthy after confirming a write, in the mode `replicas`.

During this time, requests are sent without checking the replicas first.
"""
WAIT_MS: Final = 200
"""The timeout of one WAIT command.

Between WAITs, the number of required replicas is read again, since it may have changed.
"""
ROUND_S: Final = 0.35
"""The longest time that one WAIT command can take.

It exceeds WAIT_MS, because Redis checks timeouts only ten times a second.
"""
LOG_AFTER_S: Final = 10.0
SENTINEL_PAUSE_S: Final = 0.2
READER_PAUSE_S: Final = 0.02
READER_GRACE_S: Final = 7.0
"""How long a read-only Redis user waits for a missing replica, in the mode `replicas`.

After this time, confirmation by one replica is enough. For users with write access,
lua/durability/prepare_wait.lua keeps a similar timer in Redis instead.
"""

_INFO: Final = pack(("INFO", "replication"))
_TIME: Final = pack(("TIME",))
_REPLICA_LINE: Final = rb"\nslave\d+:(\S*?)state=online,offset=(\d+)"
"""Matches the address and offset in "slave0:ip=10.0.0.2,port=6379,state=online,offset=42"."""
_REPLACED: Final = "the server's data was replaced while the call waited"
_log = logging.getLogger("coordq")


def _replicas_at(info: bytes, offset: int) -> list[bytes]:
    """Returns the addresses of the replicas that have reached `offset`, according to INFO."""
    replicas = re.findall(_REPLICA_LINE, info)
    return [address for address, reached in replicas if int(reached) >= offset]


def _raise_unless_refusal(error: Exception) -> None:
    """Raises an error reply, unless it says that the server lacks or denies the command."""
    with ignore_refused_command():
        raise error


class Confirmation:
    """Tracks one request's wait for the replicas.

    The commands of a round must use one connection, because WAIT covers only that connection's
    writes. The first round must use the request's connection, to learn which server has the data.
    """

    def __init__(
        self, durability: Durability, shard: int, deadline: Deadline, operation: str
    ) -> None:
        self._durability = durability
        self._operation = operation
        self._shard = shard
        self._replicas = durability.shards[shard]
        self._deadline = deadline
        self._asked_at = monotonic()
        self._first: WaitPlan | None = None
        """The reply of the first round, which has the offset that the replicas must reach."""
        self._first_reply_at = 0.0
        """The wait is measured from here, to exclude the time for which the request blocked."""
        self._last_reply_at = 0.0
        self._sends_wait = durability.is_waiting(shard)
        self._confirmed = 0
        self._has_waited = False
        self.is_script_missing = False
        self.needs_sentinels = False
        """Whether the call may return without a replica if the Sentinels still name the server."""
        self.pause_s = 0.0
        """How long to sleep before checking the replicas again."""

    def next_round(self) -> list[bytes]:
        """Returns the commands for the next check of the replicas.

        Raises NotReplicated if the deadline has passed.
        """
        if self._has_waited:
            self._check_time()
        encoder = self._durability.encoder
        call = self._durability.prepare_wait(self._shard, is_repeat=self._first is not None)
        script = encoder.pack_eval(call) if self.is_script_missing else encoder.pack(call)
        replicas = self._replicas
        if not self._sends_wait:
            return [script]
        if not replicas.may_write:
            return [script, _INFO]
        unrated = len(replicas.distances.unrated)
        if not unrated:
            return [script, pack(("WAIT", replicas.required, WAIT_MS)), _INFO]
        # Time the fastest of the unrated replicas. Further rounds wait for the others.
        count = max(replicas.required - unrated, 0) + 1
        return [script, pack(("WAIT", count, WAIT_MS)), _TIME, _INFO]

    def is_complete(self, replies: list[Any]) -> bool:
        """Returns whether the wait for replicas is over, given the replies to `next_round`.

        Raises:
            ConnectionError: If the server was replaced, so that the request must be repeated.
            UnsafeServer: If the server cannot confirm anything (`durability-unsupported`).
        """
        reply, *later_replies = replies
        self.needs_sentinels = False
        self.is_script_missing = isinstance(reply, Exception)
        if isinstance(reply, Exception):
            if isinstance(translate(reply, PREPARE_WAIT, self._durability.address), NoScriptError):
                return False
            raise reply
        plan = WaitPlan.read(reply)
        self._durability.note_plan(self._shard, plan, asked_at=self._asked_at)
        return self._follow(plan, later_replies)

    def _follow(self, plan: WaitPlan, later_replies: list[Any]) -> bool:
        if plan.status == "no-info":
            raise unsupported(self._durability.address, "the list of replicas in INFO")
        if plan.status == "alone":
            reason = "durability was turned off" if plan.mode is Mode.OFF else "they cannot wait"
            self._end_stall(reason)
            return True
        if plan.status == "replica" and (
            self._durability.address.kind == "sentinel" or is_deduplicated(self._operation)
        ):
            # A former primary may still have a write that its successor lacks. A repeated call
            # would find it there, and take it for stored.
            raise ConnectionError("the server is a replica now")
        if plan.status == "replica" or (plan.mode is Mode.AUTO and dry_run.current()):
            return True
        if self._first is None:
            self._first = plan
            self._first_reply_at = self._last_reply_at = monotonic()
        elif plan.replication_id != self._first.replication_id:
            raise ConnectionError(_REPLACED)
        self._exclude_pause(plan)
        if plan.status == "lost":
            return self._may_continue_alone()
        return self._have_enough_confirmed(self._first, plan, later_replies)

    def _exclude_pause(self, plan: WaitPlan) -> None:
        """Extends the deadline in the mode `auto`, while Redis limits the wait to a few seconds.

        Otherwise each caller with a short timeout would fail whenever a replica does.
        """
        now = monotonic()
        if plan.mode is Mode.AUTO and plan.status == "wait":
            shortfall_s = ANSWER_MIN_S - self._deadline.left_s
            self._deadline.postpone(max(now - self._last_reply_at, shortfall_s))
        self._last_reply_at = now

    def _may_continue_alone(self) -> bool:
        self.needs_sentinels = self._durability.address.kind == "sentinel"
        if not self.needs_sentinels:
            self._end_stall("they no longer wait for the replicas")
        return not self.needs_sentinels

    def note_sentinels(self, *, have_agreed: bool) -> None:
        """Records whether a majority of the Sentinels names the server. If so, the wait is over."""
        if have_agreed:
            self._durability.stop_waiting(self._shard, asked_at=self._asked_at)
            self._end_stall("the Sentinels have confirmed the primary")
            return
        self._replicas.are_awaited = self._replicas.is_cut_off = True
        self._sends_wait = False
        self._has_waited = True
        self.pause_s = SENTINEL_PAUSE_S

    def _have_enough_confirmed(
        self, first: WaitPlan, plan: WaitPlan, later_replies: list[Any]
    ) -> bool:
        replicas = self._replicas
        has_written = plan.status != "read-only"
        required = max(len(plan.required), 1)
        if not has_written and monotonic() - self._first_reply_at > READER_GRACE_S:
            required = 1
        # Count this WAIT only if it asked for enough replicas. If the required number has just
        # grown, it may have returned too early, so another WAIT is allowed before the deadline is
        # checked.
        self._has_waited = bool(later_replies) and replicas.required >= required
        self._sends_wait = True
        self.pause_s = 0.0 if has_written else READER_PAUSE_S
        replicas.required = required
        replicas.may_write = has_written
        if not later_replies:
            return False

        *wait_replies, info = later_replies
        if has_written and wait_replies and self._is_refused(wait_replies[0], plan):
            return False  # The next round tells Redis that calls are unprotected.
        if isinstance(info, Exception):
            raise info
        if b"master_replid:" + first.replication_id not in info:
            raise ConnectionError(_REPLACED)
        # These are not sets, because replicas behind a proxy may share an address.
        up_to_date = Counter(_replicas_at(info, first.offset))
        self._confirmed = (Counter(plan.required) & up_to_date).total()
        is_enough = self._confirmed >= required
        if len(wait_replies) > 1:
            self._measure(plan, wait_replies[1], info, is_enough=is_enough)
        replicas.healthy_until = monotonic() + HEALTH_VALID_S if is_enough else -math.inf
        if is_enough:
            self._end_stall("the replicas confirm them again")
        return is_enough

    def _measure(self, plan: WaitPlan, time_reply: Any, info: bytes, *, is_enough: bool) -> None:
        """Records how long the unrated replicas took to confirm the write of `prepare_wait`."""
        if isinstance(time_reply, Exception):
            return
        seconds, micros = time_reply
        took_us = int(seconds) * 1_000_000 + int(micros) - plan.now_us
        if took_us <= NEAR_US:
            self._replicas.distances.note_fast(_replicas_at(info, plan.offset + 1))
        elif is_enough:  # Otherwise the wait may be for a replica that has failed.
            self._replicas.distances.note_slow()

    def _is_refused(self, wait_reply: int | Exception, plan: WaitPlan) -> bool:
        """Returns whether the server has rejected WAIT. In the mode `replicas`, that raises."""
        if isinstance(wait_reply, int):
            return False
        if "replica instances" in str(wait_reply):
            raise ConnectionError("the server is a replica now")
        _raise_unless_refusal(wait_reply)
        if plan.mode is Mode.REPLICAS:
            raise unsupported(self._durability.address, "the command WAIT")
        self._durability.can_wait = False
        return True

    def _end_stall(self, reason: str) -> None:
        """Logs that calls have resumed, if `_check_time` had warned about stalled replicas."""
        if self._replicas.is_stall_logged:
            self._replicas.is_stall_logged = False
            _log.info("Calls have resumed: %s", reason)

    def _problem(self) -> str:
        server = f"the Redis at {self._durability.address.shown}"
        if self.needs_sentinels:
            return (
                f"No replica of {server} is left, and no majority of the Sentinels names it as the "
                "primary. Bring a replica or the Sentinels back, or continue without them: "
                "`coordq durability off`."
            )
        required = pluralize(self._replicas.required, "required replica")
        problem = f"{self._confirmed} of {required} of {server} confirmed in time."
        if self._durability.mode is Mode.AUTO:
            return f"{problem} The primary may be cut off, so calls wait for up to a minute."
        return (
            f"{problem} Bring the replicas back, or continue without them: `coordq durability off`."
        )

    def _check_time(self) -> None:
        """Raises NotReplicated at the deadline, and logs a warning if the wait is long."""
        if self._deadline.left_s < ROUND_S:
            raise NotReplicated(
                f"{self._problem()} The call may have taken effect, so repeat it with the same id "
                "or unique key if it takes one. A message also needs once=True.",
                ids=[],
            )
        if monotonic() - self._first_reply_at > LOG_AFTER_S and not self._replicas.is_stall_logged:
            self._replicas.is_stall_logged = True
            _log.warning("Calls are waiting for replicas: %s", self._problem())
