"""Notices that Redis has come back with older data, or with none.

A process remembers a *mark* that it has seen on each shard, and asks later whether it is still
there. lua/engine/check_data_loss.lua decides, and stores one report for the whole fleet.

Workers and supervisors ask regularly. A client asks only when it has a reason: at its first call on
a shard, after a lost connection, and when a task, a flow or the layout is missing.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from coordq.base.clock import redis_now_ms
from coordq.base.ids import created_ms, is_id, shard_of
from coordq.base.json_fields import JSONFields
from coordq.engine.call import Call
from coordq.errors import FlowNotFound, NotFound

RECENT_MS: Final = 24 * 3600 * 1000
"""For how long `doctor` and the dashboard ask for attention."""
SENDING_MS: Final = 1000
"""An id is made before its task is stored, so it may be older than the period by this much."""
ADVICE: Final = "Enqueue again what is missing, and expect tasks of that time to run again."

_log = logging.getLogger("coordq")


@dataclass(frozen=True, slots=True)
class DataLoss(JSONFields):
    """A period of which Redis has lost writes, or may have. `str()` gives it as a sentence."""

    shard: int
    since_ms: int
    """When the period began, in milliseconds since 1970. It is 0 if the shard came back empty."""
    until_ms: int
    """When the period ended."""
    certain: bool
    """False if the server was restarted or replaced, but no write is known to be missing."""

    @property
    def is_recent(self) -> bool:
        """Whether the period ended less than a day ago."""
        return redis_now_ms() - self.until_ms < RECENT_MS

    def __str__(self) -> str:
        until = _format_time(self.until_ms + 999)  # rounded up, to include the whole period
        if not self.since_ms:
            return f"Redis has lost all data that was written to shard {self.shard} before {until}"
        period = f"to shard {self.shard} between {_format_time(self.since_ms)} and {until}"
        if self.certain:
            return f"Redis has lost writes that were made {period}"
        return f"Redis was restarted or replaced, and may have lost writes that were made {period}"


def _format_time(ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(ms // 1000))


class LossDetector:
    """The marks that one engine has seen, and the losses that it knows of.

    Args:
        kind: The kind of the engine's URL.
        directory: That of an embedded server.
    """

    def __init__(self, kind: str, directory: str = "") -> None:
        self.checked: set[int] = set()
        """The shards that the engine has checked since it last lost a connection."""
        self.process_name = ""
        """Set in workers and supervisors. Redis chooses one of them to log each loss."""
        self._kind = kind
        self._directory = directory
        self._watched_shards = 0
        self._marks: dict[int, int] = {}
        self._losses: dict[int, tuple[DataLoss, ...]] = {}
        self._logged: set[tuple[int, int, bool]] = set()

    def start_watching(self, shards: int) -> None:
        """Makes the engine check each shard, beginning with its next call there."""
        self._watched_shards = shards
        self.checked.clear()

    def watches(self, shard: int) -> bool:
        """Returns whether a shard is checked. A wrong id may name one that does not exist."""
        return shard < self._watched_shards

    def losses(self, shard: int) -> tuple[DataLoss, ...]:
        """Returns the losses of a shard as of its last check, oldest first."""
        return self._losses.get(shard, ())

    def check(
        self, shard: int, *, durable: bool, marking: bool = False, confirmed: bool = False
    ) -> Call[bool]:
        """Returns the call that checks a shard. Its result says whether it has added a mark.

        Args:
            durable: Whether to assume `durability=replicas` if Redis has lost the setting.
            marking: Whether to add a mark, unless there is a recent one.
            confirmed: Whether this call will wait for the replicas.
        """
        known = self._marks.get(shard, 0)

        def read(reply: Any) -> bool:
            first, last, added, missing, is_durable, reports = reply
            self._take_reports(shard, reports)
            if missing and not added:
                return False  # a user who only reads keeps the mark, as no report was stored
            if confirmed or not is_durable:
                self._marks[shard] = last
            elif missing or not known:
                # A failover may lose the last mark and yet nothing that was acknowledged.
                self._marks[shard] = first
            return bool(added)

        args = (
            known,
            int(marking),
            self._kind,
            int(durable),
            self.process_name,
            self._repaired_ms(),
        )
        return Call("engine/check_data_loss", shard, args, read)

    def _repaired_ms(self) -> int:
        if self._kind != "embedded":
            return 0
        from coordq.engine.embedded.data_dir import last_loss_ms

        return last_loss_ms(Path(self._directory))

    def _take_reports(self, shard: int, reports: list[Any]) -> None:
        losses = []
        for since_ms, until_ms, certain, logger, is_new in reports:
            loss = DataLoss(shard, since_ms, until_ms, bool(certain))
            losses.append(loss)
            # A client cannot know whether a worker will ever come, so it logs what it has found.
            is_ours = logger.decode() == self.process_name if self.process_name else is_new
            # A period's end may still move, but all losses of everything begin at 0.
            identity = (shard, since_ms or until_ms, loss.certain)
            is_repeat = identity in self._logged and not (is_new and certain)
            if is_ours and not is_repeat:
                self._logged.add(identity)
                _log.log(logging.ERROR if certain else logging.WARNING, "%s. %s", loss, ADVICE)
        self._losses[shard] = tuple(losses)

    def explain(self, error: NotFound) -> NotFound:
        """Returns an error that names the loss of a missing task or flow, or else `error`."""
        missing_id = error.facts.get("id")
        if not isinstance(missing_id, str) or not is_id(missing_id):
            return error
        noun = "flow" if isinstance(error, FlowNotFound) else "task"
        losses = self.losses(shard_of(missing_id))
        for loss in sorted(losses, key=lambda loss: not loss.certain):
            if loss.since_ms - SENDING_MS <= created_ms(missing_id) <= loss.until_ms:
                facts: dict[str, Any] = {**error.facts, "data_loss": loss.to_json()}
                return type(error)(
                    f"There is no {noun} {missing_id}. {loss}, and the {noun} is from that time. "
                    "Submit it again if it is still needed; it may have run already.",
                    **facts,
                )
        return error
