"""The state and logic that the sync and async engines share. This module does no I/O."""

from __future__ import annotations

import logging
import math
from typing import Final

from coordq.base import inline, settings
from coordq.base.clock import monotonic
from coordq.base.number_validation import is_number
from coordq.engine.data_loss import LossDetector
from coordq.engine.deadline import ANSWER_MIN_S, Deadline, call_limit_s
from coordq.engine.durability import Durability
from coordq.engine.durability_wait import Confirmation
from coordq.engine.reconnect import OutageRecord
from coordq.engine.redis_errors import TooManyClients
from coordq.engine.redis_url import RedisURL
from coordq.engine.server_info import InfoCopies
from coordq.engine.wire import REPLY_TIMEOUT_S, CommandEncoder
from coordq.errors import InvalidInput, InvalidOption

LOG_REFUSAL_EVERY_S: Final = 60.0

_log = logging.getLogger("coordq")


def is_pod_without_url(url: str | None) -> bool:
    """Returns whether a Kubernetes pod falls back to the embedded server, given this `url`."""
    return url is None and not settings.get("URL") and settings.is_in_kubernetes()


class EngineBase:
    """The state of an engine: the namespace's address, its shard count, and the call timeouts."""

    def __init__(self, address: RedisURL, *, redis_timeout_s: float | None, name: str) -> None:
        if redis_timeout_s is not None and not is_number(redis_timeout_s, 0):
            raise InvalidOption(
                f"redis_timeout is {redis_timeout_s!r}. Give a duration that is not negative, "
                "or None for no limit.",
                option="redis_timeout",
            )
        if address.has_hidden_password:
            raise InvalidInput(
                f"The password in {address.shown} is hidden. A worker gives it to the commands of "
                "its tasks only if you start the worker with the password in COORDQ_URL.",
                code="invalid-url",
                url=address.shown,
            )
        self.address = address
        self.namespace = address.namespace
        self.redis_timeout_s = redis_timeout_s
        self.reply_timeout_s: float = REPLY_TIMEOUT_S
        """How long one attempt waits for its reply."""
        self.encoder = CommandEncoder(address.namespace)
        self.rights_checked: set[int] = set()
        """The shards on which the Redis user's permissions were verified.

        The set is cleared after an outage or a permission error.
        """
        self.info_copies = InfoCopies()
        self.loss_detector = LossDetector(address.kind, address.path)
        # After giving up on the replicas, check for data loss again. The engine then remembers a
        # mark that they lack, and notices if one of them is promoted.
        self.durability = Durability(address, self.encoder, self.loss_detector.checked.discard)
        self._sentinel_vote = None
        if address.kind == "sentinel":
            from coordq.engine.durability_sentinels import SentinelVote

            self._sentinel_vote = SentinelVote(address)
        self.last_outage = OutageRecord()
        self.uses_default_url = False
        """Whether the default client fell back to the embedded server, because no URL is set."""
        self.needs_worker = False
        """Whether a pod fell back to the embedded server, where no worker has been seen yet."""
        self._name = name
        self._shards = 1
        self._closed = False
        self._has_deadlines = True
        self._refusal_logged_at = -math.inf
        self._closing: Deadline | None = None
        self._outdated: set[int] = set()
        """The shards whose server is looked up again before the next connection."""

    @property
    def call_timeout_s(self) -> float:
        """How long a call may take, with all its attempts."""
        if self.redis_timeout_s is None or not self._has_deadlines:
            return math.inf
        return max(self.redis_timeout_s, ANSWER_MIN_S)

    def new_deadline(self) -> Deadline:
        """Returns the deadline of a call that begins now.

        Raises Refused (real-redis-in-test) if an active `InlineRunner` forbids calls to this Redis.
        """
        if inline.runner is not None:
            inline.runner.check_address(self.address)
        # If the client is closing and a connection has failed (`_outdated` is not empty), all
        # remaining calls share one deadline. Closing then takes one timeout in total, instead of
        # one per call.
        if self._closing is not None and self._outdated:
            return Deadline(self._closing.left_s)
        return Deadline(call_limit_s.get() or self.call_timeout_s)

    def new_confirmation(self, shard: int, deadline: Deadline, operation: str) -> Confirmation:
        """Begins the wait for the replicas; see `coordq.engine.durability_wait`."""
        # After `limit_only_retries`, calls have no deadline, so a wait for replicas could last
        # forever. Give that wait its own deadline. If it expires, the process retries the call
        # itself.
        if not self._has_deadlines:
            deadline = Deadline(REPLY_TIMEOUT_S)
        return Confirmation(self.durability, shard, deadline, operation)

    def mark_outdated(self, shard: int) -> None:
        """Makes the next connection to a shard look up the server's address again.

        Call this when a connection breaks, or when the server says that it no longer has the shard.
        Also call it when a caller gives up waiting, because the server may have frozen and been
        replaced without any connection breaking.
        """
        self._outdated.add(shard)
        self.last_outage.note_failure()

    def _note_failed_connect(self, shard: int, error: BaseException) -> None:
        """Records a failed connection attempt, so that the shard's server is looked up again.

        Logs a warning if Redis is at `maxclients`, since users would otherwise notice only slow
        calls.
        """
        self.mark_outdated(shard)
        is_due = monotonic() - self._refusal_logged_at >= LOG_REFUSAL_EVERY_S
        if isinstance(error, TooManyClients) and is_due:
            self._refusal_logged_at = monotonic()
            _log.warning(
                "Redis at %s refused a new connection: %s. Calls share the connections that are "
                "open, or wait for one. If Redis is at its limit, raise maxclients or run fewer "
                "processes.",
                self.address.shown,
                str(error).rstrip("."),
            )

    def begin_closing(self) -> None:
        """Starts the deadline for closing the client.

        If Redis is unreachable, all remaining calls share this deadline, instead of each waiting
        for its own timeout.
        """
        self._closing = self.new_deadline()

    def limit_only_retries(self, seconds: float) -> None:
        """Limits how long calls are retried, without limiting how long one attempt may take.

        This is for processes that retry failed calls themselves, and therefore set a short limit.
        If the limit also cut attempts short, all their heartbeats would time out while Redis is
        slow.
        """
        self.redis_timeout_s = seconds
        self._has_deadlines = False

    @property
    def shards(self) -> int:
        """The namespace's shard count. Once it is set, scripts verify it against Redis."""
        return self._shards

    @shards.setter
    def shards(self, shards: int) -> None:
        self._shards = shards
        self.encoder.expect_shards(shards)
